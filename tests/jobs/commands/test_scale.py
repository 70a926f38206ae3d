"""`timetier up` with an object store, and `timetier scale` to one and back: on a real cluster and a real S3 server."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import signal
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml
from servers.faulty_proxy import Proxy
from servers.minio_server import Minio
from support import waiting
from timetier.actors.client.connection import connect_async
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.control.running_config import cold_tier_remarks
from timetier.actors.control.scale_cold import DISKS, _goal
from timetier.actors.lifecycle.actor_calls import call_actor, current_topology, running_actors, running_router
from timetier.actors.monitoring.status import cold_rebalancing_status
from timetier.cluster.errors import ConfigError
from timetier.cluster.infra.folders.folder_identity import Refused
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import MAX_TIMESTAMP
from timetier.cluster.model.placement.cold_placement import ObjectPrefix
from timetier.cluster.operations.sink_job.sink_run import run_sink, tables_to_sink
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

from ...helpers.on_ray.background_load import BackgroundLoad

NAMESPACE = "test-cold-moves"
CRAWL = "0.000000001"  # MiB/s: a block takes days
OLD = {f"old-{owner}": {at: b"value %d of %d" % (at, owner) for at in range(20)} for owner in range(30)}

until = partial(waiting.until, state=lambda: cold_rebalancing_status(NAMESPACE))


def timetier(*arguments: str) -> tuple[int, str]:
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output), contextlib.chdir(Path.cwd()):
        status = run_command(commands, [*arguments, "--namespace", NAMESPACE, "--data-dir", "."])
    return status, output.getvalue()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("--cold-url s3://KEY:hush@bucket", "without credentials"),
        ("--cold-url s3://bucket --cold-endpoint http://KEY:hush@127.0.0.1:1", "without credentials"),
        ("--cold-region r", "go with --cold-url"),
        ("--cold-url s3://bucket --cold-disks", "not both"),
        ("--cold-disks --gateways 1", "pass one of"),
        ("--cold-disks --storage-groups 2", "pass one of"),
    ],
)
def test_wrong_options_are_refused_before_anything_is_asked(arguments: str, words: str) -> None:
    status, output = timetier("scale", *arguments.split())
    assert (status, words in output, "hush" in output) == (2, True, False), output


def test_what_is_left_out_stays_as_it_is() -> None:
    prefix, other = ObjectPrefix("s3://history/a", "http://127.0.0.1:1", "r"), ObjectPrefix("s3://history/b")
    topology = (
        Config().topology(cluster_id="", namespace="", epoch=0, addresses={}, secret="").admitting_cold(2, prefix)
    )
    topology = topology.with_cold_rebalancing(topology.moving_cold(2, prefix))
    assert _goal(topology, None, ObjectPrefix(prefix.url)) == (2, prefix)
    assert _goal(topology, 3, None) == (3, prefix)
    assert _goal(topology, None, DISKS) == (1, None), "the way back"
    assert _goal(topology, None, other) == (2, other)


def scale(*arguments: str) -> str:
    status, output = timetier("scale", *arguments)
    assert status == 0, output
    return output


def config_of(folder: Path, **cold: Any) -> Config:
    return Config.model_validate(
        {
            "namespace": NAMESPACE,
            "data_dir": folder,
            "buckets": 128,
            "storage": {"replicas": 1},  # actors are dear
            "cold": {"replicas": 1, **cold},
            "sink": {"every": None, "orphan_grace": 1.0},
            "default_table": {},
        }
    )


@pytest.fixture
def folder(ray_session: None, tmp_path: Path) -> Iterator[Path]:
    with contextlib.chdir(tmp_path):
        yield tmp_path
    stop_cluster(NAMESPACE)


class Traffic(BackgroundLoad):
    """Writes recent items, and reads all old ones."""

    async def work(self) -> None:
        async with await connect_async(namespace=NAMESPACE) as store:
            self.began.set()
            at, is_last = 0, False
            while not is_last:
                at, is_last = at + 1, self.ended.is_set()
                try:
                    await store.table("new").put("owner", at, b"v")
                    pages = await store.table("old").timelines(OLD, limit=100)
                    assert [{item.timestamp: item.value for item in page.items} for page in pages] == list(OLD.values())
                except Exception as error:
                    self.failed.append(error)
                await asyncio.sleep(0.1)


async def sink_old_items() -> None:
    async with await connect_async(namespace=NAMESPACE) as store:
        items = [(owner, at, value) for owner, held in OLD.items() for at, value in held.items()]
        await store.table("old").put_many(items)
        now_us = time.time_ns() // 1_000
        tasks = tables_to_sink(store.view.routing.topology, ("old",), MAX_TIMESTAMP, True, now_us)
        report = await run_sink(store, tasks, "sink-all", now_us)
        assert (report.errors, report.rows) == ([], len(items))
        await store.router_report({"run": "sink-all", "state": "succeeded"})


async def write_and_read() -> None:
    async with await connect_async(namespace=NAMESPACE) as store:
        await store.table("new").put("another", 1, b"v")
        assert await store.table("new").get("another", 1) is not None


def until_only(*nodes: str) -> None:
    """Wait for the end of a move, after which these are the cold nodes."""
    until(lambda: cold_rebalancing_status(NAMESPACE)["state"] in ("none", "done"), "the move has ended")
    until(lambda: [name for name in running_actors(NAMESPACE) if "cold" in name] == list(nodes), "old nodes are gone")


def roll_back() -> None:
    assert "paused: from " in scale("pause")
    scale("--rate", "0")
    scale("roll-back")
    until_only("cold-0-0")


def folders_with_files(minio: Minio, url: str) -> set[str]:
    return {key.partition("/")[0] for key in minio.objects(url) if key.endswith(".arrow")}


@pytest.mark.full
def test_the_cold_tier_moves_to_an_object_store_and_back_beside_a_client(
    folder: Path, minio: Minio, minio_proxy: Proxy
) -> None:
    first, second = minio.new_url(), minio.new_url()
    server = "--cold-endpoint", minio_proxy.endpoint, "--cold-region", minio.region
    on_disks = config_of(folder)
    start_cluster(on_disks)
    asyncio.run(sink_old_items())
    status, output = timetier("scale", "--cold-url", "s3://no-such-bucket/t", *server)
    assert (status, "no-such-bucket" in output) == (1, True), output
    minio.put(f"{(taken := minio.new_url())}/group-1/of-somebody-else.arrow", b"data")
    status, output = timetier("scale", "--cold-url", taken, *server)
    assert (status, "is not free" in output) == (1, True), output
    assert current_topology(running_router(NAMESPACE)).cold_placements == ()

    with Traffic() as traffic:
        output = scale("--cold-url", first, *server, "--rate", CRAWL)
        assert f"moving: from disks to 1 cold group on {first}" in output
        roll_back()
        assert folders_with_files(minio, first) == set()
        scale("--cold-url", first, *server, "--rate", CRAWL)  # the prefix is still this cluster's
        os.kill(call_actor(running_router(NAMESPACE), "status")["pid"], signal.SIGKILL)
        until(lambda: timetier("scale", "status")[0] == 0, "the Router is back", state=lambda: None)
    assert traffic.failed == []

    stop_cluster(NAMESPACE)
    minio_proxy.fail("away")
    start_cluster(on_disks)  # the file from before the move
    out_of_date, away = cold_tier_remarks(NAMESPACE, is_given=True)
    assert "cold.url = null is out of date" in out_of_date
    assert "recent items are served, but the object store fails" in away
    asyncio.run(write_and_read())
    minio_proxy.heal()
    with pytest.raises(ConfigError, match=r"cold\.url = .*timetier scale --cold-url"):
        start_cluster(config_of(folder, url=second, endpoint=minio.endpoint, region=minio.region))
    shown = yaml.safe_load(timetier("config", "show")[1])
    assert (shown["cold"]["url"], shown["cold"]["endpoint"]) == (first, minio_proxy.endpoint)

    with Traffic() as traffic:
        scale("--rate", "0")
        until_only("cold-1-0")
        assert (folders_with_files(minio, first), list(folder.rglob("*.arrow"))) == ({"group-1"}, [])

        scale("--cold-url", second, *server)  # group 0 was on disks
        until_only("cold-0-0")
        assert (folders_with_files(minio, first), folders_with_files(minio, second)) == (set(), {"group-0"})

        assert f"from 1 to 2 cold groups on {second}" in scale("--cold-groups", "2", "--rate", CRAWL)
        roll_back()

        scale("--cold-disks")  # group 1 was in an object store
        until_only("cold-1-0")
    assert traffic.failed == []
    assert folders_with_files(minio, second) == set()
    assert list(folder.glob("cold-1-0/disk-*/*.arrow"))
    assert json.loads(scale("status", "--json"))["cold"]["state"] == "done"


@pytest.mark.long
def test_no_cluster_is_created_on_a_store_that_denies_a_right(folder: Path, minio: Minio, minio_proxy: Proxy) -> None:
    minio_proxy.fail("deny", "LIST")
    with pytest.raises(Refused, match=r"no cluster was created: the right to list is missing: grant s3:ListBucket"):
        start_cluster(config_of(folder, url=minio.new_url(), endpoint=minio_proxy.endpoint, region=minio.region))
    assert not (folder / "router" / "state.json").exists()
