"""An exception in work for one timeline or bucket takes out that alone: planted in real nodes, behind a real client."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import BUCKETS, DAY_US, POLICY
from clusters.sync_tiers import OpenTiers, open_tiers
from support import virtual_time
from support.statuses import actor_status
from support.waiting import wait_for
from timetier.actors.monitoring.alarms import alarms_of, count_by_kind, state_of
from timetier.cluster.api.client.batches import Batch
from timetier.cluster.errors import Unavailable, WriteManyError
from timetier.cluster.model.blocks.link import Link
from timetier.cluster.model.keys import bucket_of, priority, system_timeline, timeline_key
from timetier.cluster.model.messages import (
    IN_QUARANTINE,
    RANGE,
    AskAccepted,
    AskAges,
    AskDigests,
    AskItems,
    AskOverlay,
    AskOwners,
    AskRestored,
    AskTables,
    AskTimeline,
    AskVersions,
    Check,
    Checked,
    CopyEntries,
    Dump,
    Failure,
    Fetch,
    Message,
    RepairTimelines,
    Scan,
    Scanned,
    Versions,
    pack_i64,
    pack_u32,
    unpack_i64,
)
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.nodes.replica.paxos.acceptor import Acceptor
from timetier.cluster.nodes.replica.paxos.catch_up import CatchUp
from timetier.cluster.nodes.replica.paxos.entry_values import EntryValues
from timetier.cluster.nodes.replica.queries import (
    ages,
    digests,
    dumps,
    overlays,
    owners,
    sink_scans,
    table_items,
    timeline_inspector,
    watchers,
)
from timetier.cluster.nodes.replica.queries.reads import Reads
from timetier.cluster.nodes.replica.state import timeline as timeline_module
from timetier.cluster.nodes.replica.state.core import Core
from timetier.cluster.nodes.replica.state.engine import EngineFailed
from timetier.cluster.nodes.replica.state.expiry import Expiry
from timetier.cluster.nodes.replica.state.journal import Journal
from timetier.cluster.nodes.replica.state.link_index import LinkIndex
from timetier.cluster.nodes.replica.state.meta_rows import MetaRows
from timetier.cluster.nodes.replica.state.oldest_rows import OldRows
from timetier.cluster.nodes.replica.state.timeline_cache import Timelines
from timetier.cluster.nodes.replica.state.wipes import Wipes
from timetier.cluster.nodes.replica.upkeep import restores
from timetier.cluster.nodes.replica.upkeep.handover import Handover
from timetier.cluster.nodes.replica.upkeep.maintenance import Maintenance
from timetier.cluster.nodes.replica.upkeep.plain_evictions import PlainEvictions
from timetier.cluster.nodes.replica.writes.appends import Appends
from timetier.cluster.nodes.replica.writes.shortening import Shortening
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine

pytestmark = pytest.mark.long

NOW_US = 1_700_000_000_000_000
OLD = NOW_US - 400 * DAY_US
KEPT = TablePolicy(per_second=1_000_000, cold_after=30 * DAY_US, window=365 * DAY_US, retention=100 * DAY_US)


def key_of(owner: str) -> bytes:
    return timeline_key(b"t", owner.encode(), BUCKETS)


BAD = key_of("bad")
BUCKET = bucket_of(BAD)
SYSTEM = system_timeline(BUCKET)
FIRST = priority(BAD, 3)[0]
_OTHERS = [owner for number in range(5_000) if priority(key_of(owner := f"owner-{number}"), 3)[0] == FIRST]
NEIGHBOUR = next(owner for owner in _OTHERS if bucket_of(key_of(owner)) == BUCKET)
STRANGER = next(owner for owner in _OTHERS if bucket_of(key_of(owner)) > BUCKET)
OWNERS = ["bad", NEIGHBOUR, STRANGER]  # their writes travel together
THE_TIMELINE, THE_BUCKET = "timeline of owner 'bad' in table 't' is in quarantine", f"bucket {BUCKET} is in quarantine"

Body = Callable[[OpenTiers], Awaitable[None]]


def run(folder: Path, body: Body, policy: TablePolicy = POLICY) -> None:
    """Run a test on tiers in which each of `OWNERS` has an old item."""

    async def main() -> None:
        async with open_tiers(folder, tables={"t": policy}) as tiers:
            await tiers.client.table("t").put_many([(owner, OLD, b"old") for owner in OWNERS])
            keys = [key_of(owner) for owner in OWNERS]
            await wait_for(
                lambda: all(core.timelines.chosen_of(keys) == [1] * 3 for core in cores(tiers)), "all to know it"
            )
            for core in cores(tiers):
                core.meta_rows.save_all()
            await body(tiers)

    virtual_time.run(main())


def cores(tiers: OpenTiers) -> list[Core]:
    replicas = [service._life_cycle.replica for service in tiers.storage.services.values()]
    return [replica.core for replica in replicas if replica is not None]


def plant(
    patches: pytest.MonkeyPatch,
    owner: Any,
    name: str,
    key: bytes | None = BAD,
    *,
    error: Exception | None = None,
    replica: int | None = None,
) -> None:
    """Have a function raise when it works on a timeline (None: on any), in one replica or in all."""
    real = getattr(owner, name)

    def is_about(value: Any) -> bool:
        if isinstance(value, OldRows):
            return value.timeline.key == key
        if isinstance(value, list) and value and isinstance(value[0], tuple):
            return any(key == row[0] for row in value)
        if name in ("read", "_read") and isinstance(value, list):
            return key in value
        held = [getattr(value, field, None) for field in ("key", "_key", "timeline")]
        return any(isinstance(one, bytes) and one == key for one in (value, *held))

    def failing(*arguments: Any, **more: Any) -> Any:
        is_here = replica is None or arguments[0].core.replica == replica
        if is_here and (key is None or any(map(is_about, arguments))):
            raise error or ZeroDivisionError("planted")
        return real(*arguments, **more)

    patches.setattr(owner, name, failing)


def alarms(tiers: OpenTiers) -> list[list[str]]:
    """Return the alarms of each replica, as `timetier status` has them."""
    nodes = [actor_status(service.name, **service.status()) for _, service in sorted(tiers.storage.services.items())]
    told = alarms_of(actor_status("router"), nodes)
    return [[one["alarm"] for one in told if one["actor"] == node["node"]] for node in nodes]


async def expect_quarantine(tiers: OpenTiers, what: str, replicas: list[int]) -> None:
    """Wait for the alarm of these replicas; check that it is their only one, and that they have not stopped."""
    await wait_for(lambda: all(alarms(tiers)[number] for number in replicas), "the alarms")
    for number, told in enumerate(alarms(tiers)):
        assert len(told) == (number in replicas)
        assert all(alarm.startswith(what) and alarm.endswith("ZeroDivisionError: planted") for alarm in told)
        assert "lives_ended_by_errors" not in tiers.storage.services[number].counters.totals


async def expect_service(tiers: OpenTiers, served: list[str]) -> None:
    """Check that in one batch, exactly these owners are written and read, and the others get the error."""
    table = tiers.client.table("t")
    try:
        results: list[Any] = await table.put_many([(owner, NOW_US, b"new") for owner in OWNERS])
    except WriteManyError as error:
        results = list(error.results)
    results += await asyncio.gather(*(table.timeline(owner) for owner in OWNERS), return_exceptions=True)
    for owner, written, page in zip(OWNERS, results[:3], results[3:], strict=True):
        if owner in served:
            assert (page.version, page.items[0].value) == (written, b"new")
        else:
            for failure in (written, page):
                assert type(failure) is Unavailable
                assert f"owner '{owner}' in table 't' is in quarantine" in failure.message


async def restart(tiers: OpenTiers) -> None:
    for number in range(3):
        await tiers.storage.stop(number)
    for number in range(3):
        await tiers.storage.start(number)
    await tiers.storage.ready()


def total(tiers: OpenTiers, name: str) -> list[int]:
    return [service.counters.totals.get(name, 0) for service in tiers.storage.services.values()]


async def chores_are_done(tiers: OpenTiers) -> None:
    services = tiers.storage.services.values()
    await wait_for(lambda: not any(service.status()["chores"] for service in services), "the chores")


async def sink_all(tiers: OpenTiers, owners: list[str] = OWNERS) -> None:
    """Sink until no replica has a row of these owners: one may not know yet that an entry was chosen."""
    for _ in range(1_000):
        await tiers.sink(may_fail=True)
        await chores_are_done(tiers)
        if not any(sum(rows(tiers, b"R" + key_of(owner))) for owner in owners):
            return
    pytest.fail("the rows do not sink")


def rows(tiers: OpenTiers, prefix: bytes) -> list[int]:
    """Return how many engine rows with a prefix each replica has."""
    return [len(list(core.engine.scan(prefix, prefix + b"\xff"))) for core in cores(tiers)]


# ---- chores


@pytest.mark.parametrize(("owner", "name"), [(Maintenance, "_clear"), (Maintenance, "_delete"), (Wipes, "_check")])
def test_a_purge_that_fails_everywhere_takes_out_its_timeline_until_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str
) -> None:
    async def body(tiers: OpenTiers) -> None:
        table = tiers.client.table("t")
        plant(monkeypatch, owner, name)
        await table.delete_range("bad", before=OLD + 1)
        await expect_quarantine(tiers, THE_TIMELINE, [0, 1, 2])
        await expect_service(tiers, [NEIGHBOUR, STRANGER])
        await table.delete_range(NEIGHBOUR, before=OLD + 1)
        await wait_for(lambda: rows(tiers, b"R" + key_of(NEIGHBOUR)) == [1] * 3, "the chores of others")
        assert rows(tiers, b"C" + BAD) == [1] * 3

        services = list(tiers.storage.services.values())
        await wait_for(lambda: all(one.counters.gauges["quarantined"] == 1 for one in services), "the metric")
        router, nodes = actor_status("router"), [actor_status(one.name, **one.status()) for one in services]
        assert (state_of(router, nodes), count_by_kind(alarms_of(router, nodes))["node"]) == ("serving", 3)

        monkeypatch.undo()
        await restart(tiers)
        await expect_service(tiers, OWNERS)
        await wait_for(lambda: rows(tiers, b"C" + BAD) == [0] * 3, "the chore to be done")
        assert [item.value for item in (await table.timeline("bad")).items] == [b"new"]
        assert alarms(tiers) == [[]] * 3

    run(tmp_path, body)


@pytest.mark.parametrize("step", ["_records", "_delete", "_evict"])
def test_an_eviction_goes_on_without_a_timeline_and_is_completed_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    async def body(tiers: OpenTiers) -> None:
        if step == "_evict":
            monkeypatch.setattr(PlainEvictions, "evict", lambda _, found: found)
        plant(monkeypatch, Maintenance if step == "_evict" else PlainEvictions, step)
        assert (await tiers.sink()).rows == 3
        await expect_quarantine(tiers, THE_TIMELINE, [0, 1, 2])
        await wait_for(lambda: total(tiers, "rows_evicted") == [2] * 3, "the others to be evicted")
        await chores_are_done(tiers)
        await expect_service(tiers, [NEIGHBOUR, STRANGER])
        monkeypatch.undo()
        await restart(tiers)
        await wait_for(lambda: total(tiers, "rows_evicted") == [1] * 3, "the last eviction")
        assert [item.value for item in (await tiers.client.table("t").timeline("bad")).items] == [b"old"]

    run(tmp_path, body)


def test_the_check_of_many_wipes_finds_the_one_that_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(tiers: OpenTiers) -> None:
        for owner in OWNERS:
            await tiers.client.table("t").delete_range(owner, before=5)
        await wait_for(lambda: rows(tiers, b"V") == [3] * 3, "the records of the deletions")
        plant(monkeypatch, Wipes, "_check")
        await tiers.sink(may_fail=True)
        await expect_quarantine(tiers, THE_TIMELINE, [0, 1, 2])
        await expect_service(tiers, [NEIGHBOUR, STRANGER])

    run(tmp_path, body)


def test_a_chore_of_the_links_takes_out_their_bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = Maintenance._evict_table

    def failing(chores: Maintenance, links: list[Link], now: float) -> Any:
        if links[0].bucket == BUCKET:
            raise ZeroDivisionError("planted")
        return real(chores, links, now)

    async def body(tiers: OpenTiers) -> None:
        monkeypatch.setattr(Maintenance, "_evict_table", failing)
        await tiers.sink(may_fail=True)
        await expect_quarantine(tiers, THE_BUCKET, [0, 1, 2])
        await expect_service(tiers, [STRANGER])
        await sink_all(tiers, [STRANGER])  # it lies behind the bucket
        monkeypatch.undo()
        await restart(tiers)
        await expect_service(tiers, OWNERS)

    run(tmp_path, body)


@pytest.mark.parametrize("whole", [False, True], ids=["timeline", "bucket"])
def test_a_sweep_for_expired_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, whole: bool) -> None:
    real = Expiry.sweep

    def failing(expiry: Expiry, place: bytes, *more: Any) -> Any:
        if bucket_of(place) == BUCKET:
            raise ZeroDivisionError("planted")
        yield from real(expiry, place, *more)

    async def body(tiers: OpenTiers) -> None:
        if whole:
            monkeypatch.setattr(Expiry, "sweep", failing)
        else:
            plant(monkeypatch, Expiry, "_free")
        await tiers.sink(before=0, may_fail=True)
        await expect_quarantine(tiers, THE_BUCKET if whole else THE_TIMELINE, [0, 1, 2])
        await wait_for(lambda: total(tiers, "rows_expired") == [1 if whole else 2] * 3, "the others to expire")
        await expect_service(tiers, [STRANGER] if whole else [NEIGHBOUR, STRANGER])
        monkeypatch.undo()
        await restart(tiers)
        await wait_for(lambda: rows(tiers, b"R" + BAD) == [0] * 3, "the rest to expire")

    run(tmp_path, body, KEPT)


@pytest.mark.parametrize(
    ("owner", "name", "what"),
    [
        (Journal, "trim", "trimming the journal"),
        (Handover, "delete_moved_rows", "deleting what has moved"),
        (Timelines, "sort", "preparing the move"),
    ],
)
def test_a_chore_of_no_timeline_is_suspended_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, what: str
) -> None:
    async def body(tiers: OpenTiers) -> None:
        await expect_quarantine(tiers, what, [0, 1, 2])
        await tiers.client.table("t").delete_timeline("bad")
        await wait_for(lambda: rows(tiers, b"R" + BAD) == [0] * 3, "the other chores")
        await expect_service(tiers, OWNERS)

    plant(monkeypatch, owner, name, None)
    run(tmp_path, body)


# ---- entries


@pytest.mark.parametrize("is_proposer", [False, True], ids=["peer", "proposer"])
@pytest.mark.parametrize(("owner", "name"), [(Acceptor, "accept"), (Acceptor, "choose"), (Maintenance, "tail_is_long")])
def test_an_entry_that_fails_in_one_replica_is_decided_by_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, is_proposer: bool
) -> None:
    number = FIRST if is_proposer else (FIRST + 1) % 3

    async def body(tiers: OpenTiers) -> None:
        table = tiers.client.table("t")
        plant(monkeypatch, owner, name, replica=number)
        # The range keeps these entries off the column path.
        batch = Batch().put(OLD + 1, b"two").put(OLD + 2, b"two").delete_range(since=OLD + 3, before=OLD + 4)
        assert [one.version for one in await asyncio.gather(*(table.apply(who, batch) for who in OWNERS))] == [2] * 3
        await expect_quarantine(tiers, THE_TIMELINE, [number])
        await expect_service(tiers, OWNERS)
        monkeypatch.undo()
        await restart(tiers)
        await table.timeline("bad")
        await wait_for(lambda: rows(tiers, b"R" + BAD) == [4] * 3, "the replica to catch up by itself")

    run(tmp_path, body)


@pytest.mark.parametrize(("owner", "name"), [(Appends, "key_for"), (Appends, "report_keys"), (EntryValues, "form")])
def test_an_append_that_fails_does_not_fail_its_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str
) -> None:
    async def body(tiers: OpenTiers) -> None:
        table = tiers.client.table("t")
        plant(monkeypatch, owner, name)
        if name == "form":  # only what is not common gets there
            plant(monkeypatch, Appends, "key_for")
        found = await asyncio.gather(*(table.append(who, b"more") for who in OWNERS), return_exceptions=True)
        assert [getattr(one, "version", None) for one in found[1:]] == [2, 2]
        if name == "key_for":  # it was placed on its own instead
            assert getattr(found[0], "version", None) == 2
        else:
            assert "is in quarantine" in str(found[0])
            assert THE_TIMELINE in alarms(tiers)[FIRST][0]
        assert total(tiers, "lives_ended_by_errors") == [0] * 3
        assert [service.status()["queued_requests"] for service in tiers.storage.services.values()] == [0] * 3

    run(tmp_path, body)


def test_a_count_that_fails_takes_out_its_timeline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(tiers: OpenTiers) -> None:
        table = tiers.client.table("t")
        await table.put_many([(owner, OLD + 1, b"old") for owner in OWNERS])
        await sink_all(tiers)
        plant(monkeypatch, Shortening, "counted")
        found = await asyncio.gather(*(table.delete_range(who, keep_last=1) for who in OWNERS), return_exceptions=True)
        assert "is in quarantine" in str(found[0])
        assert found[1:] == [3, 3]
        assert total(tiers, "lives_ended_by_errors") == [0] * 3

    run(tmp_path, body)


def test_memory_that_is_half_changed_is_neither_served_nor_marked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The version has advanced when the deletion fails: marked like this, the items would be back for good."""

    async def body(tiers: OpenTiers) -> None:
        table = tiers.client.table("t")
        (item,) = (await table.timeline("bad")).items
        plant(monkeypatch, timeline_module, "with_span", key=None)  # of `Timeline.delete_older`, which is compiled
        await asyncio.gather(table.delete_range("bad", before=item.timestamp + 1), return_exceptions=True)
        await expect_quarantine(tiers, THE_TIMELINE, [0, 1, 2])
        await expect_service(tiers, [NEIGHBOUR, STRANGER])
        monkeypatch.undo()
        await restart(tiers)
        page = await table.timeline("bad")
        assert (page.version, page.items) == (2, [])

    run(tmp_path, body)


