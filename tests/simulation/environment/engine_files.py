"""The files of simulated engines, for a rejoin by files.

A checkpoint has what the donor's disk has synced, in a few tables. Each is named after its content, so one that has not
changed is part of the next checkpoint too. `CURRENT` names the damaged rows.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec.msgpack import decode, encode
from timetier.cluster.model.messages import CheckpointFiles
from timetier.cluster.nodes.storage.data_folder import INCOMING_FOLDER
from timetier.cluster.nodes.storage.rocksdb.engine import DurableEngine

from .disk import EngineFolder, SimDisk
from .loop import Boot

TABLES = 3


class SimEngineFiles:
    """Implements `EngineFiles` on a `SimDisk`, for one boot. `on_step`: called before each step of a copy."""

    def __init__(self, disk: SimDisk, boot: Boot, folder: Path, on_step: Callable[[], None]) -> None:
        self._disk, self._boot, self._on_step = disk, boot, on_step
        self._place = folder / INCOMING_FOLDER
        self._part = b""

    @contextmanager
    def _operation(self, what: str, *, writes: bool = True, is_step: bool = True) -> Iterator[SimDisk]:
        if is_step:
            self._on_step()
        self._disk.point(self._boot, what)
        if self._disk.failing or (writes and self._disk.full):
            raise OSError(f"simulated I/O error: {what}")
        yield self._disk
        self._disk.point(self._boot, f"after {what}")

    def has_checkpoint(self) -> bool:
        return bool(self._disk.checkpoint)

    def make_checkpoint(self, engine: DurableEngine) -> CheckpointFiles:
        with self._operation("make checkpoint") as disk:
            rows = sorted(disk.engine.synced.items())
            for number in range(TABLES):
                table = encode([row for row in rows if row[0][0] % TABLES == number])
                disk.checkpoint[f"{hashlib.blake2b(table, digest_size=8).hexdigest()}.sst"] = table
            in_bad_blocks = {name for name, _ in rows for low, high in disk.engine.bad_blocks if low <= name < high}
            disk.checkpoint["CURRENT"] = encode(sorted(disk.engine.damaged_rows | in_bad_blocks))
            return CheckpointFiles({name: len(content) for name, content in disk.checkpoint.items()})

    def read(self, name: str, offset: int, size: int) -> bytes:
        with self._operation("read checkpoint", writes=False) as disk:
            if name not in disk.checkpoint:
                raise FileNotFoundError(name)
            return disk.checkpoint[name][offset:][: min(size, len(disk.checkpoint[name]) // 2 + 1)]

    def release(self, names: list[str] | None) -> None:
        with self._operation("release checkpoint", writes=False, is_step=False) as disk:
            for name in list(disk.checkpoint) if names is None else names:
                disk.checkpoint.pop(name, None)

    def listed(self) -> CheckpointFiles | None:
        stored = self._disk.incoming.get("SOURCE")
        return None if stored is None else decode(stored, type=CheckpointFiles)

    def expect(self, listed: CheckpointFiles, unchanged: set[str]) -> set[str]:
        with self._operation("expect files") as disk:
            kept = {name: table for name, table in disk.incoming.items() if name in unchanged - {"CURRENT"}}
            disk.engines.pop(self._place, None)
            disk.incoming = kept | {"SOURCE": encode(listed)}
            return set(kept)

    def write(self, name: str, offset: int, data: bytes, is_last: bool) -> None:
        with self._operation("write piece") as disk:
            self._part = self._part[:offset] + data
            if is_last and name != "CURRENT":
                disk.incoming[name] = self._part
            elif is_last:
                folder = disk.engines[self._place] = EngineFolder()
                folder.damaged_rows = set(decode(self._part))
                for table in sorted(disk.incoming.keys() - {"SOURCE"}):
                    folder.synced.update(decode(disk.incoming[table]))

    def check(self, engine: DurableEngine, listed: CheckpointFiles) -> Generator[float, None, None]:
        self._on_step()
        engine.scan(b"", b"\xff")
        yield 1.0

    def install(self, place: Path) -> None:
        with self._operation("install copy") as disk:
            disk.engines[place], disk.incoming = disk.engines.pop(self._place), {}

    def discard(self) -> None:
        with self._operation("discard copy", writes=False) as disk:
            disk.engines.pop(self._place, None)
            disk.incoming = {}
