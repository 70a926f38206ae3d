"""The data of many owners as files that servers start on: a storage node's engine, and a dump of Redis.

Each is written unless it is there, and gets its name only when it is complete.
"""

from __future__ import annotations

import itertools
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from timetier.cluster.model.config.model import load_config

from ...harness.command import progress
from ...harness.prefill import fill_engine
from ...systems.servers import REDIS_DUMP, writing_redis_dump
from ...systems.worker import TABLE
from .shape import LongTail

_OWNERS_A_CALL = 1_000
_PIECE_BYTES = 1 << 20


def engine(folder: Path, data: LongTail) -> Path:
    """Return the folder of an engine with all items."""
    return _kept(folder, "engine", data, lambda path: fill_engine(path, load_config(None), TABLE, data))


def redis_dump(folder: Path, data: LongTail) -> Path:
    """Return a dump with all items, as strings and in sorted sets. Raises StartError."""
    return _kept(folder, "redis", data, lambda path: _dump(path, data)) / REDIS_DUMP


def _kept(folder: Path, kind: str, data: LongTail, write: Callable[[Path], None]) -> Path:
    kept = folder / f"{kind}-{data.owners}-owners-{len(data)}-items"
    if not kept.exists():
        progress(f"writing {kept}")
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="unfinished-", dir=folder) as scratch:
            write(Path(scratch) / kind)
            (Path(scratch) / kind).rename(kept)
        os.sync()  # else the disk would write it during the slices
    for path in kept.iterdir():  # into the page cache, as if it had just been written
        with path.open("rb", buffering=0) as file:
            while file.read(_PIECE_BYTES):
                pass
    return kept


def _dump(folder: Path, data: LongTail) -> None:
    folder.mkdir()
    with writing_redis_dump(folder) as client:
        owners = enumerate(data.names)
        while batch := list(itertools.islice(owners, _OWNERS_A_CALL)):
            pipeline = client.pipeline(transaction=False)
            strings: dict[str, bytes] = {}
            for number, owner in batch:
                items = {data.value(owner, time): time for time in data.times(number)}
                pipeline.zadd(owner, items)
                strings.update({f"{owner}:{time}": value for value, time in items.items()})
            pipeline.mset(strings)
            pipeline.execute()
