"""What the store should hold: for each timeline a dictionary of items for each version."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from typing import Any, NamedTuple

from timetier.cluster.model.keys import decode_token, split_item_key
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.model.timelines.heads import PART_BYTES, is_head
from timetier.cluster.operations.sink.settings import SinkSettings

LEAST, GREATEST = -(2**63), 2**63 - 1
DAY_S = 86_400
AHEAD_US = 300_000_000  # appends pass over what a caller has dated further ahead
START_S = 19_800 * DAY_S  # of the cluster's clock: 18 March 2024
BOUNDS = ("since", "after", "before")
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def _policy(per_second: int, *, retention_days: int = 0, **more: Any) -> TablePolicy:
    day = DAY_S * per_second
    return TablePolicy(per_second, cold_after=day, window=day, retention=retention_days * day, **more)


POLICIES = {
    "plain": _policy(1_000_000),
    "expiring": _policy(1_000, retention_days=10),
    "short": _policy(1, keep_last=20, has_times=False),
}
DEFAULT_POLICY = _policy(1_000_000_000)

Key = tuple[int, bytes]
"""Timestamp and id."""

Window = tuple[str, int]
"""A table, and a day since 1970."""

Owner = str | bytes | int


class Row(NamedTuple):
    """What an item has besides its key. `day`: on which it was written."""

    value: bytes
    version: int
    day: int


Items = dict[Key, Row]


@dataclass
class Timeline:
    """`states`: the items at each version, with expired ones; none of them ever changes. `days`: when each was written.

    `cold`: items that have sunk; `maybe_cold`: also those that a run may have missed, on a replica that lagged.
    The others are what a read may have to pass: `dead`: rows that single items have left behind; `unswept`: rows that
    maintenance has yet to remove; `spans`: deleted spans; `unread`: changes that a cached page may lack.
    `ahead`: whether a caller has dated an item ahead; None if that depends on the instant within its call.
    """

    states: dict[int, Items] = field(default_factory=lambda: {0: {}})
    days: Mapping[int, int] = field(default_factory=dict)
    ahead: Mapping[Key, bool | None] = field(default_factory=dict)
    cold: frozenset[Key] = frozenset()
    maybe_cold: frozenset[Key] = frozenset()
    dead: int = 0
    unswept: int = 0
    spans: int = 0
    unread: int = 0
    erased_at: int = -1  # the version of its last erasure
    deleted_at: int = 0  # the last version that has deleted anything, or tried to
    popped: tuple[tuple[int, int], ...] = ()  # day and parts of each value that a `pop` with a key may have to repeat

    @property
    def version(self) -> int:
        return next(reversed(self.states))

    @property
    def rows(self) -> Items:
        """The present items, with expired ones."""
        return self.states[self.version]


class Model:
    """All timelines by table and owner. `horizons`: by table, the timestamp below which items have expired.

    `policies`: those that were changed. `base`: above which versions go on since a restore.
    `now_us`: the store's clock. `began_us`: what it has shown when the last write began, or before.
    """

    def __init__(self, now_us: Callable[[], int]) -> None:
        self.now_us = now_us
        self.day = self.base = self.began_us = 0
        self.timelines: dict[tuple[str, bytes], Timeline] = defaultdict(Timeline)
        self.horizons: dict[str, int] = defaultdict(lambda: LEAST)
        self.policies: dict[str, TablePolicy] = {}
        self.windows: frozenset[Window] = frozenset()  # in which anything was written or deleted
        self.sunk_by_event_time: frozenset[Window] = frozenset()

    def copy(self) -> Model:
        """Return what a backup has."""
        copied = Model(self.now_us)
        copied.horizons.update(self.horizons)
        copied.windows, copied.sunk_by_event_time = self.windows, self.sunk_by_event_time
        for name, timeline in self.timelines.items():
            copied.timelines[name] = Timeline(**{**vars(timeline), "states": dict(timeline.states)})
        return copied

    def timeline(self, table: str, owner: Owner) -> Timeline:
        return self.timelines[table, raw(owner)]

    def items(self, table: str, owner: Owner, version: int = -1) -> Items:
        """Return the items that have not expired."""
        horizon, timeline = self.horizons[table], self.timeline(table, owner)
        rows = timeline.rows if version < 0 else timeline.states[version]
        return {key: row for key, row in rows.items() if key[0] >= horizon}

    def next_version(self, table: str, owner: Owner) -> int:
        return max(self.timeline(table, owner).version, self.base) + 1

    def keys(self, table: str, owner: Owner, after: Any = None, before: Any = None, since: Any = None) -> list[Key]:
        """Return the keys of a span, oldest first."""
        return sorted(filter(between(table, after, before, since), self.items(table, owner)))

    def parts(self, table: str, owner: Owner) -> int:
        """Return the number of parts that the items of a timeline need."""
        return parts_of(row.value for row in self.items(table, owner).values())

    def owners(self, table: str) -> list[bytes]:
        """Return the owners that have items."""
        return [owner for name, owner in list(self.timelines) if name == table and self.items(table, owner)]

    def midnight(self, table: str) -> int:
        """Return the timestamp at which the present day began."""
        return (START_S + self.day * DAY_S) * policy_of(table).per_second

    def policy(self, table: str) -> TablePolicy:
        return self.policies.get(table) or policy_of(table)

    def horizon_by_policy(self, table: str) -> int:
        """Return the horizon that the retention gives at the last midnight."""
        retention = self.policy(table).retention
        return self.midnight(table) - retention if retention else LEAST

    def takes_from(self, table: str, now_us: int) -> int:
        """Return the earliest timestamp that a write may have."""
        policy = self.policy(table)
        by_retention = now_us * policy.per_second // 1_000_000 - policy.retention if policy.retention else LEAST
        return max(by_retention, self.horizons[table])

    def is_ahead(self, table: str, key: Key) -> bool | None:
        """Return `Timeline.ahead` of an item that the last write has made."""
        if not policy_of(table).has_times or key[0] <= timestamp_at(table, self.began_us + AHEAD_US):
            return False
        return None if key[0] <= timestamp_at(table, self.now_us() + AHEAD_US) or key[1].endswith(b".c") else True

    def ahead(self, table: str, owner: Owner) -> list[tuple[Key, bool | None]]:
        """Return the items that have not expired, each with its `Timeline.ahead`."""
        ahead = self.timeline(table, owner).ahead
        return [(key, ahead[key]) for key in self.items(table, owner)]

    def followed(self, table: str, ahead: Iterable[tuple[Key, bool | None]]) -> tuple[int, int]:
        """Return the last timestamp that the last write has surely not passed over, and the last that it may not have.

        `ahead`: the items, each with its `Timeline.ahead`.
        """
        surely, maybe = timestamp_at(table, self.began_us), timestamp_at(table, self.now_us())
        for (timestamp, _), is_ahead in ahead:
            surely = max(surely, timestamp) if is_ahead is False else surely
            maybe = maybe if is_ahead else max(maybe, timestamp)
        return surely, maybe

    def counted(self, table: str, owner: Owner, span: Iterable[Key], added: Iterable[Key] = ()) -> tuple[int, int]:
        """Return how many items of a span, and added ones, `keep_last` counts at least and at most."""
        stored = self.ahead(table, owner)
        new = [(key, self.is_ahead(table, key)) for key in added]
        surely, maybe = self.followed(table, stored)[0], self.followed(table, stored + new)[1]
        keys = [(key, True) for key in span] + new
        least = sum(key[0] <= surely or is_ahead is False for key, is_ahead in keys)
        return least, sum(key[0] <= maybe for key, _ in keys)

    def lower_horizon(self, table: str, owners: list[bytes], horizon: int) -> None:
        """Lower a horizon. What had expired is gone from all versions, and each of the owners gets one more."""
        for (name, owner), timeline in list(self.timelines.items()):
            if name == table:
                timeline.states = {version: self.items(table, owner, version) for version in timeline.states}
                timeline.cold = timeline.cold.intersection(timeline.rows)
                timeline.maybe_cold = timeline.maybe_cold.intersection(timeline.rows)
        for owner in owners:
            self.renew(table, owner)
        self.horizons[table] = horizon

    def renew(self, table: str, owner: Owner) -> None:
        """Make a version that changes nothing."""
        deleted_at = self.timeline(table, owner).deleted_at
        self.write(table, owner, span=())
        self.timeline(table, owner).deleted_at = deleted_at

    def write(
        self,
        table: str,
        owner: Owner,
        puts: Mapping[Key, bytes] | None = None,
        *,
        deleted: Iterable[Key] = (),
        span: Iterable[Key] | None = None,
    ) -> int:
        """Make the next version, and return it. `deleted`: single items. `span`: items that are deleted as one."""
        timeline, puts, deleted = self.timeline(table, owner), puts or {}, set(deleted)
        version = self.next_version(table, owner)
        items = timeline.rows | {key: Row(value, version, self.day) for key, value in puts.items()}
        timeline.ahead = {**timeline.ahead, **{key: self.is_ahead(table, key) for key in puts}}
        timeline.dead += len(puts.keys() & timeline.rows.keys()) + 2 * len(deleted)
        assert all(key[0] >= self.horizons[table] for key in puts), "a write is acknowledged, and can't be read"
        timeline.days = {**timeline.days, version: self.day}
        timeline.unread += 1 + len(puts) + len(deleted)
        self.windows |= {(table, key[0] // policy_of(table).window) for key in (*puts, *deleted)}
        gone = deleted.union(span or ())
        if deleted or span is not None:
            timeline.deleted_at = version
        if span is not None:
            timeline.dead += len(gone & puts.keys())  # an appended item that goes at once is written as a deletion
            timeline.spans += 1
            timeline.unswept += len(gone - timeline.cold)
        timeline.states[version] = {key: row for key, row in items.items() if key not in gone}
        timeline.cold = timeline.cold.difference(gone, puts)
        timeline.maybe_cold = timeline.maybe_cold.difference(gone, puts)
        return timeline.version

    def write_nothing(self, table: str, owner: Owner) -> int:
        """Make the version of a call with an idempotency key that finds nothing to change, and return it."""
        self.timeline(table, owner).dead += 2
        return self.write(table, owner)

    def sink(self, table: str, before: int | None, *, is_sure: bool) -> None:
        """Run the sink at the last midnight: by event time, or with None by the table's standing rule."""
        policy = self.policy(table)
        self.horizons[table] = max(self.horizons[table], self.horizon_by_policy(table))
        day = self.day - 1 if before is None else math.inf
        end = min(GREATEST, self.midnight(table) - policy.cold_after if before is None else before)
        if before is not None:
            self.sunk_by_event_time |= {one for one in self.windows if one[0] == table and one[1] * policy.window < end}
        merged = self._merged_windows(table, min(end, self.midnight(table) - policy.cold_after))
        for (name, owner), timeline in list(self.timelines.items()):
            if name != table:
                continue
            items = self.items(table, owner)
            if policy.keep_last and (surplus := self.counted(table, owner, items)[1] - policy.keep_last) > 0:
                self.write(table, owner, span=sorted(items)[:surplus])
                items = self.items(table, owner)
            timeline.unswept += len(timeline.rows) - len(items)
            old = {key for key, row in items.items() if LEAST < key[0] < end and row.day < day}
            timeline.unswept += len(old - timeline.cold)
            timeline.maybe_cold |= old
            timeline.maybe_cold |= {key for key in items if key[0] > LEAST and key[0] // policy.window in merged}
            if is_sure:
                timeline.cold |= old

    def _merged_windows(self, table: str, end: int) -> set[int]:
        """Return the days that a merge before `end` may join with one that was sunk by event time.

        It keeps the latest cut-off for write times of its windows, so it takes even the newest items.
        """
        merged = set[int]()
        for length in SinkSettings().merge_windows:
            for number in {day // length for name, day in self.sunk_by_event_time if name == table}:
                days = [day for name, day in self.windows if name == table and day // length == number]
                if len(days) > 1 and (number + 1) * length * policy_of(table).window <= end:
                    merged.update(range(min(days), max(days) + 1))
        return merged


def parts_of(values: Iterable[bytes]) -> int:
    """Return the number of parts that the large ones of some values take."""
    return sum(-(-len(value) // PART_BYTES) for value in values if len(value) > PART_BYTES or is_head(value))


def policy_of(table: str) -> TablePolicy:
    return POLICIES.get(table, DEFAULT_POLICY)


def timestamp_at(table: str, time_us: int) -> int:
    return time_us * policy_of(table).per_second // 1_000_000


def raw(name: object) -> bytes:
    return name if isinstance(name, bytes) else str(name).encode()


def instant(table: str, time: int | datetime | str) -> int | Fraction:
    """Return a timestamp, a datetime or an ISO date in the table's unit."""
    if isinstance(time, str):
        time = datetime.fromisoformat(time)
        time = time if time.tzinfo else time.replace(tzinfo=UTC)
    if isinstance(time, datetime):
        return Fraction((time - EPOCH) // timedelta(microseconds=1) * policy_of(table).per_second, 1_000_000)
    return time


def place(table: str, bound: Any) -> tuple[Any, ...]:
    """Return a bound as a key, or as an instant alone."""
    if isinstance(bound, tuple):
        return bound.timestamp, bound.id  # type: ignore[attr-defined]
    if isinstance(bound, str) and not (bound[:4].isdigit() and bound[4:5] == "-"):
        return split_item_key(decode_token(bound))
    return (instant(table, bound),)


def is_bare_date(time: Any) -> bool:
    return isinstance(time, str) and len(time) == len("2024-01-15") and time.count("-") == 2


def between(table: str, after: Any, before: Any, since: Any = None) -> Callable[[Key], bool]:
    """Return whether a key is within the bounds, of which `since` is inclusive, and a bare date as `after`."""
    if is_bare_date(after):
        later, within = between(table, None, None, after), between(table, None, before, since)
        return lambda key: later(key) and within(key)
    first = (-math.inf,) if since is None else place(table, since)
    low = (-math.inf,) if after is None else place(table, after)
    high = (math.inf,) if before is None else place(table, before)
    return lambda key: first <= key[: len(first)] and low < key[: len(low)] and key[: len(high)] < high
