"""Order and encoding of the boots of a replica (*pure*).

A *boot* is one run of a replica's process, identified by (replica, incarnation, boot number). The incarnation changes
when the replica starts with an empty folder, and the number changes at every start. See `folder_identity.py`.
"""

from __future__ import annotations

from collections.abc import Sequence

from .messages import BootId, PeerBatch

PAST_BOOTS = 64  # how many earlier boots a folder remembers


def follows(batch: PeerBatch, known: BootId) -> bool:
    """Return whether a batch comes from the sender's `known` boot or a successor, and not from a stale folder copy."""
    if batch.boot_id <= known:
        return batch.boot_id == known
    return batch.boot_id[1] > known[1] or is_earlier_boot(known[2], batch.past)


def is_earlier_boot(boot: int, past: Sequence[int]) -> bool:
    """Return whether `boot` is among a folder's earlier boots, `past`, or too old to be still listed there."""
    return boot in past or (len(past) >= PAST_BOOTS and boot < past[0])


def encode_boot_id(boot_id: BootId) -> bytes:
    """Encode a boot id as a row on disk."""
    return b"".join(part.to_bytes(8, "big") for part in boot_id)


def decode_boot_id(row: bytes) -> BootId:
    """Decode a row written by `encode_boot_id`."""
    return tuple(int.from_bytes(row[at : at + 8], "big") for at in (0, 8, 16))  # type: ignore[return-value]
