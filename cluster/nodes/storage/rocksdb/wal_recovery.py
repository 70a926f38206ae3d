"""Recovery of the write-ahead log's end after a power failure, and what counts as damage.

Writes that were not flushed are held by the operating system, which writes pages in any order: after a power failure
any of them may be missing, not only the last ones. None of these writes was reported as durable, so the log is cut at
the first gap, and everything before it is valid. A gap before the watermark of the last flush (`flush_watermark.py`) is
damage: acknowledged writes are missing.

RocksDB itself has no such watermark. It treats any gap except one at the very end as damage, and silently skips pages
of zeros, and logs that are missing or too short.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple, Protocol

from ....errors import Corrupt
from .wal_reader import LogFile, read_engine_manifest

logger = logging.getLogger(__name__)


class LoggedWrites(Protocol):
    """Consecutive writes in the log. `first`: number of the first one; `writes`: how many."""

    @property
    def first(self) -> int: ...
    @property
    def writes(self) -> int: ...


def unbroken(batches: Iterable[LoggedWrites], before: int) -> tuple[int, LoggedWrites | None]:
    """Return (number of the last write before the first gap, first batch after the gap or None).

    `before`: the log may lack writes up to this number without having a gap.
    """
    last = before
    for number, batch in enumerate(batches):
        if batch.first > last + 1 or (number and batch.first != last + 1):
            return last, batch
        last = batch.first + batch.writes - 1
    return last, None


def find_gap(place: object, batches: Iterable[LoggedWrites], before: int, flushed: int) -> LoggedWrites | None:
    """Return the first batch after a gap in the log, None if there is no gap. It and all later ones are invalid.

    `before`: as for `unbroken`. Raises Corrupt when write `flushed` or one before it is missing.
    """
    last, behind = unbroken(batches, before)
    require_flushed(place, last, flushed)
    return behind


def require_flushed(place: object, last: int, flushed: int) -> None:
    """Raise Corrupt if the log ends at write `last` although write `flushed` was made durable."""
    if last < flushed:
        raise Corrupt(
            f"can't open the database in {place}: its log is intact only up to write {last}, but was flushed "
            f"up to write {flushed}"
        )


class _Found(NamedTuple):
    """A batch in a log file."""

    first: int
    writes: int
    path: Path
    start: int


def cut_log(folder: Path, flushed: int) -> None:
    """Cut the log of a closed database after the last write before the first gap.

    Raises Corrupt, and changes nothing, when write `flushed` or one before it is missing; OSError.
    """
    manifest = folder / (folder / "CURRENT").read_text(errors="replace").strip()
    if not manifest.name.startswith("MANIFEST-") or not manifest.exists():
        return  # RocksDB reports what is wrong
    facts = LogFile(manifest.read_bytes())
    oldest, last_write = read_engine_manifest(facts)
    paths = sorted(path for path in folder.glob("*.log") if int(path.stem) >= oldest)
    ends: dict[Path, int] = {manifest: facts.end} if facts.broken else {}  # of files with an invalid tail
    behind = find_gap(folder, _batches(paths, ends), last_write, flushed)
    if isinstance(behind, _Found):
        ends[behind.path] = behind.start
        ends |= dict.fromkeys(paths[paths.index(behind.path) + 1 :], 0)
    for path, end in ends.items():
        logger.warning("%s: truncated at byte %d: the rest is incomplete and was never flushed", path.resolve(), end)
        os.truncate(path, end)


def _batches(paths: Iterable[Path], ends: dict[Path, int]) -> Iterator[_Found]:
    for path in paths:
        log = LogFile(path.read_bytes())
        for batch in log.batches():
            yield _Found(batch.first, batch.writes, path, batch.start)
        if log.broken:
            ends[path] = log.end
