"""What the Router logs about a change of the topology (*pure*)."""

from __future__ import annotations

from collections.abc import Iterator

from ...base.support.formatting import count
from ...model.placement.cold_placement import name_of
from ...model.placement.topology import Topology


def topology_changes(old: Topology, new: Topology) -> Iterator[str]:
    """Yield a line for each difference that matters to an operator: not for the steps of a move."""
    for node, address in new.addresses.items():
        if address != old.addresses.get(node):
            what = "has a new address:" if node in old.addresses else "has joined at"
            yield f"{node} {what} {address.tcp_host}:{address.tcp_port}"
    yield from (f"{node} has left the cluster" for node in old.addresses if node not in new.addresses)
    if new.cache_nodes != old.cache_nodes:
        yield f"{count(new.cache_nodes, 'cache node')} per storage group instead of {old.cache_nodes}"
    for describe in (_buckets, _blocks):
        if (move := describe(new)) and move != describe(old):
            yield move
    if new.restoring != old.restoring:
        if new.restoring is None:
            yield "the restore has ended: the cluster serves again"
        else:
            yield f"the cluster is closed for the restore {new.restoring.restore}: {new.restoring.phase}"
    if new.secret != old.secret:
        yield "the cluster uses a new secret"
    if new.config != old.config:
        yield "the configuration has changed"
    for table in sorted(old.tables.keys() | new.tables.keys()):
        if old.tables.get(table) != new.tables.get(table):
            yield f"the policy of table {table!r} has changed"


def _buckets(topology: Topology) -> str:
    move = topology.rebalancing
    if move is None or not (move.done or move.is_under_way):
        return ""
    return f"the move of buckets to {count(move.goal, 'storage group')} {_stage(move.is_under_way, move.paused)}"


def _blocks(topology: Topology) -> str:
    move = topology.cold_rebalancing
    if move is None:
        return ""
    store = f" on {name_of(topology.goal_prefix)}" if topology.cold_placements else ""
    return f"the move of blocks to {count(move.goal, 'cold group')}{store} {_stage(move.is_under_way, move.paused)}"


def _stage(is_under_way: bool, paused: bool) -> str:
    return "is done" if not is_under_way else "is paused" if paused else "is under way"
