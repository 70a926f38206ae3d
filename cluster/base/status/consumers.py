"""How far the consumer groups are behind."""

from collections.abc import Callable
from typing import NotRequired, TypedDict

LAG_ALARM_S = 600.0
LOSS_ALARM_S = 86_400.0  # for how long lost changes are an alarm, once the group has had its gaps


class FailingOwner(TypedDict):
    """An owner whose work has failed."""

    owner: str  # with escapes for bytes that are not UTF-8
    failures: int  # in a row


class HeldOwner(TypedDict):
    """An owner whose work a worker has held for longer than `takeover_s`, or has died with."""

    owner: str  # likewise
    held_s: float


class GroupLag(TypedDict):
    """One group."""

    table: str
    group: str
    workers: int  # that have renewed their lease within their `takeover_s`
    owners: int  # that are behind
    versions: int  # that wait, over all owners
    lag_s: float  # for how long the oldest of them has waited; only a lower bound if it is `unknown`
    is_exact: bool  # False if the counts are lower bounds
    lost_owners: int  # for which it has lost changes since it was created or reset
    gap_owners: int  # those of them that have yet to get gaps in their place
    lost_s: float  # if there are none of these, how long ago the last loss was seen
    failing: int  # owners whose last work has failed
    failing_owners: list[FailingOwner]  # those with the most failures
    held_owners: list[HeldOwner]  # those held for longest
    unknown: str  # why the lag is not known, "" if it is
    unknown_s: NotRequired[float]  # for how long the Router has not known it


def unmeasured(table: str, group: str) -> GroupLag:
    """Return the figures of a group before anything is counted."""
    return GroupLag(
        table=table,
        group=group,
        workers=0,
        owners=0,
        versions=0,
        lag_s=0.0,
        is_exact=False,
        lost_owners=0,
        gap_owners=0,
        lost_s=0.0,
        failing=0,
        failing_owners=[],
        held_owners=[],
        unknown="",
    )


def lag_text(lag: GroupLag, duration: Callable[[float], str]) -> str:
    """Return a lag for people. `duration`: formats seconds."""
    if lag["unknown"]:
        return f"unknown, at least {duration(lag['lag_s'])}" if lag["lag_s"] else "unknown"
    return duration(lag["lag_s"]) if lag["owners"] else "none"
