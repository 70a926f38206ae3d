"""What checkpoints have in common is stored once, and deleted with the last of them, whatever happens meanwhile."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import timetier
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.graph import START, StateGraph
from servers.gateway import ServedGateway
from support.graphs import Log, echo, thread
from timetier.integrations import shared_items
from timetier.integrations.langgraph import TimeTierSaver

pytestmark = pytest.mark.long

Action = Callable[[], Awaitable[Any]]


def text(name: object, size: int = 3_000) -> str:
    return random.Random(str(name)).randbytes(size // 2).hex()


def stored(table: timetier.Table, owner: str = "a") -> bytes:
    return b"".join(item.value for item in table.iterate(owner))


async def put(saver: TimeTierSaver, owner: str, id: str, names: str) -> None:
    """Save a checkpoint with a text for each letter of `names`. Its run is named like it."""
    checkpoint = empty_checkpoint()
    checkpoint.update({"id": id, "channel_values": {"names": names, "log": [*map(text, names)]}})
    await saver.aput(thread(owner), checkpoint, {"run_id": id}, {})


def states(table: timetier.Table, owner: str) -> list[str]:
    """Return the `names` of all checkpoints, as a saver reads them that has no pieces in memory."""
    found = [one.checkpoint["channel_values"] for one in TimeTierSaver(table).list(thread(owner))]
    assert all(values["log"] == [*map(text, values["names"])] for values in found)
    return [values["names"] for values in found]


class Interruption:
    """Runs `action` before some calls of any table: those whose numbers, counted since `arm`, are in `at`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.action: Action | None = None
        for name in ("timeline", "get_many", "apply"):
            monkeypatch.setattr(timetier.AsyncTable, name, self._wrapped(getattr(timetier.AsyncTable, name)))

    def arm(self, at: range, action: Action | None) -> None:
        self.at, self.action, self.calls = at, action, 0

    def disarm(self) -> bool:
        """Return whether the action has run."""
        self.action = None
        return self.calls > self.at.start

    def _wrapped(self, real: Any) -> Any:
        async def call(*given: Any, **named: Any) -> Any:
            if action := self.action:
                self.calls += 1
                if self.calls - 1 in self.at:
                    self.action = None
                    await action()
                    self.action = action
            return await real(*given, **named)

        return call


def test_the_bytes_of_a_thread_grow_with_what_it_adds(store: timetier.Store) -> None:
    table, sizes = store.table("t"), list[int]()
    inner = echo(None)  # type: ignore[arg-type]
    builder = StateGraph(Log).add_node("call", lambda state: {"log": inner.invoke(state)["log"][-1:]})
    builder.add_edge(START, "call")
    for turn in range(12):
        graph: Any = builder.compile(checkpointer=TimeTierSaver(table))  # as if each turn had another process
        state = graph.invoke({"log": [text(turn, 30_000)]}, thread("a"))
        sizes.append(len(stored(table)))
    assert state["log"][::2] == [text(turn, 30_000) for turn in range(12)]
    assert sizes[-1] < 12 * 30_000 * 5  # whole states would take 40 times the texts
    graph.checkpointer.copy_thread("a", "b")
    assert len(stored(table, "b")) < 12 * 30_000 * 2
    graph.checkpointer.prune(["a"])
    assert len(stored(table)) < 12 * 30_000 * 1.05
    graph = builder.compile(checkpointer=TimeTierSaver(table))
    assert graph.get_state(thread("a")).values == graph.get_state(thread("b")).values == state


