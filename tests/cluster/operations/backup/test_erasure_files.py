"""The files with the records of erased owners: they stay few, cost an erasure little, and tell of damage."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from clusters.scripted_cluster import ScriptedCluster
from support import virtual_time
from timetier.cluster.access.catalog.erasure_records import read_all_records, record_erasure
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.timelines.erasures import ErasedOwner, record_id
from timetier.cluster.operations.backup.archive import erasure_files, erasure_folders
from timetier.cluster.operations.backup.archive.erasure_files import (
    ERASED_FOLDER,
    read_records,
    record_files,
    write_records,
)
from timetier.cluster.operations.backup.archive.erasure_folders import RecordFolder
from timetier.cluster.operations.backup.archive.leases import cluster_tag
from timetier.cluster.operations.backup.archive.reader import read_manifest
from timetier.cluster.operations.backup.archive.redacted_uri import RedactedUri
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.erased_since import ErasedSince
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.backup.upkeep.prune import prune_backups

pytestmark = pytest.mark.medium


def test_erasures_add_files_from_the_log_until_one_replaces_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target, scans = Target.of(str(tmp_path / "b")), Mock(wraps=read_all_records)
    monkeypatch.setattr(erasure_files, "MOST_FILES", 4)
    monkeypatch.setattr(erasure_folders, "read_all_records", scans)

    async def body() -> None:
        async with ScriptedCluster(tmp_path / "c") as cluster:
            view, transport, counts = cluster.view, cluster.client, []
            tag, owners = cluster_tag(view.routing.topology.cluster_id), [b"%d" % number for number in range(7)]
            await cluster.put(cluster.key("t", owners[0]), {item_key(1): b"secret"})
            await take_backup(view, transport, target, "one")
            folder = RecordFolder.of(lambda: target)
            for owner in owners:
                await drive(record_erasure(view, "t", owner, ErasedOwner(2, [])), transport)
                await asyncio.sleep(0.1)  # until each replica knows that it is chosen
                await asyncio.gather(folder.update(view, transport), folder.update(view, transport))
                counts.append(len(record_files(target)[tag]))
            assert counts == [1, 2, 3, 4, 4 + 1, 1, 2] and scans.call_count < len(owners)
            assert set(read_records(target, tag)[0]) == {record_id("t", owner) for owner in owners}

    virtual_time.run(asyncio.wait_for(body(), 120))
    manifest = read_manifest(target, "one")
    assert ErasedSince(target, manifest).has("t", b"0", "t")
    oldest = min((tmp_path / "b" / ERASED_FOLDER).iterdir())
    oldest.write_bytes(oldest.read_bytes()[:-1] + b"?")
    (warning,) = ErasedSince(target, manifest).warnings
    assert "may be back" in warning and oldest.name in warning


def test_pruning_removes_the_records_of_a_cluster_that_has_no_backup_there(tmp_path: Path) -> None:
    target = Target.of(str(tmp_path / "b"))

    async def body() -> str:
        async with ScriptedCluster(tmp_path / "c") as cluster:
            await take_backup(cluster.view, cluster.client, target, "one")
            return cluster.view.routing.topology.cluster_id

    own, records = virtual_time.run(body()), {record_id("t", b"erin"): msgspec.msgpack.encode(ErasedOwner(2, []))}
    for cluster_id in (own, "an old drill"):
        write_records(target, cluster_id, records, 1)
    for path in (tmp_path / "b" / ERASED_FOLDER).iterdir():
        os.utime(path, (0, time.time() - 8 * 86_400))
    write_records(target, "a drill", records, 1)
    prune_backups(target, own, 1)
    assert set(record_files(target)) == {cluster_tag(own), cluster_tag("a drill")}


def test_the_address_that_a_cluster_keeps_has_no_credentials() -> None:
    uri = "s3://KEY:SECRET@bucket/folder?endpoint=http://127.0.0.1:1&client_secret=HIDDEN"
    assert RedactedUri(uri).usable == "s3://bucket/folder?endpoint=http://127.0.0.1:1"
    assert RedactedUri("az://container/folder?sas=HIDDEN").usable == "az://container/folder"
