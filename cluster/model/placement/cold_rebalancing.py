"""Placement of cold blocks after the number of cold groups, or their store, was changed (*pure*).

Each link names the cold group that holds its blocks, so a block can move at any time. Readers follow the link, and a
new link is written only after all nodes of the new group have the blocks (`sink/block_moves.py`). The static map
determines where new blocks go and where existing blocks must move.
"""

from __future__ import annotations

from typing import Any

import msgspec

from ...base.status.scaling import BlockMoveStatus
from ...errors import InvalidRequest
from .rebalancing import checked_rate

BY_THE_MAP = -1  # marks a link that names no cold group: use the static map for the initial number of groups


class ColdRebalancing(msgspec.Struct, frozen=True):
    """A change of the number of cold groups, or a move to groups in another store.

    * `version`: number of this state; it grows with each step.
    * `first`: number of groups when the cluster was created. It places the blocks of links that name no group.
    * `before`: number of groups from which blocks move; `goal`: number of groups that all blocks move to, and that get
      all new ones. They are equal when no block is left to move.
    * `paused`: no block is to move.
    * `mb_per_s`: limit of copying, in MiB/s; 0: as configured for the sink.
    * `before_start`, `goal_start`: the number of the first of those groups. They differ in a move to another store;
      see `cold_placement.py`.
    """

    version: int
    first: int
    before: int
    goal: int
    paused: bool = False
    mb_per_s: float = 0.0
    before_start: int = 0
    goal_start: int = 0

    @property
    def is_under_way(self) -> bool:
        """Whether blocks remain to be moved, even if the move is paused."""
        return self.before_groups != self.goal_groups

    @property
    def before_groups(self) -> range:
        return range(self.before_start, self.before_start + self.before)

    @property
    def goal_groups(self) -> range:
        return range(self.goal_start, self.goal_start + self.goal)


def resized(
    last: ColdRebalancing | None, present: int, groups: int, mb_per_s: float, start: int | None = None
) -> ColdRebalancing:
    """Return the state in which all blocks move to `groups` cold groups. Raises InvalidRequest.

    `present` is the current number of groups, used only if `last` is None. `start` is the number of the first target
    group, by default the same as in `last`.
    """
    checked_rate(mb_per_s)
    last = last or ColdRebalancing(0, present, present, present)
    start = last.goal_start if start is None else start
    wanted = range(start, start + groups)
    if last.is_under_way:
        if wanted not in (last.before_groups, last.goal_groups):
            doing = f"changing from {last.before} to {last.goal} cold groups"
            if last.before_start != last.goal_start:
                doing = "moving its cold blocks to another store"
            raise InvalidRequest(f"the cluster is {doing}: wait until that is done, or turn it back")
        following = last if wanted == last.goal_groups else turned_back(last)
        return _next(following, paused=False, mb_per_s=mb_per_s or last.mb_per_s)
    if wanted == last.goal_groups:
        raise InvalidRequest(f"the cluster already has {groups} cold groups")
    return _next(last, goal=groups, goal_start=start, mb_per_s=mb_per_s, paused=False)


def paused(last: ColdRebalancing | None, pause: bool) -> ColdRebalancing:
    """Return the state with the move paused or resumed. Raises InvalidRequest if no move is in progress."""
    if last is None or not last.is_under_way:
        raise InvalidRequest("the number of cold groups is not changing")
    return _next(last, paused=pause)


def with_rate(last: ColdRebalancing | None, mb_per_s: float) -> ColdRebalancing:
    """Return the state with a new rate limit. Raises InvalidRequest if no move is in progress."""
    if last is None or not last.is_under_way:
        raise InvalidRequest("the number of cold groups is not changing")
    return _next(last, mb_per_s=checked_rate(mb_per_s))


def turned_back(last: ColdRebalancing | None) -> ColdRebalancing:
    """Return the state with the move reversed. Raises InvalidRequest if no move is in progress."""
    if last is None or not last.is_under_way:
        raise InvalidRequest("the number of cold groups is not changing")
    starts = {"before_start": last.goal_start, "goal_start": last.before_start}
    return _next(last, before=last.goal, goal=last.before, paused=False, **starts)


def finished(last: ColdRebalancing) -> ColdRebalancing:
    """Return the state in which all blocks have moved."""
    return _next(last, before=last.goal, before_start=last.goal_start)


def _next(last: ColdRebalancing, **changes: Any) -> ColdRebalancing:
    return msgspec.structs.replace(last, version=last.version + 1, **changes)


def describe_cold(rebalancing: ColdRebalancing) -> BlockMoveStatus:
    """Return a state of the change as a JSON object for users."""
    state = "done" if not rebalancing.is_under_way else "paused" if rebalancing.paused else "moving"
    return {
        "state": state,
        "cold_groups": rebalancing.goal,
        "from_groups": rebalancing.before,
        "max_mb_per_s": rebalancing.mb_per_s or None,
    }
