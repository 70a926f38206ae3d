"""Faults in the background work of real nodes end "All is well", and a node that is merely away adds no alarm."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import StorageCluster
from support import virtual_time
from support.statuses import actor_status
from timetier.actors.monitoring.alarms import alarms_of
from timetier.cluster.errors import Unavailable
from timetier.cluster.nodes.replica.upkeep.handover import Handover
from timetier.cluster.nodes.storage import anti_entropy, file_purger
from timetier.cluster.nodes.storage.bucket_placement import BucketPlacement
from timetier.cluster.nodes.storage.file_purger import FilePurger
from timetier.cluster.nodes.storage.service import wall_us

YEAR_US = 365 * 86_400 * 10**6


def alarms(cluster: StorageCluster, kind: str = "") -> dict[str, str]:
    nodes = [actor_status(name, **{**node.status(), "native": True}) for name, node in cluster.nodes.items()]
    found = alarms_of(actor_status("router"), nodes)
    return {one["actor"]: one["alarm"] for one in found if one["actor"].startswith(kind)}


@pytest.mark.medium
def test_a_bug_in_erasure_catch_up_or_copying_is_an_alarm_and_is_logged_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def bug(*_: Any, **__: Any) -> None:
        raise KeyError("x")

    monkeypatch.setattr(FilePurger, "_sweep", bug)
    monkeypatch.setattr(anti_entropy, "catch_up", bug)
    monkeypatch.setattr(BucketPlacement, "_copy", bug)
    monkeypatch.setattr(Handover, "wanted", lambda _: {0: 1})

    async def body() -> None:
        async with StorageCluster(tmp_path, erase_within_s=8.0) as cluster:
            for node in cluster.storage.values():
                node._placement._changed.set()
            await asyncio.sleep(90)
            found = alarms(cluster)
            names = ("erasure", "catch-up", "bucket-copy")
            assert found.keys() == {f"task {node}/{name}" for node in cluster.storage for name in names}
            assert all(alarm.endswith("KeyError: 'x'") for alarm in found.values())
            assert sum("Traceback" in message for message in caplog.messages) == len(found)

    virtual_time.run(body())


@pytest.mark.medium
def test_erasure_that_waits_beyond_its_deadline_is_an_alarm_until_it_has_caught_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def blocked(*_: Any) -> None:
        raise Unavailable("free space on its disk")

    async def body() -> None:
        async with StorageCluster(tmp_path, erase_within_s=40.0) as cluster:
            with monkeypatch.context() as patch:
                patch.setattr(FilePurger, "_sweep", blocked)
                await asyncio.sleep(45)
                found = alarms(cluster)
                assert found.keys() == {f"erasure {node}" for node in cluster.storage}
                async with asyncio.timeout(600):
                    for name in found:  # during a new attempt, the alarm names the step that it has reached
                        while not alarms(cluster)[name].endswith("it waits for free space on its disk"):  # noqa: ASYNC110
                            await asyncio.sleep(0.1)
                assert all(node.counters.gauges["erasure_overdue_s"] > 0 for node in cluster.storage.values())
            await until_well(cluster)

    monkeypatch.setattr(file_purger, "GRACE_S", 0.0, raising=False)
    virtual_time.run(body())


def test_a_node_that_was_down_beyond_the_deadline_has_a_grace_and_then_an_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        async with StorageCluster(tmp_path, erase_within_s=80.0) as cluster:
            while not cluster.services[0].status()["space"]["erased_until_us"]:  # noqa: ASYNC110 (there is no event)
                await asyncio.sleep(1)
            await cluster.stop_nodes(*cluster.storage)
            monkeypatch.setattr(file_purger, "GRACE_S", 5.0, raising=False)
            await cluster.start_storage_node("storage-0-0", wall_us=lambda: wall_us() + YEAR_US)  # without its peers
            assert alarms(cluster, "erasure") == {}
            await asyncio.sleep(6)
            assert "erasure is 364 days late" in alarms(cluster, "erasure")["erasure storage-0-0"]

    virtual_time.run(body())


@pytest.mark.medium
def test_tasks_only_wait_while_peers_are_down_and_in_a_rejoin(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def body() -> None:
        async with StorageCluster(tmp_path, erase_within_s=8.0) as cluster:
            await cluster.stop(1)
            await cluster.stop(2)
            shutil.rmtree(tmp_path / "storage-0-2")
            await cluster.start(2, may_format=False, may_learn=True)
            await asyncio.sleep(90)
            states = {task["state"] for node in cluster.storage.values() for task in node.status()["tasks"]}
            assert states == {"ok", "waiting"}
            assert alarms(cluster, "task") == {}
            await cluster.start(1)
            await until_well(cluster)

    virtual_time.run(body())
    assert not [message for message in caplog.messages if "the task" in message]


async def until_well(cluster: StorageCluster) -> None:
    async with asyncio.timeout(600):
        while alarms(cluster):  # noqa: ASYNC110 (there is no event)
            await asyncio.sleep(0.5)
