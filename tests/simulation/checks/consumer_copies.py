"""A copy that a consumer group keeps by applying its changes: it loses what was deleted, and nothing else.

A worker that was replaced may apply old changes late. So the check compares sets, not the order of their arrival.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from timetier.cluster.consumers.sweeps import Sweep
from timetier.cluster.keys import item_key, split_item_key

from ...helpers.support.copies import is_removed_by
from .truth import History

DELETIONS_ARRIVE = "a consumer's copy loses what was deleted, and nothing else"


class ConsumerCopy:
    """What was handed out of one owner. `horizon`: returns the highest below which its items may have expired."""

    def __init__(self, horizon: Callable[[], int]) -> None:
        self._horizon = horizon
        self._puts: dict[bytes, int] = {}  # the highest version, by item key
        self._deletions: list[tuple[int, Any]] = []  # each with the version that was chosen by then

    def wrong_in(self, work: Any, history: History) -> str:
        """Note a piece of work. Return an item that it removes although that was not deleted, "" if there is none."""
        portion = work._delivery.portion
        for change in work.changes:
            if change.kind == "put":
                key = item_key(change.timestamp, change.id)
                self._puts[key] = max(change.version, self._puts.get(key, 0))
            else:
                self._deletions.append((history.version, change))
        if not (portion.sweep and portion.missed_deletions) or history.jump_to:
            return ""
        through = Sweep.decode(portion.sweep).through
        for key, row in history.items(history.version).items():
            place = split_item_key(key)
            for change in [change for change in portion.changes if is_removed_by(change, place)]:
                if change.kind == "clear":
                    last = change.version - 1
                else:  # one that has expired may go with a range that was deleted before it was written
                    last = portion.position if place[0] < self._horizon() else through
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
