"""The checkpointer, in what LangGraph's own suite (`test_on_ray.py`) leaves open."""

from __future__ import annotations

import asyncio
import pickle
import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import timetier
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver, empty_checkpoint
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command
from ray import cloudpickle
from servers.gateway import ServedGateway
from support.graphs import DeltaLog, Log, echo, review, thread
from support.waiting import until
from timetier.integrations import checkpoint_items, shared_items
from timetier.integrations.common import owner_of
from timetier.integrations.langgraph import TimeTierSaver

pytestmark = pytest.mark.long


def put(saver: TimeTierSaver, config: RunnableConfig, id: str | None = None, **values: Any) -> RunnableConfig:
    checkpoint = empty_checkpoint()
    checkpoint.update({"id": id or checkpoint["id"], "channel_values": values})
    return saver.put(config, checkpoint, {}, {})


def values(saver: TimeTierSaver, config: RunnableConfig | None, **more: Any) -> list[Any]:
    return [found.checkpoint["channel_values"]["x"] for found in saver.list(config, **more)]


def test_any_thread_id_and_namespace_stays_apart_and_is_deleted_whole(store: timetier.Store) -> None:
    table = store.table("t")
    saver = TimeTierSaver(table)
    names = ["", "a", "a/../b \0?", "é" * 200, "é" * 200 + "!", "x" * 254, "x" * 255, owner_of("x" * 255), "7"]
    spaces = ["", " ", "a:1|" * 300]
    for name in names:
        for space in spaces:
            saver.put_writes(put(saver, thread(name, checkpoint_ns=space), x=[name, space]), [("c", space)], "task")
    for name in names:
        for space in spaces:
            (found,) = saver.list(thread(name, checkpoint_ns=space))
            assert found == saver.get_tuple(thread(name, checkpoint_ns=space)) == saver.get_tuple(found.config)
            assert found.checkpoint["channel_values"] == {"x": [name, space]}
            assert found.pending_writes == [("task", "c", space)]
    assert values(saver, thread(7)) == [["7", space] for space in reversed(spaces)]
    assert {found.config["configurable"]["thread_id"] for found in saver.list(None)} == set(names)
    for name in names:
        saver.delete_thread(name)
    assert table.owners().owners == []


@pytest.mark.parametrize("name", ["t", "seconds"])
def test_checkpoints_are_in_the_order_of_their_ids_whatever_these_are(gateway: ServedGateway, name: str) -> None:
    saver = TimeTierSaver(gateway.tiers.table(name))
    for owner, ids in {"usual": [empty_checkpoint()["id"] for _ in range(30)], "own": ["1", "1-a", "10", "2"]}.items():
        for id in random.Random(1).sample(ids, len(ids)):
            put(saver, thread(owner), id, x=id)
        assert values(saver, thread(owner)) == ids[::-1]
        assert values(saver, thread(owner), before=thread(owner, checkpoint_id=ids[3]), limit=2) == [ids[2], ids[1]]
        assert values(saver, thread(owner, checkpoint_id=ids[0])) == [ids[0]]
        assert values(saver, thread(owner), limit=0) == []


def test_repeated_writes_count_as_in_langgraphs_own_saver(gateway: ServedGateway) -> None:
    def pending(saver: BaseCheckpointSaver[Any]) -> Any:
        first, second = empty_checkpoint(), empty_checkpoint()
        config = thread("a", checkpoint_ns="", checkpoint_id=first["id"])
        saver.put_writes(config, [("c", 1), ("__resume__", 1)], "z", "path 1")  # before its checkpoint
        saver.put(thread("a", checkpoint_ns=""), first, {}, {})
        saver.put_writes(config, [("c", 2), ("d", 2), ("__resume__", 2)], "z", "path 1")
        saver.put_writes(config, [("c", 3)], "a", "path 2")
        saver.put_writes(thread("a", checkpoint_ns="", checkpoint_id=second["id"]), [("c", 4)], "b")
        return [found.pending_writes for found in saver.list(thread("a"))]

    expected = [[("z", "__resume__", 2), ("z", "c", 1), ("z", "d", 2), ("a", "c", 3)]]
    assert pending(TimeTierSaver(gateway.tiers.table())) == pending(InMemorySaver()) == expected


def test_large_states_are_read_copied_and_pruned_without_a_rest(store: timetier.Store) -> None:
    table = store.table("t")
    saver, large = TimeTierSaver(table), random.Random(1).randbytes(2_500_000)
    old = put(saver, thread("a"), x=large)
    saver.put_writes(old, [("c", large)], "task")
    new = put(saver, old, x=large[1:])
    assert saver.get_tuple(thread("a")) == saver.get_tuple(new)
    saver.copy_thread("a", "b")
    found = [(one.checkpoint["channel_values"]["x"], one.pending_writes) for one in saver.list(thread("b"))]
    assert found == [(large[1:], []), (large, [("task", "c", large)])]
    put(saver, new, x="small")
    saver.prune(["a"])
    assert (values(saver, thread("a")), table.count("a")) == (["small"], 1)
    with pytest.raises(timetier.TooLarge):
        put(saver, thread("a"), x=bytes(64 << 20))
    assert table.count("a") == 1


