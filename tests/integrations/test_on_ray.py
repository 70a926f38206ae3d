"""Both adapters below their frameworks, on a real cluster: through Ray, and through its gateway."""

from __future__ import annotations

import asyncio
import os
import pickle
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest
import ray
import timetier
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command
from on_ray.gateway_calls import new_token
from support.graphs import review, thread
from support.waiting import wait_for
from timetier.actors.client.connection import connect_async
from timetier.actors.control.gateways import start_gateways
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.monitoring.status import cluster_status
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import MAX_TIMESTAMP
from timetier.cluster.operations.sink_job.sink_run import run_sink, tables_to_sink
from timetier.integrations.langgraph import TimeTierSaver
from timetier.integrations.openai_agents import TimeTierSession

NAMESPACE = "test-integrations"
Ways = dict[str, dict[str, Any]]


@pytest.fixture(scope="module")
def ways(ray_session: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ways]:
    """The arguments of `connect`, for either way."""
    small = {"buckets": 64, "cold": {"replicas": 1}, "default_table": {}, "gateway": {"port": 0}}
    try:
        start_cluster(Config.model_validate(small | {"namespace": NAMESPACE, "data_dir": tmp_path_factory.mktemp("i")}))
        (gateway,) = start_gateways(NAMESPACE)
        yield {"ray": {"namespace": NAMESPACE}, "http": {"address": gateway["url"], "token": new_token(NAMESPACE)}}
    finally:
        stop_cluster(NAMESPACE)


@pytest.mark.full
def test_a_compiled_graph_and_a_session_go_on_in_a_ray_task(ways: Ways) -> None:
    builder = StateGraph(MessagesState).add_node("reply", lambda state: {"messages": ["x" * 5_000]})
    builder.add_edge(START, "reply")
    config = thread("a")

    def turn(graph: Any, session: Any) -> tuple[int, int]:
        asyncio.run(session.add_items([{"role": "user", "content": "hello"}]))
        asyncio.run(graph.ainvoke({"messages": []}, config))
        return len(graph.invoke({"messages": []}, config)["messages"]), len(asyncio.run(session.get_items()))

    def adapters(store: Any) -> tuple[Any, Any]:
        saver = TimeTierSaver(store.table("passed", values="json"))
        return builder.compile(checkpointer=saver), TimeTierSession("a", store.table("passed-chats"))

    async def from_asyncio() -> Any:
        async with await timetier.connect_async(**ways["ray"]) as store:
            return await task.remote(*adapters(store))

    task: Any = ray.remote(num_cpus=0)(turn)
    with timetier.connect(**ways["ray"]) as store:
        graph, session = adapters(store)
        assert turn(graph, session) == (2, 1)
        assert ray.get(task.remote(graph, session)) == (4, 2)
        assert asyncio.run(from_asyncio()) == (6, 3)
        assert turn(graph, session) == (8, 4)
        assert isinstance(pickle.loads(pickle.dumps(graph.checkpointer)), TimeTierSaver)
    with timetier.connect(**ways["http"]) as store, pytest.raises(timetier.InvalidRequest, match="copy the token"):
        pickle.dumps(adapters(store)[1])


async def sink_all(table: str) -> None:
    async with await connect_async(namespace=NAMESPACE) as store:
        owners = [facts.owner for facts in (await store.table(table).owners()).owners]
        left = sum([await store.table(table).count(owner) for owner in owners])

        async def has_sunk() -> bool:  # a replica may not know yet that an entry was chosen
            nonlocal left
            now_us = time.time_ns() // 1_000
            tasks = tables_to_sink(store.view.routing.topology, (table,), MAX_TIMESTAMP, True, now_us)
            report = await run_sink(store, tasks, f"sink-{now_us}", now_us)
            await store.router_report({"run": f"sink-{now_us}", "state": "succeeded"})
            assert report.errors == []
            left -= report.rows
            return left <= 0

        assert left > 10
        await wait_for(has_sunk, "all items have sunk")


def test_a_graph_is_interrupted_resumed_and_forked_across_a_sink_and_a_killed_node(ways: Ways) -> None:
    large = "x" * (1 << 20)
    with timetier.connect(**ways["ray"]) as direct, timetier.connect(**ways["http"]) as remote:
        one, other = (review(TimeTierSaver(store.table("graphs"))) for store in (direct, remote))
        cases = [(one, other, thread("a"), "small"), (other, one, thread("b"), large)]
        for graph, _, config, text in cases:
            assert graph.invoke({"log": [text]}, config)["__interrupt__"][0].value == "who?"
        asyncio.run(sink_all("graphs"))
        for graph, _, config, _ in cases:
            assert graph.invoke(Command(resume="bob"), config)["__interrupt__"][0].value == "when?"
        nodes = cluster_status(NAMESPACE)["nodes"]
        os.kill(next(node["pid"] for node in nodes if node["node"] == "storage-0-0"), signal.SIGKILL)
        for graph, successor, config, text in cases:
            done = {"log": [text, "draft", "bob", "now", "sent"]}
            assert asyncio.run(successor.ainvoke(Command(resume="now"), config)) == done
            history = list(graph.get_state_history(config))
            assert [state.next for state in history] == [(), ("send",), ("review",), ("draft",), ("__start__",)]
            graph.invoke(None, graph.update_state(history[2].config, {"log": ["again"]}))  # a cold checkpoint
            graph.invoke(Command(resume="eve"), config)
            forked = graph.invoke(Command(resume="later"), config)
            assert forked == {"log": [text, "draft", "again", "eve", "later", "sent"]}
            assert graph.get_state(history[0].config).values == done
            graph.checkpointer.delete_thread(config["configurable"]["thread_id"])
        assert direct.table("graphs").owners().owners == []
