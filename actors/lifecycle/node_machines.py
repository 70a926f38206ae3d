"""Chooses the machine on which the actor of a node is created. All calls block.

A node with data goes to the machine that has them. Without zones, all else stays beside storage group 0: on the head,
unless an earlier release has left that group's folders on other machines.
"""

from __future__ import annotations

from functools import cached_property
from pathlib import Path
from typing import Any

from ...cluster.base.node_names import NodeName, node_name
from ...cluster.errors import ConfigError, Unavailable
from ...cluster.model.config.model import Config, ZonesConfig
from ...cluster.model.config.placement import NodePlace, selector
from ...cluster.model.placement.topology import Topology
from ...cluster.operations.router.state.nodes import nodes_with_data
from ..runtime.folder_search import FolderSearch
from ..runtime.ray_nodes import ON_THE_HEAD, preferring
from .actor_calls import current_topology, running_router


class NodeMachines:
    """For nodes that are started together: each machine is searched once, and only if there is a choice."""

    def __init__(self, namespace: str, config: str) -> None:
        self._namespace = namespace
        self._config = Config.of_running_cluster(config)
        self._search = FolderSearch(self._config.data_dir)

    def options(self, node: str, zones: ZonesConfig | None, place: NodePlace | None, cpus: int) -> dict[str, Any]:
        """Return the options of Ray that place a node. `cpus`: the processors to reserve for it."""
        search = self._search
        if zones is None or place is None:
            return self._without_zones(node, cpus)
        labels = selector(zones, place)
        allowed = search.allowed(labels)
        if not allowed or node not in self._with_data:
            return {"label_selector": labels}
        home = search.home(node, self._topology.cluster_id, labels).machine if len(allowed) > 1 else ""
        return preferring(home or allowed[0], labels)

    def _without_zones(self, node: str, cpus: int) -> dict[str, Any]:
        if cpus and self._config.network.tcp_host == "auto":
            return {}  # a cache node that follows the load goes where processors are free
        search, home = self._search, ""
        if len(search.machines) > 1:
            topology = self._topology
            beside = node_name("storage", 0, NodeName.parse(node).number % topology.storage_replicas)
            own = search.home(node, topology.cluster_id, {}).machine
            has_folder = node in self._with_data and node in search.disks.get(own, ())
            home = own if has_folder else search.home(beside, topology.cluster_id, {}).machine
        return preferring(home, {}) if home and not search.machines[home].is_head else {"resources": ON_THE_HEAD}

    @cached_property
    def _topology(self) -> Topology:
        return current_topology(running_router(self._namespace))

    @cached_property
    def _with_data(self) -> set[str]:
        return set(nodes_with_data(self._topology))


def refuse_new_cluster_on_several_machines(data_dir: Path) -> None:
    """For a start without zones: raise ConfigError if Ray has several machines, and none has a cluster's folders."""
    search = FolderSearch(data_dir)
    if len(search.machines) < 2:
        return
    head = [name for name, machine in search.machines.items() if machine.is_head]
    for machines in (head, list(search.machines)):
        search.look(machines)
        if any(not one.mark for disk in search.disks.values() for one in disk.values()):
            return
    if not search.disks.keys() >= set(head):
        raise Unavailable(f"Ray's head does not tell whether it has a cluster in {data_dir}: try again")
    raise ConfigError(
        f"no cluster was created: this Ray has {len(search.machines)} machines, and no zones say which of them keep "
        "the data. Start Ray on three lasting machines with `--labels zone=a`, `zone=b` and `zone=c`, and add the "
        "line `zones: {names: [a, b, c]}` and the `network` of production.yaml to the file of --config. Or keep all "
        "data on the head: `timetier up --one-machine`"
    )
