"""The names of nodes: `TIER-GROUP-NUMBER`, such as `storage-0-2`. No other file takes them apart."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

ROUTER = "router"
TIERS = ("storage", "cache", "cold")


class NodeName(NamedTuple):
    """The parts of a node's name. Cache nodes have the number of the storage group that they serve.

    >>> NodeName.parse("cold-1-2"), str(NodeName("cache", 0, 3))
    (NodeName(tier='cold', group=1, number=2), 'cache-0-3')
    """

    tier: str
    group: int
    number: int

    @classmethod
    def parse(cls, name: str) -> NodeName:
        """Raises ValueError for the name of another actor."""
        tier, group, number = name.split("-")
        return cls(tier, int(group), int(number))

    def __str__(self) -> str:
        return node_name(*self)


def node_name(tier: str, group: int, number: int) -> str:
    return f"{tier}-{group}-{number}"


def tier_of(name: str) -> str:
    """Return the tier of a node. For the Router it is "router", and for a gateway "gateway"."""
    return name.partition("-")[0]


def group_of(name: str) -> tuple[str, int]:
    """Return what the nodes of a group have in common: their tier, and the group's number."""
    return NodeName.parse(name)[:2]


def is_node(name: str) -> bool:
    """Return whether an actor of a cluster is a node."""
    return tier_of(name) in TIERS


def in_tiers(names: Iterable[str], *tiers: str) -> list[str]:
    """Return the nodes of some tiers among the names of actors."""
    return [name for name in names if tier_of(name) in tiers]
