"""The names of a cluster's actors in its Ray namespace, and the states that they report.

Nodes are named `TIER-GROUP-NUMBER`, such as `storage-0-2` (see `cluster/base/node_names.py`); gateways
`gateway-NUMBER`, or with zones `gateway-ZONE-NUMBER`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from ...cluster.base.node_names import ROUTER
from ...cluster.base.status.actors import SERVING_STATES

MOVER = "mover"  # exists only while buckets move between storage groups
BLOCK_MOVER = "block-mover"  # exists only while blocks move between cold groups
AUTOSCALER = "autoscaler"  # exists only if the number of cache nodes follows the load
DASHBOARD = "dashboard"
GATEWAY = "gateway"
CHANGE_LOCK = "change-lock"  # exists only during a restart, an upgrade or a rotation, and belongs to that command

ACTOR_NAMES = re.compile(
    rf"{ROUTER}|{MOVER}|{BLOCK_MOVER}|{AUTOSCALER}|{DASHBOARD}|(storage|cache|cold)-\d+-\d+|{GATEWAY}(-.+)?-\d+"
)
"""Matches the name of every actor that belongs to a cluster."""

STARTING, REFUSED, STOPPED = "starting", "refused", "stopped"
FINAL_STATES = SERVING_STATES | {REFUSED, STOPPED, "fenced"}
"""States that waiting does not change."""

AWAY = "away"
"""State of a node whose zone, or the machine with its data, has no live Ray node."""


def gateway_name(zone: str, number: int) -> str:
    """Return the name of a gateway. `zone`: "" without zones."""
    return f"{GATEWAY}-{zone}-{number}" if zone else f"{GATEWAY}-{number}"


def is_gateway(name: str) -> bool:
    return name.startswith(f"{GATEWAY}-")


def place_of_gateway(name: str) -> tuple[str, int]:
    """Return the zone and the number in the name of a gateway."""
    zone, _, number = name.removeprefix(f"{GATEWAY}-").rpartition("-")
    return zone, int(number)


def by_reason(reasons: Mapping[str, str]) -> str:
    """Group nodes by reason: `a, b: reason; c: another one`."""
    nodes: dict[str, list[str]] = {}
    for node, reason in reasons.items():
        nodes.setdefault(reason, []).append(node)
    return "; ".join(f"{', '.join(names)}: {reason}" for reason, names in nodes.items())
