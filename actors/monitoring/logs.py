"""Reads the logs of all machines of the connected Ray. All functions block.

On every other machine, a Ray task reads the log folder. This works even if no node is alive there, and puts no load
on the nodes.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ...cluster.operations.logs.lines import Event
from ...cluster.operations.logs.reader import Found, Merger, Query, read_folder
from ..runtime.environments import last_pinned_python, pin_options
from ..runtime.ray_internals import uses_client

_LAST_EVENTS_S = 5.0
_read_there: Any = ray.remote(read_folder)
# Tasks that have timed out, by machine. No new task starts on a machine while its late task runs, or workers would pile
# up behind a hung disk. Late tasks are not cancelled, because Ray 2.61 aborts the caller's process if a task ends
# during its cancellation.
_late: dict[str, Any] = {}


def last_events(data_dir: Path, count: int) -> list[Event]:
    """Return the last events of the cluster, oldest first, from the machines that respond within a few seconds."""
    return ClusterLogs(data_dir, Merger(Query(last=count))).read(_LAST_EVENTS_S)


class ClusterLogs:
    """Follows the logs of all machines. `missing`: the machines that the last read skipped, each with the reason."""

    def __init__(self, data_dir: Path, merger: Merger) -> None:
        self._data_dir = data_dir
        self._merger = merger
        self.missing: dict[str, str] = {}

    def read(self, timeout_s: float) -> list[Event]:
        """Return the new events of all machines that respond in time, oldest first."""
        deadline = time.monotonic() + timeout_s
        list_nodes: Any = ray.nodes
        try:
            machines = list_nodes()
        except ray.exceptions.RayError:
            self.missing = {"all machines": "Ray's head does not respond"}
            return []
        alive = {machine["NodeID"]: machine["NodeManagerAddress"] for machine in machines if machine["Alive"]}
        gone = {machine["NodeManagerAddress"] for machine in machines} - set(alive.values())
        self.missing = dict.fromkeys(gone, "its Ray node has ended")
        own = None if uses_client() else ray.get_runtime_context().get_node_id()
        arguments = (self._data_dir, self._merger.query, self._merger.places)
        for machine, task in list(_late.items()):
            if machine not in alive or ray.wait([task], timeout=0)[0]:
                _late.pop(machine, None)
            else:
                self.missing[alive.pop(machine)] = "it does not respond"
        tasks = {machine: _start_on(machine, *arguments) for machine in alive if machine != own}
        found: list[Found] = []
        for machine in sorted(alive, key=lambda machine: machine in tasks):  # the local one first, while tasks run
            try:
                if machine in tasks:
                    found.append(ray.get(tasks[machine], timeout=max(0.1, deadline - time.monotonic())))
                else:
                    found.append(read_folder(*arguments))
            except ray.exceptions.GetTimeoutError:
                _late[machine] = tasks[machine]
                self.missing[alive[machine]] = "it does not respond"
            except OSError as error:  # raised here or in a task
                self.missing[alive[machine]] = str(getattr(error, "cause", error))
            except ray.exceptions.RayError:
                self.missing[alive[machine]] = "Ray can't run a task there"
        return self._merger.merge(found)


def _start_on(machine: str, data_dir: Path, *arguments: Any) -> Any:
    there = NodeAffinitySchedulingStrategy(machine, soft=False)
    pin = pin_options(last_pinned_python(data_dir))
    return _read_there.options(num_cpus=0, max_retries=0, scheduling_strategy=there, **pin).remote(data_dir, *arguments)
