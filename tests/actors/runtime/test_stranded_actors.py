"""Only a race in Ray strands an actor: `python -m tests.machines router-stranded` has a real one."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import ray
from support.waiting import until
from timetier.actors.control import launch
from timetier.actors.lifecycle.actor_calls import start_actor
from timetier.actors.nodes import router_watch
from timetier.actors.router.stub import RouterStub
from timetier.actors.runtime.processes import send_signal, start_time
from timetier.actors.runtime.ray_internals import named_actors, report_worker_end
from timetier.actors.runtime.stranded_actors import restart_stranded, restart_stranded_from_head
from timetier.cluster.base.support.task_runner import TaskRunner
from timetier.cluster.errors import Unavailable


def test_an_actor_that_is_alive_on_a_machine_that_is_gone_is_restarted_once(
    ray_session: None, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Router:
        def pid(self) -> int:
            return os.getpid()

    def pid() -> int:
        return int(ray.get(router.pid.options(max_task_retries=-1).remote(), timeout=600))

    router = start_actor(Router, "router", namespace)
    first = {pid(): start_time(pid()) or ""}
    try:
        assert restart_stranded_from_head(namespace) == []
        (before,) = named_actors(namespace, "ALIVE")
        list_nodes: Any = ray.nodes
        machines = list_nodes()
        with monkeypatch.context() as patch:
            patch.setattr(ray, "nodes", lambda: [*machines, {"NodeID": "00" * 28, "Alive": False}])
            assert restart_stranded(namespace) == []
            patch.setattr(ray, "nodes", lambda: [machine | {"Alive": False} for machine in machines])
            assert (restart_stranded("another"), restart_stranded(namespace)) == ([], ["router"])
        until(lambda: pid() not in first)
        report_worker_end(before.worker)  # as by a second node, which has looked at the same time
        assert [actor.restarts for actor in named_actors(namespace, "ALIVE")] == [1]
    finally:
        ray.kill(router)
        send_signal(first, signal.SIGKILL)


def test_up_waits_for_a_router_that_restarts(
    ray_session: None, namespace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = tmp_path / "held"

    class Router:
        def __init__(self) -> None:
            while held.exists():
                threading.Event().wait(0.05)

        def hello(self) -> dict[str, Any]:
            return {"reason": ""}

    monkeypatch.setattr(launch, "REPORT_EVERY_S", 3.0)
    monkeypatch.setattr(launch, "check_version", lambda hello: None)
    router = start_actor(Router, "router", namespace)
    try:
        ray.get(router.hello.remote(), timeout=600)
        held.touch()
        ray.kill(router, no_restart=False)
        until(lambda: named_actors(namespace, "RESTARTING"))
        assert launch._greet(router, time.monotonic() + 600, lambda *_: held.unlink(missing_ok=True)) == {"reason": ""}
    finally:
        ray.kill(router)


def test_a_node_looks_after_a_failed_call_until_it_has_succeeded(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    looked_after: list[int] = []
    has_ended = asyncio.Event()

    class Stub(RouterStub):
        async def call(self, method: str, *arguments: Any, timeout_s: float = 10.0) -> None:
            calls.append(method)
            if len(calls) == 2:
                raise Unavailable("the head is away")
            if len(calls) == 6:
                has_ended.set()

    def look(namespace: str) -> list[str]:
        looked_after.append(len(calls))
        if len(looked_after) == 1:
            raise Unavailable("the head is away")
        return ["dashboard"]

    monkeypatch.setattr(router_watch, "PAUSE_S", 0.0)
    monkeypatch.setattr(router_watch, "restart_stranded_from_head", look)

    async def main() -> None:
        tasks = TaskRunner("storage-0-0")
        router_watch.watch_router(tasks, Stub("ns"), "ns")
        await has_ended.wait()
        await tasks.stop()

    asyncio.run(main())
    assert looked_after == [2, 3]
