"""TimeTier as a `System`: its nodes on a copy of prepared folders, without Ray or with it."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest import mock

from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.nodes.storage.data_folder import ENGINE_FOLDER

from ..harness.nodes import NodeProcesses
from ..harness.processes import StartError
from ..harness.slow_disk import SlowDisk
from ..systems.servers import TimeTier
from .template import copy_cluster


class PreparedCluster:
    """Three storage nodes, a cache node and three cold nodes, all on one slow disk."""

    def __init__(self, kept: Path, config: Config, disk: SlowDisk, earlier: Path | None = None) -> None:
        """`earlier`: a built checkout of the release to run instead of this one."""
        self.name, self.title = ("timetier", "TimeTier") if earlier is None else ("earlier", "earlier TimeTier")
        self._earlier = earlier
        self.client: dict[str, Any] = {}
        self._kept, self._config, self._disk = kept, config, disk
        self._started = contextlib.ExitStack()

    def why_missing(self) -> str | None:
        return None

    def start(self, folder: Path) -> None:
        copy_cluster(self._kept, folder)
        of_nodes, of_clients = list(self._disk.prefix), []
        if self._earlier is not None:
            (folder / "timetier").symlink_to(self._earlier)
            of_clients = ["env", f"--chdir={self._earlier}", f"PYTHONPATH={folder}"]  # so with its own benchmarks
            of_nodes += of_clients
        try:
            self.nodes = self._started.enter_context(NodeProcesses(folder, self._config, prefix=of_nodes))
        except RuntimeError as error:
            raise StartError(f"a node does not start on a copy of {self._kept}: {_last_lines(folder)}") from error
        self.client = {"folder": str(folder), "config": self._config.to_json(), "prefix": of_clients}

    def parts(self, info: Mapping[str, Any]) -> dict[str, list[int]]:
        tiers = ("storage", "cache", "cold")
        return {tier: [pid for name, pid in self.nodes.pids.items() if name.startswith(tier)] for tier in tiers}

    def data_pids(self, info: Mapping[str, Any]) -> list[int]:
        return self.parts(info)["storage"]

    def stop(self) -> None:
        self._started.close()


class ClusterOnRay(TimeTier):
    """The default configuration, in a Ray of its own on one slow disk. `kept`: a `prefilled_cluster`."""

    def __init__(self, kept: Path, disk: SlowDisk) -> None:
        super().__init__(engine=kept / "storage-0-0" / ENGINE_FOLDER, cache_mb=load_config(None).cache.budget_mb)
        self._disk = disk

    def start(self, folder: Path) -> None:
        with mock.patch.dict(os.environ, self._disk.environment):
            super().start(folder)


def _last_lines(folder: Path) -> str:
    """Return how the nodes' logs end, since the folder is about to be removed."""
    logs = (log.read_text(errors="replace").strip() for log in sorted(folder.glob("*.log")))
    return "; ".join(dict.fromkeys(log.splitlines()[-1] for log in logs if log))
