"""Scenarios of the store itself: connecting, tokens, inspecting, and what a gateway does not offer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from functools import partial

import timetier
from timetier import Forbidden, InvalidRequest, Item, Unauthorized

from ..settings import PRIVATE
from .context import Context, expect, expect_error
from .timeline import TableTimeline, pairs

_REVOKED_WITHIN_S = 5.0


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


def derived_tokens(context: Context) -> None:
    """A derived token reads its owner alone, until its subject is revoked. One that is issued after that works."""
    store, subject = context.store, context.name()
    issue = partial(store.issue_token, subject, verbs=["read"], tables=[PRIVATE], owners=[subject])
    if not context.over_http:
        expect_error(InvalidRequest, issue, "issue_token without a gateway")
        expect_error(InvalidRequest, lambda: store.issue_link(PRIVATE, subject, 0), "issue_link without a gateway")
        expect_error(InvalidRequest, lambda: store.revoke_subject(subject), "revoke_subject without a gateway")
        return

    def count(token: str, owner: str = subject) -> int:
        with timetier.connect(context.address["address"], token=token) as user:
            return user.table(PRIVATE).count(owner)

    old = context.retry(issue).token
    link = context.retry(lambda: store.issue_link(PRIVATE, subject, 0, subject=subject)).path.rpartition("/")[2]
    expect_error(Forbidden, lambda: context.retry(count, link), f"count by a link of {subject}")
    expect(context.retry(count, old), 0, f"count by the token of {subject}")
    expect_error(Forbidden, lambda: context.retry(count, old, "another"), f"count of another owner by {subject}")
    context.retry(store.revoke_subject, subject)
    new = context.retry(issue).token
    context.pause(_REVOKED_WITHIN_S)
    expect_error(Unauthorized, lambda: context.retry(count, old), f"count by the revoked token of {subject}")
    expect_error(Unauthorized, lambda: context.retry(count, link), f"count by the revoked link of {subject}")
    expect(context.retry(count, new), 0, f"count by the new token of {subject}")


def local_stores(context: Context) -> None:
    """A local store in a client's process shares nothing with the cluster: neither its data nor its clock."""
    owner = context.name()

    async def count_in_another() -> int:
        async with await timetier.local_async() as other:
            return await other.table(PRIVATE).count(owner)

    with closing(context.calls.make("local", timetier.local)) as local:
        local.set_policy(PRIVATE, retention="90d")
        local.table(PRIVATE).append(owner, b"local")
        url, token = local.gateway()
        with timetier.connect(url, token=token) as remote:
            expect(remote.table(PRIVATE).count(owner), 1, f"count of {owner} in a local store")
        expect(context.retry(context.store.table(PRIVATE).count, owner), 0, f"count of {owner} in the cluster")
        found = context.calls.make("local_async", lambda: asyncio.run(count_in_another()))
        expect(found, 0, f"count of {owner} in another local store")
        local.advance_clock("91d")
        local.confirm_clock()
        local.sink()
        expect(local.table(PRIVATE).count(owner), 0, f"count of {owner} after its retention")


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
