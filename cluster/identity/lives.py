"""Order and encoding of the lives of a replica (*pure*).

A life is (replica, incarnation, boot): an incarnation begins with an empty folder, a boot with a start of the process
(`identity.py`).
"""

from __future__ import annotations

from collections.abc import Sequence

from ..messages import Life, PeerBatch

PAST_LIVES = 64  # number of earlier lives that a folder lists; see `identity.py`


def follows(batch: PeerBatch, known: Life) -> bool:
    """Return whether a batch is from the known life of its sender, or from a later one of the same folder."""
    if batch.life <= known:
        return batch.life == known
    return batch.life[1] > known[1] or is_earlier_boot(known[2], batch.past)


def is_earlier_boot(boot: int, past: Sequence[int]) -> bool:
    """Return whether `boot` is in `past`, the last lives of a folder; True also if it is too old to be listed."""
    return boot in past or (len(past) >= PAST_LIVES and boot < past[0])


def encode_life(life: Life) -> bytes:
    """Encode a life as a row on disk."""
    return b"".join(part.to_bytes(8, "big") for part in life)


def decode_life(row: bytes) -> Life:
    """Decode a row written by `encode_life`."""
    return tuple(int.from_bytes(row[at : at + 8], "big") for at in (0, 8, 16))  # type: ignore[return-value]
