"""Times a turn of a LangGraph agent on TimeTier's checkpointer and on LangGraph's own for PostgreSQL.

    python -m benchmarks.checkpoints [--json] [--quick] [--turns 10]

A turn is one `invoke`: a question, a call of a tool, its result and an answer, without a model. The
savers take turns after each. The saver in memory shows what LangGraph itself takes. TimeTier is the default
cluster, which has each write on two of three disks; PostgreSQL is one server without replicas. The bytes are those of
the serialized values of one thread, before any compression or replication.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import time
from pathlib import Path
from typing import Any

import click
import langsmith
import timetier
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from timetier.actors.control.gateways import start_gateways
from timetier.actors.temporary import running_cluster
from timetier.cluster.api.http.gateway.rights import VERBS, Rights
from timetier.cluster.api.http.gateway.tokens import create_token
from timetier.cluster.model.config.model import GatewayConfig, load_config
from timetier.integrations.langgraph import TimeTierSaver

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.machine import describe_machine
from .systems.servers import Postgres

NAMESPACE = "bench-checkpoints"
_TEXT = "some words of a message. " * 16


def _graph(saver: BaseCheckpointSaver[Any]) -> Any:
    call = {"name": "search", "args": {"query": "weather"}, "id": "1"}
    graph = StateGraph(MessagesState).add_sequence(
        [
            ("plan", lambda state: {"messages": [AIMessage("", tool_calls=[call])]}),
            ("tool", lambda state: {"messages": [ToolMessage(_TEXT, tool_call_id="1")]}),
            ("answer", lambda state: {"messages": [AIMessage(_TEXT)]}),
        ]
    )
    return graph.add_edge(START, "plan").compile(checkpointer=saver)


async def _token() -> str:
    async with await timetier.connect_async(namespace=NAMESPACE) as store:
        return await create_token(store, Rights(name="bench", tables=("*",), verbs=VERBS))


def _postgres_saver(server: Postgres, folder: Path, stack: contextlib.ExitStack) -> BaseCheckpointSaver[Any]:
    from langgraph.checkpoint.postgres import PostgresSaver

    folder.mkdir()
    stack.callback(server.stop)
    server.start(folder)
    address = "postgresql://{user}@{host}:{port}/{database}".format(**server.client)
    saver: Any = stack.enter_context(PostgresSaver.from_conn_string(address))
    saver.setup()
    return saver  # type: ignore[no-any-return]


def _bytes_in_postgres(saver: Any, thread: str) -> int:
    values = {
        "checkpoints": "checkpoint::text || metadata::text",
        "checkpoint_blobs": "blob",
        "checkpoint_writes": "blob",
    }
    query = "SELECT sum(octet_length({1})) FROM {0} WHERE thread_id = %s"
    return sum(saver.conn.execute(query.format(*pair), [thread]).fetchone()["sum"] for pair in values.items())


def measure(threads: int, turns: int) -> Report:
    """Return milliseconds for a turn, and bytes of a thread, by saver. One more thread warms up."""
    with temporary_folder("checkpoints") as folder, contextlib.ExitStack() as stack:
        stack.enter_context(langsmith.tracing_context(enabled=False))
        savers: dict[str, BaseCheckpointSaver[Any]] = {"memory": InMemorySaver()}
        server = Postgres()
        missing = server.why_missing({"langgraph.checkpoint.postgres": "langgraph-checkpoint-postgres psycopg-binary"})
        if not missing:
            savers["PostgreSQL"] = _postgres_saver(server, folder / "postgres", stack)
        progress("starting TimeTier")
        config = load_config(None).model_copy(update={"gateway": GatewayConfig(port=0)})
        stack.enter_context(running_cluster(config, namespace=NAMESPACE, data_dir=folder / "timetier"))
        direct = stack.enter_context(timetier.connect(namespace=NAMESPACE))
        remote = stack.enter_context(timetier.connect(start_gateways(NAMESPACE)[0]["url"], token=asyncio.run(_token())))
        savers["TimeTier"] = TimeTierSaver(direct.table("direct"))
        savers["TimeTier by HTTP"] = TimeTierSaver(remote.table("remote"))
        graphs = {name: _graph(saver) for name, saver in savers.items()}
        times: dict[str, list[float]] = {name: [] for name in graphs}
        for thread in range(threads + 1):
            for turn in range(turns if thread else min(turns, 10)):
                for name in random.sample(list(graphs), len(graphs)):
                    began = time.perf_counter()
                    state = graphs[name].invoke({"messages": [_TEXT]}, {"configurable": {"thread_id": str(thread)}})
                    times[name] += [1_000 * (time.perf_counter() - began)] if thread else []
                    assert len(state["messages"]) == 4 * (turn + 1), f"{name} has lost messages"
        ms = {
            name: {"median": statistics.median(found), "p90": statistics.quantiles(found, n=10, method="inclusive")[-1]}
            for name, found in times.items()
        }
        size = {"TimeTier": sum(len(item.value) for item in direct.table("direct").iterate("1"))}
        if not missing:
            size["PostgreSQL"] = _bytes_in_postgres(savers["PostgreSQL"], "1")
        return {
            "ms": ms,
            "bytes": size,
            "turns": threads * turns,
            "missing": missing,
            "machine": describe_machine(folder),
        }


def text(report: Report) -> str:
    """Return the sizes, and a table of the times."""
    postgres = report["ms"].get("PostgreSQL")
    lines = [f"a thread in {name}: {size / 1_000:,.0f} KB" for name, size in report.get("bytes", {}).items()]
    lines += [f"{str(report['turns']) + ' turns, ms':18}{'median':>8}{'p90':>8}{'  of PostgreSQL' if postgres else ''}"]
    for name, ms in report["ms"].items():
        ratio = f"{ms['median'] / postgres['median']:14.2f}x" if postgres else ""
        lines.append(f"{name:18}{ms['median']:8.1f}{ms['p90']:8.1f}{ratio}")
    return "\n".join(lines if postgres else [*lines, f"PostgreSQL is missing: {report['missing']}"])


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Only check that it works.")
@click.option("--turns", type=click.IntRange(2), default=10, show_default=True, help="Turns of each thread.")
@output_options()
def main(quick: bool, turns: int, output: Output) -> None:
    output.run("checkpoints", lambda: measure(1, 2) if quick else measure(max(120 // turns, 1), turns), text)


if __name__ == "__main__":
    main()
