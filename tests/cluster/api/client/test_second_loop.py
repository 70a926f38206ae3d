"""A store that is used from another event loop than its own refuses at once. Here a call that hangs fails the test."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest
from fakes.client_model import FixedSource, make_topology
from fakes.watch_model import WatchModel
from support.client_settings import client_settings
from support.virtual_time import run
from timetier import AsyncStore, AsyncTable, InvalidRequest
from timetier.cluster.api.client.batches import Batch

AT = 1_700_000_000_000_000
CALLS: dict[str, Callable[[AsyncTable], Awaitable[Any]]] = {
    "append": lambda table: table.append("a", b"x"),
    "append_many": lambda table: table.append_many([("a", b"x")]),
    "apply": lambda table: table.apply("a", Batch().clear()),
    "pop": lambda table: table.pop("a", AT),
    "cold_dataset": lambda table: table.cold_dataset(),
    "cold_ray_dataset": lambda table: table.cold_ray_dataset(),
    "consume": lambda table: anext(aiter(table.consume("g"))),
    "count": lambda table: table.count("a"),
    "dataset": lambda table: table.dataset(),
    "ray_dataset": lambda table: table.ray_dataset(),
    "delete": lambda table: table.delete("a", AT),
    "delete_many": lambda table: table.delete_many([("a", AT)]),
    "delete_range": lambda table: table.delete_range("a", keep_last=1),
    "delete_timeline": lambda table: table.delete_timeline("a"),
    "aggregate": lambda table: table.aggregate("a"),
    "explain": lambda table: table.explain("a"),
    "feed": lambda table: table.feed(["a", "b"]),
    "get": lambda table: table.get("a", AT),
    "get_many": lambda table: table.get_many([("a", AT)]),
    "iterate": lambda table: anext(table.iterate("a")),
    "changes": lambda table: table.changes(),
    "owners": lambda table: table.owners(),
    "put": lambda table: table.put("a", AT, b"x"),
    "put_many": lambda table: table.put_many([("a", AT, b"x")]),
    "timeline": lambda table: table.timeline("a"),
    "timelines": lambda table: table.timelines(["a"]),
    "watch": lambda table: anext(table.watch("a")),
    "write": lambda table: table.write([("a", AT, b"x")]),
    "store.status": lambda table: table.store.status(),
    "store.tables": lambda table: table.store.tables(),
    "store.close": lambda table: table.store.close(),
}


async def opened() -> AsyncTable:
    topology = make_topology()
    table = AsyncStore(
        WatchModel(topology).network.transport("client"), topology, FixedSource(), settings=client_settings()
    ).table("moments")
    await table.put("a", AT, b"x")
    return table


async def awaited(call: Callable[[], Awaitable[Any]]) -> Any:
    async with asyncio.timeout(600):
        return await call()


@pytest.fixture
def first() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as runner:
        yield runner


def test_all_calls_of_a_table_are_tried() -> None:
    public = {name for name, _ in inspect.getmembers(AsyncTable, callable) if not name.startswith("_")}
    assert public - CALLS.keys() == {"mark"}, "only that one sends nothing"


@pytest.mark.parametrize("name", CALLS)
def test_a_call_on_another_loop_is_refused_and_the_store_goes_on(name: str, first: asyncio.Runner) -> None:
    table = first.run(opened())
    waits_for_a_thread = name.endswith("dataset") or name in ("explain", "write")
    with pytest.raises(InvalidRequest, match="belongs to another event loop: call"):
        (asyncio.run if waits_for_a_thread else run)(awaited(lambda: CALLS[name](table)))
    assert first.run(table.put("a", AT, b"y")) == 2
    first.run(table.store.close())


def test_a_store_whose_loop_has_ended_says_so_and_can_be_closed() -> None:
    table = run(opened())
    with pytest.raises(InvalidRequest, match="another event loop, which has ended"):
        run(awaited(lambda: table.get("a", AT)))
    run(table.store.close())
    with pytest.raises(InvalidRequest, match="is closed"):
        run(awaited(lambda: table.get("a", AT)))


@pytest.mark.parametrize("step", ["begin", "__anext__", "aclose"])
def test_a_watch_that_has_begun_refuses_another_loop_and_goes_on(step: str, first: asyncio.Runner) -> None:
    table = first.run(opened())
    changes = table.watch("a")
    first.run(changes.begin())
    with pytest.raises(InvalidRequest, match="belongs to another event loop"):
        run(awaited(getattr(changes, step)))
    first.run(table.put("a", AT, b"y"))
    assert first.run(anext(changes)).value == b"y"
    first.run(table.store.close())