def test_a_timeline_that_fails_to_load_is_not_in_the_way_of_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(tiers: OpenTiers) -> None:
        plant(monkeypatch, MetaRows, "read")
        await restart(tiers)
        await expect_service(tiers, [NEIGHBOUR, STRANGER])
        assert [alarm.startswith(THE_TIMELINE) for told in alarms(tiers) for alarm in told] in ([True] * 2, [True] * 3)
        assert total(tiers, "lives_ended_by_errors") == [0] * 3

    run(tmp_path, body)


@pytest.mark.parametrize("in_columns", [False, True])
def test_half_an_entry_never_reaches_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_columns: bool
) -> None:
    """The boot ends. The next one knows the timeline, unless the column path wrote it, which writes many at once."""
    failures = [ZeroDivisionError("planted")]

    def failing(engine: RocksEngine, names: list[bytes], contents: list[bytes]) -> None:
        for name, row in zip(names, contents, strict=True):
            if row.endswith(b"second") and failures:
                raise failures.pop()
            engine.put(name, row)

    async def body(tiers: OpenTiers) -> None:
        monkeypatch.setattr(RocksEngine, "put_all", failing)
        batch = Batch().put(1, b"first").put(2, b"second")
        applied = await tiers.client.table("t").apply(
            "bad", batch if in_columns else batch.delete_range(since=3, before=4)
        )
        assert applied.version == 2
        await tiers.storage.ready()
        assert total(tiers, "lives_ended_by_errors") == [number == FIRST for number in range(3)]
        assert in_columns or THE_TIMELINE in alarms(tiers)[FIRST][0]
        stored = rows(tiers, b"R" + BAD)[FIRST], rows(tiers, b"L" + BAD)[FIRST]
        assert stored == (1, 1) or (in_columns and stored == (3, 2)), "none of the entry, or all from a peer"
        await expect_service(tiers, OWNERS)

    run(tmp_path, body)


