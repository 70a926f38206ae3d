"""Reads the logs in a data folder, and merges what was read on several machines.

A file is known by its first line, not by its name. So a reader keeps its place when files are rotated, and shows a line
once even if several machines share the folder.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from operator import attrgetter
from pathlib import Path
from typing import BinaryIO, NamedTuple

from ...base.support.durable_file import entries_of
from ...former_paths import pickled_by_former_path
from .lines import FILE_NAME, FOLDER, LEVELS, Event, files_of, parse

_CHUNK_BYTES = 64 << 10
_MAX_PLACES = 10_000
_CLOCKS_DIFFER_US = 60_000_000
_by_time = attrgetter("time_us")


@pickled_by_former_path
class Query(NamedTuple):
    """Which events to read: the last `last` (None: all) from `since_us` on, of `level` or above.

    `nodes`: names, or their first parts, such as `storage` or `storage-0`; none for all.
    """

    nodes: tuple[str, ...] = ()
    last: int | None = None
    since_us: int = 0
    level: str = LEVELS[0]

    def selects(self, node: str) -> bool:
        """Return whether the log of a node is wanted."""
        return not self.nodes or any(f"{node}-".startswith(f"{wanted}-") for wanted in self.nodes)


@pickled_by_former_path
class Found(NamedTuple):
    """What was read on one machine. `nodes`: all that have a log. `files`: new events of each, and where they end."""

    nodes: list[str]
    files: dict[bytes, tuple[int, list[Event]]]


@pickled_by_former_path
def read_folder(data_dir: Path, query: Query, places: Mapping[bytes, int]) -> Found:
    """Read the logs of a data folder. `places`: how far each file was read before. Raises OSError."""
    folder = data_dir / FOLDER
    nodes = sorted({name[1] for path in entries_of(folder) if (name := FILE_NAME.fullmatch(path.name))})
    files: dict[bytes, tuple[int, list[Event]]] = {}
    for node in filter(query.selects, nodes):
        left = query.last
        for path in files_of(folder, node):  # in the direction of rotation, so that no file slips past
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                first = file.readline(_CHUNK_BYTES)
                key = blake2b(first, digest_size=8).digest()
                if first.endswith(b"\n") and key not in files:
                    files[key] = _read_file(file, places.get(key, 0), query._replace(last=left))
                    left = None if left is None else left - len(files[key][1])
    return Found(nodes, files)


class Merger:
    """Merges reads of the same folders by time, and keeps the `query` and the `places` for the next read."""

    def __init__(self, query: Query) -> None:
        self.query = query
        self.places: dict[bytes, int] = {}
        self.nodes: set[str] = set()

    def merge(self, machines: Iterable[Found]) -> list[Event]:
        """Return the events of one read of each machine, oldest first."""
        files: dict[bytes, tuple[int, list[Event]]] = {}
        for found in machines:
            self.nodes.update(found.nodes)
            files |= {key: read for key, read in found.files.items() if key not in files or read[0] > files[key][0]}
        for key, (end, _) in files.items():
            self.places.pop(key, None)  # so that the places of files that are gone come first
            self.places[key] = end
        for key in list(self.places)[:-_MAX_PLACES]:
            del self.places[key]
        events = sorted((event for _, events in files.values() for event in events), key=_by_time)
        return events if self.query.last is None else events[max(0, len(events) - self.query.last) :]

    def follow(self, now_us: int) -> None:
        """From now on read all that is new, but not the whole past of a machine that appears later."""
        self.query = self.query._replace(last=None, since_us=max(self.query.since_us, now_us - _CLOCKS_DIFFER_US))


def _read_file(file: BinaryIO, start: int, query: Query) -> tuple[int, list[Event]]:
    """Return the end of the last whole line, and the wanted events between `start` and it."""
    status = os.fstat(file.fileno())
    lines = _lines_backwards(file, start, status.st_size)
    end = max(start, status.st_size - len(next(lines)))
    events: list[Event] = []
    levels = LEVELS[LEVELS.index(query.level) :]
    if status.st_mtime_ns // 1_000 >= query.since_us - _CLOCKS_DIFFER_US:
        for line in lines:
            if len(events) == query.last:
                break
            event = parse(line)
            if event is not None and event.time_us >= query.since_us and event.level in levels:
                events.append(event)
    return end, events[::-1]


def _lines_backwards(file: BinaryIO, start: int, end: int) -> Iterator[bytes]:
    """Yield what follows the last line break, which may still be written, and then each line."""
    rest = b""
    while end > start:
        size = min(_CHUNK_BYTES, end - start)
        end -= size
        rest, *lines = (os.pread(file.fileno(), size, end) + rest).split(b"\n")
        yield from reversed(lines)
    yield rest
