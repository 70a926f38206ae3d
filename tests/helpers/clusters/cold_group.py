"""Helpers for tests of cold nodes and their disks: a group over real files, and disks that fail or hang on demand."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from fakes.cold_model import cold_file, topology
from fakes.memory_network import MemoryNetwork
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.model.blocks.block import checksum, read_index
from timetier.cluster.model.messages import BlockRead, FileWrite, FileWritten, Message
from timetier.cluster.nodes.cold.file_system import SystemFiles
from timetier.cluster.nodes.cold.service import ColdService

from clusters.cold_node import start_cold_node

DISKS = 2
LISTING = "*"


class FaultyFiles(SystemFiles):
    """Files of the operating system, with folders that fail or hang on demand.

    `fault`: errno by folder. `hanging`: event by folder; access blocks until it is set. `LISTING` within a folder
    stands for listing its files only.
    """

    def __init__(self) -> None:
        self.fault: dict[Path, int] = {}
        self.hanging: dict[Path, threading.Event] = {}

    def check(self, path: Path) -> None:
        """Raise OSError, or block, if a fault is set for the path's folder."""
        for folder in (path, *path.parents):
            if folder in self.hanging:
                self.hanging[folder].wait()
            if folder in self.fault:
                number = self.fault[folder]
                raise OSError(number, f"injected {errno.errorcode[number]}")

    @contextlib.contextmanager
    def open(self, path: Path, *, write: bool = False, create: bool = False, empty: bool = False) -> Iterator[Any]:
        self.check(path)
        with super().open(path, write=write, create=create, empty=empty) as opened:
            yield _FaultyFile(self, path, opened)

    def list_files(self, folder: Path) -> list[str]:
        self.check(folder / LISTING)
        return super().list_files(folder)


class _FaultyFile:
    def __init__(self, files: FaultyFiles, path: Path, opened: Any) -> None:
        self._files, self._path, self._opened = files, path, opened

    def __getattr__(self, name: str) -> Any:
        self._files.check(self._path)
        return getattr(self._opened, name)


class ColdGroup:
    """Three cold nodes with `DISKS` disks each, and a client. `settings`: further arguments of the services."""

    def __init__(self, folder: Path, **settings: Any) -> None:
        self.folder = folder
        self.network = MemoryNetwork()
        self.client = self.network.transport("client")
        self.files = [FaultyFiles() for _ in range(3)]
        self.nodes: dict[int, ColdService] = {}
        self.settings = settings
        self.contents: dict[str, bytes] = {}

    async def start(self, *replicas: int, **settings: Any) -> None:
        """Start nodes, by default all."""
        for replica in replicas or range(3):
            self.nodes[replica] = await start_cold_node(
                self.network,
                self.folder,
                replica,
                topology(disks=DISKS),
                **{"files": self.files[replica], **self.settings, **settings},
            )

    async def stop(self, *replicas: int) -> None:
        """Stop nodes, by default all running ones."""
        for replica in replicas or tuple(self.nodes):
            self.network.kill(f"cold-0-{replica}")
            await self.nodes.pop(replica).stop()

    async def call(self, replica: int, message: Message) -> Message:
        """Return a node's answer."""
        return await self.client.call(f"cold-0-{replica}", message, 10.0)

    async def write(self, file: str, disk: int, *, to: Iterable[int] = (), **content: int) -> bytes:
        """Write a file to one disk of the given nodes (default: all running ones), and return its bytes."""
        data = self.contents[file] = cold_file(file, **content)
        for replica in tuple(to) or tuple(self.nodes):
            answer = await self.call(replica, FileWrite(file, disk, 0, data, True, checksum(data)))
            assert answer == FileWritten(len(data), checksum(data)), answer
        return data

    def block(self, file: str, at: int = 0) -> BlockRead:
        """Return a request to read one block of a file."""
        entry = read_index(self.contents[file]).blocks[at]
        return BlockRead(file, entry.offset, entry.length, entry.crc)

    def place(self, replica: int, disk: int) -> Path:
        """Return the folder of a disk."""
        return (
            self.nodes[replica].disk_manager.disk(disk).folder if replica in self.nodes else self.default(replica, disk)
        )

    def default(self, replica: int, disk: int) -> Path:
        """Return the folder of a disk below the node's data folder."""
        return self.folder / f"cold-0-{replica}" / f"disk-{disk}"

    def disk(self, replica: int, disk: int) -> dict[str, Any]:
        """Return the entry of a disk in the node's `status`."""
        return dict(self.nodes[replica].status()["disks"][disk])

    async def wait_for(self, condition: Callable[[], bool], what: str, seconds: float = 15.0) -> None:
        """Wait for a condition; a failure shows the state of all disks."""
        await wait_for(condition, what, seconds, state=lambda: [node.status()["disks"] for node in self.nodes.values()])


def run(
    folder: Path, test: Callable[[ColdGroup], Awaitable[None]], *, real_threads: bool = False, **settings: Any
) -> None:
    """Run a test with three nodes."""

    async def body() -> None:
        group = ColdGroup(folder, **settings)
        await group.start()
        try:
            await asyncio.wait_for(test(group), 600)
        finally:
            for files in group.files:
                for hanging in files.hanging.values():
                    hanging.set()
            await group.stop()

    virtual_time.run(body(), real_threads=real_threads)
