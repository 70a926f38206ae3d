"""Which node of a group is slow, judged against its peers, and when to take it back (*pure*).

A *round* pings all nodes of the group at once. The *delay* of a node is the time of its ping, which shows a slow link
or a lack of processors, plus the delay of its disk, which it reports. All callers see about the same delays, so they
move to the same next replica.

A node is slow if its delay is several times that of *each* peer. So at most one is, and none if all are slow. Callers
leave it within a second, and return slowly: after a hold that grows with each relapse, and then timeline by timeline.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence

from ....base.node_names import NodeName, in_tiers, tier_of
from ....model.messages import Pong
from ....model.placement.topology import Topology

FACTOR = 4.0
# By how much more a node must be slower: moving a timeline's writes is cheap, losing cached pages is not, and
# the seeks of cheap disks take long anyway.
MARGINS_S = {"storage": 0.01, "cache": 0.02, "cold": 0.05}
STAYS_SLOW = 2.0  # a slow node's delay counts so many times, or one near the limit would come and go
BUSY_S = 0.04  # of a busy node's disk delay, this may be a wait for its interpreter
ROUNDS = 16  # that a verdict rests on
ROUNDS_VALID_S = 30.0
LEAST_ROUNDS, LEAST_SPAN_S = 3, 0.5  # so many must show the node slow, over this time: a hiccup is no reason to move
HOLD_S, LONGEST_HOLD_S, RELAPSE_FACTOR = 2.0, 60.0, 4.0
RELAPSE_WITHIN_S = 120.0
RETURN_S = 4.0  # in which a node gets its timelines back

Delays = Mapping[str, float]


def group_of(node: str, topology: Topology) -> tuple[str, ...]:
    """Return the nodes that are pinged to judge a node, with itself; none if it has no peers or has left."""
    tier, group, _ = NodeName.parse(node)
    if tier == "cold":
        nodes = topology.cold_nodes(group) if group in topology.all_cold_groups else []
    elif group >= topology.storage_groups:
        nodes = []
    else:
        nodes = [topology.storage_node(group, replica) for replica in range(topology.storage_replicas)]
        if tier == "cache":  # storage nodes serve reads too, and are the measure for fewer than three cache nodes
            caches = [topology.cache_node(group, one) for one in range(topology.cache_nodes)]
            nodes = caches if len(caches) > 2 else caches + nodes
    return tuple(nodes) if node in nodes and len(nodes) > 1 else ()


def delay_s(pong: Pong, ping_s: float) -> float:
    """Return the delay of a node. A queue at a busy one does not count: its load would only move to the next."""
    disk_s = pong.disk_us / 1e6
    return max(0.0, disk_s - BUSY_S) if pong.is_busy else ping_s + disk_s


class GroupSpeeds:
    """The recent rounds of one group, and the verdict. Only nodes of the first one's tier are judged.

    `slow`: the node that is avoided, or "". `returned`: the share of its timelines that it has got back.
    """

    def __init__(self, nodes: Sequence[str]) -> None:
        self.slow = ""
        self.returned = 0.0
        tier = tier_of(nodes[0])
        self._judged = in_tiers(nodes, tier)
        self._margin_s = MARGINS_S[tier]
        self._rounds: deque[tuple[float, Delays]] = deque(maxlen=ROUNDS)
        self._last_slow, self._found_at = "", -math.inf  # of the last round that has found a node slow
        self._hold_s = HOLD_S

    @property
    def is_in_doubt(self) -> bool:
        """Whether a node that has some of its timelines was slow in a recent round, so that more should follow."""
        serving = [node for node in self._judged if node != self.slow or self.returned]
        return any(self._is_slow(node, delays) for _, delays in self._rounds for node in serving)

    def note(self, now: float, delays: Delays) -> bool:
        """Record a round in which all nodes have responded. Return whether it takes timelines from a node."""
        while self._rounds and self._rounds[0][0] < now - ROUNDS_VALID_S:
            self._rounds.popleft()
        self._rounds.append((now, delays))
        found = next(filter(self._has_been_slow, self._judged), "")
        if not found:
            self.returned = max(0.0, (now - self._found_at - self._hold_s) / RETURN_S)
            if self.returned >= 1:
                self.slow, self.returned = "", 0.0
            return False
        is_news = found != self.slow or self.returned > 0
        if is_news:
            is_relapse = found == self._last_slow and now < self._found_at + self._hold_s + RELAPSE_WITHIN_S
            self._hold_s = min(RELAPSE_FACTOR * self._hold_s, LONGEST_HOLD_S) if is_relapse else HOLD_S
        self.slow = self._last_slow = found
        self.returned, self._found_at = 0.0, now
        return is_news

    def _has_been_slow(self, node: str) -> bool:
        times = [at for at, delays in self._rounds if self._is_slow(node, delays)]
        if len(times) < LEAST_ROUNDS or times[-1] - times[0] < LEAST_SPAN_S:
            return False
        rounds = [delays for _, delays in self._rounds]
        return self._is_slow(node, {one: sum(delays[one] for delays in rounds) / len(rounds) for one in rounds[0]})

    def _is_slow(self, node: str, delays: Delays) -> bool:
        own_s = delays[node] * (STAYS_SLOW if node == self.slow else 1)
        return own_s > FACTOR * max(delay for peer, delay in delays.items() if peer != node) + self._margin_s
