"""The daily jobs on clusters of several groups in Ray, with the same data in each group.

Two cores can't show the gain by the clock, so this takes the CPU of the command, of each task and of each node. For the
clock, each node answers through a slow link. Groups have one replica. An owner has 100 items of 100 bytes of text, of
which the older half sinks.

A message of a backup, export or restore has 2 or 4 MiB, whose CPU time exceeds that delay: four groups would wait for
the two cores. So with slow links these messages have a 32nd of their size, which gives the round trips of 32 times the
data. The column "busy cores" shows whether the cores were the limit.

`verify` needs three replicas. It gets more owners with two items each, since its own work is for each timeline.

Ray's own threads take 0.007 of a core in a process that only waits, and sixteen groups on two cores make a command wait
for minutes. So the busiest task or command is given with them and without.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import timetier
from timetier.actors.temporary import running_cluster
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.nodes.storage.data_folder import ENGINE_FOLDER
from timetier.jobs.commands.common import table_of

from ..bad_disk.relay import Link
from ..harness.command import progress
from ..harness.prefill import _fill_engine, link_engine
from ..harness.processes import ROOT, cpu_seconds, machine_cpu_seconds
from ..harness.rejoins import WAIT_S
from .phases import TABLE, Posts

JOBS = "sink", "backup", "check", "export", "restore", "verify"
DELAY_S = 0.05
_MESSAGE_DIVISOR_WITH_SLOW_LINKS = 32
_BUCKETS_A_GROUP = 64
_PER_OWNER = 100
_VERIFIED_OWNERS, _VERIFIED_OWNERS_WITH_SLOW_LINKS = 2, 10  # factors
_PER_VERIFIED_OWNER = 2
_BASE_US, _STEP_US = 1_700_000_000_000_000, 1_000_000
_RAY_CPUS = 4  # so many idle workers are kept


def _config(namespace: str, folder: Path, groups: int, replicas: int) -> Config:
    tiers = {"storage": {"groups": groups, "replicas": replicas}, "cold": {"groups": groups, "replicas": 1}}
    if replicas > 1:  # `verify` needs no cold tier
        tiers["cold"]["groups"] = 1
    usual = {
        "buckets": _BUCKETS_A_GROUP * groups,
        "tables": {TABLE: {}},
        "sink": {"every": None},
        "gateway": {"count": 0},
    }
    return Config.model_validate({"namespace": namespace, "data_dir": folder / namespace, **tiers, **usual})


@contextlib.contextmanager
def _cluster(config: Config, engines: Path, data: Posts | None, delay_s: float) -> Iterator[list[int]]:
    """Run a cluster in the connected Ray, whose storage nodes find these data in their folders. Yield its nodes."""
    from timetier.actors.control import launch  # only after Ray's settings are applied
    from timetier.actors.lifecycle.actor_calls import current_topology

    router = launch._start_router(config.namespace, config.data_dir, config, time.monotonic() + WAIT_S, lambda *_: None)
    routing = Routing(topology := current_topology(router))
    keys = [timeline_key(TABLE.encode(), name.encode(), topology.buckets) for name in (data.names if data else [])]
    groups = routing.storage_groups(keys)
    engines.mkdir(exist_ok=True)
    for group in range(topology.storage_groups if data else 0):
        if data and not (engines / str(group)).exists():
            own = sorted((key, number) for number, key in enumerate(keys) if groups[number] == group)
            _fill_engine(engines / str(group), config, data, own)
        for name in routing.storage_nodes(group):
            open_identity(config.data_dir / name, topology.cluster_id, name, may_format=True).close()
            link_engine(engines / str(group), config.data_dir / name / ENGINE_FOLDER)
    try:
        launch.start_cluster(config, timeout_s=WAIT_S)
        addresses = current_topology(router).addresses.values()
        if delay_s:
            _slow_down([one.unix_path for one in addresses], delay_s)
        yield [node["pid"] for node in _nodes(config.namespace).values()]
    finally:
        launch.stop_cluster(config.namespace)


def _nodes(namespace: str) -> dict[str, Any]:
    """Return the status of the storage and cold nodes, once they have no work left."""
    with timetier.connect(namespace=namespace) as store:
        ends_s = time.monotonic() + WAIT_S
        while time.monotonic() < ends_s:
            nodes = {name: node for name, node in store.status()["nodes"].items() if not name.startswith("cache")}
            if all(node.get("pid") and not node.get("chores") for node in nodes.values()):
                return nodes
            time.sleep(0.5)
    raise RuntimeError("the nodes do not come to rest")


def _slow_down(paths: list[str], delay_s: float) -> None:
    """Put a relay in the place of each socket, for good, through which an answer takes so much longer."""
    loop = asyncio.new_event_loop()
    for path in paths:
        link = Link(str(Path(path).rename(f"{path}b")))
        link.delay_s = delay_s / 2
        loop.run_until_complete(asyncio.start_unix_server(link.serve, path, limit=1 << 22))
    threading.Thread(target=loop.run_forever, daemon=True).start()


def _run(
    job: str, folder: Path, config: Config, nodes: list[int], *words: object, divisor: int = 1
) -> dict[str, float]:
    """Run a job. `divisor`: of the size of its messages. Raises RuntimeError."""
    command = [sys.executable, "-m", f"{__package__}.timed_command", str(folder / "ray"), config.namespace]
    command.append(str(divisor))
    machine_s = machine_cpu_seconds()
    with subprocess.Popen([*command, *map(str, words)], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None and process.stdout.readline(), "it tells when its start is over"
        before = [cpu_seconds([pid]) for pid in nodes]
        printed = process.stdout.read()
    if process.returncode:
        raise RuntimeError(f"the {job} has ended with status {process.returncode}")
    _nodes(config.namespace)  # what they have put off counts too
    of_nodes = [cpu_seconds([pid]) - earlier for pid, earlier in zip(nodes, before, strict=True)]
    taken = json.loads(printed.splitlines()[-1])
    tasks = taken.pop("tasks")
    total = taken["command_cpu_s"] + sum(tasks) + sum(of_nodes)
    taken |= {"tasks": len(tasks), "busiest_task_cpu_s": max(tasks, default=0.0), "busiest_node_cpu_s": max(of_nodes)}
    taken |= {"all_cpu_s": total, "ray_and_starts_cpu_s": machine_cpu_seconds() - machine_s - total}
    progress(f"{job}: {json.dumps(taken)}; each task: {[round(one, 2) for one in tasks]}")
    progress(f"each node: {[round(one, 2) for one in of_nodes]}")
    return {f"{job}_{name}": value for name, value in taken.items()}


def measure(folder: Path, size: dict[str, Any]) -> dict[str, float]:
    """Return the figures of each job. `size`: `groups`, `items` of each, and `delay_s` of the links."""
    groups, delay_s, engines, backups = size["groups"], size["delay_s"], folder / "engines", folder / "backups"
    data = Posts("owner-", groups * size["items"] // _PER_OWNER, _BASE_US, _STEP_US, _PER_OWNER, 100)
    figures: dict[str, float] = {}
    divisor = _MESSAGE_DIVISOR_WITH_SLOW_LINKS if delay_s else 1
    verified = len(data.names) * (_VERIFIED_OWNERS_WITH_SLOW_LINKS if delay_s else _VERIFIED_OWNERS)
    short = Posts("owner-", verified, _BASE_US, _STEP_US, _PER_VERIFIED_OWNER, 100)
    idle = Config.model_validate({"storage": {"replicas": 1}, "cold": {"replicas": 1}, "gateway": {"count": 0}})
    paths = os.environ.get("PYTHONPATH"), str(ROOT)  # tasks import `small_messages`
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    with running_cluster(idle, namespace="idle", data_dir=folder / "ray", num_cpus=_RAY_CPUS, timeout_s=WAIT_S):
        with _cluster(config := _config("old", folder, groups, 1), engines, data, delay_s) as nodes:
            half = _BASE_US + _PER_OWNER // 2 * _STEP_US
            figures |= _run("sink", folder, config, nodes, "sink", "--before", half, "--by-event-time")
            figures |= _run("backup", folder, config, nodes, "backup", backups, divisor=divisor)
            figures |= _run("check", folder, config, nodes, "backup", backups, "--verify")
            figures |= _run(
                "export", folder, config, nodes, "export", TABLE, folder / "export.parquet", divisor=divisor
            )
        with _cluster(config := _config("new", folder, groups, 1), engines, None, delay_s) as nodes:
            figures |= _run("restore", folder, config, nodes, "restore", backups, "--drill", divisor=divisor)
            with timetier.connect(namespace=config.namespace) as store:
                counts = {len(page.items) for page in store.table(TABLE).timelines(data.names[::97], limit=200)}
            if counts != {_PER_OWNER}:
                raise RuntimeError(f"restored timelines have {counts} items")
        with _cluster(config := _config("three", folder, groups, 3), folder / "short", short, delay_s) as nodes:
            figures |= _run("verify", folder, config, nodes, "verify")
    return figures


def text(runs: dict[str, dict[str, float]]) -> str:
    """Format the figures of some clusters, by their names, and the ratios between them."""
    columns = {
        "seconds": "seconds",
        "busy_cores": "busy cores",
        "command_cpu_s": "CPU: command",
        "busiest_task_cpu_s": "busiest task",
        "busiest_own_cpu_s": "either, without Ray's threads",
        "busiest_node_cpu_s": "busiest node",
        "all_cpu_s": "all of these",
        "ray_and_starts_cpu_s": "Ray, starts",
        "tasks": "tasks",
    }
    rows = [
        [job, name, *(f"{run[f'{job}_{column}']:,.{0 if column == 'tasks' else 2}f}" for column in columns)]
        for job in JOBS
        for name, run in runs.items()
    ]

    def busiest(name: str, job: str) -> float:
        return max(runs[name][f"{job}_command_cpu_s"], runs[name][f"{job}_busiest_task_cpu_s"])

    most = max((name for name in runs if name.isdigit()), key=int)
    ratios = {f"busiest task or command, {most} groups to 1": [busiest(most, job) / busiest("1", job) for job in JOBS]}
    for label, figure, one, other in (
        ("the same without Ray's threads", "busiest_own_cpu_s", most, "1"),
        ("all CPU, one group, to the earlier release", "all_cpu_s", "1", "1, earlier"),
        ("seconds with slow links, 4 groups to 1", "seconds", "4, slow", "1, slow"),
    ):
        if one in runs and other in runs:
            ratios[label] = [runs[one][f"{job}_{figure}"] / runs[other][f"{job}_{figure}"] for job in JOBS]
    of_ratios = [[label, *(f"{ratio:.2f}" for ratio in its)] for label, its in ratios.items()]
    return table_of(["job", "groups", *columns.values()], rows) + "\n\n" + table_of(["ratio", *JOBS], of_ratios)
