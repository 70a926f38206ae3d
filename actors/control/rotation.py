"""Replace the secret of a running cluster, in the steps of `router/state/changes.py`. All functions block.

The Router records the last step, so a rotation that was interrupted continues there.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from ...cluster.base.status.nodes import NodeStatus
from ...cluster.errors import InvalidRequest, Unavailable
from ...cluster.operations.router.state.changes import ANNOUNCED, AT_REST, SWITCHED
from ..lifecycle.actor_calls import call_actor, current_topology, running_router
from ..monitoring.status import node_statuses
from .change_lock import change_lock
from .restart import wait_while

CLIENTS_S = 10.0  # for clients to reconnect; the connections of later ones are closed, and they retry their calls
_STEPS = (AT_REST, ANNOUNCED, SWITCHED)


def rotate_secret(
    namespace: str = "timetier",
    *,
    without: Collection[str] = (),
    timeout_s: float = 120.0,
    tell: Callable[[str], None] = lambda text: None,
) -> None:
    """Replace the secret. When this returns, no node accepts the old one, or has a connection that was made with it.

    `without`: nodes that are not waited for. Raises Unavailable when another one does not confirm a step in
    `timeout_s` seconds; the cluster serves as before then.
    """
    router = running_router(namespace)
    if unknown := sorted(set(without) - set(current_topology(router).node_names())):
        raise InvalidRequest(f"this cluster has no node {unknown[0]!r}: `timetier status` lists its nodes")

    def states() -> dict[str, NodeStatus]:
        return node_statuses(namespace, [one for one in current_topology(router).node_names() if one not in without])

    def confirm() -> None:
        epoch = current_topology(router).epoch

        def laggards() -> str:
            late = [name for name, state in sorted(states().items()) if state.get("epoch", 0) < epoch]
            return f"no confirmation from {', '.join(late)}" if late else ""

        if why := wait_while(laggards, timeout_s, tell):
            raise Unavailable(
                f"the old secret may still be accepted: {why}: run this again when all nodes respond, or pass "
                "--without NODE for each that is gone"
            )

    def former_connections() -> str:
        return "clients reconnect" if any(state.get("former_connections") for state in states().values()) else ""

    with change_lock(namespace):
        for step in _STEPS[_STEPS.index(call_actor(router, "rotation")) :]:
            confirm()
            if step == SWITCHED:
                wait_while(former_connections, CLIENTS_S, tell)
            call_actor(router, "rotate_secret", step)
        confirm()
