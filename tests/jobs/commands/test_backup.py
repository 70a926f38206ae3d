"""The drill with real actors and the command line: back up under writes, restore to another shape, compare."""

from __future__ import annotations

import contextlib
import io
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.permissions import readable_by_others
from support.waiting import until
from timetier import Store, Table, VersionConflict, connect
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.lifecycle.actor_calls import stop_actors
from timetier.actors.runtime.local_ray import LocalRay
from timetier.cluster.model.config.model import BackupConfig, Config, load_config
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

OLD, NEW, SCHEDULED = "test-backup-old", "test-backup-new", "test-backup-scheduled"
OWNERS = [f"owner-{number}" for number in range(20)]
ITEMS = 40


def config_of(folder: Path, namespace: str, groups: int) -> Config:
    """Only the cluster with two groups has replicas, which are compared in the end: actors are dear."""
    loaded = load_config(None, data_dir=folder / namespace)
    storage = loaded.storage.model_copy(update={"groups": groups, "replicas": 1 if groups == 1 else 3})
    cold = loaded.cold.model_copy(update={"replicas": 1})
    return loaded.model_copy(update={"namespace": namespace, "buckets": 128, "storage": storage, "cold": cold})


@contextlib.contextmanager
def cluster(config: Config) -> Iterator[Store]:
    start_cluster(config)
    try:
        with connect(namespace=config.namespace) as store:
            yield store
    finally:
        stop_cluster(config.namespace)


class Commands:
    """Runs commands in this process, against a cluster by its namespace."""

    def __init__(self, address: str, folder: Path) -> None:
        self.address = address
        self.folder = folder

    def run(self, namespace: str, *arguments: str, status: int = 0) -> dict[str, Any]:
        options = ["--json", "--address", self.address, "--namespace", namespace]
        out, told = io.StringIO(), io.StringIO()
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(told), contextlib.chdir(self.folder):
            found_status = run_command(commands, [*arguments, *options])
        assert found_status == status, told.getvalue()
        found: dict[str, Any] = json.loads(out.getvalue()) if out.getvalue() else {"error": told.getvalue()}
        return found


Found = dict[tuple[str, str], tuple[int, list[tuple[int, bytes, bytes, int, int]]]]


def everything(store: Store, tables: tuple[str, ...]) -> Found:
    """Version and items of each timeline, in pages."""
    found: Found = {}
    for name in tables:
        table = store.table(name)
        for owner in OWNERS:
            page = table.timeline(owner, limit=17)
            version, rows = page.version, list(page.items)
            while page.next:
                page = table.timeline(owner, limit=17, before=page.next)
                rows += page.items
            found[name, owner] = version, [(i.timestamp, i.id, i.value, i.version, i.written_us) for i in rows]
    return found


def fill(store: Store) -> None:
    for name in ("commits", "moments"):
        store.table(name).put_many([(o, at, f"{o} at {at}".encode() * 4) for o in OWNERS for at in range(ITEMS)])


def change(table: Table) -> None:
    """Late writes, deletes and a wipe."""
    for owner in OWNERS[::3]:
        table.put(owner, 5, b"late", id=b"x")
        table.delete(owner, 7)
    table.delete_timeline(OWNERS[1])
    table.put(OWNERS[1], 3, b"begins anew")


