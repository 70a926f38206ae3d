"""Keys of appended items (*pure*).

An append leaves it to the store where an item goes: after the items that the timeline has. The proposer decides that
when it forms the entry, so concurrent appends get places of their own, in the order of their entries. From then on the
entry has plain PUTs. An entry with appends has nothing else, but what they delete (`shortening.py`), or the rest of one
mixed request. There an append goes after the items of the timeline and the puts before it; only a WIPE lowers that.

**Time.** An item without a time of its own gets the proposer's time, and never one below the retention horizon. If the
timeline has an item that late, since clocks differ or writes come fast, it gets the next timestamp in a table of micro-
or nanoseconds. In a coarser table that would outrun the clock, so it gets the same one. Deleted items give no time,
however many they are, and neither do those that a caller has dated ahead (`items_ahead.py`). An append that lands over
five minutes ahead all the same follows a clock that was wrong; its id ends with `.c`.

**Id.** `~` and the number of the entry; the request's place in the entry and the item's place in the request follow
unless both are 0. Each number has a letter for its number of digits before it, so that ids sort as numbers do: `~b42`,
`~b42a0a1`, `~b42a1`, `~c100`. As the number of an entry never returns, nothing that was appended is ever replaced. If
the instant already has an id that sorts after this one, the new id begins with that.

**Instants that may have sunk.** A timeline can hold such ids from elsewhere, as after a copy, and the proposer does not
read blocks to find them. So where blocks may have the instant, the id begins with `~z`, which sorts behind all plain
ids, and ends with 64 random bits: `~zb42.5f0c9a1be2d47c03`. The same goes where another operation of the request
names the plain key: that one means the item from elsewhere.

**Retries.** A request that was applied before is answered with the keys of that time. The log record of the entry has
them. Where only request ids are left of it, their order gives the item's id, by which the row is found. A request
with an idempotency key has them in its receipt. The form of an id does not prove that an append has made it, so what
the request names itself is left out, and so are the spans that the entry deletes.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence, Set
from functools import cache
from itertools import chain, compress, islice

from ....model.keys import (
    MAX_ID_BYTES,
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    bucket_of,
    item_key,
    split_item_key,
    timestamp_floor,
)
from ....model.messages import ERASE, PUT, WIPE, Ballot
from ....model.timelines.appends import MARK, append_id, id_number
from ....model.timelines.id_kinds import is_keyed
from ..state.core import Core
from ..state.hidden_spans import LARGE_ROW_BYTES, DescendingScan
from ..state.link_index import LinkIndex
from ..state.loops import is_newest
from ..state.rows import VERSION_BYTES, decode_record, kind_of, log_key, rows_prefix
from ..state.sink_bounds import table_prefix_of
from ..state.timeline import ItemPosition, Timeline, Waiter
from .items_ahead import MOST_AHEAD_US, NO_TIMESTAMP, SEARCH_ROWS, ItemsAhead, StillSearching

TIMESTAMP_BYTES, UNIT_BYTES = 8, 4  # length of a time in a request: a timestamp, or the units per second of the clock
MOST_PER_SECOND = 1_000_000_000
FOLLOWS_CLOCK = b".c"
_END = item_key(0)[TIMESTAMP_BYTES:]  # of an item key
_FEW_INSTANTS, _ROWS_PER_SCAN = 16, 10
_FINE_PER_SECOND = 1_000_000  # no timeline takes that many appends in a second
_SEARCHED_ROWS = 10_000  # rows of a timeline that are searched for items of which only the id is known


def is_time(time: bytes) -> bool:
    """Return whether bytes can stand for the time of an appended item."""
    if len(time) == UNIT_BYTES:
        return 1 <= int.from_bytes(time, "big") <= MOST_PER_SECOND
    return len(time) == TIMESTAMP_BYTES


def appended_keys(waiter: Waiter, keys: list[bytes]) -> list[bytes]:
    """Return those of the keys, one for each mutation of a request, that belong to its appends."""
    return list(compress(keys, map(is_time, waiter.times or []))) if waiter.is_mixed else keys


def _named_keys(request: Iterable[bytes]) -> set[bytes]:
    """Return the keys that the other operations of a request name, given with the times of its appends."""
    return {key for key in request if not is_time(key)}


def unique_id(plain: bytes, random_bits: int) -> bytes:
    """Return the form of an `append_id` that no other item has, whatever timeline it was copied from.

    >>> unique_id(b"~b42", 255)
    b'~zb42.00000000000000ff'
    """
    return b"%bz%b.%016x" % (MARK, plain[len(MARK) :], random_bits)


def _append_id_in(key: bytes) -> bytes:
    """Return the `append_id` from which the key of an appended item was made."""
    return MARK + key[key.rfind(MARK) + len(MARK) : -len(_END)].removeprefix(b"z").partition(b".")[0]


def id_behind(last: bytes, own: bytes) -> bytes:
    """Return an id that ends with `own` and sorts after `last`; `own` itself if all such ids are too long."""
    if own > last:
        return own
    # What precedes an earlier id of this kind is enough, so ids don't grow with each append.
    found = last.rpartition(MARK)[0] + own
    if found <= last:
        found = last + own
    if len(found) > MAX_ID_BYTES:
        at = len(last) - len(last.lstrip(b"\xff"))  # the first byte that can be raised
        if at < len(last):
            found = last[:at] + bytes((last[at] + 1,)) + own
    return found if len(found) <= MAX_ID_BYTES else own


class Appends:
    """Gives the items of append requests their keys, for all timelines of one replica."""

    def __init__(self, core: Core, links: LinkIndex) -> None:
        self._core = core
        self._links = links
        self.ahead = ItemsAhead(core)

    def place(self, timeline: Timeline, ballot: Ballot, waiters: Sequence[Waiter]) -> None:
        """Set the keys of append requests that are about to be proposed, together, for entry chosen+1 at `ballot`.

        Raises StillSearching, as do `key_for` and `keys_for`.
        """
        entry = self._core.bases.version_after(timeline.key, timeline.chosen)
        kinds = waiters[0].kinds if waiters[0].is_mixed else b""
        columns, newest = self.keys_for(timeline, [waiter.times or [] for waiter in waiters], kinds)
        timeline.newest = None if kinds else (entry, ballot, newest)  # a mixed request may delete that item
        for waiter, keys in zip(waiters, columns, strict=True):
            waiter.keys, waiter.placed = keys, (entry, ballot)

    def key_for(self, timeline: Timeline, time: bytes) -> tuple[bytes, ItemPosition]:
        """Return the key of an item that enters entry chosen+1 alone, given its time, and the newest place after it."""
        timestamp = _timestamp_of(time, self._core.wall_us())
        horizon, sunk = self.horizon_and_newest_sunk(timeline)
        if timestamp < horizon or timestamp <= sunk or timestamp <= self._newest(timeline, timestamp)[0]:
            ((key,),), newest = self.keys_for(timeline, [[time]])
            return key, newest
        own = append_id(timeline.chosen + 1)  # `Intake` leaves entries that jump to the proposer
        return item_key(timestamp, own), (timestamp, own)

    def keys_for(
        self, timeline: Timeline, requests: Sequence[Sequence[bytes]], kinds: bytes = b""
    ) -> tuple[list[list[bytes]], ItemPosition]:
        """Return keys for the items of requests that enter entry chosen+1, given the time of each item.

        Return also the place of the timeline's newest item once this entry is chosen. `kinds`: of the only request, if
        it is mixed; what is no time among its keys stays as it is.
        """
        entry, now_us = self._core.bases.version_after(timeline.key, timeline.chosen), self._core.wall_us()
        times = [[_timestamp_of(t, now_us) if is_time(t) else MAX_TIMESTAMP for t in request] for request in requests]
        horizon, sunk = self.horizon_and_newest_sunk(timeline)
        random_bits = cache(lambda: self._core.rng.getrandbits(64))  # the same for all items, so that they compress
        newest, last = self._newest(timeline, min(map(min, times)))
        given = {_timestamp_of(time, 0) for request in requests for time in request if len(time) == TIMESTAMP_BYTES}
        lasts = self._last_ids(timeline, {timestamp for timestamp in given if timestamp < newest})
        lasts[newest], stored = last, newest
        followed, latest = self._followed_and_latest(timeline, requests, newest, now_us, horizon)
        looked_up = taken = NO_TIMESTAMP  # an instant whose last id is known; the next one that may have rows
        named = _named_keys(requests[0]) if kinds else set()
        columns = []
        for place, (request, timestamps) in enumerate(zip(requests, times, strict=True)):
            keys = []
            for number, (time, timestamp) in enumerate(zip(request, timestamps, strict=True)):
                if kinds and not is_time(time):
                    keys.append(time)
                    if kinds[number] == WIPE:
                        newest = stored = followed = NO_TIMESTAMP
                        lasts = {newest: b""}
                    elif kinds[number] == PUT:
                        timestamp, own = split_item_key(time)
                        newest, lasts[timestamp] = max(newest, timestamp), max(lasts.get(timestamp, b""), own)
                        followed = max(followed, timestamp) if timestamp <= latest else followed
                    continue
                ending, has_time = b"", len(time) == TIMESTAMP_BYTES
                if not has_time:
                    is_fine = int.from_bytes(time, "big") >= _FINE_PER_SECOND
                    timestamp = min(max(timestamp, followed + is_fine, horizon), MAX_TIMESTAMP)
                    # Items that are passed over may have this very instant.
                    if is_fine and timestamp <= newest and (timestamp >= taken or timestamp in lasts):
                        timestamp, taken = self._free_instant(timeline, timestamp, lasts)
                    elif not is_fine and looked_up < timestamp < stored:
                        looked_up, there = timestamp, self._last_ids(timeline, {timestamp})
                        lasts[timestamp] = max(lasts.get(timestamp, b""), there.get(timestamp, b""))
                    ending = FOLLOWS_CLOCK if timestamp > latest else b""
                plain, last = append_id(entry, place, number), lasts.get(timestamp, b"")
                own = id_behind(last, plain + ending)
                is_named = bool(named) and item_key(timestamp, own) in named
                if timestamp <= sunk or own <= last or is_named:  # among ids from elsewhere
                    own = id_behind(last, unique_id(plain, random_bits()) + ending)
                    if own <= last and not has_time and timestamp < MAX_TIMESTAMP:
                        timestamp, last = timestamp + 1, lasts.get(timestamp + 1, b"")  # no id is left at that instant
                lasts[timestamp] = max(own, last)
                newest = max(newest, timestamp)
                followed = max(followed, timestamp) if timestamp <= latest or not has_time else followed
                keys.append(item_key(timestamp, own))
            columns.append(keys)
        return columns, (newest, lasts[newest])

    def _followed_and_latest(
        self, timeline: Timeline, requests: Sequence[Sequence[bytes]], newest: int, now_us: int, horizon: int
    ) -> tuple[int, int]:
        """Return the timestamp that appends without a time follow, and the last one that is not dated ahead now."""
        unit = next((time for request in requests for time in request if len(time) == UNIT_BYTES), None)
        if unit is None or not self.ahead.unit_of(timeline.key):
            return newest, MAX_TIMESTAMP
        now = max(_timestamp_of(unit, now_us), horizon)
        followed = newest if newest <= now else self.ahead.newest_followed(timeline, int.from_bytes(unit, "big"), now)
        return followed, _timestamp_of(unit, now_us + MOST_AHEAD_US)

    def _free_instant(self, timeline: Timeline, timestamp: int, used: Container[int]) -> tuple[int, int]:
        """Return the first instant from `timestamp` on that has no row and is not `used`, and the next with a row."""
        rows, taken = self.ahead.timestamps_from(timeline, timestamp), NO_TIMESTAMP
        while timestamp < MAX_TIMESTAMP:
            if taken < timestamp:
                taken = next(rows, MAX_TIMESTAMP)
            elif taken == timestamp or timestamp in used:
                timestamp += 1
            else:
                break
        return timestamp, taken

    def horizon_and_newest_sunk(self, timeline: Timeline) -> tuple[int, int]:
        """Return the timeline's retention horizon, and a timestamp that none of its items in blocks exceeds."""
        summaries, place = self._core.summaries, table_prefix_of(timeline.key)
        if not summaries.stale and place not in summaries.known:
            return MIN_TIMESTAMP, NO_TIMESTAMP
        bucket, table = bucket_of(place), place[5:]
        return self._links.summary(bucket, table).horizon, self._links.newest_sunk(bucket, table)

    def _newest(self, timeline: Timeline, least: int) -> ItemPosition:
        """Return the place of the newest item if it is from `least` or later, else one before that.

        During a series of appends it is known from memory: the last chosen entry was proposed here, at that ballot.
        """
        if timeline.newest is not None:
            entry, ballot, position = timeline.newest
            if entry == timeline.chosen and ballot == timeline.ballot:
                return position
        found = self._last_key(timeline, least, MAX_TIMESTAMP)
        return split_item_key(found) if found else (NO_TIMESTAMP, b"")

    def _last_ids(self, timeline: Timeline, instants: Set[int]) -> dict[int, bytes]:
        """Return the last id of each of these instants that has items."""
        if len(instants) > _FEW_INSTANTS:
            # A scan costs as much as many rows, so one for all of them is tried first. Here deleted items do no harm.
            prefix, most = rows_prefix(timeline.key), _ROWS_PER_SCAN * len(instants)
            low, high = prefix + timestamp_floor(min(instants)), prefix + timestamp_floor(max(instants) + 1)
            names = [name for name, _ in islice(self._core.engine.scan(low, high), most)]
            if len(names) < most:
                places = [split_item_key(name[len(prefix) : -VERSION_BYTES]) for name in names]
                return {timestamp: last for timestamp, last in places if timestamp in instants}
        keys = [self._last_key(timeline, instant, instant) for instant in instants]
        return dict(split_item_key(key) for key in keys if key)

    def _last_key(self, timeline: Timeline, first: int, last: int) -> bytes:
        """Return the key of the newest item with a timestamp from `first` to `last`, b"" if there is none.

        Deleted items don't count: after a mistake with a timestamp, deleting the items is enough. Within one instant a
        long search ends at a deleted item, since only an id depends on it.
        """
        prefix, low, high = rows_prefix(timeline.key), timestamp_floor(first), timestamp_floor(last + 1)
        if not timeline.chosen or next(self._core.engine.scan(prefix + low, prefix + high), None) is None:
            return b""  # nearly always, and cheaper than a reverse scan
        before = high if last < MAX_TIMESTAMP else b""
        walk = DescendingScan(
            self._core.engine, self._core.sink_bounds.hidden, timeline, before, lambda _low, _high: False, low
        )
        hidden, seen = b"", 0
        for key, version, row in walk.rows():
            if version > timeline.chosen:
                seen = 0  # the walk can't record a run across an open entry
            elif is_newest(key, version, timeline.chosen, hidden):
                if kind_of(row) == PUT and not timeline.hides(key, version):
                    walk.sees(key)
                    return key
                if seen >= SEARCH_ROWS:
                    walk.end(is_whole=False)
                    if first < last:
                        raise StillSearching
                    return key
                hidden = key
            seen += 1 + len(row) // LARGE_ROW_BYTES
        walk.end(is_whole=True)
        return b""

    # ---- keys of requests that were applied

    def report_keys(self, timeline: Timeline, waiter: Waiter, entry: int, *, may_differ: bool = False) -> None:
        """Put the keys that `entry` has given to the items of a request into the responses to its callers.

        If this replica's own proposal was chosen, the waiter has the keys. Otherwise they are read from the log.
        `may_differ`: the request that was applied may have had other appends.
        """
        keys = waiter.keys
        if waiter.placed != (entry, timeline.ballot) or timeline.chosen != entry:
            keys = self._keys_in_log(timeline, waiter, entry)
        keys = appended_keys(waiter, keys)
        if may_differ and not all(keys) and (applied := self._keys_in_receipt(timeline, waiter.request_id, entry)):
            keys = [applied[min(number, len(applied) - 1)] for number in range(len(keys))]
        for job, index in waiter.jobs:
            if job.appended is not None:
                job.appended[index] = keys

    def _keys_in_receipt(self, timeline: Timeline, request_id: bytes, entry: int) -> list[bytes]:
        """Return the keys of all items that a request with an idempotency key has appended."""
        receipt = self._core.receipts.get(timeline.key, entry)
        if receipt is None or request_id not in receipt.request_ids:
            return []
        place = receipt.request_ids.index(request_id)
        first, further = append_id(entry, place), MARK + id_number(entry) + id_number(place)
        return [key for key in receipt.appended if (own := _append_id_in(key)) == first or own.startswith(further)]

    def _keys_in_log(self, timeline: Timeline, waiter: Waiter, entry: int) -> list[bytes]:
        """Return the keys that an entry has given to the items of a request; b"" for those that can't be found."""
        times = waiter.times or []
        request_ids, keys = self._ids_and_keys(timeline, waiter.request_id, entry)
        if waiter.request_id not in request_ids:
            return [b""] * len(times)
        place = request_ids.index(waiter.request_id)
        wanted = {append_id(entry, place, number): number for number, time in enumerate(times) if is_time(time)}
        found, named = [b""] * len(times), _named_keys(times)
        missing = len(wanted)
        for key in keys or self._keys_of_rows(timeline, entry, set(times) - named):
            number = wanted.get(_append_id_in(key))
            if number is not None and not found[number] and key not in named:
                found[number] = key
                missing -= 1
                if not missing:
                    break
        return found

    def _ids_and_keys(self, timeline: Timeline, request_id: bytes, entry: int) -> tuple[list[bytes], list[bytes]]:
        """Return what is left of the request ids and the item keys of the entry that has applied a request."""
        if is_keyed(request_id) and (receipt := self._core.receipts.get(timeline.key, entry)):
            return receipt.request_ids, receipt.appended
        encoded = self._core.engine.get(log_key(timeline.key, entry))
        record = None if encoded is None else decode_record(encoded)
        if record is None or not record.keys:
            record = self._core.archive.record(timeline.key, entry) or record
        if record is None:
            return [], []
        return record.request_ids, [key for kind, key in zip(record.kinds, record.keys, strict=True) if kind != ERASE]

    def _keys_of_rows(self, timeline: Timeline, entry: int, times: Set[bytes]) -> Iterator[bytes]:
        """Return the keys of items that an entry has written, as far as they are at these times or among the newest."""
        scan, prefix, version = self._core.engine.scan, rows_prefix(timeline.key), entry.to_bytes(VERSION_BYTES, "big")
        spans = [(_timestamp_of(time, 0),) * 2 for time in times if len(time) == TIMESTAMP_BYTES]
        searches = [spans]
        if unit := next((time for time in times if len(time) == UNIT_BYTES), None):
            present = _timestamp_of(unit, self._core.wall_us() + MOST_AHEAD_US)  # items ahead must not use up the rows
            searches += [[(MIN_TIMESTAMP, present)], [(present + 1, MAX_TIMESTAMP)]]
        for search in searches:
            bounds = [(prefix + timestamp_floor(first), prefix + timestamp_floor(last + 1)) for first, last in search]
            rows = chain.from_iterable(scan(low, high, reverse=True) for low, high in bounds)
            for name, _ in islice(rows, _SEARCHED_ROWS):
                if name.endswith(version):
                    yield name[len(prefix) : -VERSION_BYTES]


def _timestamp_of(time: bytes, now_us: int) -> int:
    """Return the timestamp that a request asks for."""
    number = int.from_bytes(time, "big")
    return number + MIN_TIMESTAMP if len(time) == TIMESTAMP_BYTES else min(now_us * number // 1_000_000, MAX_TIMESTAMP)
