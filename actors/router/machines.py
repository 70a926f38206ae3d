"""How the Router reaches the copies of its state: directly on its own machine, by a small actor on each other one.

These actors have no name, and end with the Router. Ray tasks would start a process for each call.
"""

from __future__ import annotations

import threading
from collections.abc import Collection
from pathlib import Path
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ...cluster.errors import TimeTierError, Unavailable
from ..runtime.actor_classes import remote_class
from .copy_files import CopyFiles


class Machines:
    """The machines of the connected Ray, by the ids of their Ray nodes. `own`: the Router's. All methods block."""

    def __init__(self, data_dir: Path) -> None:
        self.own: str = ray.get_runtime_context().get_node_id()
        self._data_dir = str(data_dir)
        self._actors: dict[str, Any] = {}
        self._starting = threading.Lock()

    def is_router_restarted(self) -> bool:
        """Return whether Ray has restarted this Router. If not, a command such as `timetier up` has started it."""
        return bool(ray.get_runtime_context().was_current_actor_reconstructed)

    def alive(self) -> dict[str, dict[str, str]]:
        """Return the labels of each machine that Ray counts as alive."""
        list_nodes: Any = ray.nodes
        return {node["NodeID"]: node["Labels"] for node in list_nodes() if node["Alive"]}

    def call(self, machine: str, method: str, *arguments: Any) -> Any:
        """Call a method of `CopyFiles` on a machine, at most once, without a time limit. Raises TimeTierError."""
        try:
            if machine == self.own:
                return getattr(CopyFiles(self._data_dir, may_create=False), method)(*arguments)
            return ray.get(getattr(self._actor(machine), method).remote(*arguments))
        except ray.exceptions.RayTaskError as error:
            raise _failure(error.cause) from None
        except ray.exceptions.RayError:
            self._actors.pop(machine, None)
            raise Unavailable("its machine can't be reached") from None
        except OSError as error:
            raise _failure(error) from None

    def keep_only(self, machines: Collection[str]) -> None:
        """End the actors on all other machines."""
        for machine in set(self._actors) - set(machines):
            if (actor := self._actors.pop(machine, None)) is not None:
                ray.kill(actor)

    def _actor(self, machine: str) -> Any:
        with self._starting:
            actor = self._actors.get(machine)
            if actor is None:
                remote = remote_class(CopyFiles)
                there = NodeAffinitySchedulingStrategy(machine, soft=False)
                actor = remote.options(num_cpus=0, scheduling_strategy=there).remote(self._data_dir, True)
                self._actors[machine] = actor
            return actor


def _failure(error: BaseException) -> TimeTierError:
    return error if isinstance(error, TimeTierError) else Unavailable(f"its disk fails ({error})")