@pytest.mark.full
def test_the_drill(ray_session: None, local_ray: LocalRay, tmp_path: Path) -> None:
    shell = Commands(local_ray.address, tmp_path)
    with cluster(config_of(tmp_path, OLD, 1)) as store:
        fill(store)
        assert shell.run(OLD, "sink", "--table", "commits", "--before", "20", "--by-event-time")["errors"] == []
        change(store.table("commits"))
        stop = threading.Event()
        versions: list[int] = []

        def write_on() -> None:
            while not stop.is_set():
                versions.append(store.table("moments").put("busy", len(versions), b"%d" % len(versions)))

        writer = threading.Thread(target=write_on)
        writer.start()
        report = shell.run(OLD, "backup", "backups", "--name", "night")
        stop.set()
        writer.join()
        assert report["files_copied"] == report["files"] > 0
        assert [path for path in readable_by_others(tmp_path) if "/backups" in path] == []
        assert report["timelines"] > 2 * len(OWNERS)
        assert {"items", "storage_bytes", "files_kept", "seconds", "mb_per_s"} <= report.keys()
        expected = everything(store, ("commits", "moments"))
    checked = shell.run(OLD, "backup", "backups", "--verify")
    assert (checked["ok"], checked["timelines"], checked["items"]) == (True, report["timelines"], report["items"])
    with cluster(config_of(tmp_path, NEW, 2)) as store:
        refused = shell.run(NEW, "restore", "backups", "--replace", "--name", "day", status=1)
        assert "day/manifest.json is missing" in refused["error"]
        assert "serves no requests" not in refused["error"]
        damage = next((tmp_path / "backups" / "night").glob("items-*.arrow"))
        good = damage.read_bytes()
        damage.write_bytes(good[:-100] + bytes((good[-100] ^ 4,)) + good[-99:])
        told = shell.run(NEW, "restore", "backups", "--replace", status=1)["error"]
        assert damage.name in told
        assert "the cluster serves no requests until it is finished" in told
        state = shell.run(NEW, "status")
        assert state["router"]["restoring"]["phase"] == "copying"
        assert all("restored" in node["reason"] for node in state["nodes"] if node["tier"] == "storage")
        given_up = shell.run(NEW, "restore", "--abandon")["abandoned"]
        assert given_up.startswith("night-"), "nothing was installed yet"
        damage.write_bytes(good)
        restored = shell.run(NEW, "restore", "backups", "--replace")
        assert (restored["timelines"], restored["items"]) == (report["timelines"], report["items"])
        assert everything(store, ("commits", "moments")) == expected
        busy = store.table("moments").timeline("busy", limit=1)
        assert [item.value for item in busy.items] == [b"%d" % (busy.version - 1)]
        assert shell.run(NEW, "verify")["ok"]
        table = store.table("commits")
        version = expected["commits", OWNERS[4]][0]
        with pytest.raises(VersionConflict):
            table.put(OWNERS[4], 99, b"no", if_version=version + 1)
        assert table.put(OWNERS[4], 99, b"yes", if_version=version) > 10**15
        with table.watch(OWNERS[4], after=version + 1) as changes:
            assert next(changes).kind == "restart", "only the lost cluster can have given this version"
        with table.watch(OWNERS[4], after=version) as changes:
            assert next(changes).value == b"yes"
        assert shell.run(NEW, "sink", "--table", "commits", "--before", "30", "--by-event-time")["errors"] == []
        values = [item.value for item in table.iterate(OWNERS[4])]
        assert values == [b"yes", *(row[2] for row in expected["commits", OWNERS[4]][1])]
        assert shell.run(NEW, "restore", "--abandon")["abandoned"] == ""
        lose_two_replicas(shell)


def lose_two_replicas(shell: Commands) -> None:
    whole = shell.run(NEW, "backup", "backups", "--name", "whole")
    stop_actors(NEW, ["storage-0-0", "storage-0-1"])  # after a mere kill they still answer for a moment
    command = ["backup", "backups", "--from-survivors"]
    assert "takes no" in shell.run(NEW, *command, "--keep", "1", status=2)["error"]
    rest = shell.run(NEW, *command)
    assert (rest["losses"]["survivors"], rest["timelines"]) == ({"0": "storage-0-2"}, whole["timelines"])
    assert shell.run(NEW, "backup", "backups", "--verify")["warnings"] == rest["warnings"]


@pytest.mark.full
def test_scheduled_backups_are_pruned_and_a_deleted_timeline_comes_back(
    ray_session: None, local_ray: LocalRay, tmp_path: Path
) -> None:
    shell, folder = Commands(local_ray.address, tmp_path), tmp_path / "backups"
    config = config_of(tmp_path, SCHEDULED, 1)

    def complete() -> set[str]:
        return {path.parent.name for path in folder.glob("*/manifest.json")}

    def status() -> Any:
        return shell.run(SCHEDULED, "status")["router"]["backup"]

    with cluster(config) as store:
        fill(store)
        expected = [item[:3] for item in store.table("moments").iterate(OWNERS[0])]
        shell.run(SCHEDULED, "backup", "backups", "--name", "old")
    with cluster(config.model_copy(update={"backup": BackupConfig(uri=str(folder), keep=1)})) as store:
        until(lambda: complete() - {"old"}, "a backup is taken")
        first = until(lambda: not (found := status())["running"] and found, "its job ends")
        assert (first["alarm"], first["last_at"] > 0, "old" in complete()) == ("", True, False)
        assert shell.run(SCHEDULED, "backup", "--name", "by-hand")["removed"]
        assert complete() == {"by-hand"}
        assert status()["last_at"] > first["last_at"]
        store.table("moments").delete_timeline(OWNERS[0])
        command = ["restore", "backups", "--table", "moments"]
        assert shell.run(SCHEDULED, *command, status=1)["left_out"] == [OWNERS[0]]
        assert shell.run(SCHEDULED, *command, "--owner", OWNERS[0], "--undelete")["items"] == ITEMS
        assert [item[:3] for item in store.table("moments").iterate(OWNERS[0])] == expected
        assert shell.run(SCHEDULED, *command, "--as", "copy")["restored"] == len(OWNERS)
        store.erase_owner(OWNERS[1])
        assert list(folder.glob("_erased/*.arrow")), "the Router has written the record before the call returns"
        assert shell.run(SCHEDULED, "backup", "others", "--from-survivors")["warnings"][1:] == []
        assert list(tmp_path.glob("others/_erased/*.arrow")), "from the Router's own folder"
