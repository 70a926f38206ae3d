"""CacheNode: the actor around one node of the memory tier."""

from __future__ import annotations

from ...cluster.nodes.cache.service import CacheService
from ...cluster.nodes.service import Service
from ...cluster.nodes.service_options import cache_options
from .node_actor import NodeActor


class CacheNode(NodeActor):
    """Actor that serves strongly consistent reads of one storage group's timelines from memory; it stores no data."""

    tier = "cache"

    def make_service(self) -> Service:
        spec, options = self.spec, cache_options(self.config)
        return CacheService(spec.name, spec.group, self.topology, self.transport, counters=self.counters, **options)
