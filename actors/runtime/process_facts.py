"""What an actor reports of its process and machine in its status."""

from __future__ import annotations

import os
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TypeVar, cast

from ...cluster.base.status.actors import ProcessInfo
from ...cluster.version import release_facts
from .environments import lost_environment
from .ray_nodes import own_actor_id, own_machine

_STARTED_S = time.monotonic()  # each actor has a process of its own
_RAY_THREADS = (b"client.poll", b"server.poll", b"worker.io", b"event_engine", b"task_event")

S = TypeVar("S", bound=ProcessInfo)


def process_facts() -> ProcessInfo:
    facts = {
        "machine": socket.gethostname(),
        **release_facts(),
        "python": sys.executable,
        "actor_id": own_actor_id(),
        "ray_node": own_machine(),
        # A worker has the environment of its raylet. Only Linux has the monitor.
        "memory_monitor": sys.platform == "linux" and os.environ.get("RAY_memory_monitor_refresh_ms") != "0",  # noqa: SIM112
        "uptime_s": round(time.monotonic() - _STARTED_S, 3),
        "cpu_s": round(time.process_time(), 3),
        "cpus": os.cpu_count(),
        "load_average": round(os.getloadavg()[0], 2),
    }
    if lost := lost_environment():
        facts["lost_environment"] = lost
    return cast("ProcessInfo", facts)  # see below


def with_process_facts(status: S) -> S:
    """Return an actor's status with the facts of this process added."""
    # Strict mypy rejects `**` in a literal that leaves out optional keys, as every actor's status does.
    return cast("S", {**status, **process_facts()})


def ray_threads_cpu_s() -> float:
    """Return the CPU time of Ray's own threads in this process, which poll also while it only waits. 0 off Linux."""
    total_ns = 0
    for thread in Path("/proc/self/task").glob("*"):
        with suppress(OSError):  # it has ended
            if (thread / "comm").read_bytes().startswith(_RAY_THREADS):
                total_ns += int((thread / "schedstat").read_bytes().split()[0])
    return total_ns / 1e9
