"""Backups on an object store where not everything is allowed, and where credentials stand in the URI."""

from __future__ import annotations

import asyncio
import io
import json
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from urllib.parse import quote, unquote

import msgspec
import pytest
from clusters.scripted_cluster import QUICK, ScriptedCluster
from servers.cloud_stores import cloud_store, use_dummy_credentials
from servers.minio_server import S3Server
from servers.object_store import (
    BUCKET,
    CREATE_BUCKET,
    DELETE,
    GET,
    KEY_ID,
    LIST,
    LOOK_AT_BUCKET,
    PUT,
    RIGHTS,
    SECRET,
    ObjectStore,
    object_store,
)
from support import virtual_time
from support.backup_checks import check_backup
from timetier.actors.client import without_ray
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.placement.cold_placement import ColdPlacement, ObjectPrefix
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.redacted_uri import RedactedUri
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.take import BackupReport, take_backup
from timetier.cluster.operations.backup.upkeep.prune import prune_backups
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

ON_THE_BUCKET = (LOOK_AT_BUCKET, CREATE_BUCKET)


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectStore]:
    """A store of the test's own; nothing that the environment holds sends a request elsewhere."""
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, "/dev/null")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_REGION", "test-1")
    with object_store() as found:
        yield found


async def take(cluster: ScriptedCluster, uri: str, name: str) -> BackupReport:
    return await take_backup(cluster.view, cluster.client, Target.of(uri), name)


async def fill(cluster: ScriptedCluster) -> list[bytes]:
    timelines = [cluster.key("t", b"owner-%d" % number) for number in range(4)]
    for timeline in timelines:
        await cluster.put(timeline, {item_key(10 * number): b"value" for number in range(60)})
    await cluster.sink("t", 300, "first")
    return timelines


@pytest.mark.long
def test_a_backup_needs_rights_on_its_folder_only_and_none_to_remove(tmp_path: Path, store: ObjectStore) -> None:
    async def body() -> None:
        store.denied = {*ON_THE_BUCKET, DELETE}
        async with ScriptedCluster(tmp_path / "a") as old:
            timelines = await fill(old)
            first = await take(old, store.uri("of/mine"), "one")
            assert first.files_copied > 0
            assert (await take(old, store.uri("of/mine"), "two")).files_kept == first.files
            expected = await old.pages(timelines)
        assert all(key.startswith("of/mine/") for key in store.objects)
        assert not {right for right, _ in store.asked} & store.denied, "nothing was tried that is not allowed"
        target = Target.of(store.uri("of/mine"))
        manifest = find_backup(target, None)
        assert check_backup(target, manifest).ok
        async with ScriptedCluster(tmp_path / "b", name="b") as new:
            await restore_backup(new.view, new.client, new, target, manifest, settings=QUICK)
            assert await new.pages(timelines) == expected

    virtual_time.run(asyncio.wait_for(body(), 120))


@pytest.mark.long
def test_without_each_right_in_turn_a_backup_is_whole_or_says_what_was_refused(
    tmp_path: Path, store: ObjectStore
) -> None:
    async def body() -> None:
        async with ScriptedCluster(tmp_path / "a") as old:
            await fill(old)
            for right in RIGHTS:
                store.denied = {right}
                name = right.replace(" ", "-")
                if right in (*ON_THE_BUCKET, DELETE):
                    await take(old, store.uri(), name)
                    assert check_backup(Target.of(store.uri()), find_backup(Target.of(store.uri()), name)).ok
                else:
                    assert right in (LIST, GET, PUT)
                    with pytest.raises(Unavailable, match="AccessDenied") as refused:
                        await take(old, store.uri(), name)
                    assert f"in s3://{BUCKET}?" in refused.value.message
                    assert not tells_credentials(refused.value.message)
                    assert f"{name}/manifest.json" not in store.objects

    virtual_time.run(asyncio.wait_for(body(), 120))


def test_backups_on_a_real_server_are_pruned_and_restored(tmp_path: Path, s3_server: S3Server) -> None:
    async def body() -> None:
        uri = s3_server.address(s3_server.new_url())
        async with ScriptedCluster(tmp_path / "a") as old:
            timelines = await fill(old)
            for name in ("one", "two"):
                await take(old, uri, name)
            expected = await old.pages(timelines)
        target = Target.of(uri)
        manifest = find_backup(target, None)
        assert (await asyncio.to_thread(prune_backups, target, manifest.cluster_id, 1)).removed == ["one"]
        assert target.entries()[0] == ["cold", "two"] and check_backup(target, manifest).ok
        assert target.describe_kept_versions() == ""
        async with ScriptedCluster(tmp_path / "b", name="b") as new:
            await restore_backup(new.view, new.client, new, target, manifest, settings=QUICK)
            assert await new.pages(timelines) == expected

    virtual_time.run(asyncio.wait_for(body(), 120))


