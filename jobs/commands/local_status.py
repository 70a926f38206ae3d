"""The status of a local store, in the form of a cluster's. Nothing here uses Ray."""

from __future__ import annotations

import msgspec

from ...actors.client.connection import connect_async
from ...actors.monitoring.alarms import alarms_of, state_of
from ...actors.monitoring.availability import outages_of
from ...cluster.base.status.cluster import ClusterStatus

_MAX_WAIT_S = 10.0
_ADVISED_KINDS = frozenset({"sink", "erasure", "consumer"})  # the advice of the others needs replicas, or Ray


async def local_status(pid: int) -> ClusterStatus:
    """Return the status of the local store that the process `pid` runs. Raises Unavailable."""
    async with await connect_async() as store:
        topology, hello = store.view.routing.topology, await store.router_call("hello")
        process = {"pid": pid, "version": hello["version"]}
        router = {"node": "router", "state": "serving", "reason": "", **process} | await store.router_call("status")
        reports = (await store.status(timeout_s=_MAX_WAIT_S))["nodes"]
    if topology.restoring is not None:
        router["restoring"] = msgspec.to_builtins(topology.restoring)
    nodes = [{"node": name, **process} | report for name, report in reports.items()]
    alarms = alarms_of(router, nodes, None, topology)
    return {
        "namespace": topology.namespace,
        "state": state_of(router, nodes, topology),
        "alarms": [one if one["kind"] in _ADVISED_KINDS else {**one, "advice": ""} for one in alarms],
        "outages": outages_of(router, nodes, topology),
        "router": router,
        "nodes": nodes,
        "gateways": [],
        "autoscaler": None,
        "object_stores": [],
    }
