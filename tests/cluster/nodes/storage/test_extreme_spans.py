"""Deleted spans at the least and the greatest timestamp: in chores, sink, datasets, backups, `explain` and `watch`."""

from __future__ import annotations

import asyncio
import tarfile
from pathlib import Path

import pytest
from clusters.scripted_cluster import QUICK, ScriptedCluster
from clusters.sync_tiers import NOW_US, OpenTiers, open_tiers
from support import virtual_time
from timetier.cluster.access.requests.reads_and_writes import write
from timetier.cluster.access.requests.write_requests import erase_request
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, timeline_key, timestamp_floor
from timetier.cluster.model.timelines.deleted_spans import NO_SPAN, DeletedSpan
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.jobs.commands.explain import explanation_text

RUINED = Path(__file__).parent / "testdata" / "least_bound.tar.xz"
"""The folders of `open_tiers` at commit da30ab8, without RocksDB's text logs, after a `put` for alice and for bob, and
`delete_range("alice", before=-2**63)`: there, each boot of each replica ends in the chore of that entry."""

ITEMS = [(MIN_TIMESTAMP, b""), (MIN_TIMESTAMP + 1, b""), (5, b""), (MAX_TIMESTAMP, b""), (MAX_TIMESTAMP, b"\xff" * 255)]
KEYS = [item_key(*item) for item in ITEMS]
BOUNDS = [
    timestamp_floor(MIN_TIMESTAMP),
    KEYS[0],
    KEYS[0] + b"\x00",
    timestamp_floor(MIN_TIMESTAMP + 1),
    timestamp_floor(MAX_TIMESTAMP),
    KEYS[-1],
    KEYS[-1] + b"\x00",
    timestamp_floor(MAX_TIMESTAMP + 1),
]
SPANS = [
    DeletedSpan(low, high, 1)
    for low, high in [*((b"", bound) for bound in BOUNDS), *((bound, b"") for bound in BOUNDS), (BOUNDS[0], BOUNDS[1])]
]


@pytest.mark.parametrize("span", SPANS, ids=range(len(SPANS)))
def test_the_instants_of_a_span_fit_in_64_bits_and_include_its_items(span: DeletedSpan) -> None:
    first, last = span.instants
    assert MIN_TIMESTAMP <= first <= MAX_TIMESTAMP
    assert MIN_TIMESTAMP <= last <= MAX_TIMESTAMP
    covered = [timestamp for (timestamp, _), key in zip(ITEMS, KEYS, strict=True) if span.covers(key)]
    assert all(first <= timestamp <= last for timestamp in covered)
    assert span.is_beyond_items == (not covered)


async def chores_are_done(tiers: OpenTiers) -> None:
    services = tiers.storage.services.values()
    await tiers.storage.quiesce()
    for service in services:
        assert "lives_ended_by_errors" not in service.counters.totals
        assert not service.status()["quarantine"]


def test_folders_with_an_entry_that_overflowed_open_and_heal(tmp_path: Path) -> None:
    async def main() -> None:
        async with open_tiers(tmp_path) as tiers:
            await chores_are_done(tiers)
            table = tiers.client.table("t")
            page = await table.timeline("alice")
            assert (page.version, [item.value for item in page.items]) == (2, [b"one"])
            assert await table.put("alice", NOW_US + 1, b"more") == 3
            assert (await tiers.sink()).rows >= 2
            assert [item.value for item in (await table.timeline("bob")).items] == [b"two"]

    with tarfile.open(RUINED) as archive:
        for member in archive:
            if (content := archive.extractfile(member)) is not None:
                (tmp_path / member.name).parent.mkdir(parents=True, exist_ok=True)
                (tmp_path / member.name).write_bytes(content.read())
    virtual_time.run(main())


@pytest.mark.medium
def test_every_part_takes_spans_at_the_ends_of_time(tmp_path: Path) -> None:
    owners = [f"owner-{number}" for number in range(len(SPANS))]
    left = [[item for item, key in zip(ITEMS, KEYS, strict=True) if not span.covers(key)] for span in SPANS]

    async def check(tiers: OpenTiers) -> None:
        await chores_are_done(tiers)
        table = tiers.client.table("t")
        for owner, span, expected in zip(owners, SPANS, left, strict=True):
            page = await table.timeline(owner)
            assert [(item.timestamp, item.id) for item in reversed(page.items)] == expected
            found = await table.explain(owner)
            assert ("delete_range" in explanation_text(found)) == (not span.is_beyond_items)
        dataset = await table.cold_dataset()
        rows = await asyncio.to_thread(dataset.count_rows)
        assert rows == sum(timestamp in (MIN_TIMESTAMP + 1, 5) for items in left for timestamp, _ in items)

    async def main() -> None:
        async with open_tiers(tmp_path) as tiers:
            table, buckets = tiers.client.table("t"), tiers.storage.topology.buckets
            await table.put_many([(owner, at, b"x", item_id) for owner in owners for at, item_id in ITEMS])
            sunk = 0
            while sunk < 2 * len(owners):  # a replica may not know yet that an entry was chosen
                sunk += (await tiers.sink()).rows
            keys = [timeline_key(b"t", owner.encode(), buckets) for owner in owners]
            requests = [erase_request(key, span.low, span.high, -1) for key, span in zip(keys, SPANS, strict=True)]
            assert await drive(write(tiers.view, requests, 300), tiers.storage.client) == [2] * len(owners)
            await check(tiers)
            await tiers.sink()
            await check(tiers)
            async with table.watch(owners, after=dict.fromkeys(owners, 1)) as changes:
                told = {owner for owner, span in zip(owners, SPANS, strict=True) if (span.low, span.high) != NO_SPAN}
                found = [await anext(changes) for _ in told]
            assert {(change.owner, change.kind) for change in found} == {(owner, "clear_range") for owner in told}

    virtual_time.run(main(), real_threads=True)


@pytest.mark.medium
def test_a_backup_keeps_spans_at_the_ends_of_time(tmp_path: Path) -> None:
    async def main() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with ScriptedCluster(tmp_path / "a") as cluster:
            keys = [cluster.key("t", b"%d" % number) for number in range(len(SPANS))]
            await asyncio.gather(*(cluster.put(key, dict.fromkeys(KEYS, b"x")) for key in keys))
            await cluster.sink("t", 1_000, "first")
            requests = [erase_request(key, span.low, span.high, -1) for key, span in zip(keys, SPANS, strict=True)]
            assert await drive(write(cluster.view, requests, 300), cluster.client) == [2] * len(keys)
            await take_backup(cluster.view, cluster.client, target, "one")
        async with ScriptedCluster(tmp_path / "b", name="b") as cluster:
            await restore_backup(
                cluster.view, cluster.client, cluster, target, find_backup(target, "one"), settings=QUICK
            )
            pages = await cluster.pages(keys)
            for key, span in zip(keys, SPANS, strict=True):
                assert [row[0] for row in reversed(pages[key][1])] == [one for one in KEYS if not span.covers(one)]

    virtual_time.run(main())