def test_two_writers_on_one_thread_lose_no_checkpoint_and_mix_none(store: timetier.Store) -> None:
    def talk(name: str) -> list[list[str]]:
        graph = echo(TimeTierSaver(store.table("t")))
        return [graph.invoke({"log": [name]}, thread("a"))["log"] for _ in range(8)]

    with ThreadPoolExecutor() as pool:
        results = [log for logs in pool.map(talk, "xy") for log in logs]
    history = list(echo(TimeTierSaver(store.table("t"))).get_state_history(thread("a")))
    assert len(history) == 16 * 3
    assert sorted(state.values["log"] for state in history if not state.next) == sorted(results)


def test_a_turn_takes_one_read_and_a_new_subgraph_does_not_read_the_thread(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    saver = TimeTierSaver(gateway.tiers.table())
    graph, calls = echo(saver), list[str]()
    for _ in range(3):
        graph.invoke({"log": ["hello"]}, thread("a"))

    def count(name: str) -> None:
        real = getattr(gateway.tiers.tiers.client, name)

        def counted(*given: Any) -> Any:
            calls.append(name)
            return real(*given)

        monkeypatch.setattr(gateway.tiers.tiers.client, name, counted)

    for name in ("read_page", "read_span", "read_item", "read_all_items", "write_one"):
        count(name)
    graph.invoke({"log": ["hello"]}, thread("a"))
    assert calls == ["read_page", *["write_one"] * len(calls[1:])]
    assert 3 <= len(calls[1:]) <= 5  # three checkpoints; the writes of two tasks may go with them
    calls.clear()
    assert saver.get_tuple(thread("a", checkpoint_ns="new:1")) is None
    assert calls == ["read_item"]


def test_a_delta_channel_survives_forks_copies_and_pruning(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint_items, "BATCH_ITEMS", 4)
    monkeypatch.setattr(shared_items, "BATCH_ITEMS", 4)
    saver = TimeTierSaver(gateway.tiers.table())
    graph, model = echo(saver, DeltaLog), echo(InMemorySaver(), DeltaLog)
    for turn in range(9):
        for one in (graph, model):
            one.invoke({"log": [f"turn {turn}"]}, thread("a"))
            if turn == 2:
                one.update_state(list(one.get_state_history(thread("a")))[3].config, {"log": ["fork"]})
        saver.copy_thread("a", f"copy {turn}")
        for _ in range(2):
            saver.prune([f"copy {turn}"])
        expected = model.get_state(thread("a")).values
        assert graph.get_state(thread("a")).values == graph.get_state(thread(f"copy {turn}")).values == expected
    assert len(list(saver.list(thread("copy 8")))) < len(list(saver.list(thread("a")))) / 2


def test_a_parent_from_a_clock_that_was_ahead_is_found(gateway: ServedGateway) -> None:
    saver = TimeTierSaver(gateway.tiers.table())
    config = put(saver, thread("a"), "2", x="seed")
    for id in "513":
        saver.put_writes(config, [("x", id)], "task")
        config = put(saver, config, id)
    history = saver.get_delta_channel_history(config=config, channels=["x"])
    assert history == {"x": {"seed": "seed", "writes": [("task", "x", id) for id in "513"]}}


def test_a_table_of_asyncio_serves_its_loop_and_other_threads(gateway: ServedGateway) -> None:
    async def body() -> TimeTierSaver:
        async with await timetier.connect_async(gateway.url, token=gateway.token) as store:
            saver = TimeTierSaver(store.table("t", values="json"))
            graph = review(saver)  # its subgraph is called synchronously, in a thread
            inputs: list[Any] = [{"log": []}, Command(resume="bob"), Command(resume="now")]
            for given in inputs:
                result = await graph.ainvoke(given, thread("a"))
            assert result == {"log": ["draft", "bob", "now", "sent"]}
            assert (await asyncio.to_thread(asyncio.run, graph.aget_state(thread("a")))).values == result
            with pytest.raises(timetier.InvalidRequest, match="await the asynchronous call"):
                graph.get_state(thread("a"))
            return saver

    saver = asyncio.run(body())
    with pytest.raises(timetier.InvalidRequest, match="would wait forever"):
        saver.get_tuple(thread("a"))


def test_an_idle_thread_expires_whole(gateway: ServedGateway) -> None:
    table = gateway.tiers.table("idle")
    graph = review(TimeTierSaver(table))
    graph.invoke({"log": []}, thread("a"))
    until(lambda: gateway.tiers.sink("idle", before=-1, now_us=1 << 61).idle_timelines, "it has expired")
    assert (graph.get_state(thread("a")).values, table.count("a")) == ({}, 0)


def test_mistakes_are_refused_and_delete_nothing(gateway: ServedGateway) -> None:
    for name in ("expiring", "short"):
        with pytest.raises(timetier.InvalidRequest, match="use idle_after"):
            TimeTierSaver(gateway.tiers.table(name))
    with pytest.raises(timetier.InvalidRequest, match="pass a table"):
        TimeTierSaver(gateway.tiers.store)  # type: ignore[arg-type]
    saver = TimeTierSaver(gateway.tiers.table())
    put(saver, put(saver, thread("a"), x=1), x=2)
    with pytest.raises(timetier.InvalidRequest, match="pass a list"):
        saver.prune("abc", strategy="delete")
    with pytest.raises(timetier.InvalidRequest, match="'keep_latest' or 'delete'"):
        saver.prune(["a"], strategy="all")
    saver.delete_for_runs(["None"])
    assert values(saver, thread("a")) == [2, 1]


def test_a_list_of_all_threads_reads_no_more_owners_than_it_needs(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    saver, owners, pages = TimeTierSaver(gateway.tiers.table()), timetier.AsyncTable.owners, list[Any]()

    async def one_by_one(self: Any, *, after: str | None) -> Any:
        pages.append(await owners(self, after=after, limit=1))
        return pages[-1]

    for name in "abc":
        put(saver, thread(name), x=name)
    monkeypatch.setattr(timetier.AsyncTable, "owners", one_by_one)
    assert values(saver, None, limit=1) == [facts.owner for page in pages for facts in page.owners]
    assert sorted(values(saver, None)) == [*"abc"]


def migrate(old: BaseCheckpointSaver[Any], new: BaseCheckpointSaver[Any]) -> None:
    for one in reversed(list(old.list(thread("a")))):
        place = thread("a", checkpoint_ns=one.config["configurable"]["checkpoint_ns"])
        new.put(one.parent_config or place, one.checkpoint, one.metadata, one.checkpoint["channel_versions"])


def test_a_thread_from_another_saver_goes_on_and_can_go_back(gateway: ServedGateway) -> None:
    first, ours, last = InMemorySaver(), TimeTierSaver(gateway.tiers.table()), InMemorySaver()
    echo(first).invoke({"log": ["a"]}, thread("a"))
    migrate(first, ours)
    assert ours.get(thread("a")) == first.get(thread("a"))
    for said in "bcd":
        echo(ours).invoke({"log": [said]}, thread("a"))
    migrate(ours, last)
    assert echo(last).invoke({"log": ["e"]}, thread("a")) == {"log": [*"a1b3c5d7e9"]}


@pytest.mark.parametrize("version", [9, 9.5, "9", "v1.x", f"{9:032}.0.5", f"{9:032}"])
def test_versions_of_any_kind_grow_and_take_a_new_channel_beside_them(gateway: ServedGateway, version: Any) -> None:
    saver, versions = TimeTierSaver(gateway.tiers.table()), [version]
    for _ in range(12):
        versions.append(saver.get_next_version(versions[-1], None))
    assert versions == sorted(set(versions))
    assert len(str(versions[-1])) == len(str(versions[1]))
    new, checkpoint = saver.get_next_version(None, None), empty_checkpoint()  # as for a DeltaChannel in a fork
    assert type(version)() < new <= max(new, version) == version
    checkpoint.update({"channel_versions": {"old": version, "new": new}, "versions_seen": {"node": {"new": new}}})
    found: Any = saver.get(saver.put(thread("a"), checkpoint, {}, {}))
    assert found["versions_seen"]["node"]["new"] == found["channel_versions"]["new"] < version


def test_pruning_drops_finished_calls_of_subgraphs_and_keeps_those_that_can_go_on(gateway: ServedGateway) -> None:
    table = gateway.tiers.table()
    saver = TimeTierSaver(table)
    remembering, asking = echo(True), review(None)  # type: ignore[arg-type]
    builder = StateGraph(Log).add_sequence(
        [
            ("remember", lambda state: {"log": remembering.invoke({"log": []})["log"][-1:]}),
            ("ask", lambda state: asking.invoke({"log": []})),
        ]
    )
    graph: Any = builder.add_edge(START, "remember").compile(checkpointer=saver)
    for turn in range(3):
        steps: list[tuple[Any, int]] = [({"log": []}, 4), (Command(resume="bob"), 4), (Command(resume="now"), 2)]
        for given, kept in steps:
            state = graph.invoke(given, thread("a"))
            saver.prune(["a"])
            assert len(list(saver.list(thread("a")))) == kept
        assert state["log"][5 * turn :] == [str(turn), "draft", "bob", "now", "sent"]
        assert table.count("a") == 3  # two checkpoints, and the name of the subgraph that remembers


def test_a_graph_with_subgraphs_survives_pickling_and_other_markers_are_still_copied(gateway: ServedGateway) -> None:
    marker = object()
    graph, copy = pickle.loads(cloudpickle.dumps((review(None), marker)))  # type: ignore[arg-type]
    assert (type(copy), copy is marker) == (object, False)
    graph.checkpointer = TimeTierSaver(gateway.tiers.table())
    inputs: list[Any] = [{"log": []}, Command(resume="bob"), Command(resume="now")]
    assert [graph.invoke(given, thread("a")) for given in inputs][-1] == {"log": ["draft", "bob", "now", "sent"]}
