"""A dropped table is gone from all tiers, whatever interrupts the drop or runs beside it."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import pytest
from timetier.cluster.access.catalog import drop_links, table_drop
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Call, Script
from timetier.cluster.model.blocks.link import Link
from timetier.cluster.model.keys import timeline_hash
from timetier.cluster.model.messages import FileRemove
from timetier.cluster.operations.admin.tiers import survey
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.cluster.operations.sink.storage_calls import strong_links

from .checked import Checked, checked
from .cluster import Shape
from .interleaving import once, run_with, wipes, writes_links
from .model import DAY_S, DEFAULT_POLICY, GREATEST, START_S
from .over_http import both_ways

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # of times in other units

TABLE = "unlisted"
OWNERS = "abcde"
DAY_NS = DAY_S * 10**9
SMALL = Shape(buckets=2)


class Interrupted(Exception):
    pass


def fill(api: Checked) -> None:
    """Give the table items in two windows of the cold tier, and in the storage tier."""
    api.put_many(TABLE, [(owner, day * DAY_NS, b"old") for owner in OWNERS[1:] for day in (1, 2)])
    api.sink(TABLE, GREATEST)
    api.put_many(TABLE, [(owner, 3 * DAY_NS, b"new") for owner in OWNERS[:2]])


def drop_with(api: Checked, before: Callable[[list[Call]], None]) -> None:
    """Drop the table without updating the model."""
    run_with(api, table_drop.drop_table(api.client.view, TABLE, lambda *_: None), before)


def follow_wipes(api: Checked) -> None:
    """Apply the wipes of the drop to the model."""
    for owner in OWNERS:
        timeline = api.model.timeline(TABLE, owner)
        while timeline.version < api.store.table(TABLE).timeline(owner).version:
            api.model.write(TABLE, owner, span=timeline.rows)


def sink_of(api: Checked, *tables: str) -> Script[SinkReport]:
    tasks = [TableSink(table.encode(), DEFAULT_POLICY, CutOffs(GREATEST, GREATEST)) for table in tables]
    return sink(api.client.view, tasks, run="own", now_us=api._now_us(), settings=SinkSettings(orphan_grace_s=0))


def collect(api: Checked) -> None:
    """Run the sink as a job does that finds no table."""
    assert not api.loop.run(drive(sink_of(api), api.client.transport)).errors


def links(api: Checked) -> list[Link]:
    script = strong_links(api.client.view, range(api.cluster.shape.buckets), SinkSettings())
    found = api.loop.run(drive(script, api.client.transport))
    return [link for its in found.values() for link in its if link.table == TABLE.encode()]


def files(api: Checked) -> set[str]:
    if api.cluster.shape.object_store:
        return {key for key in api.cluster.objects.objects if key.endswith(".arrow")}
    return {path.name for path in api._folder.glob("cluster-*/cold-*/**/*.arrow")}


@pytest.mark.long
@pytest.mark.parametrize("object_store", [False, True])
@both_ways
def test_a_dropped_table_is_in_no_list_dataset_or_backup_and_its_files_go_unread(
    object_store: bool, over_http: bool
) -> None:
    with checked(Shape(groups=2, object_store=object_store), over_http=over_http) as api:
        api.put("plain", "a", 0, b"stays")
        api.sink("plain", GREATEST)
        others = files(api)
        fill(api)
        api.cluster.steps.clear()
        api.drop_table(TABLE)
        assert not links(api)
        found = api.loop.run(drive(survey(api.client.view, now_us=api._now_us()), api.client.transport))
        assert [tiers.table for tiers in found.tables] == ["plain"]
        api.cold_dataset(TABLE)
        api.backup()
        assert find_backup(api._target(), "b1").cold_file_count == len(others) < len(files(api))
        collect(api)
        assert (files(api), api.cluster.steps["blocks"]) == (others, 0)
        notes = drop_links.notes_timeline(api.cluster.shape.buckets)
        assert not api.loop.run(api.client.read_page(notes, b"", 1)).items


@pytest.mark.long
@pytest.mark.parametrize("object_store", [False, True])
@both_ways
def test_a_purge_after_a_drop_removes_its_files_within_their_grace(object_store: bool, over_http: bool) -> None:
    with checked(SMALL._replace(object_store=object_store), over_http=over_http) as api:
        fill(api)
        api.drop_table(TABLE)
        script = sink(
            api.client.view,
            [],
            run="own",
            now_us=api._now_us(),
            settings=SinkSettings(),
            erase_within_s=7 * DAY_S,
            purge=True,
        )
        assert (api.loop.run(drive(script, api.client.transport)).errors, files(api)) == ([], set())


@both_ways
def test_versions_and_watches_go_on_when_the_name_is_used_again(over_http: bool) -> None:
    with checked(SMALL, over_http=over_http) as api:
        api.put("expiring", "a", START_S * 1_000, b"first")
        api.sink("expiring", GREATEST)
        api.timeline("expiring", "a")
        api.watch("expiring", "a")
        api.drop_table("expiring")
        api.follow()
        api.drop_table("expiring")
        for version in (0, 2, 3):
            api.put("expiring", "a", START_S * 1_000 + 1, b"second", if_version=version)
        api.put("expiring", "a", 0, b"refused")
        api.sink("expiring", GREATEST)
        assert api.store.table("expiring").timeline("a").version == 4


@both_ways
def test_a_table_that_has_only_a_horizon_left_is_not_listed(over_http: bool) -> None:
    with checked(SMALL, over_http=over_http) as api:
        api.put("expiring", "a", START_S * 1_000, b"")
        api.sink("expiring")
        api.drop_table("expiring")
        found = api.loop.run(drive(survey(api.client.view, now_us=api._now_us()), api.client.transport))
        assert found.tables == []


@both_ways
def test_internal_and_unknown_tables_are_refused(over_http: bool) -> None:
    with checked(SMALL, over_http=over_http) as api:
        with pytest.raises(InvalidRequest, match="don't start with _"):
            api.store.drop_table("_timetier")
        with pytest.raises(InvalidRequest, match="there is no table 'plains': did you mean 'plain'"):
            api.store.drop_table("plains")


def test_a_table_larger_than_pages_and_memory_is_dropped_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in [(table_drop, "_TIMELINES_A_PAGE"), (table_drop, "_WRITE_ITEMS"), (drop_links, "_MOST_BYTES")]:
        monkeypatch.setattr(module, name, 1)
    monkeypatch.setattr(drop_links, "_LINKS_A_PAGE", 1)
    with checked(SMALL) as api:
        fill(api)
        told: list[tuple[int, int]] = []
        assert api.store.drop_table(TABLE, progress=lambda *figures: told.append(figures)).timelines == len(OWNERS)
        assert (told == sorted(told), set(told)) == (True, {(0, 2), (1, 2), (2, 2)})
        follow_wipes(api)
        collect(api)
        assert (links(api), files(api), api.model.owners(TABLE)) == ([], set(), [])


@pytest.mark.long
@pytest.mark.parametrize("then", ["interruption", "sink", "collection"])
def test_nothing_is_left_whatever_comes_between_two_steps(then: str) -> None:
    def before(step: int, steps: list[None], _: list[Call]) -> None:
        steps.append(None)
        if len(steps) == step and then == "interruption":
            raise Interrupted
        if len(steps) == step:
            script = sink_of(api, TABLE) if then == "sink" else sink_of(api)
            assert not api.loop.run(drive(script, api.client.transport)).errors

    with checked(SMALL) as api:
        for step in itertools.count(1):
            fill(api)
            steps: list[None] = []
            try:
                drop_with(api, partial(before, step, steps))
            except Interrupted:
                collect(api)
                api.store.drop_table(TABLE)
            follow_wipes(api)
            collect(api)
            assert (links(api), files(api), api.model.owners(TABLE)) == ([], set(), []), step
            if len(steps) < step:
                break
        assert step > 6


def test_a_file_that_a_drop_unlinks_during_a_run_is_no_orphan_and_gets_its_grace() -> None:
    def die_once_linked(_: list[Call]) -> None:
        if links(api):
            raise Interrupted

    with checked(SMALL) as api:
        api.put(TABLE, "a", DAY_NS, b"")
        api.wait()
        with pytest.raises(Interrupted):
            run_with(api, sink_of(api, TABLE), die_once_linked)
        drop = once(lambda message: isinstance(message, FileRemove), lambda: api.drop_table(TABLE))
        report = run_with(api, sink_of(api), drop)
        assert (report.orphans_removed, report.removed_files, files(api)) == (0, 1, set())


def test_a_sink_that_has_read_the_table_before_the_drop_links_nothing() -> None:
    with checked(SMALL) as api:
        api.put(TABLE, "a", DAY_NS, b"")
        api.wait()
        report = run_with(api, sink_of(api, TABLE), once(writes_links, lambda: api.drop_table(TABLE)))
        assert (report.fenced_buckets, links(api), files(api)) == (1, [], set())


@both_ways
@pytest.mark.medium
def test_links_keep_their_versions_while_a_replica_lacks_the_wipes(over_http: bool) -> None:
    with checked(SMALL, over_http=over_http) as api:
        fill(api)
        api.stop("storage-0-1")
        api.drop_table(TABLE)
        assert TABLE not in [facts.name for facts in api.store.tables()]
        assert not any(link.blocks for link in links(api))
        for owner in OWNERS[1:]:
            needed = [link.needed_version(timeline_hash(TABLE.encode(), owner.encode())) for link in links(api)]
            assert needed.count(api.model.timeline(TABLE, owner).version) == 2
        collect(api)
        assert not files(api)
        api.heal()
        fill(api)
        api.read_all()
        api.drop_table(TABLE)
        assert not links(api)


def test_a_wipe_that_arrives_after_an_interruption_deletes_no_later_write() -> None:
    def hold(calls: list[Call]) -> None:
        if wipes(calls[0].message):
            held.extend(calls)
            raise Interrupted

    with checked(SMALL) as api:
        api.put(TABLE, "a", 0, b"old")
        held: list[Call] = []
        with suppress(Interrupted):
            drop_with(api, hold)
        api.drop_table(TABLE)
        api.put(TABLE, "a", 1, b"new")
        (call,) = held
        api.loop.run(api.client.transport.call(call.node, call.message, 10.0))
        assert api.store.table(TABLE).count("a") == 1


def test_a_timeline_that_is_written_all_the_time_is_dropped_too() -> None:
    def write(calls: list[Call]) -> None:
        if wipes(calls[0].message):
            api.append(TABLE, "a", b"meanwhile")

    with checked(SMALL) as api:
        api.put(TABLE, "a", 0, b"old")
        drop_with(api, write)
        follow_wipes(api)
        assert not api.model.owners(TABLE)


@pytest.mark.parametrize("table", ["plain", TABLE])
@pytest.mark.medium
def test_the_parts_of_a_dropped_table_neither_list_it_nor_answer_a_pop(table: str) -> None:
    with checked(SMALL) as api:
        api.put_many(table, [("a", DAY_NS + at, bytes(2 << 20)) for at in range(2)])
        api.sink(table, GREATEST)
        api.with_key("key", "pop", table, "a", DAY_NS)
        api.sink(table, GREATEST)
        api.repeat(0)
        api.drop_table(table)


@both_ways
def test_a_repeated_drop_gets_its_first_answer_and_deletes_nothing(over_http: bool) -> None:
    with checked(SMALL, over_http=over_http) as api:
        table = api.store.table("again")
        for _ in range(2):
            with pytest.raises(InvalidRequest, match="there is no table"):
                api.store.drop_table("again", idempotency_key="too early")
            table.put("a", 0, b"old")
        for owner in "bc":
            assert api.store.drop_table("again", idempotency_key="key") == (1, None)
            table.put(owner, 0, b"new")
        assert api.store.drop_table("again", idempotency_key="another").timelines == 2
