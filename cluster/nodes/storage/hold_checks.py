"""Finds out which holds on old receipts have ended (`timelines/holds.py`), by strong reads in any storage group.

What can't be read stays held, and comes again with the replica's next sweep.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection

from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, Timeouts, outcome_of
from ...model.keys import bucket_of
from ...model.messages import OK, FoundItems, ReadItems
from ...model.placement.routing import Routing
from ...model.timelines.holds import Hold
from ...model.timelines.packed_items import Item
from ..replica.upkeep.old_receipts import OldReceipts
from .context import NodeContext

TASK = "holds of idempotency keys"
_TIMEOUT_S = 2.0
_READS_AT_ONCE = 1_000

_Address = tuple[bytes, bytes]  # timeline, item key


class HoldChecks:
    """The checks of one storage node, one at a time."""

    def __init__(self, node: NodeContext, wall_us: Callable[[], int]) -> None:
        self._node = node
        self._wall_us = wall_us

    def begin(self, sweeps: OldReceipts) -> None:
        """Check the receipts that a replica's sweep has left, unless a check is running."""
        if sweeps.held and TASK not in self._node.tasks.running.values():
            self._node.tasks.spawn(TASK, self._check(sweeps))

    async def _check(self, sweeps: OldReceipts) -> None:
        held, sweeps.held = sweeps.held, {}
        script = _read(self._node.routing, {at for holds in held.values() for hold in holds for at in _addresses(hold)})
        items = await self._node.drive(TASK, script)
        now_us = self._wall_us()
        for name, holds in held.items():
            ends = [_ended_us(hold, items, now_us) for hold in holds]
            if None not in ends:
                sweeps.released[name] = max(filter(None, ends), default=0)


def _addresses(hold: Hold) -> tuple[_Address, _Address]:
    return (hold.timeline, hold.position), (hold.timeline, hold.record)


def _ended_us(hold: Hold, items: dict[_Address, Item | None], now_us: int) -> int | None:
    position, record = _addresses(hold)
    return hold.ended_us(items[position], items[record], now_us) if position in items and record in items else None


def _read(routing: Routing, addresses: Collection[_Address]) -> Script[dict[_Address, Item | None]]:
    """Return those items that can be read; None for one that does not exist."""
    found: dict[_Address, Item | None] = {}
    by_group: defaultdict[int, list[_Address]] = defaultdict(list)
    for timeline, key in sorted(addresses):
        by_group[routing.storage_group_of(bucket_of(timeline))].append((timeline, key))
    for group, wanted in by_group.items():
        for node in routing.storage_nodes(group):
            for low in range(0, len(wanted), _READS_AT_ONCE):
                some = wanted[low : low + _READS_AT_ONCE]
                timelines, keys = map(list, zip(*some, strict=True))
                message = ReadItems(routing.topology.epoch, timelines, keys, int(_TIMEOUT_S * 1000), own=True)
                answer = yield from outcome_of(Query(message, FoundItems, Timeouts(_TIMEOUT_S)).ask(node))
                if not isinstance(answer, FoundItems):
                    break
                results = zip(some, answer.outcomes, answer.items, strict=True)
                found |= {address: item for address, outcome, item in results if outcome == OK}
            wanted = [address for address in wanted if address not in found]
    return found
