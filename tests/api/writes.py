"""Writes, made on the store and on the model. They take the table's name, then the arguments of `Table`."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import pytest
from timetier.cluster.access.requests.table_unit import TableUnit
from timetier.cluster.api.client.batches import Batch, Operation
from timetier.cluster.api.client.table import with_unit
from timetier.cluster.api.client.types import Appended
from timetier.cluster.errors import Expired, InvalidRequest, ItemExists, VersionConflict, WriteManyError
from timetier.cluster.model.keys import encode_token, item_key

from .bad_values import BadValues, stored
from .horizons import Horizons
from .installed_client import function_for
from .model import (
    BOUNDS,
    GREATEST,
    LEAST,
    POLICIES,
    Key,
    Owner,
    between,
    instant,
    parts_of,
    place,
    policy_of,
    raw,
    timestamp_at,
)
from .refusals import MISSES, is_too_old, operations_of, would_miss
from .units import REFUSAL, is_mistaken


class Writes(BadValues, Horizons):
    _key: str | None = None  # the idempotency key of the present step: see `keys.py`

    def put(self, table: str, owner: Owner, timestamp: Any, value: bytes, **options: Any) -> None:
        version = self._write(table, [owner], 1, "put", owner, timestamp, value, **options)
        if version is not None:
            assert version == self.model.write(table, owner, {key_of(table, timestamp, options.get("id", b"")): value})

    def put_if_absent(self, table: str, owner: Owner, timestamp: Any, value: bytes, id: str | bytes = b"") -> None:
        if self._is_refused(table, "put", owner, timestamp, value, id=id, if_absent=True):
            return
        key = key_of(table, timestamp, id)
        if key not in self.model.items(table, owner):
            if self._is_too_old(table, [key]):
                with pytest.raises(Expired):
                    self._call(table, "put", owner, timestamp, value, id=id, if_absent=True)
                return
            version = self._call(table, "put", owner, timestamp, value, id=id, if_absent=True)
            assert version == self.model.write(table, owner, {key: value})
            return
        with pytest.raises(ItemExists) as exists:
            self._call(table, "put", owner, timestamp, value, id=id, if_absent=True)
        if self._key:
            self.model.write_nothing(table, owner)
        assert exists.value.version == self.model.timeline(table, owner).version

    def pop(self, table: str, owner: Owner, timestamp: Any, id: str | bytes | None = None) -> None:
        if self._is_refused(table, "pop", owner, timestamp, id=id):
            return
        key = key_of(table, timestamp, id or b"")
        row, item = self.model.items(table, owner).get(key), self._call(table, "pop", owner, timestamp, id=id)
        assert (item and item[:4]) == (row and (key[0], row.value, key[1], row.version))
        if row is not None:
            self.model.write(table, owner, deleted=[key])
            if self._key:
                self.model.timeline(table, owner).popped += ((self.model.day, parts_of([row.value])),)
        elif self._key:
            self.model.write_nothing(table, owner)

    def apply(self, table: str, owner: Owner, operations: list[Operation], **options: Any) -> None:
        timeline = self.model.timeline(table, owner)
        void = [
            one
            for one in operations
            if one.kind == "delete_range" and not _has_room(table, one.after, one.before, one.since)
        ]
        try:
            applied = self._write(table, [owner], len(operations), "apply", owner, Batch(operations), **options)
        except InvalidRequest:
            assert void, "a span is refused that can have items"
            return
        if applied is None or (applied == (timeline.version, []) and void == operations):
            return
        lenders, places = set(self.model.items(table, owner)), iter(applied.appended)
        hot, puts, own = lenders - timeline.maybe_cold, dict[Key, bytes](), set[Key]()
        deleted, spanned, spans = set[Key](), set[Key](), 0
        for kind, time, value, item_id, after, before, since in operations:
            if kind in ("put", "append"):
                key = key_of(table, time, item_id) if kind == "put" else (at := next(places))[:2]
                if kind == "append":
                    self._check_place(table, owner, at, time, lenders, hot, own)
                puts[key] = value
                own.add(key)
                lenders.add(key)
                hot.add(key)
                continue
            if kind == "delete":
                deleted |= (gone := {key_of(table, time, item_id)})
            else:
                spanned |= (gone := set(filter(between(table, after, before, since), [*timeline.rows, *puts])))
                spans += 1
            timeline.dead += len(gone & puts.keys())
            puts, hot = {key: value for key, value in puts.items() if key not in gone}, hot - gone
            lenders = set() if kind == "clear" else lenders
        assert next(places, None) is None
        span = spanned - puts.keys() if spans else None
        assert applied.version == self.model.write(table, owner, puts, deleted=deleted - puts.keys(), span=span)
        timeline.spans += max(0, spans - 1)
        timeline.unread += len(operations)

    def put_many(self, table: str, items: Sequence[Any], **options: Any) -> None:
        versions = self._write(table, [item[0] for item in items], len(items), "put_many", items, **options)
        if versions is not None:
            puts: dict[bytes, dict[Key, bytes]] = defaultdict(dict)
            written = [
                (item, version) for item, version in zip(items, versions, strict=True) if isinstance(version, int)
            ]
            for (owner, timestamp, value, *rest), _ in written:
                puts[raw(owner)][key_of(table, timestamp, *rest)] = value
            expected = {owner: self.model.write(table, owner, its) for owner, its in puts.items()}
            assert all(version == expected[raw(item[0])] for item, version in written)

    def put_run(self, table: str, owner: Owner, first: int, step: int, count: int) -> None:
        """Put many items at equal distances; those of one instant get ids."""
        self.put_many(table, [(owner, at, b"%d" % at, name) for at, name in _run(first, step, count)])

    def delete(self, table: str, owner: Owner, timestamp: Any, **options: Any) -> None:
        version = self._write(table, [owner], 1, "delete", owner, timestamp, **options)
        if version is not None:
            assert version == self.model.write(table, owner, deleted=[key_of(table, timestamp, options.get("id", b""))])

    def delete_many(self, table: str, keys: Sequence[Any], **options: Any) -> None:
        versions = self._write(table, [key[0] for key in keys], len(keys), "delete_many", keys, **options)
        if versions is not None:
            deleted = defaultdict(list)
            for owner, *rest in keys:
                deleted[raw(owner)].append(key_of(table, *rest))
            expected = {owner: self.model.write(table, owner, deleted=its) for owner, its in deleted.items()}
            assert versions == [expected[raw(key[0])] for key in keys]

    def delete_each(self, table: str, owner: Owner, start: int | None, stop: int | None) -> None:
        """Delete a slice of the items, oldest first, by their keys."""
        self.delete_many(table, [(owner, *key) for key in self.model.keys(table, owner)[start:stop]])

    def delete_timeline(self, table: str, owner: Owner, **options: Any) -> None:
        version = self._write(table, [owner], 1, "delete_timeline", owner, **options)
        if version is not None:
            assert version == self.model.write(table, owner, span=self.model.timeline(table, owner).rows)

    def erase_owner(self, owner: Owner, tables: list[str] | None = None) -> None:
        written = [place for place, one in self.model.timelines.items() if one.version]
        if unwritten := sorted(set(tables or ()) - {table for table, _ in written} - POLICIES.keys()):
            with pytest.raises(InvalidRequest, match="there is no table"):
                self.store.erase_owner(owner, tables=[*unwritten, "never-opened"])
            for table in unwritten:
                self.store.table(table)
        is_number = tables is None and isinstance(owner, int)
        if is_number:
            with pytest.raises(InvalidRequest, match="is a number"):
                self.store.erase_owner(owner)
        counts = {table: len(self.model.items(table, owner)) for table, its in written if its == raw(owner)}
        found = self.store.erase_owner(owner, tables="all" if is_number else tables)
        assert found == {table: items for table, items in counts.items() if tables is None or table in tables}
        assert found.kept == {table: items for table, items in counts.items() if items and table not in found}
        for table in found:
            timeline = self.model.timeline(table, owner)
            timeline.erased_at = self.model.write(table, owner, span=timeline.rows)

    def drop_table(self, table: str) -> None:
        timelines = {owner: one for (name, owner), one in self.model.timelines.items() if name == table and one.version}
        if not timelines and table not in POLICIES:
            with pytest.raises(InvalidRequest, match="there is no table"):
                self.store.drop_table(table)
            return
        lowered = self._with_horizon(table)
        dropped, wiped = self.store.drop_table(table), 0
        for owner, timeline in timelines.items():
            # One without items may still have tombstones or expired rows, which the model does not know.
            unwiped = self.model.next_version(table, owner) if owner in lowered else timeline.version
            if self.model.items(table, owner) or self.store.table(table).timeline(owner).version > unwiped:
                self.model.write(table, owner, span=timeline.rows)
                wiped += 1
        self._note_lowering(table, lowered, LEAST)
        assert dropped == (wiped, None)
        assert not self.store.table(table).owners().owners
        self._check_parts(table)
        if not self._may_lag:
            listed = [facts[3:] for facts in self.store.tables() if facts.name == table]
            assert listed == ([(0, 0, 0, True)] if table in POLICIES else [])

    def delete_range(self, table: str, owner: Owner, **options: Any) -> None:
        since, after, before, kept = map(options.get, (*BOUNDS, "keep_last"))
        keys, present = self.model.keys(table, owner, after, before, since), self.model.timeline(table, owner).version
        try:
            version = self._write(table, [owner], min(kept or 0, len(keys)), "delete_range", owner, **options)
        except InvalidRequest:
            assert not _has_room(table, after, before, since), "a span is refused that can have items"
            return
        if version is None:
            return
        least, most = self.model.counted(table, owner, keys)
        doomed = keys[: self._surplus(table, owner, 0, least - kept, most - kept)] if kept else keys
        if not doomed and kept and self._key and _has_room(table, after, before, since):
            assert version == self.model.write_nothing(table, owner)
        elif not doomed and (kept or (version == present and not _has_room(table, after, before, since))):
            assert version == present, "nothing is written if there is nothing to delete"
        else:
            assert version == self.model.write(table, owner, span=doomed)

    def delete_gaps(self, table: str, owner: Owner, count: int) -> None:
        """Delete every other item, from the oldest on, each as a span of its own."""
        keys = self.model.keys(table, owner)[: 2 * count + 1]
        for low, high in zip(keys[:-2:2], keys[2::2], strict=True):
            self.delete_range(table, owner, after=encode_token(item_key(*low)), before=encode_token(item_key(*high)))

    def append(self, table: str, owner: Owner, value: bytes, **options: Any) -> None:
        size = self._looked_at(table, [owner], options.get("keep_last"))
        appended = self._write(table, [owner], 1 + size, "append", owner, value, **options)
        if appended is not None:
            items = [(value, options.get("timestamp"), appended)]
            self._take_appended(table, owner, items, options.get("keep_last"))

    def append_many(self, table: str, items: Sequence[Any], **options: Any) -> None:
        owners = [item[0] for item in items]
        size = self._looked_at(table, owners, options.get("keep_last"))
        places = self._write(table, owners, len(items) + size, "append_many", items, **options)
        if places is not None:
            each = defaultdict(list)
            for (owner, value, *rest), appended in zip(items, places, strict=True):
                if isinstance(appended, Appended):
                    each[raw(owner)].append((value, rest[0] if rest else None, appended))
            for owner, its in each.items():
                self._take_appended(table, owner, its, options.get("keep_last"))

    def append_run(self, table: str, owner: Owner, count: int, **options: Any) -> None:
        """Append many items in one call."""
        self.append_many(table, [(owner, b"%d" % number) for number in range(count)], **options)

    def append_at_once(self, table: str, owner: Owner, count: int) -> None:
        """Append in concurrent calls, which the store may merge."""
        self.model.began_us, handle = self._now_us(), self.store.table(table).asynchronous

        async def append() -> list[Appended]:
            return await asyncio.gather(*[handle.append(owner, b"%d" % number) for number in range(count)])

        places = sorted((one, b"%d" % number) for number, one in enumerate(self.loop.run(append())))
        for version in sorted({one.version for one, _ in places}):
            items = [(value, None, one) for one, value in places if one.version == version]
            self._take_appended(table, owner, items, None)

    def _write(self, table: str, owners: list[Owner], size: int, method: str, *arguments: Any, **options: Any) -> Any:
        """Make a call. Return its result, or None if it is refused."""
        if self._is_refused(table, method, *arguments, **options):
            return None
        call = partial(self._call, table, method)
        owners, wanted = list(dict.fromkeys(map(raw, owners))), options.get("if_version")
        if wanted is not None and wanted % 2 and wanted < 1 << 62:  # a mark of this cluster means the same
            options["if_version"] = self.store.table(table).mark(wanted)
        if wanted is not None and len(owners) > 1:
            with pytest.raises(InvalidRequest, match="if_version"):
                call(*arguments, **options)
            return None
        began_us, operations = self._now_us(), operations_of(method, arguments, options)
        too_old = {owner for owner, its in operations.items() if is_too_old(self.model, table, its, began_us)}
        if wanted is not None and owners and wanted != (present := self.model.timeline(table, owners[0]).version):
            with pytest.raises((VersionConflict, Expired) if too_old else VersionConflict) as conflict:
                call(*arguments, **options)
            assert getattr(conflict.value, "version", 0) <= present
            return None
        if any(would_miss(self.model, table, owner, its) for owner, its in operations.items()):
            with pytest.raises(InvalidRequest, match=MISSES):
                call(*arguments, **options)
            return None
        if options.get("keep_last") or any(one.kind == "append" for its in operations.values() for one in its):
            size += sum(self._items_ahead(table, owner) for owner in owners)  # a replica's first search passes them
        reads = sum(one.kind == "delete" and one.id is None for its in operations.values() for one in its)
        try:
            with self._costs(table, owners, size + reads, pages=1 + 2 * reads, parts=parts_of(_bytes_in(arguments))):
                result = call(*arguments, **options)
        except Expired:
            assert too_old == set(owners)
            return None
        except WriteManyError as error:
            for (owner, *_), result in zip(arguments[0], error.results, strict=True):
                assert isinstance(result, Expired) == isinstance(result, Exception) == (raw(owner) in too_old)
            return error.results
        assert not too_old, "an item is acknowledged that is older than the retention"
        return result

    def _is_too_old(self, table: str, keys: Iterable[Key]) -> bool:
        return min(keys)[0] < self.model.takes_from(table, self._now_us())

    def _is_refused(self, table: str, method: str, /, *arguments: Any, **options: Any) -> bool:
        """Make a call if its times are mistaken. Later steps show that it has changed nothing."""
        if not is_mistaken(table, method, arguments, options):
            return False
        with pytest.raises(InvalidRequest, match=f"{REFUSAL}|nothing between|each has its own versions"):
            self._call(table, method, *arguments, **options)
        return True

    def put_in_former_unit(self, table: str, owner: Owner) -> None:
        """Put an item whose date was converted before the table got its unit."""
        handle = self.store.table(table).asynchronous
        former = TableUnit(table, 1 if handle.policy.per_second > 1 else 1_000)
        with pytest.raises(InvalidRequest, match=r"counts \w+ now"):
            self.loop.run(function_for(handle, with_unit)(handle, former).put(owner, "2024-03-18", b"lost"))

    def _call(self, table: str, method: str, /, *arguments: Any, **options: Any) -> Any:
        self.model.began_us = self._now_us()
        if method == "pop":
            item = self._reader(table).pop(*arguments, **options)
            return item and item._replace(value=stored(item))
        return getattr(self.store.table(table), method)(*arguments, **options)

    def _looked_at(self, table: str, owners: list[Owner], kept: int | None) -> int:
        """Return how many items may be counted to shorten timelines."""
        return sum(min(2 * (kept or 0), len(self.model.items(table, owner))) for owner in set(owners))

    def _items_ahead(self, table: str, owner: Owner) -> int:
        return sum(is_ahead is not False for _, is_ahead in self.model.ahead(table, owner))

    def _surplus(self, table: str, owner: Owner, added: int, least: int, most: int) -> int:
        """Return how many items `keep_last` has deleted. The store is asked if the rules leave it a choice."""
        least, most = max(0, least), max(0, most)
        if least == most:
            return most
        deleted = len(self.model.items(table, owner)) + added - self.store.table(table).count(owner)
        assert least <= deleted <= most, f"keep_last has deleted {deleted} items"
        return deleted

    def _take_appended(
        self, table: str, owner: Owner, items: list[tuple[bytes, Any, Appended]], kept: int | None
    ) -> None:
        """Check the places of the items of one entry, given with value and time, and write them to the model."""
        stored = self.model.items(table, owner)
        live, own = set(stored), set[Key]()
        hot = live - self.model.timeline(table, owner).maybe_cold  # items that have sunk are not considered
        puts: dict[Key, bytes] = {}
        for value, time, appended in items:
            key = appended.timestamp, appended.id
            self._check_place(table, owner, appended, time, live, hot, own)
            puts[key] = value
            live.add(key)
            own.add(key)
            hot.add(key)
        surplus = 0
        if kept is not None:
            least, most = self.model.counted(table, owner, stored, puts)
            may_wait = least - self._followed_early(table, owner) <= kept + kept // 10  # for more items
            if not (may_wait and kept < most and self.store.table(table).count(owner) == len(live)):
                surplus = self._surplus(table, owner, len(puts), least - kept, most - kept)
        self.model.write(table, owner, puts, span=sorted(live)[:surplus] if surplus else None)

    def _followed_early(self, table: str, owner: Owner) -> int:
        """Return how many items that were dated ahead count before they are due, since a later item is followed."""
        ahead = self.model.ahead(table, owner)
        now, followed = timestamp_at(table, self.model.began_us), self.model.followed(table, ahead)[0]
        return sum(is_ahead is not False and now < key[0] <= followed for key, is_ahead in ahead)

    def _check_place(
        self,
        table: str,
        owner: Owner,
        appended: Appended,
        time: Any,
        live: set[Key],
        hot: set[Key],
        own: set[Key],
    ) -> None:
        """Check the place of an appended item. It may follow one of `live`, and must follow those of `hot`.

        Neither holds for the items that it passes over. `own`: what the same call has written before.
        """
        model, timeline = self.model, self.model.timeline(table, owner)
        key = appended.timestamp, appended.id
        assert key not in live, "an append replaces nothing"
        if time is None:
            now, rows = timestamp_at(table, model.began_us), timeline.rows
            assert now <= key[0], f"{appended} is dated back"
            new = [(one, model.is_ahead(table, one)) for one in live if one[0] >= now and one in own]
            old = [(one, timeline.ahead[one]) for one in live if one[0] >= now and one in rows]
            left = [(one, is_ahead) for one, is_ahead in old if one not in own] + new
            surely = model.followed(table, [(one, is_ahead) for one, is_ahead in left if one in hot])[0]
            maybe = model.followed(table, old + new)[1]
            last = max([one for one in hot if one[0] <= surely or one[0] == key[0]], default=None)
            if policy_of(table).per_second >= 1_000_000:
                assert key[0] == GREATEST or all(one[0] != key[0] for one in hot), f"{appended} shares its timestamp"
                ever = [live, *timeline.states.values()] if key[0] > maybe + 1 else []
                taken = {timestamp for keys in ever for timestamp, _ in keys}  # it takes the next free instant
                is_in_time = all(timestamp in taken for timestamp in range(maybe + 1, key[0]))
            else:
                is_in_time = key[0] <= maybe + any(one[0] == key[0] - 1 and _is_last_id(one[1]) for one in live)
            assert is_in_time, f"{appended} is dated after {maybe}"
        else:
            assert key[0] == key_of(table, time)[0]
            last = max([other for other in hot if other[0] == key[0]], default=None)
        is_full = last is not None and _is_last_id(last[1])
        is_full &= time is not None or key[0] == GREATEST
        assert last is None or last < key or is_full, f"{appended} is not behind {last}"
        assert appended.version == max(timeline.version, self.model.base) + 1


def key_of(table: str, time: Any, item_id: object = b"") -> Key:
    if isinstance(time, Appended):
        return time.timestamp, time.id
    if isinstance(time, str) and time.lstrip("-").isdigit():
        time = int(time)
    return instant(table, time) // 1, b"" if item_id is None else raw(item_id)


def _bytes_in(argument: Any) -> Iterator[bytes]:
    if isinstance(argument, bytes):
        yield argument
    elif isinstance(argument, Batch | list | tuple):
        for part in argument.operations if isinstance(argument, Batch) else argument:
            yield from _bytes_in(part)


def _is_last_id(item_id: bytes) -> bool:
    """Return whether no id of an appended item sorts behind this one."""
    return item_id.startswith(b"\xff" * 240)


def _run(first: int, step: int, count: int) -> list[Key]:
    return [(first + number * step, b"" if step else b"%05d" % number) for number in range(count)]


def _has_room(table: str, after: Any, before: Any, since: Any) -> bool:
    """Return whether any key lies between two bounds."""
    low = (LEAST - 1,) if after is None else place(table, after)
    first = max(LEAST, low[0] // 1 + (len(low) == 1 or len(low[1]) == 255))
    key = first, (low[1] + b"\x00" if len(low) == 2 and len(low[1]) < 255 else b"")
    if since is not None:
        start = place(table, since)
        key = max(key, start if len(start) == 2 else (-(-start[0] // 1), b""))
    return bool(key[0] <= GREATEST) and between(table, after, before, since)(key)
