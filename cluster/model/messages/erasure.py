"""Messages that make nodes erase deleted values from their files."""

from __future__ import annotations

from typing import Annotated

from .base import KEPT_CHANGES, Message


class Purge(Message):
    """Request to erase from all files of a node what was deleted, replaced or has expired. Response: `Purged`.

    The node responds at once and works in the background: repeat the request with the same random `ticket`, of 1 to 64
    bytes, until it is done. A node that has restarted, or has forgotten the ticket, begins anew.

    `spares_changes_s`: changes of the last so many seconds still wait for their consumer groups, unless their owners
    were erased.
    """

    ticket: bytes
    spares_changes_s: Annotated[float, KEPT_CHANGES] = 0.0


class Purged(Message):
    """Response to `Purge`.

    `done`: no file of the node has a value whose deletion, replacement or expiry was acknowledged before the first
    request with this ticket. Otherwise `waits_for` says what it waits for, as text for users, and `lacks_bytes` how
    much more free space it needs to go on. `has_losses`: it has lost timelines in a damaged block, and can't purge
    before they are back. `kept_files`: the paths of damaged files that it keeps for the operator, to which `done` does
    not apply.
    """

    done: bool
    waits_for: str = ""
    lacks_bytes: int = 0
    has_losses: bool = False
    kept_files: list[str] = []


class PurgeRows(Message):
    """Request from a purging replica to a peer: settle open entries, delete hidden rows. Otherwise like `Purge`."""

    ticket: bytes


class AskCompactionPermit(Message, tag="AskCompactionTurn"):
    """Request to a peer for the permit to compact. Response: `CompactionPermit`."""

    replica: int


class CompactionPermit(Message, tag="CompactionTurn"):
    """Response to `AskCompactionPermit`. `is_free`: the peer does not compact, and lets the caller go first."""

    is_free: bool
