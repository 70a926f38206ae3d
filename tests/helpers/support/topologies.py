"""A small topology, in which each test overrides the fields that matter to it."""

from __future__ import annotations

from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.version import CLUSTER_VERSION


def small_topology(**changes: object) -> Topology:
    """Return the topology of a cluster with one storage group and one cold group, with some fields changed."""
    fields: dict[str, object] = {
        "cluster_id": "c",
        "namespace": "n",
        "epoch": 1,
        "buckets": 64,
        "storage_groups": 1,
        "storage_replicas": 3,
        "cold_groups": 1,
        "cold_replicas": 3,
        "cold_disks": 1,
        "cache_nodes": 0,
        "tables": {},
        "default_table": None,
        "addresses": {},
        "secret": "00" * 32,
        "cluster_version": CLUSTER_VERSION,
    }
    return Topology(**{**fields, **changes})  # type: ignore[arg-type]
