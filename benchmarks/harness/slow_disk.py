"""A disk whose speed can be changed while servers run on it, and which counts their reads and flushes.

The servers preload `slow_disk.c`, which sleeps before each `pread` and `fsync` of a file on the same file system. So
each miss of a server's own caches is slow, as if the data were far larger than the kernel's page cache. There is no
limit on operations a second, and a flush delays no other call. It needs Linux and a C compiler.
"""

from __future__ import annotations

import mmap
import struct
import subprocess
from pathlib import Path
from typing import NamedTuple

from .processes import StartError

_DELAYS, _COUNTS = struct.Struct("2q"), struct.Struct("3q")
_LIBRARY, _SHARED = "slow_disk.so", "shared"


class Delays(NamedTuple):
    """Microseconds that are added to each read and to each flush."""

    read_us: int = 0
    flush_us: int = 0


class Counts(NamedTuple):
    """What all processes on a disk have asked of it."""

    reads: int
    read_bytes: int
    flushes: int

    def since(self, earlier: Counts) -> Counts:
        return Counts(*(now - then for now, then in zip(self, earlier, strict=True)))


class SlowDisk:
    """The file system that `folder` is on. `prefix`: how to begin the command of a server that shall find it slow."""

    def __init__(self, folder: Path) -> None:
        """Open a disk that this or another process has created."""
        self.folder = folder
        self.environment = {"LD_PRELOAD": str(folder / _LIBRARY), "SLOW_DISK": str(folder / _SHARED)}
        self.prefix = ["env", *map("=".join, self.environment.items())]
        with (folder / _SHARED).open("r+b") as file:
            self._shared = mmap.mmap(file.fileno(), 0)

    @classmethod
    def create(cls, folder: Path) -> SlowDisk:
        """Create the folder of a disk without delays. Raises StartError."""
        folder.mkdir()
        (folder / _SHARED).write_bytes(bytes(_DELAYS.size + _COUNTS.size))
        source = Path(__file__).with_suffix(".c")
        try:
            command = ["cc", "-O2", "-shared", "-fPIC", "-o", str(folder / _LIBRARY), str(source), "-ldl"]
            subprocess.run(command, capture_output=True, text=True, check=True)
        except FileNotFoundError:
            raise StartError("the slow disk needs a C compiler: `apt-get install gcc`") from None
        except subprocess.CalledProcessError as error:
            raise StartError(f"{source} does not compile: {error.stderr.strip()}") from None
        return cls(folder)

    def delay(self, delays: Delays) -> None:
        _DELAYS.pack_into(self._shared, 0, *delays)

    def counts(self) -> Counts:
        return Counts(*_COUNTS.unpack_from(self._shared, _DELAYS.size))
