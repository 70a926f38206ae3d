"""The status of an HTTP gateway."""

from typing import TypedDict, TypeGuard

from ..node_names import tier_of
from .actors import ActorStatus


class GatewayFigures(TypedDict):
    """The gauges of a gateway's server, and its counters since the start."""

    connections: int
    refused_connections: int
    streams: int  # open event streams
    in_flight: int  # requests in progress
    queued_bytes: int
    requests: dict[str, dict[str, int]]  # by route and HTTP status
    seconds: dict[str, float]  # the total duration of requests by route, without event streams


class GatewayStatus(ActorStatus, total=False):
    """The actor around a gateway."""

    url: str  # "" until it listens


def is_gateway_status(actor: ActorStatus) -> TypeGuard[GatewayStatus]:
    return tier_of(actor["node"]) == "gateway"