@pytest.mark.parametrize("error", [EngineFailed("planted"), OSError("planted"), MemoryError()])
def test_an_error_of_the_node_is_no_reason_for_a_quarantine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    async def body(tiers: OpenTiers) -> None:
        plant(monkeypatch, Maintenance, "_clear", error=error, replica=0)
        await tiers.client.table("t").delete_timeline("bad")
        await wait_for(lambda: total(tiers, "lives_ended_by_errors")[0] > 0, "the life to end")
        monkeypatch.undo()
        await tiers.storage.ready()
        assert alarms(tiers) == [[]] * 3

    run(tmp_path, body)


# ---- questions

ALL = [key_of(owner) for owner in OWNERS]
CHECK = Check(ALL, pack_i64([-1] * 3), bytes([RANGE] * 3), [b""] * 3, pack_u32([5] * 3))
SCAN = Scan(BUCKET, b"t", NOW_US, 1 << 62, b"", 1 << 20)


async def ask(tiers: OpenTiers, message: Message) -> Message:
    return await tiers.storage.client.call("storage-0-0", message, 300)


def test_a_read_gets_the_other_timelines_of_its_batch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(tiers: OpenTiers) -> None:
        plant(monkeypatch, Reads, "_range", replica=0)
        answer = await ask(tiers, CHECK)
        assert isinstance(answer, Checked)
        assert (unpack_i64(answer.chosen), answer.values) == ([IN_QUARANTINE, 1, 1], [b"old"] * 2)
        versions = await ask(tiers, AskVersions(ALL))
        assert isinstance(versions, Versions)
        assert unpack_i64(versions.chosen) == [IN_QUARANTINE, 1, 1]
        await expect_quarantine(tiers, THE_TIMELINE, [0])
        await expect_service(tiers, OWNERS)

    run(tmp_path, body)


