"""Reads, compared with the model. They take the table's name, then the arguments of `Table`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from support.plain_periods import BAD, assert_same_periods, plain_number, plain_periods
from timetier import BadValue, TooLarge, to_json
from timetier.cluster.access.explain.explain import MAX_ITEM_BLOCKS
from timetier.cluster.access.explain.explanation import BOTH, COLD, LIVE, STORAGE
from timetier.cluster.access.requests.pages import Page
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.timelines.packed_items import Item

from .bad_values import BadValues, stored
from .model import BOUNDS, DAY_S, POLICIES, START_S, Key, Owner, raw
from .session import CHOSEN_S
from .units import REFUSAL, is_mistaken
from .writes import key_of

_LARGE_BYTES = 1 << 20  # of all values: from here on a page may be short of its limit


class Reads(BadValues):
    def get(self, table: str, owner: Owner, timestamp: Any, **options: Any) -> None:
        with self._costs(table, [owner], 1, limit=1):
            item = self._reader(table).get(owner, timestamp, **options)
        self._check_item(table, owner, item, key_of(table, timestamp, options.get("id", b"")))
        named = json.loads(json.dumps(to_json(item)))
        assert (named and (int(named["timestamp"]), named["version"])) == (item and (item.timestamp, item.version))

    def get_many(self, table: str, keys: Sequence[Any]) -> None:
        with self._costs(table, [key[0] for key in keys], len(keys), limit=1):
            items = self._reader(table).get_many(keys)
        for (owner, *rest), item in zip(keys, items, strict=True):
            self._check_item(table, owner, item, key_of(table, *rest))

    def timeline(self, table: str, owner: Owner, pages: int = 1, **options: Any) -> None:
        """Read some pages, each from the `next` of the one before."""
        if self._is_refused_read(table, "timeline", owner, options):
            return
        keys, limit = self._keys(table, owner, options), options.get("limit", 20)
        for _ in range(pages):
            with self._costs(table, [owner], min(limit, len(keys)), limit=limit):
                page = self._reader(table).timeline(owner, **options)
            self._check_page(table, owner, page, keys, limit)
            if page.next is None:
                return
            if options.get("oldest_first"):
                with pytest.raises(InvalidRequest, match="pass it as `after`"):
                    self._reader(table).timeline(owner, before=page.next, oldest_first=True)
            keys = keys[len(page.items) :]
            options["after" if options.get("oldest_first") else "before"] = page.next

    def spans_at_once(self, table: str, spans: list[tuple[Owner, dict[str, Any]]]) -> None:
        """Read and count spans in concurrent calls, which share messages."""
        handle = self.store.table(table).asynchronous
        spans = [span for span in spans if not self._is_refused_read(table, "timeline", *span)]

        async def read(owner: Owner, options: dict[str, Any]) -> tuple[Page, int]:
            bounds = {name: options.get(name) for name in BOUNDS}
            return await asyncio.gather(handle.timeline(owner, **options), handle.count(owner, **bounds))

        async def read_all() -> list[tuple[Page, int]]:
            return await asyncio.gather(*[read(*span) for span in spans])

        for (owner, options), (page, count) in zip(spans, self.loop.run(read_all()), strict=True):
            keys = self._keys(table, owner, options)
            self._check_page(table, owner, page, keys, options["limit"])
            assert count == len(keys)

    def timelines(self, table: str, owners: list[Owner], **options: Any) -> None:
        if self._is_refused_read(table, "timelines", owners, options):
            return
        limit, given = options.get("limit", 20), [options.get("since"), options.get("before")]
        bounds = zip(owners, *[one if isinstance(one, list) else [one] * len(owners) for one in given], strict=True)
        each = [self._keys(table, owner, {"since": since, "before": before}) for owner, since, before in bounds]
        with self._costs(table, owners, sum(min(limit, len(keys)) for keys in each), limit=limit):
            pages = self._reader(table).timelines(owners, **options)
        for owner, page, keys in zip(owners, pages, each, strict=True):
            self._check_page(table, owner, page, keys, limit)

    def iterate(self, table: str, owner: Owner, **options: Any) -> None:
        if self._is_refused_read(table, "iterate", owner, options):
            return
        keys, limit = self._keys(table, owner, options), options.get("limit_per_page", 1_000)
        with self._costs(table, [owner], len(keys), pages=1 + len(keys) // limit, limit=limit):
            items = list(self._reader(table).iterate(owner, **options))
        self._check_items(table, owner, items, keys)

    def count(self, table: str, owner: Owner, **options: Any) -> None:
        if self._is_refused_read(table, "count", owner, options):
            return
        expected = len(self._keys(table, owner, options)[: options.get("limit")])
        with self._costs(table, [owner], expected, limit=options.get("limit", 10_000)):
            assert self.store.table(table).count(owner, **options) == expected

    def aggregate(self, table: str, owners: Any, **options: Any) -> None:
        """Compare with plain Python. With bad values, a table that does not count them must name one."""
        if self._is_refused_read(table, "aggregate", owners, options):
            return
        names: dict[bytes, Owner] = {}
        for owner in owners if isinstance(owners, list) else [owners]:
            names.setdefault(raw(owner), owner)
        items = {
            owner: {key: self.model.timeline(table, owner).rows[key].value for key in self._keys(table, owner, options)}
            for owner in names.values()
        }
        asked = {name: options[name] for name in ("every", "zone", "fields") if name in options}
        expected = plain_periods(items, self.model.policy(table).per_second, **asked)
        try:
            with self._costs(table, list(items), 2 * sum(map(len, items.values())), pages=2, limit=10_000):
                found = self.store.table(table, bad_values="return").aggregate(owners, **options)
        except TooLarge:
            assert "every" in options and "before" in options and {"since", "after"} & options.keys()
            return
        assert_same_periods(found, expected)
        assert len(json.loads(json.dumps(to_json(found)))) == len(expected)
        if any(summary.bad for period in expected for summary in period.fields.values()):
            with pytest.raises(BadValue) as caught:
                self.store.table(table).aggregate(owners, **options)
            bad = caught.value
            assert items[bad.owner][bad.timestamp, bad.id] == bad.value
            assert any(plain_number(bad.value, field) is BAD for field in options["fields"])

    def feed(self, table: str, owners: list[Owner], pages: int = 1, **options: Any) -> None:
        """Read some pages, each from the `next` of the one before."""
        if self._is_refused_read(table, "feed", owners, options):
            return
        names = {raw(owner): owner for owner in reversed(owners)}
        each = [(key, len(name), name) for name in names for key in self._keys(table, name, options)]
        left, limit = sorted(each, reverse=True), options.get("limit", 20)
        is_large = any(self._is_large(table, name) for name in names)
        for _ in range(pages):
            with self._costs(table, owners, min(limit * len(names), len(left)), limit=limit):
                page = self._reader(table).feed(owners, **options)
            assert not options.get("partial") or page.missing == []
            assert len(page.items) == min(limit, len(left)) or (is_large and 0 < len(page.items) < limit)
            told, left = left[: len(page.items)], left[len(page.items) :]
            assert [item.owner for item in page.items] == [names[name] for _, _, name in told]
            for name in names:
                its = [Item(*item[1:6]) for item in page.items if raw(item.owner) == name]
                self._check_items(table, name, its, [key for key, _, owner in told if owner == name])
            if page.next is None:
                assert not left, "a feed ends early"
                return
            options |= {"before": page.next, "partial": not options.get("partial")}

    def owners(self, table: str, **options: Any) -> None:
        """Read all pages."""
        prefix = options.get("prefix", "")
        pages = [self.store.table(table).owners(**options)]
        while pages[-1].next is not None:
            assert len(pages) <= len(self.model.timelines) + self.cluster.shape.buckets, "the pages never end"
            pages.append(self.store.table(table).owners(**options, after=pages[-1].next))
        assert all(len(page.owners) <= options.get("limit", 1_000) for page in pages)
        found = [facts for page in pages for facts in page.owners]
        expected = [owner for owner in self.model.owners(table) if owner.startswith(raw(prefix))]
        assert sorted(raw(facts.owner) for facts in found) == sorted(expected), "other owners are listed"
        for facts in found:
            keys = self.model.keys(table, facts.owner)
            assert isinstance(facts.owner, bytes) == (isinstance(prefix, bytes) or not _is_text(raw(facts.owner)))
            assert facts.newest == keys[-1][0]
            assert facts.items == len(keys) if facts.exact else 0 < facts.items <= len(keys), facts

    def table_names(self) -> None:
        self.wait(CHOSEN_S)
        names = self.store.table_names()
        written = {table for (table, _), timeline in self.model.timelines.items() if timeline.version}
        assert names == sorted({*names, *POLICIES}) and set(names) <= {*POLICIES, *written}
        assert self._may_lag or {table for table in written if self.model.owners(table)} <= set(names)

    def tables(self) -> None:
        self.wait(CHOSEN_S)  # one replica answers
        found = {facts.name: facts for facts in self.store.tables()}
        written = {table for (table, _), timeline in self.model.timelines.items() if timeline.version}
        assert list(found) == sorted(found)
        assert POLICIES.keys() <= found.keys() <= {*POLICIES, *written}
        if self._may_lag:
            return
        assert {table for table in written if self.model.owners(table)} <= found.keys()
        for table, facts in found.items():
            assert (facts.policy, facts.configured) == (self.model.policy(table), table in POLICIES)
            counts = [len(self.model.items(table, owner)) for owner in self.model.owners(table)]
            assert not facts.exact or (facts.owners, facts.items) == (len(counts), sum(counts)), facts

    def explain(self, table: str, owner: Owner, timestamp: Any = None, **options: Any) -> None:
        timeline, items = self.model.timeline(table, owner), self.model.items(table, owner)
        if not timeline.version:
            with pytest.raises(InvalidRequest):
                self.direct.table(table).explain(owner, timestamp, **options)
            return
        found = self.direct.table(table).explain(owner, timestamp, **options)
        assert found.to_json()["table"] == table
        assert (found.version, found.proven) == (timeline.version, True)
        wanted = () if timestamp is None else key_of(table, timestamp, options.get("id", b""))[: 1 + ("id" in options)]
        expected = {key: row for key, row in items.items() if wanted and key[: len(wanted)] == wanted}
        live = {(item.timestamp, item.id): item for item in found.items if item.state == LIVE}
        assert live.keys() == expected.keys() or (len(expected) > MAX_ITEM_BLOCKS and live.keys() < expected.keys())
        for key, item in live.items():
            assert (item.version, item.size_bytes) == (expected[key].version, len(expected[key].value))
            may_miss = self._may_lag or len(expected) > MAX_ITEM_BLOCKS  # it reads a limited number of blocks
            assert item.tier in (COLD, BOTH) or key not in timeline.cold or may_miss, item
            assert item.tier == STORAGE or key in timeline.maybe_cold, item

    def dataset(self, table: str, *, asynchronous: bool = False, **options: Any) -> None:
        """Read all items, then those from one instant on: of one owner, of all, and by the time of their write."""
        handle = self.direct.table(table)
        dataset = self.loop.run(handle.asynchronous.dataset(**options)) if asynchronous else handle.dataset(**options)
        rows = sorted(
            (owner, *key, row.value, row.version)
            for owner in self.model.owners(table)
            for key, row in self.model.items(table, owner).items()
        )
        if options.get("text") and not all(_is_text(row[0]) for row in rows):
            with pytest.raises(InvalidRequest, match="not UTF-8"):
                self.loop.beside(dataset.to_table)
            return
        everything = self.loop.beside(dataset.to_table)
        assert sorted(_rows_in(everything)) == rows
        if rows:
            owner, first = rows[len(rows) // 2][:2]
            name, instant = pa.scalar(owner).cast(dataset.schema[0].type), pa.scalar(first).cast(dataset.schema[1].type)
            some = dataset.filter((pc.field("owner") == name) & (pc.field("timestamp") >= instant))
            assert sorted(_rows_in(self.loop.beside(some.to_table))) == [
                row for row in rows if row[0] == owner and row[1] >= first
            ]
            written = everything["written"].sort()[len(rows) // 2]
            for condition in pc.field("timestamp") >= instant, pc.field("written") >= written:
                found = self.loop.beside(dataset.filter(condition).to_table)
                assert sorted(_rows_in(found)) == sorted(_rows_in(everything.filter(condition))), condition

    def ray_dataset(self, table: str) -> None:
        with pytest.raises(InvalidRequest, match="Ray"):
            self.direct.table(table).ray_dataset()

    def cold_dataset(self, table: str, *, asynchronous: bool = False, **options: Any) -> None:
        self.dataset(table, asynchronous=asynchronous, **options)  # in the same step, so that seeds keep their steps
        handle = self.direct.table(table)
        if asynchronous:
            dataset = self.loop.run(handle.asynchronous.cold_dataset(**options))
        else:
            dataset = handle.cold_dataset(**options)
        surely, maybe = set(), set()
        for owner in self.model.owners(table):
            timeline = self.model.timeline(table, owner)
            rows = {(owner, *key, row.value, row.version) for key, row in self.model.items(table, owner).items()}
            surely |= {row for row in rows if row[1:3] in timeline.cold}
            maybe |= {row for row in rows if row[1:3] in timeline.maybe_cold}
        try:
            read = self.loop.beside(dataset.to_table)
        except InvalidRequest:
            assert options.get("text") and not all(_is_text(row[0]) for row in maybe)
            return
        found = _rows_in(read)
        assert len(found) == len(set(found)), "a dataset has a row twice"
        assert not surely - set(found), "a dataset lacks rows"
        assert not set(found) - maybe, "a dataset has rows that are not in the cold tier"

    def cold_ray_dataset(self, table: str) -> None:
        self.ray_dataset(table)
        with pytest.raises(InvalidRequest, match="Ray"):
            self.direct.table(table).cold_ray_dataset()

    def status(self) -> None:
        states = {name: node["state"] for name, node in self.direct.status()["nodes"].items()}
        assert [name for name in states if states[name] not in ("voting", "serving")] == self.cluster.stopped, states

    def sink_outlook(self) -> None:
        assert "Router" in self.direct.sink_outlook().reason

    def read_all(self) -> None:
        """Read every timeline."""
        for table, owner in list(self.model.timelines):
            self.timeline(table, owner, pages=100, limit=10_000)

    def _is_refused_read(self, table: str, method: str, owners: Any, options: dict[str, Any]) -> bool:
        if not is_mistaken(table, method, (owners,), options):
            return False
        with pytest.raises(InvalidRequest, match=REFUSAL):
            next(getattr(self.store.table(table), method)(owners, **options))
        return True

    def _keys(self, table: str, owner: Owner, options: dict[str, Any]) -> list[Key]:
        keys = self.model.keys(table, owner, options.get("after"), options.get("before"), options.get("since"))
        return keys if options.get("oldest_first") else keys[::-1]

    def _is_large(self, table: str, owner: Owner) -> bool:
        return sum(len(row.value) for row in self.model.items(table, owner).values()) >= _LARGE_BYTES

    def _check_page(self, table: str, owner: Owner, page: Page, keys: list[Key], limit: int) -> None:
        """`keys`: all that are left in the direction of the read."""
        is_short = 0 < len(page.items) < limit and self._is_large(table, owner)
        self._check_items(table, owner, page.items, keys[: len(page.items) if is_short else limit])
        assert page.version == self.model.timeline(table, owner).version
        assert page.next is not None or len(page.items) == len(keys), "a timeline ends early"
        assert page.next is None or len(page.items) == limit or is_short, "a short page is not the last one"

    def _check_item(self, table: str, owner: Owner, item: Item | None, key: Key) -> None:
        keys = [key] if key in self.model.items(table, owner) else []
        self._check_items(table, owner, [] if item is None else [item], keys)

    def _check_items(self, table: str, owner: Owner, items: Iterable[Item], keys: list[Key]) -> None:
        rows = self.model.timeline(table, owner).rows
        found = [((item.timestamp, item.id), (stored(item), item.version, day_of(item.written_us))) for item in items]
        assert all(key[0] >= self.model.horizons[table] for key, _ in found), "an expired item is read"
        assert found == [(key, rows[key]) for key in keys], "other items are read"


def day_of(written_us: int) -> int:
    return (written_us // 1_000_000 - START_S) // DAY_S


def _rows_in(read: pa.Table) -> list[tuple[Any, ...]]:
    columns = [read["owner"].cast(pa.binary()), read["timestamp"].cast(pa.int64())]
    columns += [read[name] for name in ("id", "value", "version")]
    return list(zip(*[column.to_pylist() for column in columns], strict=True))


def _is_text(name: bytes) -> bool:
    return name.decode(errors="replace").encode() == name
