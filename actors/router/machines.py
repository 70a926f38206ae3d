"""How the Router reaches the copies of its state: directly on its own machine, by a small actor on each other one.

These actors have no name, and end with the Router. Ray tasks would start a process for each call.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ...cluster.errors import TimeTierError, Unavailable
from ...cluster.infra.folders.homes import Folders
from ..runtime.actor_classes import remote_class
from ..runtime.folder_search import FolderSearch, Labels, is_blank
from .copy_files import CopyFiles, Found

_LOOK_S = 10.0  # a change of the settings may wait for a look


class Machines:
    """The machines of the connected Ray, by the ids of their Ray nodes. `own`: the Router's. All methods block."""

    def __init__(self, data_dir: Path) -> None:
        self.own: str = ray.get_runtime_context().get_node_id()
        self._data_dir = str(data_dir)
        self._own_files = CopyFiles(self._data_dir, may_create=False)
        self._actors: dict[str, Any] = {}
        self._starting = threading.Lock()
        self._search: FolderSearch | None = None
        self._searching = threading.Lock()

    def is_router_restarted(self) -> bool:
        """Return whether Ray has restarted this Router. If not, a command such as `timetier up` has started it."""
        return bool(ray.get_runtime_context().was_current_actor_reconstructed)

    def alive(self) -> dict[str, dict[str, str]]:
        """Return the labels of each machine that Ray counts as alive."""
        list_nodes: Any = ray.nodes
        return {node["NodeID"]: node["Labels"] for node in list_nodes() if node["Alive"]}

    def survey(self, nodes: Mapping[str, Labels], cluster_id: str) -> tuple[dict[str, str], dict[str, list[str]]]:
        """Find the homes of nodes whose labels fit several machines, and mark the others; see `folders/homes.py`.

        Return the home of each node ("" if it is away), and by machine the nodes with an outdated folder there.
        """
        with self._searching:
            search = self._search = self._search or FolderSearch(self._data_dir, _LOOK_S)
            search.renew(nodes, cluster_id)
            search.mark(nodes, cluster_id)
            outdated: dict[str, list[str]] = {}
            for node in nodes:
                for machine in Folders(node, cluster_id, search.disks).outdated():
                    outdated.setdefault(machine, []).append(node)
            return {node: search.home(node, cluster_id, labels).machine for node, labels in nodes.items()}, outdated

    def call(self, machine: str, method: str, *arguments: Any) -> Any:
        """Call a method of `CopyFiles` on a machine, at most once, without a time limit. Raises TimeTierError."""
        try:
            if machine == self.own:
                return getattr(self._own_files, method)(*arguments)
            if method == "scan" and is_blank(machine, self._data_dir):  # it may lack TimeTier, which the actor needs
                return Found([], [], [])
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