@pytest.mark.parametrize("question", [CHECK, AskTables(0)], ids=["read", "tables"])
def test_links_that_cannot_be_read_take_out_their_bucket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, question: Message
) -> None:
    async def body(tiers: OpenTiers) -> None:
        plant(monkeypatch, LinkIndex, "_parse", SYSTEM, replica=0)
        tiers.storage.services[0]._life_cycle.replica.core.summaries.invalidate(BUCKET)  # type: ignore[union-attr]
        await ask(tiers, question)
        await expect_quarantine(tiers, THE_BUCKET, [0])
        assert not isinstance(await ask(tiers, question), Failure)
        await expect_service(tiers, OWNERS)

    run(tmp_path, body)


QUESTIONS: dict[str, tuple[Any, str, Callable[[OpenTiers], Message]]] = {
    "scan": (sink_scans._Walk, "_eligible", lambda _: SCAN),
    "overlay": (overlays._Windows, "span", lambda _: AskOverlay(b"t", pack_u32([BUCKET]), b"", 1 << 20)),
    "items": (table_items.TableItems, "_read", lambda _: AskItems([BAD], {}, b"", b"\xff", 1 << 20)),
    "digests": (digests._Digest, "_rule_of_links", lambda _: AskDigests(0, b"")),
    "dump": (dumps._Installment, "read", lambda _: Dump(bytes(4), 1 << 20)),
    "owners": (owners, "_counted_facts", lambda _: AskOwners(b"t", b"", b"", b"", 10, ALL)),
    "ages": (ages._Rows, "_state_of", lambda _: AskAges(b"t", pack_u32([BUCKET]), b"", pack_i64([0]))),
    "explain": (timeline_inspector, "_open", lambda _: AskTimeline(BAD, 1)),
    "restored": (restores, "_all_ids", lambda _: AskRestored("", 0)),
    "accepted": (Acceptor, "accepted_value", lambda tiers: AskAccepted(cores(tiers)[1].boot_id, 0, b"")),
    "copy": (CatchUp, "on_fetch", lambda _: CopyEntries([Fetch(BAD, 1)])),
    "repair": (CatchUp, "repair", lambda _: RepairTimelines([BAD], 1)),
}


