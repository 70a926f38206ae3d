"""How far the consumer groups are behind."""

from typing import TypedDict

LAG_ALARM_S = 600.0


class FailingOwner(TypedDict):
    """An owner whose work has failed."""

    owner: str  # with escapes for bytes that are not UTF-8
    failures: int  # in a row


class GroupLag(TypedDict):
    """One group."""

    table: str
    group: str
    workers: int  # dead ones count until another worker has noticed
    owners: int  # that are behind
    versions: int  # that wait, over all owners
    lag_s: float  # for how long the oldest of them has waited, at least
    is_exact: bool  # False if the counts are lower bounds
    failing: int  # owners whose last work has failed
    failing_owners: list[FailingOwner]  # those with the most failures
