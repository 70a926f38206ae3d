"""Routing: from a timeline to the nodes that serve it, in the order in which to try them (*pure*).

`timeline -> bucket -> group -> nodes`. The timeline key names its bucket; the static map gives the group, by one
array index; within a group, an order that depends on the timeline balances the load. The storage, memory
and cold tiers use one map, with their own numbers of groups; a cache group serves the storage group of the same number.

A `Routing` belongs to one epoch of the topology and is immutable; a changed topology gets a new one, which takes
milliseconds. Routing is local: no request ever has to ask the Router.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, chain, repeat

import xxhash

from ...base.support.lazy_numpy import np, npt
from ...errors import InvalidRequest
from ..keys import PERMUTATIONS, bucket_of, buckets_of, first_replicas, priority
from .cold_rebalancing import BY_THE_MAP
from .rebalancing import largest_batch, moving_buckets, owners_during
from .static_map import load_map
from .static_map.map import StaticMap
from .topology import TablePolicy, Topology

_CACHE_SEED = 0xCAC4E  # independent of the hashes for bucket and priority
_CACHE_SLOTS = 1 << 14  # a power of two
_UNKNOWN, _UNKNOWN_BYTE = 0xFFFF, 0xFF  # in the place of a cache node's number
_SCALAR_BATCH = 8  # up to this size, a loop is faster than array operations


def cold_order(bucket: int, window_start: int, replicas: int) -> tuple[int, ...]:
    """Return cold replicas in the order in which to try them for a block of this bucket and window."""
    return priority(bucket.to_bytes(4, "big") + window_start.to_bytes(8, "big", signed=True), replicas)


@lru_cache(maxsize=4)
def _decoded_map(encoded: bytes) -> StaticMap:
    return StaticMap.from_bytes(encoded, "the cluster's static map")


def _map_of(topology: Topology) -> StaticMap:
    """Return the map that the cluster was created with: placement must not change with the version of the program."""
    found = _decoded_map(topology.static_map) if topology.static_map else load_map(topology.buckets)
    if found.buckets != topology.buckets:
        raise InvalidRequest(f"the static map has {found.buckets} buckets, the cluster {topology.buckets}")
    if topology.map_checksum and found.checksum != topology.map_checksum:
        raise InvalidRequest(
            f"the cluster was created with static map {topology.map_checksum}, this version of timetier ships "
            f"{found.checksum}: install the version that the cluster was created with"
        )
    return found


class Routing:
    """Placement of the timelines and blocks of one topology."""

    def __init__(self, topology: Topology) -> None:
        """Raises InvalidRequest if the topology's numbers are not supported, Corrupt if its map is damaged."""
        for name in ("storage_replicas", "cold_replicas"):
            if getattr(topology, name) not in PERMUTATIONS:
                known = ", ".join(map(str, PERMUTATIONS))
                raise InvalidRequest(f"{name}={getattr(topology, name)}: pass one of {known}")
        if topology.cache_nodes < 0:
            raise InvalidRequest(f"cache_nodes={topology.cache_nodes}: pass 0 or more")
        static_map = _map_of(topology)
        self.topology = topology
        self.static_map = static_map
        rebalancing = topology.rebalancing
        self._storage_owners = (
            static_map.owners(topology.storage_groups)
            if rebalancing is None
            else owners_during(static_map, rebalancing)
        )
        goal = topology.goal_cold_groups
        self._storage_view = self._storage_owners.data  # faster access to single elements than the array
        self._cold_view = (static_map.owners(len(goal)) + np.uint16(goal.start)).data
        self._first_cold_view = static_map.owners(topology.first_cold_groups).data
        self._storage_names = [
            [topology.storage_node(group, replica) for replica in range(topology.storage_replicas)]
            for group in range(topology.storage_groups)
        ]
        self._cache_names = [
            [topology.cache_node(group, number) for number in range(topology.cache_nodes)]
            for group in range(topology.storage_groups)
        ]
        self._all_cache_names = list(chain.from_iterable(self._cache_names))
        self._handovers: dict[int, tuple[int, ...]] | None = None

    # ------------------------------------------------------------ buckets and groups

    def storage_group_of(self, bucket: int) -> int:
        """Return the storage group (and cache group) that owns a bucket. Raises InvalidRequest."""
        return self._storage_view[self._checked(bucket)]

    def cold_group_of(self, bucket: int) -> int:
        """Return the cold group that gets new blocks of a bucket. Raises InvalidRequest."""
        return self._cold_view[self._checked(bucket)]

    def cold_group_with(self, bucket: int, named: int) -> int:
        """Return the cold group with the blocks of a link. `named`: the link's `cold_group`. Raises InvalidRequest."""
        return named if named != BY_THE_MAP else self._first_cold_view[self._checked(bucket)]

    def storage_groups(self, timelines: Sequence[bytes]) -> list[int]:
        """Return the storage group (and cache group) of each timeline key. Raises InvalidRequest."""
        if len(timelines) <= _SCALAR_BATCH:
            return [self.storage_group_of(_bucket(timeline)) for timeline in timelines]
        groups: list[int] = self._group_column(timelines).tolist()
        return groups

    def _group_column(self, timelines: Sequence[bytes]) -> npt.NDArray[np.uint16]:
        try:
            buckets = buckets_of(timelines)
            if len(buckets) == len(timelines):
                return self._storage_owners.take(buckets)
        except (IndexError, ValueError):
            pass  # one of them is invalid: the loop below finds out which
        return np.array([self.storage_group_of(_bucket(timeline)) for timeline in timelines], np.uint16)

    def buckets_of_storage_group(self, group: int) -> npt.NDArray[np.uint32]:
        """Return the buckets that a storage group owns: increasing, uint32[n]. Raises InvalidRequest."""
        self._check_storage_group(group)
        return np.flatnonzero(self._storage_owners == group).astype(np.uint32)

    def buckets_of_cold_group(self, group: int) -> npt.NDArray[np.uint32]:
        """Return the buckets whose new blocks a cold group gets: increasing, uint32[n]."""
        return np.flatnonzero(np.asarray(self._cold_view) == group).astype(np.uint32)

    def storage_owners(self, first: int, end: int) -> npt.NDArray[np.uint16]:
        """Return the storage group of each bucket from `first` up to `end` (exclusive): read-only."""
        return self._storage_owners[first:end]

    @property
    def handovers(self) -> dict[int, tuple[int, ...]]:
        """The buckets that may be between two groups, each with the groups that it then needs, its owner first.

        Those of the batch may be sealed already, which no topology says, and need group 0 for the placement log. Those
        of the batch before may still have to be copied.
        """
        if self._handovers is None:  # `cached_property` holds a lock in Python 3.11, also while a signal handler runs
            self._handovers = self._find_handovers()
        return self._handovers

    def _find_handovers(self) -> dict[int, tuple[int, ...]]:
        if (rebalancing := self.topology.rebalancing) is None or not rebalancing.is_under_way:
            return {}
        moving, span = moving_buckets(self.static_map, rebalancing.low, rebalancing.high), rebalancing.span
        low, high = self.static_map.owners(rebalancing.low), self.static_map.owners(rebalancing.high)
        reach = max(rebalancing.batch, largest_batch(len(moving)))
        first = max(0, rebalancing.moved - reach)
        near = moving[first : rebalancing.moved + reach]  # on both sides, since the move may have turned
        found: dict[int, tuple[int, ...]] = {}
        for at, (bucket, *pair) in enumerate(np.stack([near, low[near], high[near]], axis=1).tolist(), first):
            owner, other = reversed(pair) if at < rebalancing.moved else pair
            found[bucket] = (owner, other, 0) if span.start <= at < span.stop else (owner, other)
        return found

    # ------------------------------------------------------------ nodes

    def storage_nodes(self, group: int) -> list[str]:
        """Return the names of a storage group's replicas, by replica number. Raises InvalidRequest."""
        self._check_storage_group(group)
        return list(self._storage_names[group])

    def storage_order(self, timeline: bytes) -> list[str]:
        """Return the names of the replicas of a timeline's storage group, in order of priority.

        Each order is equally frequent, so a crashed replica's load is spread evenly. Raises InvalidRequest.
        """
        names = self._storage_names[self.storage_group_of(_bucket(timeline))]
        return [names[replica] for replica in priority(timeline, len(names))]

    def first_storage_nodes(self, timelines: Sequence[bytes]) -> list[str]:
        """Return the name of each timeline's preferred replica. Raises InvalidRequest."""
        replicas = first_replicas(timelines, self.topology.storage_replicas)
        if self.topology.storage_groups == 1:
            names = self._storage_names[0]
            return [names[replica] for replica in replicas]
        groups = self.storage_groups(timelines)
        return [self._storage_names[group][replica] for group, replica in zip(groups, replicas, strict=True)]

    def cache_order(self, timeline: bytes) -> list[str]:
        """Return the names of the cache nodes of a timeline's group, in the order in which to try them.

        Each node is first for an equal share of the timelines. Adding or removing a node does not change the order
        of the others: only the timelines for which it comes first move. Raises InvalidRequest.
        """
        names = self._cache_names[self.storage_group_of(_bucket(timeline))]
        if len(names) <= 1:
            return list(names)
        slot = xxhash.xxh3_64_intdigest(timeline, seed=_CACHE_SEED) % _CACHE_SLOTS
        return [names[number] for number in _rendezvous(slot, len(names))]

    def by_first_cache_node(self, timelines: Sequence[bytes]) -> dict[str, Sequence[int]]:
        """Return the indices of timelines, ascending, by their preferred cache node.

        The cluster must have cache nodes. Raises InvalidRequest.
        """
        count, nodes, names = len(timelines), self.topology.cache_nodes, self._all_cache_names
        if len(names) == 1 and count:
            return {names[0]: range(count)}
        if count <= _SCALAR_BATCH:
            by_node: dict[str, list[int]] = {}
            for index, timeline in enumerate(timelines):
                by_node.setdefault(self.cache_order(timeline)[0], []).append(index)
            return dict(by_node)
        numbers = _first_cache_numbers(timelines, nodes) if nodes > 1 else np.zeros(count, np.uint16)
        if self.topology.storage_groups > 1:
            numbers += nodes * self._group_column(timelines)
        in_order = numbers.argsort(kind="stable").tolist()
        sizes = np.bincount(numbers).tolist()
        ends = accumulate(sizes)
        return {name: in_order[end - size : end] for name, size, end in zip(names, sizes, ends, strict=False) if size}

    def cold_order(self, bucket: int, window_start: int, named: int) -> list[str]:
        """Return the names of the cold nodes that hold a block of this bucket and window, in order of priority.

        `named`: the `cold_group` of its link. Raises InvalidRequest.
        """
        group = self.cold_group_with(bucket, named)
        order = cold_order(bucket, window_start, self.topology.cold_replicas)
        return [self.topology.cold_node(group, replica) for replica in order]

    # ------------------------------------------------------------ tables

    def policy(self, table: str) -> TablePolicy:
        """Return the policy of a table. Raises InvalidRequest, which lists the known tables."""
        policy = self.topology.policy(table)
        if policy is None:
            known = ", ".join(sorted(self.topology.tables)) or "none"
            raise InvalidRequest(f"table={table!r} is not configured; known tables: {known}")
        return policy

    def _check_storage_group(self, group: int) -> None:
        groups = self.topology.storage_groups
        if not 0 <= group < groups:
            raise InvalidRequest(f"group={group}: this cluster has storage groups 0 to {groups - 1}")

    def _checked(self, bucket: int) -> int:
        if not 0 <= bucket < self.topology.buckets:
            raise InvalidRequest(f"bucket={bucket}: this cluster has buckets 0 to {self.topology.buckets - 1}")
        return bucket


