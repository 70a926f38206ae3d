"""What work is about to read, so that its node can prefetch that from a slow disk (*pure*).

A need is only a hint: the work reads its rows itself afterwards, and is right whatever was prefetched. The needs of
messages, and the reading, are in `storage/prefetch/prefetcher.py`. Work in slices announces its own needs here.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import islice

from ....base.support.key_ranges import KeyRange
from .engine import Engine
from .rows import TimelineMeta, meta_key, prefix_end

TIMELINES_AT_ONCE = 32  # that work in slices announces
MAX_ANNOUNCED = 8 * TIMELINES_AT_ONCE  # several tasks may share a slice
BUCKET_LINKS = 1_000  # the items of a system timeline that are read ahead
_ITEMS_AHEAD = 2_000  # of each timeline of a walk


class Part(Enum):
    """Which rows of a timeline are read, besides those that load it into memory."""

    STATE = auto()  # no others
    NEWEST = auto()  # `count` items below `key`, b"" for the newest
    OLDEST = auto()  # `count` items from `key` on, and below `stop` unless that is b""
    ITEM = auto()  # the item with `key`
    CHANGES = auto()  # the entries after `version` with their items; if the log lacks them, the newest `count` items
    RECEIPT = auto()  # whether the request with the id `key` was applied
    VISIT = auto()  # those of `upkeep/old_entries.py`
    LINKS = auto()  # its entries in the directory of links, and its newest `count` windows; not the timeline itself
    NAMES = auto()  # the meta rows from this key on, which need not be that of a timeline
    ROWS = auto()  # those with `names`, and the first `count` bytes of those in `ranges`, which ascend; no timeline


@dataclass(slots=True)
class Need:
    """A part of a timeline that is about to be read. `meta`: a copy of its state, if the timeline is in memory."""

    timeline: bytes
    part: Part = Part.STATE
    key: bytes = b""
    stop: bytes = b""
    count: int = 0
    version: int = 0
    meta: TimelineMeta | None = None
    names: Sequence[bytes] = ()
    ranges: Sequence[KeyRange] = ()


class Upcoming:
    """The needs that work in slices has announced for its next slices.

    The node sets `is_wanted` while it has a use for them, and `is_slow` while it prefetches all of them. Without the
    first, announcing does nothing, and ends no slice.
    """

    def __init__(self) -> None:
        self.needs: list[Need] = []
        self.is_wanted = self.is_slow = False

    def announce(self, needs: Iterable[Need]) -> Iterator[None]:
        """Announce needs, and end the slice."""
        if self.is_wanted:
            self.needs += islice(needs, MAX_ANNOUNCED - len(self.needs))
            yield

    def before_rows(self, timeline: bytes, low: bytes, stop: bytes) -> Iterator[None]:
        """Announce the items of a timeline. May end the slice."""
        if self.is_wanted:
            yield from self.announce([Need(timeline, Part.OLDEST, low, stop, _ITEMS_AHEAD)])

    def take(self) -> list[Need]:
        """Remove and return what was announced."""
        needs, self.needs = self.needs, []
        return needs


class ScanNeeds:
    """Announces the needs of work that reads one timeline after the other, each from its oldest item up to `stop`.

    `prefix`: of the timelines' keys. Their meta rows tell which ones come next.
    """

    def __init__(self, upcoming: Upcoming, engine: Engine, prefix: bytes, stop: bytes = b"") -> None:
        self._upcoming = upcoming
        self._engine = engine
        self._end = prefix_end(meta_key(prefix))
        self._stop = stop
        self._until = b""  # the meta rows below this one were announced

    @property
    def until(self) -> bytes:
        """The key below which timelines can be read before `before` has to be called again."""
        return (self._until if self._upcoming.is_wanted else self._end)[1:]

    def before(self, timeline: bytes) -> Iterator[None]:
        """Announce the next timelines from this key on, unless that was done. May end the slice."""
        start = meta_key(timeline)
        if not self._upcoming.is_wanted or start < self._until:
            return
        if self._upcoming.is_slow:
            yield from self._upcoming.announce([Need(timeline, Part.NAMES)])
        names = [name for name, _ in islice(self._engine.scan(start, self._end), TIMELINES_AT_ONCE)]
        self._until = prefix_end(names[-1]) if len(names) == TIMELINES_AT_ONCE else self._end + b"\0"
        if names:
            needs = (Need(name[1:], Part.OLDEST, stop=self._stop, count=_ITEMS_AHEAD) for name in names)
            yield from self._upcoming.announce(needs)
