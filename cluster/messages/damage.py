"""Messages to storage nodes about the timelines that damaged blocks have taken from them."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from ..gates import Gate
from .base import Message

DAMAGED_BLOCKS = Gate(5)
ACCEPTED_LOSSES = Gate(6)
ABOVE_ALL: Annotated[bytes, DAMAGED_BLOCKS] = b"\xff"  # timeline keys


class Lost(msgspec.Struct, array_like=True, frozen=True):
    """What a replica has lost, as sets of timeline keys (`support/key_ranges.py`). Each includes the next.

    `items`: it may lack items or receipts of these timelines, and so neither votes on them nor gives them to anybody.
    `votes`: it also can't tell what it has promised and accepted. `names`: it doesn't even know which there are.
    """

    gate: ClassVar[Gate] = DAMAGED_BLOCKS

    items: list[tuple[bytes, bytes]] = []
    votes: list[tuple[bytes, bytes]] = []
    names: list[tuple[bytes, bytes]] = []

    def __bool__(self) -> bool:
        return bool(self.items)


class AskLosses(Message):
    """Request for the timelines that a replica has lost, and can't copy from its peers.

    `accept_below`: the operator accepts what is left of those with a key below this one.
    """

    gate: ClassVar[Gate] = DAMAGED_BLOCKS

    accept_below: bytes = b""


class LossList(Message):
    """Response to `AskLosses`. `is_busy`: the replica is at work, and the rest may be outdated.

    `timelines`: the first of `count`. `buckets`: those in which it may have lost others, whose names nobody knows.
    `absent`: why a peer could not be asked, "" if all were.
    """

    gate: ClassVar[Gate] = DAMAGED_BLOCKS

    is_busy: bool = False
    timelines: list[bytes] = []
    count: int = 0
    buckets: list[int] = []
    absent: str = ""
