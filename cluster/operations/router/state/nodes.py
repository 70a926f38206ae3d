"""What the Router records about each node: its place, its address, and whether its folder was formatted."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ....base.node_names import tier_of
from ....errors import InvalidRequest
from ....model.config.model import Config
from ....model.config.placement import NodePlace, place_nodes
from ....model.placement.address import Address
from ....model.placement.topology import Topology
from .store import StateStore

GRANTED, FORMATTED, LOST = "granted", "formatted", "lost"


class NodeRegistry:
    """The part `RouterState.nodes`. Methods that take a node raise InvalidRequest if the cluster has no such node."""

    def __init__(self, store: StateStore) -> None:
        self._store = store

    @property
    def places(self) -> dict[str, NodePlace]:
        """Place of each node of the topology; empty without zones.

        The places of removed nodes stay on disk: if a storage group is added again, its folders are there.
        """
        if self._store.config.zones is None:
            return {}
        return {name: place for name, place in self._store.data.places.items() if name in self._store.nodes}

    @property
    def folders(self) -> dict[str, str]:
        """The state of each node's folder: `granted` (see `may_format`), `formatted`, or `lost` (see `lose`)."""
        return dict(self._store.data.folders)

    def register(self, address: Address) -> bool:
        """Register the address of a node. Return whether it has changed (the epoch is higher then)."""
        self._check_node(address.name)
        self._store.prefer_own_address(address.name)
        if self._store.data.addresses.get(address.name) == address:
            return False
        self._store.data.addresses[address.name] = address
        self._store.save_in_new_epoch()
        return True

    def register_all(self, addresses: Mapping[str, Address]) -> None:
        """Replace the addresses of all nodes in one write, for a local store, which knows them in advance."""
        self._store.data.addresses = dict(addresses)
        self._store.save_in_new_epoch()

    def forget_absent(self) -> bool:
        """Drop the addresses of nodes that are no longer in the topology. Return whether there were any."""
        self._store.admitted = frozenset()
        kept = {name: address for name, address in self._store.data.addresses.items() if name in self._store.nodes}
        if len(kept) == len(self._store.data.addresses):
            return False
        self._store.data.addresses = kept
        self._store.save_in_new_epoch()
        return True

    def may_format(self, node: str) -> bool:
        """Return whether `node` may format an empty folder: only if it has never reported a formatted one."""
        self._check_node(node)
        if self._store.data.folders.get(node) in (FORMATTED, LOST):
            return False
        if self._store.data.folders.get(node) != GRANTED:
            self._store.data.folders[node] = GRANTED
            self._store.save()
        return True

    def formatted(self, node: str) -> None:
        """Record that `node` has a formatted folder and is about to vote."""
        self._check_node(node)
        if self._store.data.folders.get(node) != FORMATTED:
            self._store.data.folders[node] = FORMATTED
            self._store.save()

    def lose(self, node: str) -> None:
        """Let a cold node that was formatted start with an empty folder. Raises InvalidRequest."""
        self._check_node(node)
        if tier_of(node) != "cold":
            raise InvalidRequest(f"{node} is not a cold node: only cold nodes can be refilled by a command")
        if node in object_store_nodes(self._store.topology()):
            raise InvalidRequest(
                f"{node} has no files of its own, and needs no refill: its group is in an object store"
            )
        if self._store.config.cold.replicas == 1:
            raise InvalidRequest(f"{node} has no other replica to copy its files from: restore its folder")
        if self._store.data.folders.get(node) == FORMATTED:
            self._store.data.folders[node] = LOST
            self._store.save()

    def is_lost(self, node: str) -> bool:
        """Return whether `node` may start with an empty folder, and copy its files from its peers."""
        self._check_node(node)
        return self._store.data.folders.get(node) == LOST

    def _check_node(self, node: str) -> None:
        if node not in self._store.nodes and node not in self._store.admitted:
            raise InvalidRequest(f"this cluster has no node {node!r}")


def places_of(
    config: Config, shape: Topology, machines: Iterable[NodePlace], placed: Mapping[str, NodePlace]
) -> dict[str, NodePlace]:
    """Return the place of each node of a topology; empty without zones. Raises ConfigError."""
    if config.zones is None:
        return {}
    return place_nodes(config.zones, shape.node_names(), machines, placed, object_store_nodes(shape))


def object_store_nodes(shape: Topology) -> set[str]:
    """Return the cold nodes that keep their files in an object store."""
    return {node for group in shape.all_cold_groups if shape.prefix_of(group) for node in shape.cold_nodes(group)}


def nodes_with_data(shape: Topology) -> list[str]:
    """Return the nodes that keep data on the disks of their machine."""
    without = object_store_nodes(shape)
    return [node for node in shape.node_names() if tier_of(node) != "cache" and node not in without]
