"""A copy that a consumer group keeps by applying its changes: it loses what was deleted, and nothing else.

Also which changes have to come one by one, and that those which replicas keep for the group go in time.

A worker that was replaced may apply old changes late. So the check compares sets, not the order of their arrival.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from timetier.cluster.access.consumers.positions import RECORD
from timetier.cluster.access.consumers.sweeps import Sweep
from timetier.cluster.model.keys import item_key, split_item_key
from timetier.cluster.nodes.replica.state.row_kinds import KEPT, end_of

from ...helpers.support.copies import is_removed_by
from .truth import History

if TYPE_CHECKING:
    from ..world import World

ALL_CHANGES = "a group gets every change that has waited for it"
KEPT_TOO_LONG = "a change is kept no longer than erasure allows"
PURGES = "purges begun"
DELETIONS_ARRIVE = "a consumer's copy loses what was deleted, and nothing else"


def first_waiting(world: World, history: History, partition: History) -> int:
    """Return the version of an owner from which on all changes surely wait. `partition`: that with its position."""
    faults = {fault.kind for fault in world.plan.faults if fault.at_s <= world.loop.now}
    may_have_ended = world.plan.shape.changes_for_s or world.counters[PURGES] or faults & {"full disk", "set clock"}
    record = partition.items(partition.version).get(item_key(RECORD))
    if may_have_ended or world.plan.shape.has_bad_blocks or history.jump_to or record is None:
        return history.version + 1
    since_us, begun = partition.entries[record.version].written, partition.order.get(record.version, 0)
    # The clocks of two replicas differ, so an entry from before the record may have a later time.
    before = [
        at for at, entry in history.entries.items() if entry.written < since_us or history.order.get(at, begun) < begun
    ]
    return 1 + max(before, default=0)


def still_kept(world: World) -> str:
    """Return a replica that keeps changes, "" if there is none."""
    names = [name for name, node in world.nodes.items() if node.tier == "storage"]
    return next((name for name in names if (one := world.replica(name)) and one[1].peek_range(KEPT, end_of(KEPT))), "")


class ConsumerCopy:
    """What was handed out of one owner. `horizon`: returns the highest below which its items may have expired."""

    def __init__(self, horizon: Callable[[], int]) -> None:
        self._horizon = horizon
        self._puts: dict[bytes, int] = {}  # the highest version, by item key
        self._deletions: list[tuple[int, Any]] = []  # each with the version that was chosen by then

    def wrong_in(self, work: Any, history: History) -> str:
        """Note a piece of work. Return an item that it removes although that was not deleted, "" if there is none."""
        batch = work._delivery.batch
        for change in work.changes:
            if change.kind == "put":
                key = item_key(change.timestamp, change.id)
                self._puts[key] = max(change.version, self._puts.get(key, 0))
            else:
                self._deletions.append((history.version, change))
        if not (batch.sweep and batch.missed_deletions) or history.jump_to:
            return ""
        through = Sweep.decode(batch.sweep).through
        for key, row in history.items(history.version).items():
            place = split_item_key(key)
            for change in [change for change in batch.changes if is_removed_by(change, place)]:
                if change.kind == "clear":
                    last = change.version - 1
                else:  # one that has expired may go with a range that was deleted before it was written
                    last = batch.position if place[0] < self._horizon() else through
                if row.version <= last:
                    return f"{change} removes {place}"
        return ""

    def kept(self, history: History, position: int) -> str:
        """Return an item that the copy keeps although it was deleted up to a position, "" if there is none."""
        if history.jump_to:
            return ""
        for key, version in self._puts.items():
            place = split_item_key(key)
            if place[0] < self._horizon() or any(
                key in history.items(at) for at in range(position, history.version + 1)
            ):
                continue
            deleted = next(at for at in range(version, history.version + 1) if key not in history.items(at))
            if not any(at >= deleted and is_removed_by(change, place) for at, change in self._deletions):
                return f"{place} was deleted by version {deleted}, and no change has said so"
        return ""
