"""Starts a cluster whose storage nodes find their data in their folders."""

from __future__ import annotations

import time
from pathlib import Path

from timetier.actors.control import launch
from timetier.actors.lifecycle.actor_calls import current_topology
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.model.config.model import load_config
from timetier.cluster.nodes.storage.data_folder import ENGINE_FOLDER

from ..harness.prefill import link_engine


def start_prefilled(namespace: str, folder: Path, engine: Path, cache_mb: int, timeout_s: float) -> None:
    """Start the default cluster, but with another budget of its cache node, and with `engine` in each storage node."""
    config = load_config(None, data_dir=folder)
    cache = config.cache.model_copy(update={"budget_mb": cache_mb})
    config = config.model_copy(update={"namespace": namespace, "cache": cache})
    # The Router alone first: it draws the cluster's id, which the folders must have before their nodes start.
    router = launch._start_router(namespace, config.data_dir, config, time.monotonic() + timeout_s, lambda *_: None)
    topology = current_topology(router)
    for replica in range(topology.storage_replicas):
        name = topology.storage_node(0, replica)
        open_identity(folder / name, topology.cluster_id, name, may_format=True).close()
        link_engine(engine, folder / name / ENGINE_FOLDER)
    launch.start_cluster(config, timeout_s=timeout_s)
