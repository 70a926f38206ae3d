"""Why an actor's process has ended is read from Ray, and told in our words."""

from __future__ import annotations

import io
import os
import pickle
import signal
from pathlib import Path
from typing import Any

import pytest
import ray
from ray import cloudpickle
from support.waiting import until
from timetier.actors.lifecycle.actor_calls import start_actor
from timetier.actors.monitoring.node_ends import REASONS, describe_end, node_ends
from timetier.actors.runtime.ray_internals import WorkerEnd
from timetier.cluster.base.status.actors import ProcessEnd


def test_each_end_of_an_actor_is_told_and_the_kernel_does_not_prefer_it(ray_session: None, namespace: str) -> None:
    class Node:
        async def pid(self) -> int:
            return os.getpid()

    node = start_actor(Node, "cache-0-0", namespace)

    def pid() -> int:
        return int(ray.get(node.pid.options(max_task_retries=-1).remote(), timeout=600))

    def last_end() -> ProcessEnd:
        end = node_ends(namespace)["cache-0-0"]["last_end"]
        assert end is not None
        return end

    def end_after(restarts: int) -> str:
        until(lambda: node_ends(namespace).get("cache-0-0", {}).get("restarts") == restarts)
        pid()
        until(lambda: last_end()["at"])
        return last_end()["cause"]

    try:
        assert Path(f"/proc/{pid()}/oom_score_adj").read_text() in ("0\n", Path("/proc/self/oom_score_adj").read_text())
        assert node_ends(namespace) == {"cache-0-0": {"restarts": 0, "last_end": None}}
        os.kill(pid(), signal.SIGKILL)
        assert end_after(1) == "killed"
        ray.kill(node, no_restart=False)
        assert end_after(2) == "requested"
        os.kill(pid(), signal.SIGTERM)
        assert end_after(3) == "signal"
    finally:
        ray.kill(node)


def test_the_task_for_a_ray_client_needs_only_names_that_earlier_releases_have(monkeypatch: pytest.MonkeyPatch) -> None:
    """The task runs in Ray's own environment, which keeps its release during an upgrade."""
    tasks, needed = [], set()

    class Recorder(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            needed.add(f"{module}.{name}")
            return super().find_class(module, name)

    monkeypatch.setattr("timetier.actors.monitoring.node_ends._ask", lambda read, namespace: tasks.append(read))
    node_ends("any")
    Recorder(io.BytesIO(cloudpickle.dumps(tasks))).load()
    assert {name for name in needed if name.startswith("timetier")} == {
        "timetier.actors.runtime.ray_internals.named_actors",
        "timetier.actors.runtime.ray_internals.worker_end",
    }


@pytest.mark.parametrize(
    ("end", "is_machine_lost", "cause"),
    [
        (WorkerEnd("NODE_OUT_OF_MEMORY", "Ray's long text"), False, "out_of_memory"),
        (WorkerEnd("USER_ERROR"), False, "error"),
        (WorkerEnd("SYSTEM_ERROR"), True, "ray_node_lost"),
        (None, True, "ray_node_lost"),
        (None, False, "unknown"),
    ],
)
def test_other_ends(end: WorkerEnd | None, is_machine_lost: bool, cause: str) -> None:
    found = describe_end(end, is_machine_lost=is_machine_lost)
    assert found == {"at": None, "cause": cause, "reason": REASONS[cause]}
