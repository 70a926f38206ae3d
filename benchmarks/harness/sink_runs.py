"""Runs the sink in clusters of processes (`nodes.py`), and waits for the conditions before and after it."""

from __future__ import annotations

import asyncio
import time

from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.errors import TimeTierError
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings

_START_S = 60.0
_EVICTED_S = 120.0
_POLL_S = 0.1


async def run_sink(
    store: AsyncStore, table: str, *, before: int | None, settings: SinkSettings, run: str
) -> SinkReport:
    """Run the sink once.

    `before`: sink items with an older timestamp, whenever they were written; None: those that are due.

    Raises RuntimeError if anything went wrong.
    """
    policy = store.view.routing.policy(table)
    assert policy is not None
    now_us = time.time_ns() // 1_000
    cut_offs = chosen_cut_offs(policy, now_us, before=before, by_event_time=before is not None)
    task = TableSink(table.encode(), policy, cut_offs)
    report = await drive(sink(store.view, [task], run=run, now_us=now_us, settings=settings), store.transport)
    if report.errors:
        raise RuntimeError(f"the sink failed: {report.errors[0]}")
    return report


async def until_it_answers(store: AsyncStore, table: str) -> None:
    """Wait until the cluster accepts reads."""
    deadline = time.monotonic() + _START_S
    while True:
        try:
            await store.table(table).timeline("nobody")
            return
        except TimeTierError:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(_POLL_S)


async def until_evicted(store: AsyncStore, timeout_s: float = _EVICTED_S) -> None:
    """Wait until the storage nodes have no pending work from a sink."""
    deadline = time.monotonic() + timeout_s
    while True:
        nodes = (await store.status())["nodes"]
        if not any(node.get("chores", 1) for name, node in nodes.items() if name.startswith("storage")):
            return
        if time.monotonic() > deadline:
            raise RuntimeError(f"the storage nodes still evict rows {timeout_s:.0f} s after the sink")
        await asyncio.sleep(2 * _POLL_S)
