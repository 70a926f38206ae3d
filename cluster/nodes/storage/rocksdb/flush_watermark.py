"""The flush watermark of a database: the number of its last flushed write, stored in a file next to it.

The watermark states that this write and all before it are durable. It is written after a flush, at most ten times a
second, and made durable every few seconds, so that it adds no cost to a write. A watermark that lags behind is never
wrong, it only proves less.

Two slots are written alternately, each with a checksum: one of them is intact at any time.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from struct import Struct

from ....base.support.durable_file import write_durably
from ....base.support.system_calls import sync_data

WATERMARK_FILE = "FLUSHED"
WRITTEN_EVERY_S = 0.1
DURABLE_EVERY_S = 5.0
_DISK_SHARE = 1 / 20  # of its time that a slow disk spends on making the watermark durable

_SLOT = Struct("<QI")  # number of the write, checksum of it
_SLOT_BYTES = 512  # a disk writes this much atomically


class FlushWatermark:
    """The watermark in an engine's folder. `flushed`: number of the write that it records.

    Raises OSError when the disk fails.
    """

    def __init__(self, folder: Path, *, clock: Callable[[], float] = time.monotonic) -> None:
        path = folder / WATERMARK_FILE
        self.flushed = read_watermark(folder) or 0
        if not path.exists():
            write_durably(path, _encode(0).ljust(_SLOT_BYTES, b"\0") * 2)
        self._file = path.open("r+b", buffering=0)
        self.file_facts = os.fstat(self._file.fileno())
        self._slot = 0
        self._now = clock
        self._noted_at = -math.inf
        self._durable_at = clock()

    def note(self, flushed: int) -> None:
        """Record that a flush has made all writes up to `flushed` durable. Errors of the disk are ignored."""
        now = self._now()
        if now - self._noted_at < WRITTEN_EVERY_S or flushed <= self.flushed:
            return
        self._noted_at = now
        with contextlib.suppress(OSError):
            os.pwrite(self._file.fileno(), _encode(flushed), (self._slot ^ 1) * _SLOT_BYTES)
            self._slot ^= 1
            self.flushed = flushed
            if now - self._durable_at > DURABLE_EVERY_S:
                self._durable_at = now
                sync_data(self._file.fileno())
                self._durable_at += (self._now() - now) / _DISK_SHARE

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def read_watermark(folder: Path) -> int | None:
    """Return the watermark in a folder; None if there is none, as in folders of an earlier release. Raises OSError."""
    try:
        content = (folder / WATERMARK_FILE).read_bytes()
    except FileNotFoundError:
        return None
    slots = [content[at : at + _SLOT.size] for at in (0, _SLOT_BYTES)]
    numbers = [_SLOT.unpack(slot)[0] for slot in slots if len(slot) == _SLOT.size]
    return max((number for number, slot in zip(numbers, slots, strict=False) if _encode(number) == slot), default=None)


def _encode(flushed: int) -> bytes:
    number = flushed.to_bytes(8, "little")
    return number + zlib.crc32(number).to_bytes(4, "little")