def _bucket(timeline: bytes) -> int:
    if len(timeline) < 4:
        raise InvalidRequest(f"{timeline!r} is not a timeline key")
    return bucket_of(timeline)


def _first_cache_numbers(timelines: Sequence[bytes], nodes: int) -> npt.NDArray[np.uint16]:
    """Return the number in its group of each timeline's preferred cache node: the first of `Routing.cache_order`."""
    hashes = np.fromiter(map(xxhash.xxh3_64_intdigest, timelines, repeat(_CACHE_SEED)), np.uint64, len(timelines))
    slots = hashes.view(np.int64) & (_CACHE_SLOTS - 1)
    known = _first_by_slot(nodes)
    numbers: npt.NDArray[np.uint16] = known.take(slots)
    if _UNKNOWN_BYTE in numbers.tobytes():  # far quicker than a comparison in NumPy, for so few
        new = slots[numbers == _UNKNOWN]
        known[new] = [_rendezvous(slot, nodes)[0] for slot in new.tolist()]
        numbers = known[slots]
    return numbers


@lru_cache(maxsize=4)
def _first_by_slot(nodes: int) -> npt.NDArray[np.uint16]:
    """Return a table of each slot's first node, filled as it is needed: to do that at once would hold up a call.

    Numbers of 16 bits keep it in the processor's cache, and NumPy sorts them in linear time.
    """
    return np.full(_CACHE_SLOTS, _UNKNOWN, np.uint16)


@lru_cache(maxsize=1 << 15)
def _rendezvous(slot: int, nodes: int) -> tuple[int, ...]:
    """Order `nodes` node numbers by decreasing weight for a slot (Thaler and Ravishankar 1998, highest random weight).

    A weight depends on slot and number only. Many timelines share a slot, so that there are few enough orders to cache
    them all.
    """
    weights = [(xxhash.xxh3_64_intdigest(slot.to_bytes(8, "little"), seed=n + 1), n) for n in range(nodes)]
    return tuple(n for _, n in sorted(weights, reverse=True))
