"""A timeline with one writer, beside a dictionary of what it must hold. Each step makes a call and checks it."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from timetier import Appended, Batch, FeedItem, InvalidRequest, Item, ItemExists, Put, Table, VersionConflict

from ..settings import SINK_BEFORE, TIMESTAMPS
from .context import Context, expect, expect_error

Key = tuple[int, bytes]


def pairs(items: Iterable[Item[Any] | FeedItem[Any]]) -> list[tuple[Key, Any]]:
    """Return the key and the value of each item."""
    return [((item.timestamp, item.id), item.value) for item in items]


_TYPO_US = 4_072_118_400_000_000  # 2099-01-15


class Timeline:
    """The basic calls of a table. `value` makes a value of a unique text."""

    def __init__(self, context: Context, table: Table[Any], value: Callable[[str], Any] = str.encode) -> None:
        self.owner = context.name()
        self.items: dict[Key, Any] = {}
        self.version = 0
        self._context = context
        self._retry = context.retry
        self._table = table
        self._value: Callable[[], Any] = lambda: value(context.name())

    def put(self, timestamp: int | None = None) -> None:
        key, value = self._new_key() if timestamp is None else (timestamp, b""), self._value()
        self._wrote(self._retry(self._table.put, self.owner, key[0], value, id=key[1]))
        self.items[key] = value

    def append(self, timestamp: int | None = None) -> None:
        value = self._value()
        place = self._retry(self._table.append, self.owner, value, timestamp=timestamp)
        self._wrote(place.version)
        self._appended(place, value, timestamp)

    def apply(self) -> None:
        first, second = self._value(), self._value()
        batch = self._context.calls.counted(Batch[Any]()).clear().put(1, first).put(2, first).put(3, first)
        batch = batch.delete(1).delete_range(after=2).append(second)
        applied = self._retry(self._table.apply, self.owner, batch)
        self._wrote(applied.version)
        self.items = {(2, b""): first}
        self._appended(applied.appended[0], second)

    def delete(self) -> None:
        key = self._used_key()
        self._wrote(self._retry(self._table.delete, self.owner, key[0], id=key[1]))
        del self.items[key]

    def make_mistakes(self) -> None:
        """A mistyped year dates no append. Its deletion needs its id."""
        self._wrote(self._retry(self._table.put, self.owner, "2099-01-15", self._value(), id="typo"))
        self.append()
        assert max(self.items)[0] < _TYPO_US, f"an append to {self.owner} follows a mistyped year"
        bare = partial(self._retry, self._table.delete, self.owner, "2099-01-15")
        expect_error(InvalidRequest, bare, f"mistake in {self.owner}")
        self._wrote(self._retry(self._table.delete, self.owner, "2099-01-15", id="typo"))

    def delete_range(self) -> None:
        middle = self._used_key()[0]
        self._wrote(self._retry(self._table.delete_range, self.owner, since=middle - 2, before=middle + 3))
        self.items = {key: value for key, value in self.items.items() if abs(key[0] - middle) >= 3}

    def delete_timeline(self) -> None:
        self._used_key()
        self._wrote(self._retry(self._table.delete_timeline, self.owner))
        self.items.clear()

    def get(self) -> None:
        key = self._used_key()
        item = self._retry(self._table.get, self.owner, key[0], id=key[1])
        expect(item and item.value, self.items[key], f"get of {key} in {self.owner}")

    def timeline(self) -> None:
        self._used_key()
        page = self._retry(self._table.timeline, self.owner, limit=3)
        wanted = self._newest_first()[: min(3, len(page.items)) if page.next else None]
        expect(pairs(page.items), wanted, f"page of {self.owner}")

    def check(self) -> None:
        """Compare the whole timeline, read in small pages from either end."""
        forward = self._context.random.random() < 0.5
        found = self._retry(lambda: pairs(self._table.iterate(self.owner, limit_per_page=5, oldest_first=forward)))
        expect(found, sorted(self.items.items(), reverse=not forward), f"items of {self.owner}")

    def _wrote(self, version: int) -> None:
        assert version > self.version, f"{self.owner} has version {version} after {self.version}"
        self.version = version

    def _appended(self, place: Appended, value: Any, timestamp: int | None = None) -> None:
        key = place.timestamp, place.id
        assert key not in self.items, f"an append to {self.owner} has replaced {key}"
        if timestamp is None:
            assert all(key > other for other in self.items), f"an append to {self.owner} is not last: {key}"
        else:
            expect(place.timestamp, timestamp, f"time of an append to {self.owner}")
        self.items[key] = value

    def _newest_first(self) -> list[tuple[Key, Any]]:
        return sorted(self.items.items(), reverse=True)

    def _new_key(self) -> Key:
        return self._context.random.randrange(TIMESTAMPS), self._context.random.choice((b"", b"x"))

    def _used_key(self) -> Key:
        """Return the key of an item. An empty timeline gets one first, or the step would prove nothing."""
        if not self.items:
            self.put()
        return self._context.random.choice(list(self.items))


class TableTimeline(Timeline):
    """With the calls that only a table has. Here each write makes exactly one version."""

    _table: Table[Any]

    def put_many(self) -> None:
        """Write some items, of which at least one will sink and one will stay."""
        keys = [(0, b""), (SINK_BEFORE, b""), *(self._new_key() for _ in range(8))]
        new = {key: self._value() for key in keys}
        rows = [(self.owner, key[0], value, key[1]) for key, value in new.items()]
        versions = self._retry(self._table.put_many, rows, if_version=self.version)
        self._wrote(versions[0])
        expect(versions, [self.version] * len(new), f"versions of put_many in {self.owner}")
        self.items |= new

    def write(self) -> None:
        key, value = self._new_key(), self._value()
        rows, sort = [Put(self.owner, key[0], value, key[1])], self._context.random.random() < 0.5
        expect(self._retry(self._table.write, rows, sort=sort), 1, "rows written")
        self.version += 1
        self.items[key] = value

    def append_many(self) -> None:
        values = [self._value(), self._value()]
        rows = [(self.owner, value) for value in values]
        places = self._retry(self._table.append_many, rows, if_version=self.version, keep_last=6)
        self._wrote(places[0].version)
        for place, value in zip(places, values, strict=True):
            self._appended(place, value)
        if self._retry(self._table.count, self.owner) == 6:  # else the older items could not be read, and all stay
            self.items = dict(self._newest_first()[:6])

    def delete_many(self) -> None:
        keys = {self._used_key(), self._new_key()}
        addresses = [(self.owner, *key) for key in keys]
        self._wrote(self._retry(self._table.delete_many, addresses, if_version=self._table.mark(self.version))[0])
        self.items = {key: value for key, value in self.items.items() if key not in keys}

    def pop(self) -> None:
        key = self._used_key()
        item = self._retry(self._table.pop, self.owner, key[0], id=key[1])
        expect(item and item.value, self.items.pop(key), f"pop of {key} in {self.owner}")
        self.version += 1

    def break_conditions(self) -> None:
        timestamp, item_id = self._used_key()

        def put(**condition: Any) -> int:
            return self._retry(self._table.put, self.owner, timestamp, self._value(), id=item_id, **condition)

        expect_error(ItemExists, lambda: put(if_absent=True), f"put over an item of {self.owner}")
        expect_error(VersionConflict, lambda: put(if_version=self.version - 1), f"outdated put in {self.owner}")
        expect_error(VersionConflict, lambda: put(if_version=f"{self.version - 1}@lost"), f"old mark in {self.owner}")

    def get_many(self) -> None:
        keys = [self._used_key(), self._new_key()]
        found = self._retry(self._table.get_many, [(self.owner, *key) for key in keys])
        expect([item and item.value for item in found], [*map(self.items.get, keys)], f"get_many in {self.owner}")

    def count(self) -> None:
        first = self._used_key()[0]
        wanted = sum(timestamp >= first for timestamp, _ in self.items)
        expect(self._retry(self._table.count, self.owner, after=first - 1), wanted, f"count of {self.owner}")
        expect(self._retry(self._table.count, self.owner, since=first), wanted, f"count of {self.owner}")
        expect(self._retry(self._table.count, self.owner, since=first, limit=2), min(wanted, 2), f"2+ of {self.owner}")

    def aggregate(self) -> None:
        self._used_key()
        periods = self._retry(self._table.aggregate, ["nobody", self.owner], every=7)
        wanted = sorted(Counter(timestamp // 7 * 7 for timestamp, _ in self.items).items())
        expect([(period.start, period.count) for period in periods], wanted, f"periods of {self.owner}")

    def mistake_times(self) -> None:
        """Nothing is written, as the versions of later calls show."""
        now_s, table, owner = int(time.time()), self._table, self.owner
        wrong = now_s * (1_000 if table.policy.per_second == 1 else 1)
        for call in (
            partial(table.put, owner, wrong, self._value()),
            partial(table.delete_range, owner, since=wrong),
            partial(table.delete_range, owner, after="1970-01-01"),
            partial(table.delete_range, owner, before="2100-01-01T00:00"),
            partial(table.count, owner, before=wrong),
        ):
            expect_error(InvalidRequest, call, f"mistaken time in {owner}")

    def timelines(self) -> None:
        first = self._used_key()[0]
        (page,) = self._retry(self._table.timelines, [self.owner], limit=4, since=first)
        newer = [item for item in self._newest_first()[:4] if item[0][0] >= first]
        expect(pairs(page.items), newer, f"timelines of {self.owner} since {first}")
        pages = self._retry(self._table.timelines, ["nobody", self.owner], limit=4)
        wanted = [([], 0), (self._newest_first()[:4], self.version)]
        expect([(pairs(page.items), page.version) for page in pages], wanted, f"timelines of {self.owner}")

    def feed(self) -> None:
        self._used_key()
        feed = self._retry(self._table.feed, ["nobody", self.owner], limit=4)
        expect(pairs(feed.items), self._newest_first()[:4], f"feed of {self.owner}")
        some = self._retry(self._table.feed, ["nobody", self.owner], limit=4, partial=True)
        expected = [] if self.owner in some.missing else self._newest_first()[:4]
        expect(pairs(some.items), expected, f"partial feed of {self.owner}")

    def shuffled_steps(self) -> list[Callable[[], None]]:
        """Return each step once, in a random order."""
        steps: list[Callable[[], None]] = [self.put, self.put_many, self.write, self.append, self.append_many]
        steps += [self.apply, self.pop, self.delete, self.delete_many, self.delete_range, self.delete_timeline]
        steps += [self.break_conditions, self.get, self.get_many, self.count, self.timeline, self.timelines, self.feed]
        steps += [self.aggregate, self.make_mistakes]
        steps += [self.mistake_times]
        self._context.random.shuffle(steps)
        return steps

    def _wrote(self, version: int) -> None:
        expect(version, self.version + 1, f"version of {self.owner}")
        self.version = version


class LargeTimeline(TableTimeline):
    """Its versions may have gaps: the collector takes one to stop the upload of a gateway that has died."""

    def _wrote(self, version: int) -> None:
        Timeline._wrote(self, version)
