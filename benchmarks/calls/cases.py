"""A case for each public call. To add one, write a coroutine that prepares its input and times it with the `Caller`."""

from __future__ import annotations

import asyncio
import importlib
import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple

import pyarrow.compute as pc
import timetier
from timetier import Batch

from .caller import ASYNC, BLOCKING, HTTP, LOCAL, POSTGRES, Caller, close, result, take
from .data import HOT, LONG, VALUE_BYTES, times

Run = Callable[[Caller, int], Coroutine[Any, Any, None]]

ON_RAY = frozenset({BLOCKING, ASYNC})
DIRECT = ON_RAY | {LOCAL}
OURS = DIRECT | {HTTP}
ALL = OURS | {POSTGRES}


class Input(NamedTuple):
    """What the size of a case's input counts. `repeats`: by the small and the large size, the calls of a round."""

    unit: str
    repeats: dict[int, int]


BYTES = Input("bytes", {VALUE_BYTES: 25, 100_000: 10})
ITEMS = Input("items", {10: 15, 5_000: 1})
OWNERS = Input("owners", {10: 15, 1_000: 1})
FEW_ITEMS = Input("items", {10: 3, 1_000: 1})
FEW_OWNERS = Input("owners", {1: 3, 100: 1})
IN_MEMORY = Input("items", {1: 2_000, 1_000: 5})
NONE = Input("", {1: 5})  # of a call that has no input whose size could differ
ONCE = Input("", {1: 1})


class Case(NamedTuple):
    """`call`: as the API reference names it. `variant`: tells apart the cases of one call."""

    call: str
    variant: str
    input: Input
    interfaces: frozenset[str]
    run: Run

    @property
    def name(self) -> str:
        return f"{self.call}, {self.variant}" if self.variant else self.call


CASES: list[Case] = []


def case(
    call: str, input: Input, interfaces: frozenset[str] = OURS, variant: str = "", *, typed: bool = False
) -> Callable[[Run], Run]:
    """Add a case. `typed`: and the same on a table of JSON values."""

    def add(run: Run) -> Run:
        CASES.append(Case(call, variant, input, interfaces, run))
        if typed:
            CASES.append(Case(f"Typed{call}", variant, input, interfaces - {POSTGRES}, run))
        return run

    return add


# ---------------------------------------------------------------- reads


@case("Table.get", BYTES, ALL, typed=True)
async def _get(c: Caller, size: int) -> None:
    rows = iter(await c.stored_rows(c.repeats, size=size))
    await c.time(c.written.get, lambda: next(rows)[:2])


@case("Table.get_many", ITEMS, ALL, typed=True)
async def _get_many(c: Caller, size: int) -> None:
    await c.time(c.hot.get_many, lambda: [c.keys(size)], size)


@case("Table.get_many", ITEMS, ALL, "sunk")
async def _get_many_sunk(c: Caller, size: int) -> None:
    await c.time(c.sunk.get_many, lambda: [c.keys(size)], size)


@case("Table.timeline", ITEMS, ALL, typed=True)
async def _timeline(c: Caller, size: int) -> None:
    await c.time(partial(c.hot.timeline, LONG, limit=size), items=size)


@case("Table.count", ITEMS, ALL)
async def _count(c: Caller, size: int) -> None:
    await c.time(partial(c.hot.count, LONG, since=c.data.long_times[-size]), items=size)


@case("Table.count", ITEMS, ALL, "up to a limit")
async def _count_up_to(c: Caller, size: int) -> None:
    await c.time(partial(c.hot.count, LONG, limit=size), items=size)


async def _chart(c: Caller, table: Any, size: int, fields: list[str]) -> None:
    await c.time(partial(table.aggregate, LONG, every="day", since=c.data.long_times[-size], fields=fields), items=size)


case("Table.aggregate", ITEMS, ALL)(lambda c, size: _chart(c, c.hot, size, []))
case("Table.aggregate", ITEMS, ALL, "sunk")(lambda c, size: _chart(c, c.sunk, size, []))
case("TypedTable.aggregate", ITEMS, ALL)(lambda c, size: _chart(c, c.hot, size, ["number"]))


