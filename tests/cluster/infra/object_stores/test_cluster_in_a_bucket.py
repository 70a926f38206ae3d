"""A cluster whose cold tier is on a real S3 server: erasure, a whole restore, and a change of keys."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from clusters.erasing_group import hurry
from clusters.marked_cluster import DAY_S, MARKS, START_S, MarkedCluster
from clusters.scripted_cluster import QUICK
from servers.minio_server import SECRET, Minio, S3Server
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.infra.object_stores.cloud import open_store
from timetier.cluster.model.keys import table_in
from timetier.cluster.model.placement.cold_placement import ObjectPrefix
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.take import take_backup

pytestmark = pytest.mark.long


class BucketCluster(MarkedCluster):
    """It has a new prefix, and caches no blocks."""

    def __init__(self, folder: Path, server: Minio) -> None:
        super().__init__(folder, name=folder.name, buckets=16)
        self.server, self.url = server, server.new_url()
        place = self.url, server.endpoint, server.region
        self.use_object_store(open_store(*place), ObjectPrefix(*place))

    async def start_cold_nodes(self, **options: Any) -> None:
        await super().start_cold_nodes(block_cache_bytes=0, **options)

    def all_objects(self) -> dict[str, bytes]:
        return {key: self.server.get(f"{self.url}/{key}") for key in self.server.objects(self.url)}

    def cold_objects(self) -> dict[str, bytes]:
        return {key: data for key, data in self.all_objects().items() if key.startswith("group-")}

    def marks_in_bucket(self) -> set[str]:
        """Search the bytes of all objects, and the decoded files, since blocks are compressed."""
        raw = b"".join(self.all_objects().values())
        return self.cold_marks() | {kind for kind, mark in MARKS.items() if mark in raw}


def write_profile(folder: Path, key_id: str) -> None:
    (folder / "new").write_text(f"[default]\naws_access_key_id = {key_id}\naws_secret_access_key = {SECRET}\n")
    (folder / "new").replace(folder / "credentials")


@pytest.fixture(autouse=True)
def key_id(minio: Minio, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """A key of this test alone, in a profile."""
    write_profile(tmp_path, made := minio.add_key())
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)
    return made


@pytest.fixture(autouse=True)
def _hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    hurry(monkeypatch)


@pytest.mark.full
@pytest.mark.parametrize("purge", [True, False], ids=["by a purge", "by daily runs"])
def test_no_object_keeps_an_erased_value(tmp_path: Path, minio: Minio, purge: bool) -> None:
    async def body() -> None:
        async with BucketCluster(tmp_path / "a", minio) as cluster:
            await cluster.fill()
            await cluster.delete()
            assert cluster.marks_in_bucket() == set(MARKS)
            before = await cluster.pages(cluster.timelines)
            if purge:
                assert (await cluster.run(START_S + 60, purge=True)).purged
            else:
                for day in range(1, 7):
                    await cluster.run(START_S + day * DAY_S)
            assert cluster.marks_in_bucket() == {"kept"}
            assert await cluster.pages(cluster.timelines) == before

    virtual_time.run(body())


@pytest.mark.full
def test_a_cluster_that_is_lost_with_its_objects_is_restored_under_a_new_prefix(tmp_path: Path, minio: Minio) -> None:
    async def body() -> None:
        target = Target.of(minio.address(minio.new_url()))
        async with BucketCluster(tmp_path / "a", minio) as old:
            await old.fill()
            await old.delete()
            assert (await take_backup(old.view, old.client, target, "one")).files_copied
            expected = await old.pages(old.timelines)
        for key in minio.objects(old.url):
            minio.remove(f"{old.url}/{key}")
        async with BucketCluster(tmp_path / "b", minio) as new:
            await restore_backup(new.view, new.client, new, target, find_backup(target, None), settings=QUICK)
            before, expected = expected, await new.pages(old.timelines)
            for timeline, (version, rows) in before.items():
                is_renewed = bool(new.view.routing.policy(table_in(timeline).decode()).retention)
                assert (expected[timeline][0] > version, expected[timeline][1]) == (is_renewed, rows)
            new.runs = old.runs
            assert (await new.run(START_S + 60, purge=True)).purged, "it owns its prefix"
            assert new.marks_in_bucket() == {"kept"}
            assert await new.pages(old.timelines) == expected
            assert not list(new.folder.rglob("*.arrow"))

    virtual_time.run(body())


@pytest.mark.full
def test_no_call_fails_when_the_key_is_replaced_and_revoked(tmp_path: Path, minio: Minio, key_id: str) -> None:
    def change_key() -> None:
        with_old_key = S3Server(minio.port)
        with_old_key.key_id = key_id
        write_profile(tmp_path, minio.add_key())
        minio.revoke_key(key_id)
        with pytest.raises(OSError, match="InvalidAccessKeyId"):
            with_old_key.objects(minio.new_url())

    async def body() -> None:
        async with BucketCluster(tmp_path / "a", minio) as cluster:
            await cluster.fill()
            await wait_for(lambda: cluster.evicted() > 3 * len(MARKS), "the rows to leave the storage tier")
            before = await cluster.pages(cluster.timelines)
            changing = asyncio.create_task(asyncio.to_thread(change_key))
            while not changing.done():
                assert await cluster.pages(cluster.timelines) == before
            await changing
            assert await cluster.pages(cluster.timelines) == before
            await cluster.delete()
            assert (await cluster.run(START_S + 60, purge=True)).purged  # needs each right
            assert cluster.marks_in_bucket() == {"kept"}

    virtual_time.run(body())
