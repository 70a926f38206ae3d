"""Reads a storage group without a majority from the one replica that is left. *Pure* (scripts, see `effects.py`).

The survivor decides nothing: it sends what it has, accepted entries included, since these may have been acknowledged.
That is safe because a restore makes a new cluster, where no cache, watch or returning replica meets a version twice.

A move of buckets stops when a group fails, and may leave some that no group serves. They are read from one replica of
the group that has their rows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ....base.support.majority import majority_of
from ....errors import Unavailable
from ....infra.scripting.bucket_ownership import ServedBuckets
from ....infra.scripting.effects import Call, Script, Sleep, reason_of
from ....infra.scripting.replicas import Query, ask_any
from ....infra.scripting.view import View
from ....model.keys import bucket_of, bucket_prefix, is_system
from ....model.messages import AskSurvivor, Dumped, DumpSurvivor, FileList, Files, Message, Survivor, unpack_i64
from ....model.placement.rebalancing import moving_buckets, owners_during
from ....model.placement.routing import Routing
from ....model.placement.topology import Topology
from ...sink.settings import SinkSettings
from ..archive.dump import CutLost, DumpPage, DumpPosition, page_of
from ..archive.open_jumps import with_jump

_ATTEMPTS = 3
_DUMP_ATTEMPTS = 7  # their pauses outlast the seconds for which a replica doubts the first damage that it meets
_PAUSE_S = 1.0  # as long as a replica that starts waits for its second peer


class LoneReplica(NamedTuple):
    """A replica, and which buckets are read from it alone."""

    group: int
    node: str
    buckets: ServedBuckets


class Survey(NamedTuple):
    """What is left of a cluster. `expected_us`: the times that replicas expect whose clocks have jumped."""

    lone: Sequence[LoneReplica] = ()
    absent_cold_nodes: frozenset[str] = frozenset()
    expected_us: Sequence[int] = ()


def with_survivors_hint(error: Unavailable, topology: Topology) -> Unavailable:
    """Return the error of an ordinary backup that can't read a storage group."""
    if topology.storage_replicas == 1:
        return error
    return Unavailable(
        f"{error.message}; if two replicas of a storage group are lost for good, run `timetier backup --from-survivors`"
    )


def survey(view: View, settings: SinkSettings) -> Script[Survey]:
    """Find the survivors. Raises Unavailable if a group with buckets has none."""
    topology = view.routing.topology
    storage = [node for group in range(topology.storage_groups) for node in view.routing.storage_nodes(group)]
    on_disks = [group for group in topology.all_cold_groups if topology.prefix_of(group) is None]
    cold = [node for group in on_disks for node in topology.cold_nodes(group)]
    queries: dict[str, Message] = {**dict.fromkeys(storage, AskSurvivor()), **dict.fromkeys(cold, FileList("~"))}
    replicas: dict[str, Survivor] = {}
    reasons: dict[str, str] = {}
    for attempt in range(_ATTEMPTS):
        if attempt:
            yield Sleep(_PAUSE_S)
        answers = yield [Call(node, query, settings.call_timeout_s) for node, query in queries.items()]
        for node, answer in zip(list(queries), answers, strict=True):
            if isinstance(answer, Survivor):
                replicas[node] = answer
            elif not isinstance(answer, Files):
                reasons[node] = reason_of(answer)
            if isinstance(answer, Files) or (isinstance(answer, Survivor) and answer.votes):
                del queries[node]
        if not queries:
            break
    jumped = [one.clock.expected_us for one in replicas.values() if one.clock.jump_us > 0]
    return Survey(_lone_replicas(view.routing, replicas, reasons), frozenset(cold).intersection(queries), jumped)


def _lone_replicas(routing: Routing, replicas: Mapping[str, Survivor], reasons: Mapping[str, str]) -> list[LoneReplica]:
    topology, static_map = routing.topology, routing.static_map
    groups = [routing.storage_nodes(group) for group in range(topology.storage_groups)]
    left = [[node for node in nodes if node in replicas] for nodes in groups]
    lacks = {node: (len(replica.missing), replica.is_damaged) for node, replica in replicas.items()}
    best = [min(nodes, key=lacks.__getitem__, default="") for nodes in left]
    voters = [sum(replicas[node].votes and not any(lacks[node]) for node in nodes) for nodes in left]
    is_broken = np.array(voters) < majority_of(topology.storage_replicas)
    if not is_broken.any():
        return []
    sources = routing.storage_owners(0, topology.buckets).copy()
    is_lone = is_broken[sources]
    if states := [
        one for one in (topology.rebalancing, *(replica.rebalancing for replica in replicas.values())) if one
    ]:
        rebalancing = max(states, key=lambda state: state.version)
        published, sources = sources, owners_during(static_map, rebalancing).copy()
        is_lone = is_broken[sources] | (sources != published)
        if rebalancing.sealed:
            is_lone[moving_buckets(static_map, rebalancing.low, rebalancing.high)[rebalancing.span]] = True
        low, high = static_map.owners(rebalancing.low), static_map.owners(rebalancing.high)
        for group, node in enumerate(best):
            # The former group keeps a bucket's rows until all replicas of the new one have copied them.
            for bucket in replicas[node].missing if node and is_broken[group] else ():
                former = low[bucket] if high[bucket] == group else high[bucket]
                if sources[bucket] == group and former < len(groups):
                    sources[bucket] = former
    found = []
    for group in np.unique(sources[is_lone]).tolist():
        if not best[group]:
            why = "; ".join(f"{node}: {reasons[node]}" for node in groups[group])
            raise Unavailable(
                f"no replica of storage group {group} can be read ({why}): start one that has its data folder with "
                "this release, or restore an earlier backup"
            )
        found.append(LoneReplica(group, best[group], is_lone & (sources == group)))
    return found


class LoneDump:
    """Reads one replica, page by page, in the place of a `CutDump`. `unreadable`: see `Dumped`.

    `follows_links`: False for internal timelines, which never sink.
    """

    def __init__(self, view: View, replica: LoneReplica, settings: SinkSettings, *, follows_links: bool = True) -> None:
        self.unreadable: set[bytes] = set()
        self.start = DumpPosition(bucket_prefix(int(replica.buckets.argmax())))
        self._view = view
        self._replica = replica
        self._settings = settings
        self._follows_links = follows_links
        self._links = -1, 0  # the last bucket, and the version of its links

    def page(self, position: DumpPosition, known: bytes | None = None) -> Script[DumpPage]:
        """Return the states from `position` on. Raises Unavailable, ProtocolError.

        Raises CutLost if a bucket has changed too much: the group still serves, since its replicas are only damaged.
        """
        view, node = self._view, self._replica.node
        query = DumpSurvivor(position.query(self._settings, known), skips_damage=True)
        timeouts = self._settings.timeouts._replace(attempts=_DUMP_ATTEMPTS)
        answer = yield from ask_any(view, [node], Query(query, Dumped, timeouts))
        self.unreadable.update(answer.unreadable)
        page, states = page_of(answer, position), []
        for state, version in zip(page.states, unpack_i64(answer.systems), strict=True):
            if self._replica.buckets[bucket := bucket_of(state.timeline)]:
                if self._links[0] != bucket:
                    self._links = bucket, version if is_system(state.timeline) else 0
                if (self._follows_links and self._links != (bucket, version)) or not answer.whole:
                    raise CutLost(f"bucket {bucket} has changed on {node} while it was read")
                states.append(with_jump(state))
        return page._replace(states=states)
