"""What has expired in the timelines of a watch.

The log has items until a replica deletes their rows, and the replica that tells an entry may not know yet of a horizon
that readers have seen. So where a table may have one, entries wait for a strong read of it, begun after they came.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..blocks.link import HORIZON_PREFIX, RECORDS_AT
from ..keys import MIN_TIMESTAMP, bucket_of, item_key, system_timeline
from ..view import View
from .following import Line
from .item_reads import ItemQueries
from .table_parts import TableStore


def may_expire(view: View, line: Line) -> bool:
    """Return whether a line's table may have a horizon. One stays when the table's retention is taken back."""
    if line.horizon != MIN_TIMESTAMP:
        return True
    policy = view.routing.topology.policy(line.table)
    return policy is None or policy.retention > 0


def waits_for_horizon(view: View, line: Line) -> bool:
    """Return whether the horizon has to be read before the next entry of a line is told."""
    return bool(line.entries) and line.entries[0].version > line.checked and may_expire(view, line)


async def read_horizons(store: TableStore, lines: Sequence[Line]) -> None:
    """Read the horizons of lines of one table, for the entries that they have now. Raises the error of the read."""
    positions = [line.position for line in lines]
    buckets = list({bucket_of(line.timeline): None for line in lines})
    key = item_key(RECORDS_AT, HORIZON_PREFIX + lines[0].table.encode())
    found = await store.read_all_items(ItemQueries(list(map(system_timeline, buckets)), [key] * len(buckets)))
    horizons = {
        bucket: MIN_TIMESTAMP if item is None else int.from_bytes(item.value, "little", signed=True)
        for bucket, item in zip(buckets, found.items, strict=True)
    }
    for line, position in zip(lines, positions, strict=True):
        line.learn(horizons[bucket_of(line.timeline)])
        line.checked = position
