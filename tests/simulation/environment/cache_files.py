"""The files of a disk cache in virtual time, on a disk that lies: it returns stale, torn and foreign records."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Sequence
from pathlib import Path
from random import Random

from timetier.cluster.base.support.read_threads import Done, Job


class _Threads:
    def __init__(self, random: Random) -> None:
        self._random = random

    def run(self, jobs: Sequence[Job], done: Done) -> None:
        def work() -> None:
            try:
                for job in jobs:
                    job()
            except OSError as error:
                done(error)
            else:
                done(None)

        asyncio.get_running_loop().call_later(0.15 if self._random.random() < 0.02 else 0.001, work)

    def stop(self) -> None:
        pass


class SimSegmentFiles:
    """Stands for `SegmentFiles`."""

    folder = Path("/cache")

    def __init__(self, random: Random) -> None:
        self.readers = self.writer = _Threads(random)
        self._random = random
        self._files: dict[int, bytearray] = {}
        self._read_before: list[bytes] = []

    def spare_bytes(self) -> int:
        return -1 if self._random.random() < 0.005 else 1 << 30

    def write(self, number: int, offset: int, data: bytes) -> None:
        self._files[number] = self._files.get(number, bytearray()).ljust(offset, b"\0") + data

    def remove(self, number: int) -> None:
        self._files.pop(number, None)

    def read(self, number: int, offset: int, size: int) -> bytes:
        record, chance = bytes(self._files.get(number, b"")[offset : offset + size]), self._random.random()
        self._read_before.append(record)
        if chance < 0.2:
            return self._random.choice(self._read_before)  # an earlier page of this timeline, or of another
        if chance < 0.3:
            return record.replace(b"....", b"torn", 1)
        if chance < 0.35:
            return record[: size // 2]
        if chance < 0.4:
            raise OSError(errno.EIO, "the disk has failed")
        return record

    def read_if_cached(self, number: int, offset: int, into: memoryview) -> bool:
        if is_cached := self._random.random() < 0.3:
            into[:] = self._files[number][offset : offset + len(into)]
        return is_cached