def test_a_text_is_stored_once_and_goes_with_the_last_checkpoint_that_has_it(store: timetier.Store) -> None:
    def copies() -> list[int]:
        return [stored(table).count(text(name).encode()) for name in "wxyz"]

    table = store.table("t")
    saver = TimeTierSaver(table)
    for id, names in {"1": "wx", "2": "xy", "3": "yz"}.items():
        asyncio.run(put(saver, "a", id, names))
    assert copies() == [1, 1, 1, 1]
    saver.delete_for_runs(["1"])
    assert (copies(), states(table, "a")) == ([0, 1, 1, 1], ["yz", "xy"])
    saver.put_writes(thread("a", checkpoint_id="1"), [("log", [text("w"), text("x")])], "too late")
    saver.prune(["a"])
    assert (copies(), states(table, "a")) == ([0, 0, 1, 1], ["yz"])
    saver.delete_for_runs(["3"])
    assert table.count("a") == 0


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("write", "delete"),
        ("write", "write and prune"),
        ("prune", "write"),
        ("prune", "write and prune"),
        ("prune", "delete"),
        ("read", "write and prune"),
    ],
)
def test_every_checkpoint_stays_whole_wherever_another_process_comes_between(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch, first: str, second: str
) -> None:
    monkeypatch.setattr(shared_items, "PAGE", 2)
    table, interruption = gateway.tiers.table(), Interruption(monkeypatch)

    async def act(name: str, saver: TimeTierSaver, owner: str) -> None:
        if name == "read":
            found = await TimeTierSaver(table).aget_tuple(thread(owner))
            assert found is not None
            assert found.checkpoint["id"] >= "5"
        elif name == "delete":
            await saver.adelete_thread(owner)
        elif name == "write":
            await put(saver, owner, "7", "wxy")
        else:
            if name == "write and prune":
                await saver.aget_tuple(thread(owner))
                await put(saver, owner, "6", "yz")
            await saver.aprune([owner])

    async def race(at: int) -> bool:
        writer, other, owner = TimeTierSaver(table), TimeTierSaver(table), str(at)
        await put(writer, owner, "1", "wx")
        await put(writer, owner, "5", "xy")
        await writer.aput_writes(thread(owner, checkpoint_id="5"), [("c", 1)], "task")
        one, two = (writer, other) if first == "write" else (other, writer)
        interruption.arm(range(at, at + 1), lambda: act(second, two, owner))
        await act(first, one, owner)
        return interruption.disarm()

    monkeypatch.setattr("timetier.integrations.common.Bridge._is_here", lambda self: True)  # `race` runs on its loop
    newest = ["wxy"] if "write" in (first, second) else [] if second == "delete" else ["yz"]
    raced = [*itertools.takewhile(lambda at: table.store.run(race(at)), itertools.count())]
    assert raced
    assert [states(table, str(at))[:1] for at in raced] == [newest] * len(raced)


def test_a_writer_that_is_always_overtaken_succeeds(gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    table, interruption = gateway.tiers.table(), Interruption(monkeypatch)
    saver = TimeTierSaver(table)
    asyncio.run(put(saver, "a", "1", "xy"))
    interruption.arm(range(1_000), lambda: table.asynchronous.delete_timeline("a"))
    asyncio.run(put(saver, "a", "2", "xyz"))
    assert interruption.disarm()
    assert states(table, "a") == ["xyz"]


def test_pieces_are_taken_over_only_from_an_older_item_that_still_has_them(gateway: ServedGateway) -> None:
    table = gateway.tiers.table()
    saver = TimeTierSaver(table)
    for owner, puts in {"slow clock": ["5xy", "2xz"], "replaced": ["1xy", "1vw", "2xz"]}.items():
        for one in puts:
            asyncio.run(put(saver, owner, one[0], one[1:]))
        assert stored(table, owner).count(text("x").encode()) == 2  # a sweep may be about to delete the first


def test_the_bounds_of_memory_and_of_a_batch_lose_nothing(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"_CACHE_BYTES": 10_000, "_NEW_PIECES": 2, "_PIECES_A_READ": 1}.items():
        monkeypatch.setattr(shared_items, name, value)
    table = gateway.tiers.table()
    saver = TimeTierSaver(table)
    for id, owner in itertools.product("123", "ab"):
        asyncio.run(put(saver, owner, id, "uvwxyz"))
        assert sum(known.size for known in saver._threads._items._known.values()) <= 10_000
    saver.prune(["a"])
    assert (states(table, "a"), states(table, "b")) == (["uvwxyz"], ["uvwxyz"] * 3)
    assert not saver._threads._items._queues


def test_parallel_writes_share_a_batch_but_not_a_mistake(gateway: ServedGateway) -> None:
    async def body() -> None:
        async with await timetier.connect_async(gateway.url, token=gateway.token) as store:
            saver = TimeTierSaver(store.table("t"))
            await asyncio.gather(*[put(saver, "a", str(id), "xy") for id in range(40)])
            assert (await store.table("t").timeline("a")).version == 1
            calls = [put(saver, "b", id, "xy") for id in ("1" * 300, "2")]
            assert [*map(type, await asyncio.gather(*calls, return_exceptions=True))] == [timetier.TooLarge, type(None)]

    asyncio.run(body())
    assert (states(gateway.tiers.table(), "a"), states(gateway.tiers.table(), "b")) == (["xy"] * 40, ["xy"])


def test_a_thread_that_was_shortened_behind_the_saver_is_never_read_in_part(gateway: ServedGateway) -> None:
    table = gateway.tiers.table()
    saver = TimeTierSaver(table)
    asyncio.run(put(saver, "a", "1", "xy"))
    table.delete_range("a", keep_last=2)
    with pytest.raises(timetier.BadValue, match="lacks a part of its state"):
        states(table, "a")
    saver.delete_thread("a")
    assert table.count("a") == 0
