"""Long answers computed in slices, so that a replica is never blocked for more than a millisecond or two (*pure*).

An answer over many rows is a generator that yields after each slice. Between two slices the replica does other work:
entries are chosen, rows evicted, timelines wiped. So each part of an answer that must be consistent (the rows of one
timeline, say) is pinned to a version when it begins, and checked at each slice: if the replica may have removed rows of
that version in between, the part is restarted. A timeline that was restarted `MAX_RESTARTS` times is read in one slice,
however long.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import TypeVar

from ....model.timelines.deleted_spans import is_deleted
from ..state.core import Core
from ..state.engine import NAME
from ..state.slice_budget import take_slice
from ..state.timeline import Timeline

MAX_RESTARTS = 3

T = TypeVar("T")
Slices = Generator[None, None, T]
"""Generator that yields after each slice, and returns the result."""


class PinnedTimeline:
    """A timeline's rows as of one version, read in slices.

    `version`, `wiped`, `deleted_spans`, `last_write_batch`: of the timeline when it was pinned; `system_version`:
    version of its bucket's links then. `has_more`: the last slice of `rows` was full.
    """

    def __init__(self, core: Core, timeline: Timeline, system: Timeline, version: int) -> None:
        self.key = timeline.key
        self.version = version
        self.wiped = timeline.wiped
        self.deleted_spans = timeline.deleted_spans
        self.last_write_batch = timeline.last_write_batch
        self.system_version = system.chosen
        self.has_more = False
        self._core = core
        self._system_key = system.key
        self._links_dropped = core.links_dropped

    def holds(self) -> bool:
        """Return whether all rows of the version still exist, except those covered by links known at pinning.

        Trimming and state transfer raise the floor above the versions whose rows they remove, purging follows a wipe or
        an erasure, and eviction follows a link. A link that was read must not miss its tombstone.
        """
        core = self._core
        timeline = core.timelines.read_only(self.key)
        return (
            timeline.floor <= self.version
            and timeline.wiped == self.wiped
            and timeline.deleted_spans == self.deleted_spans
            and core.timelines.of(self._system_key).chosen == self.system_version
            and (self.key != self._system_key or core.links_dropped == self._links_dropped)
        )

    def hides(self, key: bytes, version: int) -> bool:
        """Return whether a row was deleted together with others, given its item key and version."""
        return is_deleted(self.wiped, self.deleted_spans, key, version)

    def rows(self, low: bytes, high: bytes, *, whole: bool) -> Iterator[list[tuple[bytes, bytes]] | None]:
        """Yield engine rows with low <= name < high in slices; the last is None if the version no longer holds.

        `whole`: the caller does not pause between them, so the version holds.
        """
        while True:
            part, self.has_more = take_slice(self._core.engine.scan(low, high), self._core.settings)
            yield part
            if not self.has_more:
                return
            low = part[-1][NAME] + b"\x00"
            if not whole and not self.holds():
                yield None
                return


def in_one_slice(slices: Slices[T]) -> T:
    """Run the generator without interruption and return its result."""
    while True:
        try:
            next(slices)
        except StopIteration as stop:
            result: T = stop.value
            return result


def forgetting(answer: Slices[T], forget: Callable[[], None]) -> Slices[T]:
    """Return an answer, and call `forget` after each slice: what was read ahead gets stale."""
    while True:
        try:
            next(answer)
        except StopIteration as stop:
            found: T = stop.value
            return found
        finally:
            forget()
        yield


def read_pinned(read: Callable[[bool], Slices[T | None]]) -> Slices[T]:
    """Return the result of a pinned part, restarting it as needed. `read(whole)` returns None to be restarted.

    With `whole` it never yields, so nothing can invalidate it.
    """
    for _ in range(MAX_RESTARTS):
        found = yield from read(False)
        if found is not None:
            return found
        yield
    found = yield from read(True)
    assert found is not None, "nothing happens within one slice"
    return found
