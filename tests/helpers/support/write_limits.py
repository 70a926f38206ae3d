"""The limits of time that a table puts on writes."""

from __future__ import annotations

from typing import Any

from timetier.cluster.access.requests.time_limits import TimeLimits, table_limits
from timetier.cluster.api.client.table import AsyncTable


def limits_of(table: AsyncTable[Any], now_us: int) -> TimeLimits:
    """Return the times that a write would take at an instant, by the table's policy and the store's token.

    A horizon that is still above the retention, soon after that was lengthened, is known to the replicas only.
    """
    policy = table.policy
    return TimeLimits(table.store.token_limits(policy.per_second, now_us) + table_limits(table.name, policy, now_us))
