"""Keeps a node on the machine with its data; `cluster/infra/folders/homes.py` decides which that is.

Ray can prefer a machine only until that machine's Ray ends. Then it restarts the actor on any machine with the labels
of its place. There the node is `away`: it neither listens nor opens a folder. Once its home is back, it has itself
replaced by an actor there.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import ray

from ...cluster.base.node_names import ROUTER
from ...cluster.infra.folders.folder_identity import IDENTITY_FILE
from ...cluster.infra.folders.homes import MARKS, Folders, Home
from ...cluster.operations.logs.writer import flush_log
from ..runtime.actor_classes import CONCURRENT_CALLS, LASTING, remote_class
from ..runtime.environments import pin_options, pinned_python
from ..runtime.folder_search import FolderSearch, own_disk
from ..runtime.ray_nodes import own_machine, preferring

PAUSE_S = 2.0
_ANSWER_S = 15.0  # only machines outside the node's place are given up after that
_POLL_S = 0.02

logger = logging.getLogger(__name__)


class HomeWatch:
    """The search of one node for its data. All methods block."""

    def __init__(self, folder: Path, cluster_id: str) -> None:
        self._folder, self._cluster_id = folder, cluster_id
        self._search: FolderSearch | None = None

    def has_data(self) -> bool:
        """Return whether this machine has the node's data. Needs neither Ray's head nor another machine."""
        try:
            disks = {"here": own_disk(self._folder.parent)}
        except OSError:
            return True  # the node reports its disk
        return bool(Folders(self._folder.name, self._cluster_id, disks).newest(["here"]))

    def find(self, labels: Mapping[str, str]) -> Home:
        """Return where the node belongs now. `labels`: of its place."""
        search = self._search = self._search or FolderSearch(self._folder.parent, _ANSWER_S)
        node = self._folder.name
        # A rejoin takes hours, in which each look would keep Ray's autoscaler from ending the user's idle machines.
        has_begun = os.path.lexists(self._folder / IDENTITY_FILE)
        search.renew([node], self._cluster_id, search.bystanders(labels) if has_begun else ())
        if not search.home(node, self._cluster_id, labels).has_data:
            search.look(search.machines)
        return search.home(node, self._cluster_id, labels)

    def why_away(self, home: Home) -> str:
        """Return the reason for the node's status."""
        return (
            f"{home.why}; if the data are lost for good, create the empty folder {self._folder} on the machine "
            "that is to take over"
        )

    def settle(self) -> None:
        """Remove this machine's mark, since it is the home now."""
        with contextlib.suppress(OSError):
            (self._folder.parent / MARKS / self._folder.name).unlink()


def move(actor_class: type, spec: Any, machine: str, labels: Mapping[str, str]) -> None:
    """Have this actor replaced by one on `machine`, which ends this process. Raises RayError if that fails."""
    logger.warning("moves to the machine with its folder, the Ray node %s", machine[:8])
    flush_log()
    pin = pin_options(pinned_python())
    options = {**LASTING, "max_concurrency": CONCURRENT_CALLS, **preferring(machine, labels), **pin}
    helper = remote_class(Replacer).options(num_cpus=0, lifetime="detached", **preferring(own_machine(), {}), **pin)
    ray.get(helper.remote().replace.remote(ray.get_runtime_context().get_actor_id(), actor_class, spec, options))


class Replacer:
    """Outlives a node by a moment, since the successor can be created only when the node's name is free."""

    def replace(self, actor_id: str, actor_class: type, spec: Any, options: dict[str, Any]) -> None:
        """Replace the actor unless a command has done so, and end."""
        try:
            successors = remote_class(actor_class).options(name=spec.name, namespace=spec.namespace, **options)
            old = _find(spec.name, spec.namespace)
            if old is None or ray.get(old.process_facts.remote())["actor_id"] != actor_id:
                return
            ray.kill(old, no_restart=True)
            while _find(spec.name, spec.namespace) == old:
                time.sleep(_POLL_S)
            successor = successors.remote(spec)
            if _find(ROUTER, spec.namespace) is None:  # `timetier down` has come in between
                ray.kill(successor, no_restart=True)
            ray.wait([successor.process_facts.remote()], timeout=_ANSWER_S)  # Ray needs its creator until it starts
        finally:
            ray.kill(ray.get_runtime_context().current_actor, no_restart=True)


def _find(name: str, namespace: str) -> Any:
    try:
        return ray.get_actor(name, namespace=namespace)
    except ValueError:
        return None
