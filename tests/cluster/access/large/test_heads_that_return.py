"""The collector's rule, held against what can bring a head back or misplace it: retries, restores, horizon resets."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
from clusters.clocked_cluster import HEARD_S, YEAR_US, ClockedCluster, play
from clusters.large_values import TIMEOUT_S, collect, parts_and_manifests, timeline_of
from clusters.scripted_cluster import QUICK, ScriptedCluster
from clusters.storage_cluster import DAY_US
from fakes.client_model import PATIENT, FixedSource
from msgspec.structs import replace
from support import virtual_time
from support.backup_checks import check_backup
from timetier import Appended, Batch, Unavailable
from timetier.cluster.access.catalog.horizon_lowering import lower_horizon
from timetier.cluster.access.large.collector import Collector
from timetier.cluster.access.large.manifests import Stage, decode_manifest
from timetier.cluster.access.large.upload import write_large
from timetier.cluster.access.requests.single_calls import read_stored, write_one
from timetier.cluster.access.requests.spans import TimelineSpan, read_span
from timetier.cluster.access.requests.write_requests import WriteRequest
from timetier.cluster.api.client.arguments import append_request
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.infra.scripting.health.speed_watch import SpeedWatch
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.model.blocks.link import FENCE_KEY, hold_key, horizon_key
from timetier.cluster.model.keys import bucket_of, is_system, parts_timeline, system_timeline
from timetier.cluster.model.messages import APPEND, DELETE, ERASE, PUT, Message, Write
from timetier.cluster.model.timelines.appends import append_id
from timetier.cluster.model.timelines.fences import NO_ITEM_KEY
from timetier.cluster.model.timelines.heads import HEAD_BYTES, MARKER
from timetier.cluster.nodes.replica.writes.appends import unique_id
from timetier.cluster.nodes.replica.writes.expired_writes import ExpiredWrites
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.restore.table_restore import TableChoice, restore_table
from timetier.cluster.operations.backup.take.take import take_backup

VALUE = MARKER.ljust(HEAD_BYTES)  # it looks like a head, so it is stored in a part


class Stepped:
    """A script that is run a piece at a time."""

    def __init__(self, script: Script[Any]) -> None:
        self.has_ended = False
        self._script = script
        self._effect: Any = next(script)

    def until(self, is_due: Callable[[], bool]) -> Script[None]:
        while not (self.has_ended or is_due()):
            try:
                self._effect = self._script.send((yield self._effect))
            except StopIteration:
                self.has_ended = True

    def until_it_writes(self, key: bytes) -> Script[None]:
        def is_next() -> bool:
            calls = self._effect if isinstance(self._effect, list) else []
            return any(isinstance(call.message, Write) and key in call.message.keys for call in calls)

        return self.until(is_next)

    def until_it_deletes(self, timeline: bytes) -> Script[None]:
        def is_next() -> bool:
            calls = self._effect if isinstance(self._effect, list) else []
            writes = [call.message for call in calls if isinstance(call.message, Write)]
            return any(timeline in one.timelines and {DELETE, ERASE} & {*one.kinds} for one in writes)

        return self.until(is_next)

    def steps(self, count: int) -> Script[None]:
        left = iter(range(count))
        return self.until(lambda: next(left, None) is None)

    def rest(self) -> Script[None]:
        return self.until(lambda: False)


# ---------------------------------------------------------------- retries


def lose_the_answer_to_an_append(cluster: ClockedCluster) -> None:
    transport: Any = cast("SpeedWatch", cluster.store.transport).below
    call = transport.call

    async def lossy(node: str, message: Message, timeout_s: float) -> Message:
        answer: Message = await call(node, message, timeout_s)
        if isinstance(message, Write) and APPEND in message.kinds:
            transport.call = call
            raise CallError("the connection ended", sent=True)
        return answer

    transport.call = lossy


async def check_place(cluster: ClockedCluster, place: Appended) -> None:
    assert await collect(cluster) == 0
    (item,) = (await cluster.table.timeline("a", limit=1)).items
    assert (item.timestamp, item.id, item.value) == (place.timestamp, place.id, VALUE)


@pytest.mark.parametrize("key", [None, "key"])
@pytest.mark.medium
def test_a_retried_batch_with_a_copy_keeps_the_parts_of_its_append(tmp_path: Path, key: str | None) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        batch = Batch[bytes]().put(1, b"copied", id=append_id(1, 0, 1)).append(VALUE)
        lose_the_answer_to_an_append(cluster)
        await check_place(cluster, *(await cluster.table.apply("a", batch, idempotency_key=key)).appended)

    play(tmp_path, steps)


def test_a_span_that_ends_at_a_copy_is_no_append(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("a", 1, b"copied", id=unique_id(append_id(2), 1))
        lose_the_answer_to_an_append(cluster)
        await check_place(cluster, await cluster.table.append("a", VALUE, keep_last=1))

    play(tmp_path, steps)


def test_a_repeated_append_that_arrives_after_its_key_has_expired_finds_its_parts(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        transport: Any = cast("SpeedWatch", cluster.store.transport).below
        call, delayed = transport.call, list[tuple[str, Message]]()

        async def delaying(node: str, message: Message, timeout_s: float) -> Any:
            if isinstance(message, Write) and APPEND in message.kinds and not delayed:
                delayed.append((node, message))
                raise CallError("no response", sent=True)
            return await call(node, message, timeout_s)

        place = await cluster.table.append("a", VALUE, idempotency_key="key")
        transport.call = delaying
        assert await cluster.table.append("a", VALUE, idempotency_key="key") == place
        cluster.passed_us += 2 * DAY_US
        await asyncio.sleep(HEARD_S)
        await call(*delayed[0], TIMEOUT_S)
        await collect(cluster, impatient=True)
        assert await cluster.values("a") == [VALUE, VALUE]

    play(tmp_path, steps)


# ---------------------------------------------------------------- restores


def client_of(cluster: ScriptedCluster) -> AsyncStore:
    return AsyncStore(cluster.network.transport("user"), cluster.topology, FixedSource(), settings=PATIENT)


async def values_after_a_collection(cluster: ScriptedCluster, table: str = "t") -> list[bytes]:
    await drive(Collector(cluster.view, TIMEOUT_S, abandoned_s=-1).collect(table.encode()), cluster.client)
    async with client_of(cluster) as store:
        return [item.value for item in (await store.table(table).timeline("a")).items]


@pytest.mark.parametrize(("release", "is_incremental"), [("this", True), ("0.4", False)])
@pytest.mark.medium
def test_a_head_that_was_deleted_during_its_backup_keeps_its_parts_after_a_restore(
    tmp_path: Path, release: str, is_incremental: bool
) -> None:
    """Its writer has died before it recorded the place, and a collector has searched for it in vain.

    A backup of an earlier release may have that manifest beside the head, which it had read before the deletion.
    """
    target = Target.of(str(tmp_path / "backups"))

    async def body() -> None:
        async with ScriptedCluster(tmp_path / "old") as old, client_of(old) as store:
            table, request = store.table("t"), append_request(b"t", old.topology.buckets, 1, ("a", VALUE, 1), None)
            parts = parts_timeline(request.timeline)
            writer = Stepped(write_large(old.view, request, TIMEOUT_S))
            await drive(writer.until(lambda: bool(request.appended)), old.client)
            if is_incremental:
                await old.sink("t", 100, "run")
                await take_backup(old.view, old.client, target, "before")

            async def collect_until_the_deletion() -> None:
                collector = Stepped(Collector(old.view, TIMEOUT_S, abandoned_s=-1).collect(b"t"))
                await drive(collector.until_it_deletes(parts), old.client)
                page = await drive(read_span(old.view, TimelineSpan(parts, b"", b""), 9, TIMEOUT_S), old.client)
                manifest = decode_manifest(page.items[-1].value)
                assert manifest.stage == Stage.SETTLED
                if release == "0.4":
                    noted = replace(manifest, values=(manifest.values[0]._replace(key=NO_ITEM_KEY),))
                    await drive(write_one(old.view, noted.put(parts), TIMEOUT_S), old.client)

            (key,) = request.appended or []
            (head,) = (await drive(read_stored(old.view, [request.timeline], [key], 9), old.client)).items
            assert head is not None
            await table.delete_timeline("a")
            await collect_until_the_deletion()
            await old.put(request.timeline, {key: head.value})
            report = await take_backup(old.view, old.client, target, "one")
            await table.delete_timeline("a")
            backup = find_backup(target, "one")
            assert (check_backup(target, backup).large_values, bool(report.files_kept)) == (1, is_incremental)
            assert await values_after_a_collection(old) == []
            for choice in TableChoice("t", into="u", undelete=True), TableChoice("t", owner="a", undelete=True):
                await restore_table(old.view, old.client, target, backup, choice)
                assert await values_after_a_collection(old, choice.into or "t") == [VALUE]
        async with ScriptedCluster(tmp_path / "new", name="new") as new:
            await restore_backup(new.view, new.client, new, target, backup, settings=QUICK)
            assert await values_after_a_collection(new) == [VALUE]

    virtual_time.run(body())


# ---------------------------------------------------------------- horizon resets


async def reset_that_uncovers_a_value(cluster: ClockedCluster, owner: str, *, is_located: bool = True) -> Stepped:
    """Return a reset that is about to lower a horizon, which hides a large value that it has not deleted.

    Its write was taken by a replica that did not know of the horizon yet.
    """
    view, now_us = cluster.store.view, cluster.now_us()
    system, future = system_timeline(bucket_of(timeline_of(cluster, owner))), (now_us + YEAR_US).to_bytes(8, "little")
    await cluster.run(write_one(view, WriteRequest(system, bytes((PUT,)), [horizon_key(b"t")], [future]), TIMEOUT_S))
    reset = Stepped(lower_horizon(view, "t"))
    await cluster.run(reset.until_it_writes(horizon_key(b"t")))
    request = append_request(b"t", cluster.topology.buckets, 1_000_000, (owner, VALUE, now_us), None)
    writer = Stepped(write_large(view, request, TIMEOUT_S))
    with mock.patch.object(ExpiredWrites, "refusals", lambda *_: {}):
        await cluster.run(writer.until(lambda: bool(request.appended) and not is_located))
    return reset


@pytest.mark.parametrize("is_located", [True, False])
@pytest.mark.medium
def test_a_reset_that_ends_at_any_step_of_a_collection_leaves_all_or_nothing(tmp_path: Path, is_located: bool) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        outcomes, count, has_ended = set(), 0, False
        while not has_ended:
            count += 1
            reset = await reset_that_uncovers_a_value(cluster, "a", is_located=is_located)
            collector = Stepped(Collector(cluster.store.view, TIMEOUT_S, abandoned_s=-1).collect(b"t"))
            await cluster.run(collector.steps(count))
            has_ended = collector.has_ended
            await cluster.run(reset.rest())
            await cluster.run(collector.rest())
            await collect(cluster)
            outcomes.add((*await cluster.values("a"), await parts_and_manifests(cluster, "a")))
            await cluster.table.delete_timeline("a")
            await collect(cluster)
        assert outcomes == {(VALUE, 2), (0,)}

    play(tmp_path, steps, retention=YEAR_US)


@pytest.mark.medium
def test_a_replica_that_still_has_the_old_horizon_does_not_mislead_the_collector(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        for name in cluster.names:
            reset = await reset_that_uncovers_a_value(cluster, "a")
            await asyncio.sleep(1)
            cluster.withhold(name, is_system)
            await cluster.run(reset.steps(1))  # lowers the horizon, unless its proposer is the one that is cut off
            collection = asyncio.ensure_future(collect(cluster))
            await asyncio.sleep(3)
            cluster.intercept = lambda _node, _message: None
            deleted = await collection
            await cluster.run(reset.rest())
            assert await cluster.table.count("a") + deleted == 1
            assert await cluster.values("a") == [VALUE] * (not deleted)
            await cluster.table.delete_timeline("a")
            await collect(cluster)

    play(tmp_path, steps, retention=YEAR_US)


def test_a_reset_uncovers_no_head_whose_parts_were_collected(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        reset = await reset_that_uncovers_a_value(cluster, "a")
        collector = Stepped(Collector(cluster.store.view, TIMEOUT_S).collect(b"t"))
        await cluster.run(collector.until_it_writes(FENCE_KEY))  # it must not have judged the head by now
        await cluster.run(reset.rest())
        await cluster.run(collector.rest())
        assert await parts_and_manifests(cluster, "a") == 2
        assert await cluster.values("a") == [VALUE]

    play(tmp_path, steps, retention=YEAR_US)


def test_an_interrupted_reset_holds_up_the_collector_only_while_a_replica_is_away(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        reset = await reset_that_uncovers_a_value(cluster, "a")
        await cluster.run(reset.until_it_writes(hold_key(b"t")))  # and is never heard of again
        await cluster.table.append("a", VALUE)
        await cluster.table.apply("a", Batch[bytes]().clear().append(VALUE))
        await cluster.stop_nodes(cluster.names[2])
        with pytest.raises(Unavailable, match="only be lowered while all storage replicas serve"):
            await collect(cluster)
        await cluster.start()
        assert (await collect(cluster), await cluster.values("a")) == (2, [VALUE])

    play(tmp_path, steps, retention=YEAR_US)