@pytest.mark.parametrize("kind", QUESTIONS)
def test_a_question_names_the_timeline_that_has_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    owner, name, question = QUESTIONS[kind]

    async def body(tiers: OpenTiers) -> None:
        if kind == "overlay":
            await sink_all(tiers)
        plant(monkeypatch, owner, name)
        answer = await ask(tiers, question(tiers))
        assert isinstance(answer, Failure)
        assert (answer.kind, answer.fields) == ("Unavailable", {})
        assert answer.message.startswith(THE_TIMELINE)
        monkeypatch.undo()
        await expect_quarantine(tiers, THE_TIMELINE, [0])
        again = await ask(tiers, question(tiers))
        if kind == "scan":
            assert isinstance(again, Scanned)
            assert again.timelines == [key_of(NEIGHBOUR)]
        elif kind != "ages":  # an estimate
            assert again == answer, "an answer without the timeline would pass for complete"
        await expect_service(tiers, OWNERS)

    run(tmp_path, body)


def test_a_watch_goes_on_at_another_replica(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = watchers._read_entry

    def failing(core: Any, key: bytes, number: int) -> Any:
        if key == BAD and core.replica == FIRST:
            raise ZeroDivisionError("planted")
        return real(core, key, number)

    async def body(tiers: OpenTiers) -> None:
        table = tiers.client.table("t")
        monkeypatch.setattr(watchers, "_read_entry", failing)
        for version in (2, 3):  # the second watch finds the timeline in quarantine
            async with table.watch(OWNERS) as watch:
                await table.put_many([(owner, NOW_US, b"new") for owner in OWNERS])
                found = [await anext(watch) for _ in OWNERS]
            assert {(change.owner, change.version) for change in found} == {(owner, version) for owner in OWNERS}
            await expect_quarantine(tiers, THE_TIMELINE, [FIRST])

    run(tmp_path, body)
