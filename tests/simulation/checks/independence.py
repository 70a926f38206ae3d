"""While one group stays down, the owners of the others are served, and calls for its own soon fail at once."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from timetier.cluster.errors import TimeTierError
from timetier.cluster.model.keys import timeline_hash
from timetier.cluster.model.placement.rebalancing import moving_buckets
from timetier.cluster.operations.sink.report import SinkReport

from ..histories.history import Operation, Refused
from ..plan import BUCKETS, TABLE, Plan, Shape, map_for

OTHERS_GO_ON = "a group that is down holds up no other"
LONGEST_CALL_S = 0.2
_KNOWN_AFTER = 3  # times the time-out: a client has waited for the group once by then, if it has called it at all
_BACK_WITHIN_S = 1.5


def check_sinks_go_on(plan: Plan, runs: Sequence[SinkReport], report: Callable[[str, str], None]) -> None:
    """Check the runs of a plan with `stays_down`, all but the first of which are made during the outage."""
    down, (before, *runs) = plan.shape.stays_down, runs
    number = int(re.findall(r"\d+", down)[0])
    if not any(run.rows for run in runs):
        report(OTHERS_GO_ON, f"nothing sinks while {down} is down: {[run.errors for run in runs]}")
    for run in runs:
        others = [error for error in run.errors if not re.search(f"(group |cold-|storage-){number}", error)]
        if others or (down.startswith("storage") and not run.errors):
            report(OTHERS_GO_ON, f"{run.run} does not name just {down}: {run.errors}")
    has_own_storage = plan.shape.groups == plan.shape.cold_groups
    if (down.startswith("cold") or has_own_storage) and not (
        runs[-1].erased_by_cold_group[str(1 - number)] > before.erased_before
    ):
        report(OTHERS_GO_ON, f"the other cold group is not erased: {runs[-1].erasure_waits_for}")


def check_error(shape: Shape, error: TimeTierError, report: Callable[[str, str], None]) -> None:
    """Check that an error in a plan with `group_down` blames no healthy group."""
    named = {error.fields.get("group"), *re.findall(r"(\w+ group \d+) is down", error.message)} - {None}
    if named - {shape.group_down}:
        report(OTHERS_GO_ON, f"only {shape.group_down} is down, but: {error}")


def _storage_groups_for(shape: Shape, owner: str) -> set[int]:
    """Return the groups that an owner needs during the outage, in which no further bucket is sealed."""
    static_map, bucket = map_for(shape.most_groups), timeline_hash(TABLE.encode(), owner.encode()) % BUCKETS
    last = int(static_map.owners(shape.most_groups)[bucket])
    if not shape.down_at_seal:
        return {last}
    moving, first = moving_buckets(static_map, 1, 3).tolist(), shape.down_at_seal - 1
    moved, sealed = moving[:first], moving[first : first + shape.sealed_together]
    return {last} if bucket in moved else {0, last} if bucket in sealed else {0}


def check_independence(
    plan: Plan, operations: Sequence[Operation], began_s: float, report: Callable[[str, str], None]
) -> None:
    """Check the operations of a plan with `group_down`. `began_s`: when the times of its faults begin."""
    tier, _, number = plan.shape.group_down.split()
    fault = next(one for one in plan.faults if one.node.startswith(tier))
    down_at, back_at = began_s + fault.at_s, began_s + fault.at_s + fault.lasts_s
    waited_until: dict[str, float] = {}  # by client: when its first call that had to wait for the group has ended
    for one in operations:
        took_s = (one.returned_at or one.called_at) - one.called_at
        has_failed = one.is_unknown or isinstance(one.result, Refused)
        is_exposed = int(number) in _storage_groups_for(plan.shape, one.timeline)
        if one.called_at > back_at + _BACK_WITHIN_S and has_failed:
            report(OTHERS_GO_ON, f"a call fails although {plan.shape.group_down} is back: {one}")
        elif has_failed and not is_exposed and tier == "storage":
            report(OTHERS_GO_ON, f"a call fails that does not need {plan.shape.group_down}: {one}")
        elif tier == "cold" and one.kind in ("put", "append") and (has_failed or took_s > LONGEST_CALL_S):
            report(OTHERS_GO_ON, f"a write waits for {plan.shape.group_down}: {one}")
        elif tier == "storage" and down_at < one.called_at < back_at:
            known_at = waited_until.get(one.client)
            if known_at is not None and one.called_at > known_at and took_s > LONGEST_CALL_S:
                report(OTHERS_GO_ON, f"a call takes {took_s:.2f} s although its client knows of the outage: {one}")
            elif known_at is None and has_failed:
                waited_until[one.client] = one.called_at + _KNOWN_AFTER * plan.shape.timeout_s
