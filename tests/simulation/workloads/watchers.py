"""Processes that watch all timelines during a run, and check each change against what was chosen.

A watcher keeps a copy of each timeline, with its version. It is killed now and then; its successor resumes from
what it had kept.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest
from timetier.cluster.api.client.consumers import backlogs
from timetier.cluster.api.client.watches import subscriptions, watch
from timetier.cluster.errors import TimeTierError
from timetier.cluster.model.keys import MIN_TIMESTAMP, item_key, split_item_key, timeline_key
from timetier.cluster.model.messages import DELETE, ERASE, PUT, WIPE
from timetier.cluster.model.timelines.deleted_spans import NO_SPAN, bound_position, span_of
from timetier.cluster.model.timelines.fences import NO_ITEM_KEY, is_expiry
from timetier.cluster.nodes.replica.queries import watchers

from ..checks.truth import Entry
from ..environment.loop import Boot
from ..plan import BASE_US, BUCKETS, TABLE, stream
from ..world import World

GUARANTEE = "watchers get each change once, in order"
EXPIRED = "watchers get no expired items"
_Place = tuple[int, bytes]
Told = tuple[int, _Place | None, _Place | None, bytes]
"""Kind, item or beginning of a span, end of a span, value."""
KINDS = {"put": PUT, "delete": DELETE, "clear": WIPE, "clear_range": ERASE}


@dataclass
class _Copy:
    """A timeline as a watcher knows it. `entry`: the changes of an entry that is not complete yet.

    `told`: the items received so far in an incomplete restart; no two writes have the same value. `mark`: of `version`.
    """

    version: int = 0
    items: dict[bytes, bytes] = field(default_factory=dict)
    mark: int | str = 0
    entry: list[Told] = field(default_factory=list)
    restarts: bool = False
    told: set[tuple[bytes, bytes]] = field(default_factory=set)

    def apply(self, kind: str, key: bytes, value: bytes, end: _Place | None) -> None:
        if kind in ("restart", "clear"):
            self.items.clear()
        elif kind == "clear_range":
            high = None if end is None else item_key(*end)
            self.items = {item: kept for item, kept in self.items.items() if item < key or (high and item >= high)}
        elif kind == "put":
            self.items[key] = value
        else:
            self.items.pop(key, None)


class SimWatcher:
    """One watcher, over all its boots. `changes`, `restarts`: how many it has received."""

    def __init__(self, world: World, name: str, *, lifetime_s: float = 0.0) -> None:
        """`lifetime_s`: after about this time it is killed, and the next one goes on; 0: never."""
        self.changes = self.restarts = self.errors = 0
        self._world = world
        self._name = name
        self._lifetime_s = lifetime_s
        self._random: Random = stream(world.plan.seed, name)
        self._kept = {owner: _Copy() for owner in world.plan.shape.owners}
        self._boot: Boot | None = None
        self._watch: Any = None
        self._mark: Callable[[int], int | str] = int
        self._expired_at_start: dict[str, int] = {}  # by owner, the horizon when this boot began

    def begin(self) -> None:
        """Start the process."""
        world, random = self._world, Random(self._random.random())
        boot = self._boot = world.new_boot(self._name, random)
        copies = {owner: _Copy(copy.version, dict(copy.items), copy.mark) for owner, copy in self._kept.items()}
        world.loop.spawn(boot, self._follow(boot, random, copies))
        if self._lifetime_s:
            world.later(self._random.uniform(0.0, 2 * self._lifetime_s), self._again)

    def begin_at_expiry(self) -> None:
        """Start it as soon as an item has expired, while the logs still have that; else when the faults end."""
        world, histories = self._world, {owner: self._world.checks.truth.of(_timeline(owner)) for owner in self._kept}
        if world.loop.time() > world.plan.shape.duration_s or any(
            split_item_key(key)[0] < self._horizon(owner)
            for owner, history in histories.items()
            for key in history.items(history.version)
        ):
            self.begin()
        else:
            world.later(0.005, self.begin_at_expiry)

    def end(self) -> None:
        """Kill it for good."""
        self._lifetime_s = 0.0
        if self._boot is not None:
            self._world.end_boot(self._boot)

    def _again(self) -> None:
        if self._lifetime_s and self._boot is not None:
            self._world.trace.note(self._name, "is killed")
            self._world.end_boot(self._boot)
            self.begin()

    def behind(self) -> str:
        """Return what it has not received yet, "" if it is up to date."""
        for owner, copy in self._kept.items():
            chosen = self._world.checks.truth.of(_timeline(owner)).version
            reached = copy.version if self._watch is None else self._watch.versions.get(owner, copy.version)
            if copy.version != chosen and not (reached == chosen and self._all_expired(owner, copy.version, chosen)):
                return f"{self._name} has version {copy.version} of {owner}, not {chosen}"
        return ""

    async def _follow(self, boot: Boot, random: Random, copies: dict[str, _Copy]) -> None:
        table: Any = self._world.connect(boot, random).table(TABLE)
        self._mark = table.mark if random.random() < 0.5 else int
        self._expired_at_start = {owner: self._horizon(owner) for owner in copies}
        watch = self._watch = table.watch(copies, after={owner: copy.mark for owner, copy in copies.items()})
        while True:
            try:
                change = await anext(watch)
            except TimeTierError as error:
                self.errors += 1
                self._world.trace.note(self._name, f"goes on after {type(error).__name__}: {error}")
                if self._world.plan.shape.spares_links:  # a lost timeline fails at once, until an operator comes
                    await asyncio.sleep(0.3)
                continue
            self._world.trace.note(self._name, f"is told {change}")
            if random.random() < 0.1:  # a slow reader
                await asyncio.sleep(random.choice([0.01, 0.2]))
            try:
                self._take(change.owner, copies[change.owner], change)
            except Exception as error:
                self._report(f"{type(error).__name__}: {error}")
                raise

    def _take(self, owner: str, copy: _Copy, change: Any) -> None:
        """Apply and check a change. Whatever is complete is kept for the next boot."""
        self.changes += 1
        self.restarts += change.kind == "restart"
        key = item_key(change.timestamp, change.id)
        if change.kind == "put":
            horizon = self._expired_at_start[owner]
            if not copy.restarts:
                horizon = max(horizon, self._world.checks.expiry.horizon_before(_timeline(owner), change.version))
            if change.timestamp < horizon:
                self._world.report(EXPIRED, f"{self._name}: {change} had expired, the horizon was {horizon}")
        if change.kind == "restart":
            copy.restarts, copy.told = True, set()
        elif copy.restarts and change.kind == "put":
            if (key, change.value) in copy.told:
                self._report(f"{owner}: {change} is told twice")
            copy.told.add((key, change.value))
        copy.apply(change.kind, key, change.value, change.end)
        if not copy.restarts:
            place = None if change.kind == "clear" else (change.timestamp, change.id)
            copy.entry.append((KINDS[change.kind], place, change.end, change.value))
        if not change.is_last:
            return
        history = self._world.checks.truth.of(_timeline(owner))
        if copy.restarts:
            copy.restarts = False
        elif change.version <= copy.version or not self._all_expired(owner, copy.version, change.version - 1):
            self._report(f"{owner}: version {change.version} follows {copy.version}")
        elif (entry := history.entries.get(change.version)) is None or entry.keys is None:
            self._report(f"{owner}: version {change.version} was not chosen")
        elif not self._is_whole(owner, copy.entry, entry):
            self._report(f"{owner}: version {change.version} is {copy.entry}, chosen was {entry}")
        copy.entry = []
        copy.version = change.version
        if change.version <= history.version:
            self._compare(owner, copy, {key: row.value for key, row in history.items(change.version).items()})
        self._kept[owner] = _Copy(copy.version, dict(copy.items), self._mark(copy.version))

    def _is_whole(self, owner: str, got: list[Told], entry: Entry) -> bool:
        """Return whether some changes are those of an entry. Beyond the log, its puts come in the order of time."""
        due = [one for one in told_of(entry) if one in got or not self._has_expired(owner, one)]
        return got == due or (all(kind == PUT for kind, *_ in due) and got == sorted(due))

    def _horizon(self, owner: str) -> int:
        return self._world.checks.expiry.horizon_of(_timeline(owner))

    def _has_expired(self, owner: str, told: Told) -> bool:
        """Return whether a change may be left out. A reader may know of a horizon before any replica does."""
        kind, place, _, _ = told
        return (
            kind == PUT
            and place is not None
            and place[0] < self._world.checks.expiry.accepted_horizon(_timeline(owner))
        )

    def _all_expired(self, owner: str, after: int, last: int) -> bool:
        """Return whether the versions after one, up to another, have nothing but expired items."""
        known = self._world.checks.truth.of(_timeline(owner)).entries
        left_out = [range(entry.jumped_from + 1, at) for at, entry in known.items() if entry.jumped_from is not None]
        entries = [known.get(at) for at in range(after + 1, last + 1) if not any(at in gap for gap in left_out)]
        return all(
            entry is not None
            and entry.keys is not None
            and all(self._has_expired(owner, one) for one in told_of(entry))
            for entry in entries
        )

    def _compare(self, owner: str, copy: _Copy, items: dict[bytes, bytes]) -> None:
        """Check the copy. It may lack what had expired when it was read."""
        retention_us = self._world.plan.shape.retention_us
        wrong = {key for key in {*items, *copy.items} if copy.items.get(key) != items.get(key)}
        if retention_us:
            newest = item_key(BASE_US + int((self._world.loop.now + 70) * 1e6) - retention_us)
            wrong = {key for key in wrong if key in copy.items or key > newest}
            # An item that it has may have been replaced after it expired.
            wrong = {
                key
                for key in wrong
                if key not in items or not self._has_expired(owner, (PUT, split_item_key(key), None, b""))
            }
        if wrong:
            self._report(f"{owner}: the items at version {copy.version} differ in {sorted(wrong)}")

    def _report(self, how: str) -> None:
        self._world.report(GUARANTEE, f"{self._name}: {how}")


def told_of(entry: Entry) -> list[Told]:
    """Return what a watcher must receive for an entry."""
    told: list[Told] = []
    if any(map(is_expiry, entry.request_ids)):
        return told
    for kind, key, value in zip(entry.kinds, entry.keys or (), entry.values, strict=True):
        if key == NO_ITEM_KEY or (kind == ERASE and span_of(key) == NO_SPAN):
            continue
        if kind == ERASE:
            low, high = map(bound_position, span_of(key))
            told.append((kind, low or (MIN_TIMESTAMP, b""), high, value))
        else:
            told.append((kind, None if kind == WIPE else split_item_key(key), None, value))
    return told


def _timeline(owner: str) -> bytes:
    return timeline_key(TABLE.encode(), owner.encode(), BUCKETS)


def tighten(patch: pytest.MonkeyPatch) -> None:
    """Make all limits so small that a run reaches them, and time-outs so short that it passes them."""
    patch.setattr(subscriptions, "TIMELINES_PER_REQUEST", 1)
    patch.setattr(subscriptions, "BUFFER_ENTRIES", 3)
    patch.setattr(subscriptions, "POLL_S", 0.7)
    patch.setattr(subscriptions, "MAX_WAIT_S", 0.5)
    patch.setattr(subscriptions, "PING_S", 0.2)
    patch.setattr(subscriptions, "STAY_S", 2.0)
    patch.setattr(watch, "PAGE_ITEMS", 2)
    patch.setattr(backlogs, "PAGE_ITEMS", 2)
    patch.setattr(backlogs, "BATCH_CHANGES", 2)
    patch.setattr(watchers, "ENTRIES_PER_STEP", 3)
    patch.setattr(watchers, "KEPT_S", 0.5)


def watch_all(world: World) -> list[SimWatcher]:
    """Start two watchers, one of which is killed now and then, and maybe a late one."""
    processes = [SimWatcher(world, "follower"), SimWatcher(world, "mortal-follower", lifetime_s=0.7)]
    for watcher in processes:
        watcher.begin()
    if world.plan.shape.follows_late:
        processes.append(SimWatcher(world, "late-follower"))
        processes[-1].begin_at_expiry()
    return processes
