"""Order and encoding of the lives of a replica (*pure*).

A *life* is one run of a replica's process, identified by (replica, incarnation, boot). The incarnation changes when the
replica starts with an empty folder, and the boot changes at every start. See `folder_identity.py`.
"""

from __future__ import annotations

from collections.abc import Sequence

from .messages import Life, PeerBatch

PAST_LIVES = 64  # how many earlier lives a folder remembers


def follows(batch: PeerBatch, known: Life) -> bool:
    """Return whether a batch comes from the sender's `known` life or a successor, and not from a stale folder copy."""
    if batch.life <= known:
        return batch.life == known
    return batch.life[1] > known[1] or is_earlier_boot(known[2], batch.past)


def is_earlier_boot(boot: int, past: Sequence[int]) -> bool:
    """Return whether `boot` is among a folder's earlier boots, `past`, or too old to be still listed there."""
    return boot in past or (len(past) >= PAST_LIVES and boot < past[0])


def encode_life(life: Life) -> bytes:
    """Encode a life as a row on disk."""
    return b"".join(part.to_bytes(8, "big") for part in life)


def decode_life(row: bytes) -> Life:
    """Decode a row written by `encode_life`."""
    return tuple(int.from_bytes(row[at : at + 8], "big") for at in (0, 8, 16))  # type: ignore[return-value]
