"""Finds the writes that no read would return, so that they are refused and not acknowledged (*pure*).

An item is too old if it is older than its table's retention, by the time that deletions use, or if it lies below the
horizon of its bucket. While a horizon is being lowered, its hold counts in its place: a peer may still go by the old
one, and readers go by the greatest that they hear of (`catalog/horizon_lowering.py`).

A replica may lack a horizon that was chosen. So it leaves an item to the other replicas if that lies below a horizon
that it has accepted, or that a peer has told of (`storage/peer_horizons.py`), or if it is older than a retention that
has ended since a peer was last heard. After a start it can't know which retentions have ended, so until it has heard a
peer it leaves all such items to them.

As in `time_bounds.py`, this holds only for the times that callers give to puts and appends.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence

from ....errors import TimeTierError
from ....model.blocks.link import decode_horizon, horizon_key
from ....model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, bucket_of, system_timeline, timestamp_floor
from ....model.messages import APPEND, CLOCK_TOLERANCE_US, EXPIRED, PUT, UNAVAILABLE, Horizons, Write
from ....model.placement.topology import TablePolicy, Topology
from ..state.core import Core
from ..state.expiry import Settle
from ..state.link_index import LinkIndex
from ..state.rows import decode_row, row_key
from .appends import TIMESTAMP_BYTES
from .time_bounds import OutOfBounds

_ASK_ANOTHER = OutOfBounds(UNAVAILABLE, 0)
_MOST_EARLIER = 16


class ExpiredWrites:
    """Judges the writes that one replica is sent. `needs_peer`: it waits to `hear` one that has the same horizons.

    `has_heard_none`: it has not heard any peer since it began to judge.
    """

    def __init__(self, core: Core, links: LinkIndex, settle: Settle) -> None:
        self.needs_peer = self.has_heard_none = False
        self._core = core
        self._links = links
        self._settle = settle
        self._topology: Topology | None = None  # while nothing is refused
        self._has_retention = False
        self._earlier: deque[Topology] = deque(maxlen=_MOST_EARLIER)  # with other policies, since a peer was heard
        self._of_peer: dict[bytes, int] = {}  # by table, its highest horizon

    def update(self, topology: Topology) -> None:
        """Take the current policies of the tables."""
        before, self._topology = self._topology, topology
        if before is not None and (before.tables, before.default_table) == (topology.tables, topology.default_table):
            return
        self.needs_peer = bool(self._core.peers)
        if before is None:
            self.has_heard_none = self.needs_peer
        elif self.needs_peer:
            self._earlier.append(before)
        policies = [*topology.tables.values(), topology.default_table]
        self._has_retention = any(policy and policy.retention for policy in policies)

    def hear(self, peer: Horizons) -> None:
        """Take the horizons of a peer, which was asked after the last `update`."""
        self.needs_peer = peer.horizon_hash != self._core.summaries.horizon_hash
        self._of_peer = peer.highest if self.needs_peer else {}
        self._earlier.clear()
        self.has_heard_none = False

    def refusals(self, message: Write, lows: Sequence[int], now_us: int, now: float) -> dict[int, OutOfBounds]:
        """Return the requests with an item that is too old, by index. `lows`: where the items of each begin.

        `now_us`: the time for writes.
        """
        summaries = self._core.summaries
        is_idle = not (self._has_retention or self.needs_peer or summaries.moving or summaries.highest())
        if self._topology is None or is_idle or not (suspects := self._suspects(message, lows, now_us)):
            return {}
        found, deletion_time_us = {}, self._core.deletion_time_us()
        for index in suspects:
            times = [
                int.from_bytes(message.keys[at][:TIMESTAMP_BYTES], "big") + MIN_TIMESTAMP
                for at in range(lows[index], lows[index + 1])
                if message.kinds[at] in (PUT, APPEND) and len(message.keys[at]) >= TIMESTAMP_BYTES
            ]
            if times and (table := _table_in(timeline := message.timelines[index])):
                policy = None if message.any_time else self._policy_of(table)
                limit = MIN_TIMESTAMP if policy is None else policy.expired_before(deletion_time_us)
                if refusal := self._judge(bucket_of(timeline), table, min(times), limit, now):
                    found[index] = refusal
                elif min(times) < self._may_be_missed(table, deletion_time_us):
                    found[index] = _ASK_ANOTHER
        return found

    def _suspects(self, message: Write, lows: Sequence[int], now_us: int) -> set[int]:
        """Return the requests that may be too old. One comparison for each item clears nearly all of them."""
        summaries, bound = self._core.summaries, MIN_TIMESTAMP
        for table in {timeline[5 : 5 + timeline[4]] for timeline in message.timelines if len(timeline) > 5}:
            bound = max(bound, summaries.highest().get(table, bound), self._may_be_missed(table, now_us))
            if (policy := self._policy_of(table)) and policy.retention:
                bound = max(bound, (now_us + CLOCK_TOLERANCE_US) * policy.per_second // 1_000_000 - policy.retention)
        found = set()
        if bound > MIN_TIMESTAMP:
            floor = timestamp_floor(bound)
            old = [at for at, key in enumerate(message.keys) if key < floor and len(key) >= TIMESTAMP_BYTES]
            found = {bisect_right(lows, at) - 1 for at in old}
        if moving := summaries.moving:  # their horizons may be above the bound
            found.update(at for at, key in enumerate(message.timelines) if int.from_bytes(key[:4], "big") in moving)
        return found

    def _judge(self, bucket: int, table: bytes, timestamp: int, limit: int, now: float) -> OutOfBounds | None:
        """Return why an item is refused, if it is. `limit`: the earliest timestamp that the retention allows."""
        core = self._core
        if bucket not in core.owned:
            return None  # `Intake` refuses it
        try:
            limit = max(limit, self._links.summary(bucket, table).horizon, core.summaries.hold(bucket, table))
            if timestamp < limit:
                return OutOfBounds(EXPIRED, limit)
            if not core.summaries.in_doubt(bucket, table):
                return None
            system = core.timelines.of(system_timeline(bucket))
            row = core.engine.get(row_key(system.key, horizon_key(table), system.chosen + 1))
        except TimeTierError:  # the bucket's links can't be read
            return _ASK_ANOTHER
        _, kind, value = decode_row(row or b"")
        if kind != PUT or timestamp >= decode_horizon(value):
            return None
        if core.summaries.doubted(bucket, now):
            self._settle(system, now)
        return _ASK_ANOTHER  # it has accepted a horizon that would hide the item, and that may have been chosen

    def _may_be_missed(self, table: bytes, now_us: int) -> int:
        """Return how high a horizon can be that this replica lacks, and that the table's retention does not explain."""
        if not self.needs_peer:
            return MIN_TIMESTAMP
        if self.has_heard_none:
            return MAX_TIMESTAMP
        policies = filter(None, [topology.policy(table.decode(errors="replace")) for topology in self._earlier])
        return max([self._of_peer.get(table, MIN_TIMESTAMP), *(policy.expired_before(now_us) for policy in policies)])

    def _policy_of(self, table: bytes) -> TablePolicy | None:
        return self._topology.policy(table.decode(errors="replace")) if table and self._topology else None


def _table_in(timeline: bytes) -> bytes:
    """Return b"" for a system timeline, and for most invalid keys, which `Intake` refuses."""
    return timeline[5 : 5 + timeline[4]] if len(timeline) > 5 else b""
