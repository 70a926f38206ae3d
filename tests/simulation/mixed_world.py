"""A simulated cluster that begins with an earlier release, and whose nodes change their release one by one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.version import CLUSTER_VERSION

from .environment.earlier_release import EarlierRelease
from .plan import Plan
from .world import World

CAN_GO_BACK = "the earlier release reads everything until the upgrade is finished"


class MixedWorld(World):
    """Every second client keeps the earlier release to the end. Jobs run this one from the start."""

    def __init__(self, plan: Plan, report: Callable[[str, str], None], *, verbose: bool = False) -> None:
        super().__init__(plan, report, verbose=verbose)
        self._earlier = EarlierRelease(self._is_unreadable)
        self._upgraded: set[str] = set()
        self._is_finished = False
        self.topology = msgspec.structs.replace(self.topology, cluster_version=self._earlier.cluster_version)
        for node in self.nodes.values():
            node.topology = self.topology

    def program(self, name: str, kind: type) -> Any:
        if not self._runs_earlier(name):
            return kind
        self.counters["lives of the earlier release"] += 1
        identity = self.nodes[name].disk.identity if name in self.nodes else None
        if identity is not None and identity["format"] > self._earlier.folder_format:
            self._is_unreadable(f"the folder of {name}, which has format {identity['format']}")
        return self._earlier.program(kind)

    def topology_for(self, name: str) -> Topology:
        topology: Topology = self._earlier.read(self.topology) if self._runs_earlier(name) else self.topology
        return topology

    def install(self, name: str, *, is_earlier: bool) -> None:
        """Choose the release of a node's next boots."""
        if not self._is_finished:
            (self._upgraded.discard if is_earlier else self._upgraded.add)(name)

    def finish_upgrade(self) -> None:
        """Raise the cluster version, if every node has this release."""
        if self._upgraded >= self.nodes.keys():
            self._is_finished = True
            self.counters["finished upgrades"] += 1
            self._tell(cluster_version=CLUSTER_VERSION)

    def _runs_earlier(self, name: str) -> bool:
        if name in self.nodes:
            return name not in self._upgraded
        return name.startswith("client-") and int(name.rpartition("-")[2]) % 2 == 0

    def _is_unreadable(self, what: str) -> None:
        if not self._is_finished:
            self.report(CAN_GO_BACK, f"it can't read {what}")
