"""The items that appends and `keep_last` pass over: reminders, and those with a mistyped year (*pure*).

**Dated ahead.** A caller has dated an item ahead if its timestamp is over five minutes after the time of its write.
Every row has both, in every tier and in backups. A put that copies or replaces an item dates it anew.

A store's clock that was wrong leaves items whose two times agree, so appends follow them. These appends are ahead of
the clock themselves. They differ from a caller's items by their ids, which end with `.c` and name their own version.

**Passed over** are the items in the future that come after the last instant with any other item. Earlier releases gave
an append the very instant of the item that it followed, often without `.c`. So it is judged with that item.

**The search** for that instant goes down from the newest row. Where it has passed many, a replica remembers how far it
got, and the log shows whether a later entry has put another kind of item there.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ....model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, split_item_key, table_in, timestamp_floor
from ....model.messages import PUT
from ....model.placement.topology import Topology
from ..state.core import Core
from ..state.hidden_spans import ABOVE, LARGE_ROW_BYTES, DescendingScan
from ..state.later_records import records_after
from ..state.loops import is_newest
from ..state.rows import ITEM_KEY_END, TIMESTAMP_BYTES, VERSION_BYTES, kind_of, rows_prefix, written_of
from ..state.timeline import Timeline

MOST_AHEAD_US = 300_000_000
NO_TIMESTAMP = MIN_TIMESTAMP - 1
SEARCH_ROWS = 2_000  # that one slice of a search passes
SEARCH_PAUSE_S = 0.001  # for other work, between two slices
_FEW_ROWS = 16  # passing them again is cheaper than reading the log
_MOST_SEARCHES = 10_000  # timelines, about 300 bytes each
_FOLLOWER = re.compile(rb"~z?[a-s]([0-9]+)[0-9a-s.]*\.c\x00\x01\Z")  # see `appends.py`; the group is its entry


class StillSearching(Exception):
    """The item that is sought lies below more rows than one step scans. The next search resumes from there."""


class Future(NamedTuple):
    """What a timeline has after the timestamp `now`, as of `version`. `per_second`: the table's unit.

    Rows are passed over from the timestamp `edge` on; `first` is the least such one, None if there is none.
    `has_sunk`: blocks may have items from `edge` on, too.
    """

    version: int
    per_second: int
    now: int
    edge: int
    first: int | None
    has_sunk: bool


class _Search(NamedTuple):
    """At `version`, and in this unit, all rows from the item key `low` on are hidden or dated ahead."""

    version: int
    per_second: int
    low: bytes


def is_dated_ahead(key: bytes, version: int, written_us: int, per_second: int) -> bool:
    """Return whether a caller has given an item a time over five minutes ahead."""
    if key < timestamp_floor((written_us + MOST_AHEAD_US) * per_second // 1_000_000 + 1):
        return False
    follower = _FOLLOWER.search(key, TIMESTAMP_BYTES)
    return follower is None or int(follower[1]) != version


def unit_of_times(topology: Topology, timeline: bytes) -> int:
    """Return how many timestamps of a timeline make a second; 0 if they are no times."""
    policy = topology.policy(table_in(timeline).decode(errors="replace"))
    return policy.per_second if policy is not None and policy.has_times else 0


class ItemsAhead:
    """Finds where the items begin that are passed over, in the rows of one replica.

    `unit_of`: see `unit_of_times`; set by its node, for each new topology.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._searches: OrderedDict[bytes, _Search] = OrderedDict()  # last used last
        self.unit_of: Callable[[bytes], int] = lambda _timeline: 1_000_000

    def future(self, timeline: Timeline, per_second: int, now: int, sunk: int) -> Future:
        """Return what lies after `now`, given a timestamp that no item in blocks exceeds. Raises StillSearching."""
        edge, first = now + 1, next(self.timestamps_from(timeline, now + 1), None)
        if first is not None and (followed := self.newest_followed(timeline, per_second, now)) > now:
            edge, first = followed + 1, next(self.timestamps_from(timeline, followed + 1), None)
        return Future(timeline.chosen, per_second, now, edge, first, sunk >= edge)

    def timestamps_from(self, timeline: Timeline, least: int) -> Iterator[int]:
        """Return the timestamp of each row from `least` on, ascending. Hidden rows are among them."""
        return (split_item_key(key)[0] for key in self._keys(timeline, least, MAX_TIMESTAMP))

    def _keys(self, timeline: Timeline, first: int, last: int) -> Iterator[bytes]:
        prefix = rows_prefix(timeline.key)
        low, high = prefix + timestamp_floor(first), prefix + timestamp_floor(last + 1)
        return (name[len(prefix) : -VERSION_BYTES] for name, _ in self._core.engine.scan(low, high))

    def newest_followed(self, timeline: Timeline, per_second: int, now: int) -> int:
        """Return the last timestamp after `now` that is not passed over, else NO_TIMESTAMP. Raises StillSearching."""
        core, stop = self._core, timestamp_floor(now + 1)
        known = self._searched(timeline, per_second)
        walk = DescendingScan(core.engine, core.sink_bounds.hidden, timeline, known, lambda _low, _high: False, stop)
        found, low, passed, seen = NO_TIMESTAMP, min(known or stop, stop), b"", 0
        is_whole = is_over = False
        for key, version, row in walk.rows():
            if version <= timeline.chosen and is_newest(key, version, timeline.chosen, passed):
                if seen >= SEARCH_ROWS:
                    low = key + ABOVE
                    break
                if kind_of(row) == PUT and not timeline.hides(key, version):
                    walk.sees(key)
                    if self._is_followed(timeline, key, version, written_of(row), per_second):
                        found, low, is_over = split_item_key(key)[0], key + ABOVE, True
                        break
                passed = key
            seen += 1 + len(row) // LARGE_ROW_BYTES
        else:
            is_whole = is_over = True
        walk.end(is_whole=is_whole)
        if known or seen > _FEW_ROWS:
            self._searches[timeline.key] = _Search(timeline.chosen, per_second, low)
            if len(self._searches) > _MOST_SEARCHES:
                self._searches.popitem(last=False)
        if not is_over:
            raise StillSearching
        return found

    def _is_followed(self, timeline: Timeline, key: bytes, version: int, written_us: int, per_second: int) -> bool:
        if is_dated_ahead(key, version, written_us, per_second):
            return False
        if not _FOLLOWER.search(key, TIMESTAMP_BYTES):
            return True
        # Release 0.9 took any id with that ending for its mark, such as `main.c`, and gave it to the appends behind it.
        timestamp = split_item_key(key)[0]
        first = next(self._keys(timeline, timestamp, timestamp))
        return not first.endswith(b".c" + ITEM_KEY_END) or bool(_FOLLOWER.search(first, TIMESTAMP_BYTES))

    def _searched(self, timeline: Timeline, per_second: int) -> bytes:
        """Return the item key from which on no row needs to be read again; b"" if all do."""
        search = self._searches.pop(timeline.key, None)
        if search is None or search.per_second != per_second or search.version > timeline.chosen:
            return b""
        records = records_after(self._core.engine, timeline, search.version)
        if records is None:
            return b""
        low = search.low
        for version, record in enumerate(records, search.version + 1):
            for kind, key in zip(record.kinds, record.keys, strict=True):
                if kind == PUT and key >= low and not is_dated_ahead(key, version, record.written, per_second):
                    low = key + ABOVE
        return low
