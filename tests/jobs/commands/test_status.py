"""What `timetier status` says of a replica that lost its data, and of cache nodes whose number follows the load."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from clusters.storage_cluster import BUCKETS, StorageCluster
from support import virtual_time
from support.statuses import actor_status, alarm_about, assert_has_type, status_with
from support.waiting import wait_for
from timetier.actors.monitoring.alarms import alarms_of
from timetier.cluster.base.status.cluster import ClusterStatus
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.nodes.storage.rejoin.script import RejoinProgress
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command
from timetier.jobs.commands.status import status_text


def text_of(cluster: StorageCluster) -> str:
    nodes = [actor_status(service.name, **service.status()) for service in cluster.services.values()]
    found = status_with(state="degraded", nodes=nodes)
    assert_has_type(found, ClusterStatus)
    return status_text(found)


@pytest.mark.long
def test_status_shows_a_learner_with_what_it_waits_for_and_how_far_it_is(tmp_path: Path) -> None:
    async def body() -> None:
        async with StorageCluster(tmp_path) as cluster:
            for number in range(20):
                timeline = timeline_key(b"t", b"owner-%d" % number, BUCKETS)
                await cluster.put(0, timeline, number.to_bytes(16, "big"), [(b"\x80" + bytes(7) + b"\0\1", b"x")])
            assert "learner" not in text_of(cluster)
            await cluster.stop(2)
            shutil.rmtree(tmp_path / "storage-0-2")
            await cluster.stop(1)
            learner = await cluster.start(2, may_format=False, may_learn=True)
            await wait_for(lambda: "storage-0-1" in learner.status()["reason"], "the learner to ask its peers")
            lines = text_of(cluster).splitlines()
            state = next(line.split()[:2] for line in lines if line.startswith("storage-0-2"))
            assert state == ["storage-0-2", "learning"]
            told = lines[next(i for i, line in enumerate(lines) if line.startswith("learner")) + 1]
            assert told.split()[:2] == ["storage-0-2", "asking"]

            phases = set()
            await cluster.start(1)
            while (status := learner.status())["state"] != "voting":
                phases.add(status.get("rejoin", {}).get("phase"))
                text_of(cluster)
                await asyncio.sleep(0.0005)
            assert "copying" in phases
            assert "learner" not in text_of(cluster)

    virtual_time.run(asyncio.wait_for(body(), 600))


def test_what_needs_a_look_comes_first_and_figures_only_on_request() -> None:
    nodes = [{"node": f"storage-0-{n}", "state": "voting", "figures": {"fsyncs": 3, "bytes": 5}} for n in range(3)]
    alarms = [alarm_about("sink", "run r failed", "sink", "Run it again.")]
    found = status_with(alarms=alarms, nodes=nodes)
    lines = status_text(found).splitlines()
    assert lines[0] == "All data can be read and written, but 1 thing needs attention; 3 of 3 nodes work."
    assert lines[1] == "ALARM sink: run r failed"
    assert lines[2] == "      Run it again."
    assert "fsyncs" not in status_text(found)
    told = [line.split()[0] for line in status_text(found, figures=True).splitlines() if line]
    assert told[told.index("figure") :][:7] == ["figure", "bytes", "bytes", "bytes", "fsyncs", "fsyncs", "fsyncs"]


def test_status_shows_the_number_of_cache_nodes_and_its_bounds_if_it_follows_the_load() -> None:
    assert "cache nodes" not in status_text(status_with(autoscaler=None))
    silent = {"node": "autoscaler", "state": "unreachable", "reason": "no response within 10 s"}
    assert "cache nodes" not in status_text(status_with(autoscaler=silent))
    told = {"node": "autoscaler", "state": "serving", "reason": "", "min": 1, "max": 4, "cache_nodes": 2, "load": 0.314}
    line = "cache nodes per storage group: 2, by load from 1 to 4"
    assert f"{line}, 31% busy" in status_text(status_with(autoscaler=told)).splitlines()
    waits = {**told, "load": None, "reason": "waits for something"}
    assert f"{line}; waits for something" in status_text(status_with(autoscaler=waits)).splitlines()


def test_status_shows_the_time_left_of_a_copy_of_files_and_of_its_comparison() -> None:
    progress = RejoinProgress(bytes=3_000)
    progress.begin("files", 0)
    progress.note(0.25, 100.0)  # as much was kept of an earlier attempt
    progress.note(0.5, 160.0, later_s=60.0)
    check = {"donor": 0, "peer": 1, "buckets_done": 5, "buckets": 64, "differing": 2, "remaining_s": 7_200}
    nodes = [
        actor_status("storage-0-2", state="learning", rejoin=progress.status()),
        actor_status("storage-1-2", state="voting", copy_check=check),
    ]
    lines = [" ".join(line.split()) for line in status_text(status_with(nodes=nodes)).splitlines()]
    assert "storage-0-2 files replica 0 0 3,000 50 % 3 minutes" in lines
    assert "storage-1-2 replica 0 replica 1 5 of 64 2 2 hours" in lines


def test_status_shows_the_last_round_of_scrubbing_of_each_replica() -> None:
    scrubs = [
        {"state": "running", "percent": 40, "last_ended_at": 1_750_000_000.0},
        {"state": "damaged", "percent": None, "last_ended_at": None},
    ]
    nodes = [actor_status(f"storage-0-{at}", state="voting", storage_scrub=scrub) for at, scrub in enumerate(scrubs)]
    text = " ".join(status_text(status_with(nodes=nodes)).split())
    assert "storage-0-0 running 40 % 2025-06-1" in text
    assert "storage-0-1 damaged never" in text


@pytest.mark.parametrize(("alarm", "statuses"), [("", [0, 0]), ("the last backup has failed", [0, 1])])
def test_a_strict_status_fails_after_a_failed_backup(
    alarm: str, statuses: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = status_with(alarms=alarms_of(actor_status("router", backup={"alarm": alarm}), []))
    monkeypatch.setattr("timetier.jobs.commands.common.ClusterOptions.enter", lambda *_: None)
    monkeypatch.setattr("timetier.actors.monitoring.status.cluster_status", lambda *_, **__: found)
    command = ["status", "--address", "127.0.0.1:1", "--data-dir", str(tmp_path)]
    assert [run_command(commands, command + more) for more in ([], ["--strict"])] == statuses
