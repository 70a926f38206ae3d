"""Changes of the numbers of cache nodes, storage groups, cold groups and gateways.

New nodes are first *admitted*, which lets them start and register. They get requests or data only in a second step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from ....errors import InvalidRequest, Unavailable
from ....model.config.placement import NodePlace
from ....model.placement.cold_placement import ObjectPrefix
from ....model.placement.cold_rebalancing import ColdRebalancing, finished, paused, turned_back, with_rate
from ....model.placement.rebalancing import Rebalancing
from ....model.placement.topology import FIRST_FORMAT, FORMAT, SCALED_FORMAT, Topology
from .nodes import object_store_nodes, places_of
from .store import StateStore

MAX_CACHE_NODES = 64  # per storage group, as the configuration allows
MAX_GATEWAYS = 64  # per zone, likewise


class NamesInUse(InvalidRequest):
    """Groups can't be admitted while earlier nodes with the same names are still running."""


class Scaling:
    """The part `RouterState.scaling`."""

    def __init__(self, store: StateStore) -> None:
        self._store = store

    # ------------------------------------------------------------ cache nodes and gateways

    def admit_cache_nodes(self, count: int, machines: Iterable[NodePlace]) -> dict[str, NodePlace]:
        """Let the cache nodes of a topology with `count` per group register, before that topology is published.

        Return the places of all its nodes; empty without zones. The admission is lost when the Router restarts, and
        must then be requested again. Raises InvalidRequest, ConfigError.
        """
        self._check_cache_nodes(count)
        shape = msgspec.structs.replace(self._store.topology(), cache_nodes=count)
        places = places_of(self._store.config, shape, machines, self._store.data.places)
        if not places.items() <= self._store.data.places.items():
            self._store.data.places = {**self._store.data.places, **places}
            self._store.save()
        self._store.admitted = frozenset(shape.node_names())
        return places

    def publish_cache_nodes(self, count: int, storage_groups: int | None = None) -> bool:
        """Set the number of cache nodes per group. Return whether it has changed (the epoch is higher then).

        `storage_groups`: the number of groups whose nodes have been started. Raises Unavailable if it has changed.

        The addresses of removed nodes are kept until `forget_absent`, so that calls in flight to them can complete.
        Raises InvalidRequest.
        """
        self._check_cache_nodes(count)
        shape = self._store.topology()
        if storage_groups not in (None, shape.storage_groups):
            raise Unavailable("the number of storage groups has changed meanwhile: scale the cache nodes again")
        if count == shape.cache_nodes:
            return False
        self._store.data.cache_nodes = count
        self._store.save_in_new_epoch()
        self._store.refresh_nodes()
        return True

    def _check_cache_nodes(self, count: int) -> None:
        if not 1 <= count <= MAX_CACHE_NODES:
            raise InvalidRequest(f"cache_nodes={count}: pass 1 to {MAX_CACHE_NODES} (per storage group)")
        bounds = self._store.config.cache.bounds
        if self._store.config.cache.follows_load and not bounds.min <= count <= bounds.max:
            raise InvalidRequest(
                f"cache_nodes={count}: pass {bounds.min} to {bounds.max}, the configured bounds (cache.nodes)"
            )

    @property
    def gateways(self) -> int:
        """The number of gateways in each zone."""
        return self._store.config.gateway.count if self._store.data.gateways is None else self._store.data.gateways

    def set_gateways(self, count: int) -> None:
        """Set the number of gateways per zone, until the configured number changes. Raises InvalidRequest."""
        if not 0 <= count <= MAX_GATEWAYS:
            raise InvalidRequest(f"gateways={count}: pass 0 to {MAX_GATEWAYS} (per zone)")
        self._store.data.gateways = count
        self._store.save()

    # ------------------------------------------------------------ storage groups

    def admit_storage_groups(self, count: int, machines: Iterable[NodePlace]) -> dict[str, NodePlace]:
        """Add storage groups without any bucket, so that their nodes can start. Return the places of all nodes.

        Until the rebalancing begins, another call can replace or remove the new groups. Raises InvalidRequest, and
        ConfigError if the machines have no room for the groups.
        """
        data = self._store.data
        known, present = data.rebalancing, self._store.topology().storage_groups
        former, owning = known, present  # the last finished change, and the number of groups that own buckets
        if known is not None and not known.done:
            if known.is_under_way and count > known.high:
                raise InvalidRequest(
                    f"the cluster is changing between {known.low} and {known.high} storage groups: wait until that is "
                    "done"
                )
            if not known.is_under_way:
                former, owning = data.former, known.low
        self._store.static_map.owners(count)  # raises InvalidRequest for an impossible number
        wanted = max(count, owning)
        shape = msgspec.structs.replace(self._store.topology(), storage_groups=wanted)
        places = places_of(self._store.config, shape, machines, data.places)
        if wanted != present:
            version = 0 if former is None else former.version
            prepared = Rebalancing(version, owning, wanted, turns=((version + 1, 0),))
            data.places = {**data.places, **places}
            data.rebalancing, data.former = (prepared, former) if wanted > owning else (former, None)
            data.storage_groups = wanted
            self._change_groups()
        return places

    def is_progress(self, rebalancing: Rebalancing) -> bool:
        """Return whether `rebalancing` only reports progress.

        That needs no majority: the storage nodes record it too.
        """
        known = self._store.data.rebalancing
        if known is None or not known.is_under_way or rebalancing.done:
            return False
        return (rebalancing.turns, rebalancing.paused) == (known.turns, known.paused)

    def publish_rebalancing(self, rebalancing: Rebalancing) -> bool:
        """Record a state of the rebalancing, unless a later one is known. Return whether it has changed.

        At the end, groups that have lost all their buckets no longer belong to the cluster.
        """
        known = self._store.data.rebalancing
        if known is not None and rebalancing.version <= known.version:
            return False
        self._store.data.rebalancing, self._store.data.former = rebalancing, None
        self._store.data.storage_groups = (
            rebalancing.low if rebalancing.done and not rebalancing.moved else rebalancing.high
        )
        self._change_groups()
        return True

    # ------------------------------------------------------------ cold groups

    def admit_cold_groups(
        self, count: int, machines: Iterable[NodePlace], prefix: ObjectPrefix | None = None
    ) -> dict[str, NodePlace]:
        """Add cold groups without any file, so that their nodes can start. Return the places of all nodes.

        `prefix`: their location in an object store; None for disks. Until the rebalancing begins, another call can
        replace or remove the new groups. Raises InvalidRequest, and ConfigError if the machines have no room for the
        groups.
        """
        self._store.static_map.owners(count)  # raises InvalidRequest for an impossible number
        old = self._store.topology()
        shape = old.admitting_cold(count, prefix)
        for group in shape.all_cold_groups:
            # A node serves the store that it was started for, so an earlier node of that name must be gone.
            if group in old.all_cold_groups:
                is_taken = old.prefix_of(group) != shape.prefix_of(group)
            else:
                is_taken = any(node in self._store.data.addresses for node in shape.cold_nodes(group))
            if is_taken:
                raise NamesInUse(f"the former nodes of cold group {group} still run: run `timetier scale` again")
        places = places_of(self._store.config, shape, machines, self._store.data.places)
        self._store.data.places = {**self._store.data.places, **places}
        self._set_cold(shape)
        return places

    def command_cold(self, what: str, groups: int, mb_per_s: float, prefix: ObjectPrefix | None) -> None:
        """Apply an operator's command to the cold rebalancing; see `Router.change_cold`."""
        commands = {
            "scale": lambda last: self._store.topology().moving_cold(groups, prefix, mb_per_s),
            "pause": lambda last: paused(last, True),
            "resume": lambda last: paused(last, False),
            "roll back": turned_back,
            "rate": lambda last: with_rate(last, mb_per_s),
        }
        self.change_cold(commands[what])

    def change_cold(self, to: Callable[[ColdRebalancing | None], ColdRebalancing]) -> ColdRebalancing:
        """Begin to move blocks between cold groups, or change that rebalancing. Return the new state.

        `to`: computes it from the previous state. Raises InvalidRequest.
        """
        rebalancing = to(self._store.data.cold_rebalancing)
        self._set_cold(self._store.topology().with_cold_rebalancing(rebalancing))
        return rebalancing

    def finish_cold(self, version: int) -> bool:
        """Record that this version of the cold rebalancing is complete. Return False if there is a later version.

        Groups that are empty no longer belong to the cluster.
        """
        rebalancing = self._store.data.cold_rebalancing
        if rebalancing is None or rebalancing.version != version:
            return False
        self._set_cold(self._store.topology().with_cold_rebalancing(finished(rebalancing)))
        return True

    def _set_cold(self, shape: Topology) -> None:
        old, state = self._store.topology(), self._store.data
        if shape != old:
            # These places name only a zone. A later node with the same name and with disks also needs a machine.
            gone = object_store_nodes(old) - object_store_nodes(shape)
            state.places = {node: place for node, place in state.places.items() if node not in gone}
            state.cold_rebalancing, state.cold_groups = shape.cold_rebalancing, shape.cold_groups
            state.cold_placements = shape.cold_placements
            self._change_groups()

    def _change_groups(self) -> None:
        """Save changed numbers of groups. Nodes that are removed may start with new folders if they are added again."""
        data = self._store.data
        is_first = data.rebalancing is None and data.cold_rebalancing is None
        data.format = FORMAT if data.cold_placements else FIRST_FORMAT if is_first else SCALED_FORMAT
        nodes = frozenset(self._store.topology().node_names())
        data.folders = {name: state for name, state in data.folders.items() if name in nodes}
        self._store.save_in_new_epoch()
        self._store.nodes = nodes
