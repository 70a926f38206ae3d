"""The times that a table takes: in its unit, and within its `max_ahead` and `max_behind` from now (*pure*).

The bounds hold for the times that callers give to puts and appends. A time that the store chooses is never refused, and
neither is a deletion: it is the way to remove an item from before the bound was set.

The unit is checked here because a client may not know yet that it has changed, or may have converted its times before.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ....errors import InvalidRequest
from ....model.keys import MIN_TIMESTAMP, table_in
from ....model.messages import APPEND, PUT, TOO_FAR_AHEAD, TOO_FAR_BEHIND, UNIT_CHANGED, Write
from ....model.placement.topology import TablePolicy, Topology
from .appends import TIMESTAMP_BYTES, UNIT_BYTES


class OutOfBounds(NamedTuple):
    """Why a request is refused. `limit`: the latest timestamp that its table takes now, the earliest, or its unit."""

    outcome: int
    limit: int


class TimeBounds:
    """The bounds of all tables of a topology."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        policies = [*topology.tables.values(), topology.default_table]
        self._has_any = any(policy and (policy.max_ahead or policy.max_behind) for policy in policies)

    def refusals(self, message: Write, lows: Sequence[int], now_us: int) -> dict[int, OutOfBounds]:
        """Return the requests with a time out of bounds, by index. `lows`: where the items of each request begin."""
        found = self._in_other_unit(message, lows)
        if not self._has_any or message.any_time:
            return found
        for index, timeline in enumerate(message.timelines):
            policy = self._policy_of(timeline)
            if index in found or policy is None or not (policy.max_ahead or policy.max_behind):
                continue
            earliest, latest = policy.time_bounds(now_us)
            for item in range(lows[index], lows[index + 1]):
                key = message.keys[item]
                if message.kinds[item] not in (PUT, APPEND) or len(key) < TIMESTAMP_BYTES:
                    continue
                timestamp = int.from_bytes(key[:TIMESTAMP_BYTES], "big") + MIN_TIMESTAMP
                if timestamp > latest:
                    found[index] = OutOfBounds(TOO_FAR_AHEAD, latest)
                elif timestamp < earliest:
                    found[index] = OutOfBounds(TOO_FAR_BEHIND, earliest)
        return found

    def _in_other_unit(self, message: Write, lows: Sequence[int]) -> dict[int, OutOfBounds]:
        """Of a sender that names no units, only appends without a time show theirs."""
        topology, found = self._topology, dict[int, OutOfBounds]()
        for table, per_second in message.units:
            if (policy := topology.policy(table)) is not None and policy.per_second != per_second:
                refusal, name = OutOfBounds(UNIT_CHANGED, policy.per_second), table.encode()
                found |= {at: refusal for at, timeline in enumerate(message.timelines) if _table_of(timeline) == name}
        if message.units or message.epoch > topology.epoch or APPEND not in message.kinds:
            return found
        for at, timeline in enumerate(message.timelines):
            for key in message.keys[lows[at] : lows[at + 1]]:
                policy = self._policy_of(timeline) if len(key) == UNIT_BYTES else None
                if policy is not None and int.from_bytes(key, "big") != policy.per_second:
                    found[at] = OutOfBounds(UNIT_CHANGED, policy.per_second)
        return found

    def _policy_of(self, timeline: bytes) -> TablePolicy | None:
        """Return None for the store's own timelines."""
        table = _table_of(timeline)
        return self._topology.policy(table.decode(errors="replace")) if table else None


def _table_of(timeline: bytes) -> bytes:
    """Return b"" for an invalid key, which `Intake` refuses."""
    try:
        return table_in(timeline)
    except InvalidRequest:
        return b""
