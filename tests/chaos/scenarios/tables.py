"""Scenarios of whole tables: listing, following, copying and dropping them, and the policies that delete."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

from timetier import Erasure, Expired, OutcomeUnknown, OwnerFacts, Put, Table, Unavailable

from ..settings import EXPIRING, IDLE, IDLE_AFTER_S, KEEP_LAST, PRIVATE, RETENTION_S, SHORT, SINK_BEFORE
from .context import Context, expect, expect_error
from .timeline import TableTimeline, pairs


def filled_table(context: Context) -> tuple[Table, list[TableTimeline]]:
    """Return a new table and its three timelines."""
    table = context.store.table(context.name())
    timelines = [TableTimeline(context, table) for _ in range(3)]
    for timeline in timelines:
        timeline.put_many()
    return table, timelines


def drop(context: Context, table: Table[Any]) -> int | None:
    """Drop a table, and return the number of its timelines; None if that took several attempts."""
    is_first, key = not context.over_http, context.name()  # the balancer repeats requests
    while True:
        try:
            dropped = context.store.drop_table(table.name, idempotency_key=key)
        except (Unavailable, OutcomeUnknown):
            is_first = False
            context.pause()
        else:
            return dropped.timelines if is_first else None


def list_and_drop(context: Context) -> None:
    """List a table with items in both tiers, drop it, and use its name again."""
    table, timelines = filled_table(context)
    context.wait_for_sink()
    owners = _owners(context, table)
    expect([facts[:2] for facts in owners], [(one.owner, max(one.items)[0]) for one in timelines], "owners of a table")
    for facts, timeline in zip(owners, timelines, strict=True):
        count = len(timeline.items)
        assert facts.items == count if facts.exact else 0 < facts.items <= count, f"{facts} has {count} items"
    while table.name not in (names := context.retry(context.store.table_names)):
        context.pause(1.0)  # see below
    expect(names, sorted({*names, PRIVATE}), "names of the tables")
    while table.name not in (listed := {facts.name: facts for facts in context.retry(context.store.tables)}):
        context.pause(1.0)  # the list may come from a replica that is still catching up
    expect((listed[table.name].policy, listed[table.name].configured), (table.policy, False), "policy of a table")

    dropped = drop(context, table)
    expect(_owners(context, table), [], f"owners of {table.name} after its drop")
    for timeline in timelines:
        timeline.items.clear()
        timeline.check()
    if dropped is not None:
        expect(dropped, len(timelines), f"timelines dropped of {table.name}")
        timelines[0].version += 1
    later = TableTimeline(context, table) if dropped is None else timelines[0]  # each attempt may take a version
    later.put(0)
    later.check()
    drop(context, table)


def erased_owner(context: Context) -> None:
    """Erase an owner that is alone in a new table, which must be found even while its bucket moves."""
    owner, tables = context.name(), [context.store.table(PRIVATE), context.store.table(context.name())]
    for table in tables:
        context.retry(table.put_many, [(owner, 1, b"old"), (owner, SINK_BEFORE, b"new")])
    if context.random.random() < 0.5:
        context.wait_for_sink()

    def erase(**chosen: list[str]) -> Erasure:
        while True:
            with suppress(OutcomeUnknown):
                return context.retry(context.store.erase_owner, owner, **chosen)

    if context.random.random() < 0.5:
        first, spared = context.random.sample(tables, 2)
        found = erase(tables=[first.name])
        expect((list(found), list(found.kept)), ([first.name], [spared.name]), f"tables of {owner}")
        expect([context.retry(one.count, owner) for one in (first, spared)], [0, 2], f"items of {owner}")
    expect(sorted(erase()), sorted(table.name for table in tables), f"tables of {owner}")
    for table in tables:
        expect(context.retry(table.timeline, owner).items, [], f"items of {owner} after its erasure")


def _owners(context: Context, table: Table) -> list[OwnerFacts]:
    found: list[OwnerFacts] = []
    after = None
    while True:
        page = context.retry(table.owners, after=after, limit=2)
        found += page.owners
        if (after := page.next) is None:
            return sorted(found)


def copy_and_append(context: Context) -> None:
    """Copy appended items with their ids, let the copies sink, and append at their instant. None may be replaced."""
    old, new = context.store.table(context.name()), context.store.table(PRIVATE)
    original, copy = TableTimeline(context, old), TableTimeline(context, new)
    for _ in range(5):
        original.append(SINK_BEFORE - 1)
    if context.over_http:
        items = old.iterate(original.owner)
        written = new.write(Put(original.owner, item.timestamp, item.value, item.id) for item in items)
    else:
        written = new.write(old.dataset())
    expect(written, len(original.items), "rows copied")
    copy.owner, copy.items = original.owner, dict(original.items)
    copy.version = context.retry(new.timeline, copy.owner).version
    context.wait_for_sink()
    context.pause(1.0)  # replicas evict the rows that have sunk
    for _ in range(5):
        copy.append(SINK_BEFORE - 1)
    copy.check()
    drop(context, old)


def changes(context: Context) -> None:
    """Follow a table that others write too. Every write must be told, at the latest when no buckets move."""
    table = context.store.table(PRIVATE)
    timelines = [TableTimeline(context, table) for _ in range(3)]
    told: dict[str | bytes, int] = {}
    cursor, complete_rounds = None, 0
    while complete_rounds < 4:
        timeline = context.random.choice(timelines)
        context.random.choice((timeline.put_many, timeline.delete, timeline.delete_timeline))()
        began, more = time.monotonic(), True
        while more:
            page = context.retry(table.changes, cursor)
            assert page.restart or cursor, "changes without a cursor must begin with a restart"
            for owner, version in page.changed:
                told[owner] = max(version, told.get(owner, 0))
            cursor, more = page.cursor, page.more
        if context.notices.read("move_ended") < began:
            wanted = {one.owner: one.version for one in timelines}
            expect({owner: told.get(owner, 0) for owner in wanted}, wanted, "versions told by changes")
            complete_rounds += 1
        else:
            context.pause(1.0)


def idle_timelines(context: Context) -> None:
    """Keep writing one timeline until the sink has deleted another one that is left alone."""
    table, idle, busy = context.store.table(IDLE), context.name(), context.name()
    idle_since = previous_began = time.monotonic()
    context.retry(table.append, idle, b"left alone")
    wanted = 0
    while context.retry(table.count, idle):
        began = time.monotonic()
        context.retry(table.append, busy, b"in use")
        wanted += 1
        found = context.retry(table.count, busy)
        if found <= 1 and time.monotonic() - previous_began >= IDLE_AFTER_S:
            wanted = found  # a fault has held the writer up for so long that the timeline was idle indeed
        expect(found, wanted, f"items of {busy}, which is in use")
        previous_began = began
        context.pause(IDLE_AFTER_S / 4)
    assert time.monotonic() - idle_since >= IDLE_AFTER_S, f"{idle} was deleted before it was idle"


def shortened_timelines(context: Context) -> None:
    """In a table with `keep_last` a timeline has all its items, until the sink leaves exactly the newest ones."""
    table = context.store.table(SHORT)
    timeline = TableTimeline(context, table)
    timeline.put_many()
    written = sorted(timeline.items.items(), reverse=True)
    while (found := pairs(context.retry(table.timeline, timeline.owner).items)) != written[:KEEP_LAST]:
        expect(found, written, f"items of {timeline.owner}")
        context.wait_for_sink()


def expiring_items(context: Context) -> None:
    """Read a timeline until an item has expired. Items go oldest first, none before its time, and none comes back."""
    table, owner = context.store.table(EXPIRING), context.name()
    expect_error(Expired, lambda: context.retry(table.put, owner, 0, b""), f"an expired item of {owner}")
    written: list[int] = []
    while not written:
        times = [int(time.time()) - RETENTION_S + left_s for left_s in (7_200, 3_600, 30, 10, 3)]
        with suppress(Expired):  # a fault has held it up
            context.retry(table.put_many, [(owner, timestamp, b"") for timestamp in times], if_version=0)
            written = times
    left, reads_since_expiry = written, 0
    while reads_since_expiry < 3:
        found = [item.timestamp for item in context.retry(table.timeline, owner).items]
        expect(found, left[: len(found)], f"items of {owner}, which expire")
        assert all(at + RETENTION_S < time.time() for at in left[len(found) :]), f"items of {owner} have expired early"
        left = found
        reads_since_expiry += left != written
        context.pause(0.5)