@pytest.mark.long
def test_cold_from_takes_azure_and_the_server_of_the_cold_tier(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def back_up() -> Topology:
        async with ScriptedCluster(tmp_path / "a") as old:
            await fill(old)
            await take(old, str(tmp_path / "backups"), "one")
            return old.view.routing.topology

    use_dummy_credentials(monkeypatch, tmp_path)
    with cloud_store(azure=True) as cloud, cloud_store(azure=True) as usual:
        monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", usual.endpoint)  # never the cloud's
        placement = ColdPlacement(0, 1, ObjectPrefix("az://history/new", cloud.endpoint))
        topology = msgspec.structs.replace(virtual_time.run(back_up()), cold_placements=(placement,))
        monkeypatch.setattr(without_ray, "saved_topology", lambda folder, namespace: topology)
        words = ["backup", str(tmp_path / "backups"), "--verify", "--cold-from", "az://history/old"]
        words += ["--data-dir", str(tmp_path)]
        assert run_command(commands, words) == 1
        for file in (tmp_path / "backups" / "cold").iterdir():
            cloud.objects[f"old/group-0/{file.name}"] = file.read_bytes()
        assert run_command(commands, words) == 0


def tells_credentials(text: str) -> bool:
    return any(secret in text for secret in (KEY_ID, SECRET, quote(SECRET, safe=""), SECRET.partition("/")[2]))


@pytest.mark.long
def test_no_report_and_no_error_tells_the_credentials_of_a_uri(tmp_path: Path, store: ObjectStore) -> None:
    async def body() -> None:
        async with ScriptedCluster(tmp_path / "a") as old:
            await fill(old)
            report = await take(old, store.uri("b"), "one")
            assert report.uri.startswith(f"s3://{BUCKET}/b?region=test-1&")

    virtual_time.run(asyncio.wait_for(body(), 60))

    def verify(uri: str, *options: str) -> tuple[int, str]:
        out, told = io.StringIO(), io.StringIO()
        with redirect_stdout(out), redirect_stderr(told):
            status = run_command(commands, ["backup", uri, "--verify", *options])
        return status, out.getvalue() + told.getvalue()

    status, text = verify(store.uri("b"), "--json")
    printed, note = text.splitlines()
    assert "using backup one" in note and not tells_credentials(note)
    assert (status, json.loads(printed)["uri"]) == (0, f"s3://{BUCKET}/b?" + store.uri().partition("?")[2])
    unquoted = store.uri("b").replace(quote(SECRET, safe=""), SECRET)
    for uri, options, expected in (
        (store.uri("b"), [], "is intact"),
        (store.uri("nothing"), [], "there is no backup"),
        (store.uri("b"), ["--cold-from", unquoted], "names no file system"),
        (unquoted, [], "names no file system"),
        (store.uri("b") + "&nonsense=of+mine", [], "nonsense"),
    ):
        _, text = verify(uri, *options)
        assert expected in text
        assert not tells_credentials(text), text
        assert "of+mine" not in text
    store.denied = {GET}
    status, text = verify(store.uri("b"))
    assert status != 0
    assert "AccessDenied" in text
    assert not tells_credentials(text), text


@pytest.mark.parametrize(
    ("uri", "shown"),
    [
        ("/backups/of a@b:c", "/backups/of a@b:c"),
        ("file:///backups/a@b", "file:///backups/a@b"),
        ("s3://bucket/a@b/c", "s3://bucket/a@b/c"),
        ("s3://bucket/a?region=eu-1", "s3://bucket/a?region=eu-1"),
        ("s3://KEY1:word1@bucket/a@b", "s3://bucket/a@b"),
        ("s3://KEY1:word1%2Fword2@bucket/a", "s3://bucket/a"),
        ("s3://KEY1:word1/word2+word3@bucket/a", "s3://bucket/a"),
        ("s3://KEY1:word1?word2@bucket/a", "s3://bucket/a"),
        ("s3://KEY1:word1/word2", "s3://***"),
        ("s3://bucket/a?endpoint_override=KEY1:word1@host", "s3://bucket/a?endpoint_override=***"),
        ("gs://bucket/a?access_token=word1", "gs://bucket/a?access_token=***"),
        ("hdfs://alice:word1@host:8020/a", "hdfs://alice@host:8020/a"),
        ("hdfs://host:8020/a@b", "hdfs://host:8020/a@b"),
        ("abfss://box:word1@account.dfs.core.windows.net/a", "abfss://box@account.dfs.core.windows.net/a"),
        ("abfss://box@account/a?client_secret=word1%20word2", "abfss://box@account/a?client_secret=***"),
    ],
)
def test_a_uri_is_shown_without_what_is_secret(uri: str, shown: str) -> None:
    name = RedactedUri(uri)
    assert name.shown == shown
    told = name.clear(f"can't parse {uri!r}, that is {unquote(uri)}")
    assert shown in told
    assert "KEY1" not in told
    assert "word" not in told


def test_a_place_that_no_file_system_takes_is_refused_without_its_credentials() -> None:
    for uri in ("s3://KEY1:word1/word2@bucket/a", "nonsense://alice:word1@host/a"):
        with pytest.raises(InvalidRequest) as refused:
            Target.of(uri)
        assert "word1" not in refused.value.message
        assert refused.value.__cause__ is None
