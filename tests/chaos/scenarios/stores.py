"""Scenarios of the store itself: connecting, inspecting, and what a gateway does not offer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing

import timetier
from timetier import InvalidRequest, Item

from ..settings import PRIVATE
from .context import Context, expect, expect_error
from .timeline import TableTimeline, pairs


def connections(context: Context) -> None:
    """A new connection sees what a closed one has written."""
    with closing(context.retry(context.calls.make, "connect", timetier.connect, **context.address)) as store:
        table = store.table(PRIVATE)
        timeline = TableTimeline(context, table)
        timeline.put_many()
    expect_error(InvalidRequest, lambda: table.count(timeline.owner), "call of a closed store")

    async def read() -> list[Item]:
        async with await timetier.connect_async(**context.address) as other:
            return [item async for item in other.table(PRIVATE).iterate(timeline.owner, limit_per_page=4)]

    found = context.retry(context.calls.make, "connect_async", lambda: asyncio.run(read()))
    expect(pairs(found), sorted(timeline.items.items(), reverse=True), f"items of {timeline.owner}")


def inspection(context: Context) -> None:
    """What the store says of its nodes, its sink and a timeline agrees with what this client knows."""
    table = context.store.table(PRIVATE)
    timeline = TableTimeline(context, table)
    timeline.put_many()
    while True:
        explained = context.retry(table.explain, timeline.owner, 0, id=b"")
        if explained.proven and all(item.version is not None for item in explained.items):
            break
        context.pause()  # it tells what it could find out without the nodes that are away
    expect(explained.version, timeline.version, f"explained version of {timeline.owner}")
    wanted = [(timeline.version, len(timeline.items[0, b""]))]
    expect([(item.version, item.size_bytes) for item in explained.items], wanted, f"explained item of {timeline.owner}")

    status = context.retry(context.store.status)
    expect(f"0@{status['cluster_id']}", table.mark(0), "cluster of the status")
    assert PRIVATE in status["tables"], f"the status lists the tables {status['tables']}"
    for replica in range(3):
        assert status["nodes"][f"storage-0-{replica}"]["state"], f"the status has no state of replica {replica}"

    outlook = context.store.sink_outlook()
    expect(outlook.next_at_us, None, "next run of a sink without a schedule")
    assert outlook.schedule.startswith("by hand") or "Router" in outlook.reason, f"wrong outlook: {outlook}"


def refusals(context: Context) -> None:
    """Through a gateway, the calls that need a direct connection raise `InvalidRequest`."""
    store, table = context.store, context.store.table(PRIVATE)
    calls: dict[str, Callable[[], object]] = {
        "status": store.status,
        "sink_outlook": store.sink_outlook,
        "explain": lambda: table.explain("anybody"),
        "dataset": table.dataset,
        "cold_dataset": table.cold_dataset,
        "ray_dataset": table.ray_dataset,
        "cold_ray_dataset": table.cold_ray_dataset,
        "TableSink": lambda: context.calls.make("TableSink", timetier.TableSink, table),
    }
    for name, call in calls.items():
        expect_error(InvalidRequest, call, f"{name} through a gateway")
