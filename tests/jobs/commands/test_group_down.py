"""Each command once, on a real cluster one of whose two storage groups has no majority."""

from __future__ import annotations

import contextlib
import io
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
import ray
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.lifecycle.actor_calls import current_topology, running_router
from timetier.actors.monitoring.status import cluster_status
from timetier.cluster.api.http.gateway.tokens import tokens_timeline
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.placement.routing import Routing
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

NAMESPACE, BUCKETS = "test-group-down", 128

# {up} and {down} stand for an owner of each group. The tokens are in the group that is up.
WORK = [
    "put {up} 2 x --table t",
    "get {up} 2 --table t",
    "timeline {up} --table t",
    "aggregate {up} --table t",
    "delete {up} 2 --table t",
    "explain t {up}",
    "load up.csv --table t --owner owner --time timestamp --value value",
    "token list",
    "config show",
    "logs",
    "disk list",
    "clocks",
    "tiers",
    "scrub",
]
NAME_THE_GROUP = [
    "put {down} 2 x --table t",
    "get {down} 1 --table t",
    "timeline {down} --table t",
    "aggregate {down} --table t",
    "delete {down} 1 --table t",
    "erase {up} --yes --no-purge",
    "tables",
    "tables drop t --yes",
    "owners t",
    "changes t",
    "consumers reset t g --start all",
    "export t out.jsonl",
    "files t",
    "sink",
    "backup backups",
    "restore before --table t --as other",
    "verify",
    "repair --dry-run",
    "status --address {address}",
    "restart storage-{group}-2 --timeout 1",
    "upgrade --finish --timeout 1",
    "scale --storage-groups 1 --timeout 1",
]
NEED_NO_GROUP = {"dev", "demo", "bench", "up", "down", "dashboard", "map", "adopt"}  # or another cluster


def timetier(line: str) -> tuple[int, str]:
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        status = run_command(commands, [*line.split(), "--namespace", NAMESPACE, "--data-dir", "."])
    return status, output.getvalue()


@pytest.fixture
def folder(ray_session: None, tmp_path: Path) -> Iterator[Path]:
    with contextlib.chdir(tmp_path):
        yield tmp_path
    stop_cluster(NAMESPACE)


def test_every_command_has_a_line() -> None:
    named = {line.split()[0] for line in WORK + NAME_THE_GROUP}
    assert named | NEED_NO_GROUP == set(commands.list_commands(click.Context(commands)))


@pytest.mark.full
def test_a_command_works_or_names_the_group_that_is_down(folder: Path) -> None:
    small = {"storage": {"groups": 2, "replicas": 3}, "cold": {"replicas": 3}, "sink": {"every": None}}
    usual = {"namespace": NAMESPACE, "data_dir": folder, "buckets": BUCKETS, "tables": {"t": {}}, "default_table": {}}
    start_cluster(Config.model_validate({**usual, **small, "client": {"timeout_s": 2.0}}))
    routing = Routing(current_topology(running_router(NAMESPACE)))
    down = 1 - routing.storage_groups([tokens_timeline(BUCKETS)])[0]
    groups = {name: routing.storage_groups([timeline_key(b"t", name.encode(), BUCKETS)])[0] for name in "abcdefgh"}
    owners = {"down" if group == down else "up": name for name, group in groups.items()}
    Path("up.csv").write_text(f"owner,timestamp,value\n{owners['up']},2024-05-01,x\n")
    for line in ("put {up} 1 x --table t", "put {down} 1 x --table t", "backup before"):
        status, output = timetier(line.format(**owners))
        assert status == 0, output
    owners |= {"group": str(down), "address": ray.get_runtime_context().gcs_address}
    majority = (f"storage-{down}-0", f"storage-{down}-1")
    with contextlib.ExitStack() as stack:
        for pid in [node["pid"] for node in cluster_status(NAMESPACE)["nodes"] if node["node"] in majority]:
            stack.callback(os.kill, pid, signal.SIGCONT)
            os.kill(pid, signal.SIGSTOP)
        results = {line: timetier(line.format(**owners)) for line in WORK + NAME_THE_GROUP}
    assert {line: results[line] for line in WORK if results[line][0]} == {}
    names_it = re.compile(f"storage( group |-){down}").search
    others = [line for line in NAME_THE_GROUP if not (results[line][0] and names_it(results[line][1]))]
    assert not others, [(line, results[line]) for line in others]
    assert "50 % of the owners" in results["status --address {address}"][1]
