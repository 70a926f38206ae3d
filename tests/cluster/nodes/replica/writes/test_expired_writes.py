"""An acknowledged write can be read: replicas refuse what is older than the retention or the horizon."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
from clusters.clocked_cluster import YEAR_US, ClockedCluster, play
from clusters.large_values import parts_and_manifests
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US
from hypothesis import given
from hypothesis import strategies as st
from timetier import Batch, Expired, Unavailable, WriteManyError
from timetier.cluster.access.requests.reads_and_writes import WriteBatch, WriteRequest
from timetier.cluster.access.requests.single_calls import write_one
from timetier.cluster.model.blocks.link import encode_horizon, horizon_key
from timetier.cluster.model.config.tables import TableConfig
from timetier.cluster.model.keys import MIN_TIMESTAMP, bucket_of, is_system, item_key, system_timeline, timeline_key
from timetier.cluster.model.messages import (
    EXPIRED,
    OK,
    PUT,
    UNAVAILABLE,
    AskHorizons,
    Chosen,
    ChosenAll,
    Message,
    PeerBatch,
    Written,
)
from timetier.cluster.model.timelines.heads import HEAD_BYTES, MARKER

RETENTION_US = 10 * DAY_US
OLD_US = NOW_US - 11 * DAY_US


def test_every_call_refuses_an_item_that_is_older_than_the_retention(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        table = cluster.table
        await table.put("a", NOW_US - 9 * DAY_US, b"young")
        for at in (OLD_US, 0, MIN_TIMESTAMP):
            for call in (
                table.put("a", at, b""),
                table.put("a", at, b"", if_absent=True),
                table.put("a", at, b"", if_version=1, idempotency_key=f"key {at}"),
                table.put("a", at, MARKER.ljust(HEAD_BYTES)),
                table.append("a", b"", timestamp=at, keep_last=1),
                table.apply("a", Batch().clear().put(NOW_US, b"").put(at, b"")),
                table.write([("a", at, b"")]),
            ):
                with pytest.raises(Expired, match="longer retention than 10 days") as caught:
                    await call
                assert caught.value.expired_before == pytest.approx(cluster.now_us() - RETENTION_US, abs=2e6)
        page = await table.timeline("a")
        assert ([item.value for item in page.items], page.version) == ([b"young"], 1)
        assert await parts_and_manifests(cluster, "a") == 0

    play(tmp_path, steps, retention=RETENTION_US)


def test_a_large_call_loses_only_the_owners_with_such_items(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        with pytest.raises(WriteManyError) as caught:
            await cluster.table.put_many([(owner, NOW_US if owner % 100 else OLD_US, b"") for owner in range(300)])
        refused = [owner for owner, result in enumerate(caught.value.results) if isinstance(result, Expired)]
        assert (refused, caught.value.written) == ([0, 100, 200], 297)

    play(tmp_path, steps, retention=RETENTION_US)


def test_deletions_repeats_and_other_tables_pass(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        table = cluster.table
        first = await table.append("a", b"", timestamp=OLD_US, idempotency_key="key")
        cluster.change_policy(retention=RETENTION_US)
        cluster.change_topology(tables={"t": cluster.policy, "state": TableConfig().policy()})
        await cluster.sink()
        assert await table.append("a", b"", timestamp=OLD_US, idempotency_key="key") == first
        await table.delete("a", first.timestamp, id=first.id)
        await table.delete_range("a", before=OLD_US + 1)
        await cluster.store.table("state").put("a", 0, b"")

    play(tmp_path, steps)


@pytest.mark.medium
def test_items_that_are_about_to_expire_move_with_their_buckets(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([(owner, OLD_US, b"old") for owner in range(20)])
        cluster.change_policy(retention=RETENTION_US)
        await cluster.add_group()
        assert [await cluster.values(str(owner)) for owner in range(20)] == [[b"old"]] * 20

    play(tmp_path, steps, buckets=128)


def test_a_jump_of_the_clocks_refuses_nothing(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.set_all_clocks(YEAR_US)
        await cluster.table.put("a", NOW_US, b"today")
        await cluster.confirm()
        with pytest.raises(Expired):
            await cluster.table.put("a", NOW_US, b"a year ago")

    play(tmp_path, steps, retention=RETENTION_US)


@pytest.mark.medium
def test_a_replica_that_has_missed_a_horizon_hides_no_write(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("b", OLD_US, b"")
        lagging = cluster.names[cluster.first_replica("a")]
        cluster.withhold(lagging, is_system)
        cluster.change_policy(retention=RETENTION_US)
        await cluster.sink()
        cluster.change_policy(retention=0)
        for when in ("at once", "when it has asked a peer", "after a restart"):
            request = WriteRequest(timeline_key(b"t", b"a", 2), bytes((PUT,)), [item_key(OLD_US)], [b""])
            await cluster.client.call(lagging, WriteBatch(cluster.store.view, [request], 1.0).message([0], 1_000), 1.0)
            with suppress(Expired):
                await cluster.table.put("a", OLD_US, b"")
            assert (await cluster.table.timeline("a")).version == 0
            await (asyncio.sleep(1) if when == "at once" else cluster.restart(lagging))

    play(tmp_path, steps)


@pytest.mark.medium
def test_a_replica_that_has_just_started_hides_no_write(tmp_path: Path) -> None:
    """It has missed a retention, a sink and the end of that retention. Its peers vote, but tell it nothing."""

    async def steps(cluster: ClockedCluster) -> None:
        def keep_behind(node: str, message: Message) -> None:
            withhold(node, message)
            if isinstance(message, AskHorizons):
                raise Unavailable("too busy")

        await cluster.table.put("b", OLD_US, b"")
        lagging = cluster.names[cluster.first_replica("a")]
        cluster.withhold(lagging, is_system)
        withhold = cluster.intercept
        cluster.change_policy(retention=RETENTION_US)
        await cluster.sink()
        cluster.change_policy(retention=0)
        await asyncio.sleep(1)
        cluster.intercept = keep_behind
        await cluster.restart(lagging)
        with pytest.raises(Expired):
            await cluster.table.put("a", OLD_US, b"")
        assert (await cluster.table.timeline("a")).version == 0
        assert await cluster.table.put("a", NOW_US, b"") == 1

    play(tmp_path, steps)


def test_peers_that_refuse_at_once_get_no_longer_to_answer(tmp_path: Path) -> None:
    """Or one lost question would delay each write for as long."""

    async def steps(cluster: ClockedCluster) -> None:
        def refuse(node: str, message: Message) -> None:
            if isinstance(message, AskHorizons):
                asked.append(node)
                raise Unavailable("not started yet")

        asked: list[str] = []
        cluster.intercept = refuse
        await cluster.restart(name := cluster.names[0])
        await asyncio.sleep(3)
        assert len(asked) > 4
        cluster.intercept, peer = lambda *_: None, cluster.storage[cluster.names[1]]
        handle = peer.handle

        async def lose_questions(message: Message) -> Message | None:
            await asyncio.sleep(60 if isinstance(message, AskHorizons) else 0)
            return await handle(message)

        with patch.object(peer, "handle", lose_questions):
            await asyncio.sleep(2)
            request, began_us = (
                WriteRequest(timeline_key(b"t", b"a", 2), bytes((PUT,)), [item_key(0)], [b""]),
                cluster.now_us(),
            )
            answer = await cluster.client.call(
                name, WriteBatch(cluster.store.view, [request], 1.0).message([0], 900), 1.0
            )
        assert isinstance(answer, Written) and answer.outcomes[0] == OK and cluster.now_us() - began_us < 100_000

    play(tmp_path, steps)


def test_the_first_write_after_a_start_waits_for_a_peer(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        first, *others = cluster.names
        await cluster.stop_nodes(*cluster.names)
        await cluster.start(first, wait=False)
        await asyncio.sleep(0.6)
        await cluster.start(*others, wait=False)
        await cluster.ready()
        request = WriteRequest(timeline_key(b"t", b"a", 2), bytes((PUT,)), [item_key(OLD_US)], [b""])
        answer = await cluster.client.call(first, WriteBatch(cluster.store.view, [request], 1.0).message([0], 900), 1.0)
        assert isinstance(answer, Written) and answer.outcomes[0] == OK

    play(tmp_path, steps)


@pytest.mark.medium
def test_a_replica_that_has_only_accepted_a_horizon_hides_no_write(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        def without_notices(_node: str, message: object) -> None:
            if isinstance(message, PeerBatch):
                message.messages = [one for one in message.messages if not isinstance(one, Chosen | ChosenAll)]

        system = system_timeline(bucket_of(timeline_key(b"t", b"a", 2)))
        await asyncio.sleep(1)
        cluster.intercept = without_notices
        request = WriteRequest(system, bytes((PUT,)), [horizon_key(b"t")], [encode_horizon(NOW_US)])
        await cluster.run(write_one(cluster.store.view, request, 1.0))
        for name in cluster.names:
            request = WriteRequest(timeline_key(b"t", b"a", 2), bytes((PUT,)), [item_key(OLD_US)], [b""])
            message = WriteBatch(cluster.store.view, [request], 1.0).message([0], 1_000)
            answer = await cluster.client.call(name, message, 1.0)
            assert isinstance(answer, Written) and answer.outcomes[0] in (EXPIRED, UNAVAILABLE)

    play(tmp_path, steps)


@given(st.datetimes(datetime(1970, 1, 1), datetime(2250, 1, 1)), st.integers(1, 250), st.sampled_from(["s", "ns"]))
def test_a_retention_in_years_ends_with_the_calendars(now: datetime, years: int, unit: str) -> None:
    policy = TableConfig.model_validate({"retention": f"{years}y", "timestamp_unit": unit}).policy()
    now, epoch = now.replace(microsecond=0, tzinfo=UTC), datetime(1970, 1, 1, tzinfo=UTC)
    now_us = int(now.timestamp()) * 1_000_000
    limit = epoch + timedelta(seconds=policy.expired_before(now_us) // policy.per_second)
    last_expired = limit - timedelta(seconds=1)
    assert (last_expired.year + years, *last_expired.timetuple()[1:6]) < now.timetuple()[:6]
    assert (limit.year + years, *limit.timetuple()[1:6]) >= now.timetuple()[:6]
    assert policy.expired_before(now_us) <= policy.expired_before(now_us + DAY_US // 2)