@case("TypedTable.aggregate", OWNERS, ALL, "a fleet")
async def _sums_of_fleet(c: Caller, size: int) -> None:
    await c.time(partial(c.hot.aggregate, fields=["number"]), lambda: [c.owners(size)], size)


@case("Table.timelines", OWNERS, ALL, "since a time")
async def _timelines_since(c: Caller, size: int) -> None:
    middle = c.data.long_times[len(c.data.long_times) // 2]
    await c.time(partial(c.hot.timelines, since=middle), lambda: [c.owners(size)], size)


@case("Table.timelines", OWNERS, ALL, typed=True)
async def _timelines(c: Caller, size: int) -> None:
    await c.time(c.hot.timelines, lambda: [c.owners(size)], size)


@case("Table.timelines", OWNERS, ALL, "sunk, at points in time")
async def _points_in_time(c: Caller, size: int) -> None:
    def read(owners: list[str], before: list[int]) -> Any:
        return c.sunk.timelines(owners, limit=1, before=before)

    await c.time(read, lambda: [c.owners(size), times(c.random, size)], size)


@case("Table.feed", OWNERS, ALL, typed=True)
async def _feed(c: Caller, size: int) -> None:
    await c.time(c.hot.feed, lambda: [c.owners(size)], size)


@case("Table.iterate", ITEMS, ALL, typed=True)
async def _iterate(c: Caller, size: int) -> None:
    await c.time(lambda: take(c.hot.iterate(LONG, since=c.data.long_times[-size]), size), items=size)


@case("Table.owners", OWNERS, ALL)
async def _owners(c: Caller, size: int) -> None:
    await c.time(partial(c.hot.owners, limit=size), items=size)


case("Store.tables", ONCE)(lambda c, _: c.time(c.store.tables))  # before the cases that create tables
case("Store.table_names", ONCE)(lambda c, _: c.time(c.store.table_names))


@case("Table.explain", FEW_ITEMS, DIRECT)
async def _explain(c: Caller, size: int) -> None:
    ((owner, _, _), *_) = await c.stored_rows(size, each=size)
    await c.time(partial(c.written.explain, owner), items=size)


# ---------------------------------------------------------------- scans


async def _scan(c: Caller, open_dataset: Callable[[], Any], size: int) -> None:
    """Read the items of the latest times."""
    since = sorted(at for _, at in c.data.keys)[-size]

    async def scan() -> None:
        read = partial((await result(open_dataset())).to_table, filter=pc.field("timestamp") >= since)
        rows = await asyncio.to_thread(read) if c.side.name == ASYNC else read()
        assert rows.num_rows == size, "a scan has other rows than it should"

    await c.time(scan, items=size)


SCANS = Input("items", {10: 1, 20_000: 1})
case("Table.dataset", SCANS, DIRECT)(lambda c, size: _scan(c, c.hot.dataset, size))
case("Table.dataset", SCANS, DIRECT, "sunk")(lambda c, size: _scan(c, c.sunk.dataset, size))
case("Table.cold_dataset", SCANS, DIRECT)(lambda c, size: _scan(c, c.sunk.cold_dataset, size))


def _ray_data() -> Any:
    """Import Ray Data, and keep it from logging its progress."""
    module = importlib.import_module("ray.data")
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    return module


async def _scan_by_ray(c: Caller, open_dataset: Callable[[], Any], size: int) -> None:
    _ray_data()
    since, column = sorted(at for _, at in c.data.keys)[-size], importlib.import_module("ray.data.expressions").col
    with c.clock(items=size, of_family=True):
        dataset = (await result(open_dataset())).filter(expr=column("timestamp") >= since)
        assert dataset.materialize().count() == size, "a scan has other rows than it should"


case("Table.ray_dataset", SCANS, ON_RAY)(lambda c, size: _scan_by_ray(c, c.hot.ray_dataset, size))
case("Table.cold_ray_dataset", SCANS, ON_RAY)(lambda c, size: _scan_by_ray(c, c.sunk.cold_ray_dataset, size))


@case("TableSink", SCANS, ON_RAY)
async def _table_sink(c: Caller, size: int) -> None:
    rows = [dict(zip(("owner", "timestamp", "value"), row, strict=True), id="") for row in c.new_rows(size)]
    dataset = _ray_data().from_items(rows, override_num_blocks=1)
    with c.clock(items=size, of_family=True):
        dataset.write_datasink(timetier.TableSink(c.written))


# ---------------------------------------------------------------- writes


@case("Table.put", BYTES, ALL, typed=True)
async def _put(c: Caller, size: int) -> None:
    await c.time(c.written.put, lambda: c.new_rows(1, size=size)[0])


@case("Table.put_many", ITEMS, ALL, typed=True)
async def _put_many(c: Caller, size: int) -> None:
    await c.time(c.written.put_many, lambda: [c.new_rows(size)], size)


@case("Table.write", Input("items", {10: 10, 20_000: 1}), ALL)
async def _write(c: Caller, size: int) -> None:
    await c.time(c.written.write, lambda: [c.new_rows(size)], size)


@case("Table.append", BYTES, ALL, typed=True)
async def _append(c: Caller, size: int) -> None:
    await c.time(partial(c.written.append, c.new_name()), lambda: [c.value(size)])


@case("Table.append_many", ITEMS, ALL, typed=True)
async def _append_many(c: Caller, size: int) -> None:
    await c.time(c.written.append_many, lambda: [[(owner, value) for owner, _, value in c.new_rows(size)]], size)


@case("Table.apply", FEW_ITEMS, typed=True)
async def _apply(c: Caller, size: int) -> None:
    def make() -> tuple[str, Batch]:
        batch = Batch()
        for at in times(c.random, size):
            batch.put(at, c.value())
        return c.new_name(), batch

    await c.time(c.written.apply, make, size)


@case("Table.delete", BYTES, ALL)
async def _delete(c: Caller, size: int) -> None:
    rows = iter(await c.stored_rows(c.repeats, size=size))
    await c.time(c.written.delete, lambda: next(rows)[:2])


@case("Table.pop", BYTES, ALL, typed=True)
async def _pop(c: Caller, size: int) -> None:
    rows = iter(await c.stored_rows(c.repeats, size=size))
    await c.time(c.written.pop, lambda: next(rows)[:2])


@case("Table.delete_many", ITEMS, ALL)
async def _delete_many(c: Caller, size: int) -> None:
    async def make() -> list[Any]:
        return [[row[:2] for row in await c.stored_rows(size)]]

    await c.time(c.written.delete_many, make, size)


async def _new_timeline(c: Caller, size: int) -> list[Any]:
    """Write a timeline. Return its owner and its first timestamp."""
    rows = await c.stored_rows(size, each=size)
    return [rows[0][0], min(at for _, at, _ in rows)]


@case("Table.delete_timeline", ITEMS, ALL)
async def _delete_timeline(c: Caller, size: int) -> None:
    await c.time(lambda owner, _: c.written.delete_timeline(owner), partial(_new_timeline, c, size), size)


@case("Table.delete_range", ITEMS, ALL)
async def _delete_range(c: Caller, size: int) -> None:
    await c.time(lambda owner, at: c.written.delete_range(owner, since=at), partial(_new_timeline, c, size), size)


@case("Store.erase_owner", Input("items", {10: 1, 1_000: 1}))
async def _erase_owner(c: Caller, size: int) -> None:
    await c.time(lambda owner, _: c.store.erase_owner(owner), partial(_new_timeline, c, size), size)


# ---------------------------------------------------------------- changes


async def _new_table(c: Caller, owners: int) -> Any:
    """Return a table with one item of each of these many owners."""
    table = c.table(c.new_name())
    await c.stored_rows(owners, each=1, table=table)
    return table


@case("Table.watch", FEW_ITEMS, typed=True)
async def _watch(c: Caller, size: int) -> None:
    """Catch up with a timeline."""
    for _ in range(c.repeats):
        first, *rows = c.new_rows(1 + size, each=1 + size)
        version = await result(c.written.put(*first))
        await result(c.written.put_many(rows))
        with c.clock(items=size):
            watch = await result(c.written.watch(first[0], after={first[0]: version}))
            await take(watch, size)
        await result(close(watch))


@case("Watch.close", FEW_OWNERS)
async def _close_watch(c: Caller, size: int) -> None:
    async def make() -> list[Any]:
        watch = await result(c.hot.watch(c.owners(size)))
        if c.side.name == ASYNC:  # a blocking one has begun
            await watch.begin()
        return [watch]

    await c.time(close, make, size)


@case("Table.changes", FEW_OWNERS)
async def _changes(c: Caller, size: int) -> None:
    table, cursor = await _new_table(c, 1), None

    async def catch_up() -> None:
        nonlocal cursor
        more = True
        while more:
            _, cursor, more, _ = await result(table.changes(cursor))

    await catch_up()
    for _ in range(c.repeats):
        await c.stored_rows(size, each=1, table=table)
        with c.clock(items=size):
            await catch_up()


async def _take_all(consumer: Any, size: int) -> list[Any]:
    works: list[Any] = []
    while len(works) < size:
        works += await result(consumer.take_many())
    return works


@case("Table.consume", FEW_OWNERS, typed=True)
async def _consume(c: Caller, size: int) -> None:
    """Join a new group, and get through a backlog, one owner at a time."""
    table = await _new_table(c, size)
    with c.clock(items=size):
        consumer = await result(table.consume(c.new_name()))
        for _ in range(size):
            (work,) = await _take_all(consumer, 1)
            await result(work.done(wait=False))
        await result(close(consumer))


@case("Consumer.take_many", FEW_OWNERS)
async def _take_many(c: Caller, size: int) -> None:
    table = await _new_table(c, 1)
    consumer = await result(table.consume(c.new_name(), concurrency=size))
    await result(consumer.done_many(await _take_all(consumer, 1)))
    await c.stored_rows(size, each=1, table=table)
    with c.clock(items=size):
        works = await _take_all(consumer, size)
    await result(consumer.done_many(works))
    await result(close(consumer))


def _with_work(call: str, use: Callable[[Any, Any], Any], *, of_each: bool = False) -> None:
    """Add the case of a call that a consumer makes when it has work of some owners: once, or for each."""

    @case(call, FEW_OWNERS)
    async def run(c: Caller, size: int) -> None:
        consumer = await result((await _new_table(c, size)).consume(c.new_name(), concurrency=size))
        works = await _take_all(consumer, size)
        with c.clock(calls=size if of_each else 1, items=size):
            for one in works if of_each else [works]:
                await result(use(consumer, one))
        await result(close(consumer))


_with_work("Consumer.done_many", lambda consumer, works: consumer.done_many(works))
_with_work("Consumer.stop", lambda consumer, _: consumer.stop())
_with_work("Consumer.close", lambda consumer, _: close(consumer))
_with_work("Work.done", lambda _, work: work.done(), of_each=True)
_with_work("Work.retry", lambda _, work: work.retry(), of_each=True)
_with_work("Work.key", lambda _, work: work.key(work.changes[0]), of_each=True)


# ---------------------------------------------------------------- calls that send nothing


def _of_batch(call: str, add: Callable[[Batch, int], object], input: Input = IN_MEMORY) -> None:
    """Add the case of filling a batch with one kind of operation. The interface makes no difference."""

    @case(call, input, frozenset({LOCAL}))
    async def run(c: Caller, size: int) -> None:
        instants = times(c.random, size)
        with c.clock(calls=c.repeats * size, items=c.repeats * size):
            for batch in [Batch() for _ in range(c.repeats)]:
                for at in instants:
                    add(batch, at)


_VALUE = bytes(VALUE_BYTES)
_of_batch("Batch.put", lambda batch, at: batch.put(at, _VALUE))
_of_batch("Batch.append", lambda batch, _: batch.append(_VALUE))
_of_batch("Batch.delete", lambda batch, at: batch.delete(at))
_of_batch("Batch.delete_range", lambda batch, at: batch.delete_range(before=at), Input("items", {1: 2_000, 32: 100}))
_of_batch("Batch.clear", lambda batch, _: batch.clear())


@case("to_json", IN_MEMORY, frozenset({LOCAL}))
async def _to_json(c: Caller, size: int) -> None:
    await c.time(partial(timetier.to_json, c.hot.timeline(LONG, limit=size)), items=size)


NO_INPUT = Input("", {1: 2_000})
case("Table.mark", NO_INPUT)(lambda c, _: c.time(partial(c.hot.mark, 1)))
case("Store.table", NO_INPUT)(lambda c, _: c.time(partial(c.store.table, HOT)))
case("Store.run", NO_INPUT, OURS - {ASYNC})(lambda c, _: c.time(lambda: c.store.run(asyncio.sleep(0))))
case("Store.begin", NO_INPUT, OURS - {ASYNC})(lambda c, _: c.time(lambda: c.store.begin(asyncio.sleep(0)).result()))


# ---------------------------------------------------------------- stores


@case("Store.drop_table", Input("owners", {1: 1, 20: 1}))
async def _drop_table(c: Caller, size: int) -> None:
    table = await _new_table(c, size)
    with c.clock(items=size):
        await result(c.store.drop_table(table.name))


@case("connect", ONCE, frozenset({BLOCKING, HTTP, POSTGRES}))
@case("connect_async", ONCE, frozenset({ASYNC}))
async def _connect(c: Caller, _: int) -> None:
    with c.clock(of_family=c.side.name == POSTGRES):  # which starts a process
        store = await result(c.side.connect())
    await result(close(store))


@case("Store.close", ONCE, OURS - {LOCAL})
async def _close(c: Caller, _: int) -> None:
    await c.time(close, lambda: _in_list(c.side.connect()))


async def _in_list(returned: Any) -> list[Any]:
    return [await result(returned)]


case("Store.status", NONE, DIRECT)(lambda c, _: c.time(c.store.status))
case("Store.sink_outlook", NONE, DIRECT)(lambda c, _: c.time(c.store.sink_outlook))

_OF_HTTP, _OF_LOCAL = frozenset({HTTP}), frozenset({LOCAL})


@case("Store.issue_token", Input("owners", {1: 20, 20: 20}), _OF_HTTP)
async def _issue_token(c: Caller, size: int) -> None:
    await c.time(partial(c.store.issue_token, "user", verbs=["read"], tables=["*"], owners=c.owners(size)), items=size)


case("Store.issue_link", NONE, _OF_HTTP)(lambda c, _: c.time(partial(c.store.issue_link, HOT), lambda: c.keys(1)[0]))
case("Store.revoke_subject", NONE, _OF_HTTP)(lambda c, _: c.time(c.store.revoke_subject, lambda: [c.new_name()]))


@case("local", ONCE, _OF_LOCAL)
async def _local(c: Caller, _: int) -> None:
    with c.clock(of_family=True):
        store = timetier.local()
    store.close()


@case("local_async", ONCE, _OF_LOCAL)
async def _local_async(c: Caller, _: int) -> None:
    async def open_and_close() -> None:
        with c.clock(of_family=True):
            store = await timetier.local_async()
        await store.close()

    asyncio.run(open_and_close())


def _of_new_store(call: str, use: Callable[[Any], object], input: Input = ONCE) -> None:
    """Add the case of a call that changes a whole local store, which has some items."""

    @case(call, input, _OF_LOCAL)
    async def run(c: Caller, size: int) -> None:
        with timetier.local() as store:
            store.table(HOT).write(c.new_rows(size))
            with c.clock(items=size, of_family=True):
                use(store)


_of_new_store("LocalStore.close", lambda store: store.close(), SCANS)
_of_new_store("LocalStore.sink", lambda store: store.sink(by_event_time=True), FEW_ITEMS)
_of_new_store("LocalStore.gateway", lambda store: store.gateway())
case("LocalStore.confirm_clock", NONE, _OF_LOCAL)(lambda c, _: c.time(c.store.confirm_clock))
case("LocalStore.advance_clock", NONE, _OF_LOCAL)(lambda c, _: c.time(partial(c.store.advance_clock, 0.001)))


@case("LocalStore.set_policy", NONE, _OF_LOCAL)
async def _set_policy(c: Caller, _: int) -> None:
    await c.time(partial(c.store.set_policy, cold_after="30d"), lambda: [c.new_name()])
