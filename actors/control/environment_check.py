"""Checks on every machine that actors could run from an environment. Ray would try to start them there for ever."""

from __future__ import annotations

import json
import platform
import subprocess
import time
from collections.abc import Container, Mapping
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ...cluster.base.support.error_reasons import root_cause
from ...cluster.errors import ConfigError, Unavailable
from ..runtime.environments import Environment
from ..runtime.ray_nodes import live_machines

# It runs in another release. Importing the nodes shows that their dependencies are installed.
_PROGRAM = """
import json, platform, ray, timetier
import timetier.actors.nodes.cache, timetier.actors.nodes.cold, timetier.actors.nodes.storage
from timetier.cluster.version import release_facts
versions = {"Ray": ray.__version__, "Python": platform.python_version()}
print(json.dumps({**release_facts(), **versions, "package": timetier.__path__[0]}))
"""


def check_environment(
    wanted: Environment,
    cluster_version: int | None,
    timeout_s: float,
    only: Container[str] | None = None,
    outcome: str = "nothing was changed",
) -> set[str]:
    """Raise ConfigError unless each live machine has this environment, and it fits the cluster. Blocks.

    Return the ids of the machines that have it. `cluster_version`: None if the cluster does not run. `only`: the ids
    to check. `outcome`: how an error begins. Raises Unavailable if a machine can't be asked, unless Ray gives it up.
    """
    deadline = time.monotonic() + timeout_s
    task: Any = ray.remote(num_cpus=0, max_retries=0)(inspect_environment)
    asked = []
    for name, machine in live_machines().items():
        if only is None or name in only:
            there = NodeAffinitySchedulingStrategy(name, soft=False)
            answer = task.options(scheduling_strategy=there).remote(wanted.python, _PROGRAM, timeout_s)
            asked.append((name, machine.address, answer))
    checked = set()
    for name, address, answer in asked:
        try:
            found = ray.get(answer, timeout=max(1.0, deadline - time.monotonic()))
        except ray.exceptions.RayError as error:
            if name not in live_machines():
                continue
            raise Unavailable(f"{outcome}: {address} can't be asked: {root_cause(error)}") from None
        if why := why_unfit(found, wanted, cluster_version):
            raise ConfigError(f"{outcome}: on {address}, {wanted.python} {why}")
        checked.add(name)
    return checked


def inspect_environment(python: str, program: str = _PROGRAM, timeout_s: float | None = None) -> dict[str, Any]:
    """Return what an environment of this machine has, with the versions that are `running`; or else its `error`."""
    try:
        done = subprocess.run(
            [python, "-P", "-c", program], capture_output=True, text=True, timeout=timeout_s, check=False
        )
    except OSError as error:
        return {"error": error.strerror}
    if done.returncode:
        return {"error": done.stderr.strip().rpartition("\n")[2] or f"exit status {done.returncode}"}
    running = {"Ray": ray.__version__, "Python": platform.python_version()}
    return {**json.loads(done.stdout.splitlines()[-1]), "running": running}


def why_unfit(found: Mapping[str, Any], wanted: Environment, cluster_version: int | None) -> str:
    """Return why actors must not run from an inspected environment, "" if they may."""
    remedy = f"install timetier {wanted.version} at this path on every machine"
    if "error" in found:
        return f"can't run TimeTier ({found['error']}): {remedy}"
    if found["version"] != wanted.version:
        return f"imports timetier {found['version']} from {found['package']}: {remedy}, and no other in PYTHONPATH"
    for name, running in found["running"].items():
        if found[name] != running:
            return f"has {name} {found[name]}, but the cluster runs on {running}: install that version"
    newest = found["newest_cluster_version"]
    if cluster_version is not None and newest < cluster_version:
        return f"has timetier {wanted.version}, which can't read the data since `timetier upgrade --finish`"
    if cluster_version is not None and newest > cluster_version + 1:
        return (
            f"has timetier {wanted.version}, which is too far ahead: first upgrade to a release with cluster version "
            f"{cluster_version + 1}, and run its `timetier upgrade --finish`"
        )
    return ""
