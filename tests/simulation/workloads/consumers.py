"""The workers of one consumer group, which are killed, paused and replaced during a run.

Each piece of work is checked against what was chosen, and so are the stored positions. Each also has an effect under
its key, of which there must be just one.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from itertools import pairwise
from random import Random
from typing import Any

import pytest
from timetier.cluster.access.catalog import change_waits, table_changes
from timetier.cluster.access.consumers import beginning, behind, change_batches, group_calls, positions, sweeps
from timetier.cluster.access.requests.write_requests import WriteRequest
from timetier.cluster.api.client.consumers import backlogs, worker
from timetier.cluster.errors import OutcomeUnknown, Unavailable
from timetier.cluster.model.keys import item_key, split_item_key, timeline_key
from timetier.cluster.model.messages import PUT
from timetier.cluster.model.timelines.erasures import digest_of
from timetier.cluster.model.timelines.partitions import partition_of
from timetier.cluster.nodes.replica.queries import later_changes
from timetier.cluster.nodes.replica.state import kept_changes

from ..checks.consumer_copies import ALL_CHANGES, DELETIONS_ARRIVE, ConsumerCopy, first_waiting
from ..checks.truth import History
from ..checks.version_cache import EFFECTS, OF_CONSUMERS
from ..environment.loop import Boot
from ..plan import BUCKETS, TABLE, stream
from ..world import World
from .watchers import KINDS, Told, told_of

IN_ORDER = "consumers get each change, in order"
STAYS_DONE = "what a consumer has done stays done"
HELD = "a key lasts as long as its work can come again"
ONE_EFFECT = "a write with a OnceKey is applied once"
WORKERS = 3


async def create_group(world: World, boot: Boot) -> None:
    """Join the group and leave it."""
    async with world.connect(boot, stream(world.plan.seed, "founding")).table(TABLE).consume("g"):
        pass


class _Logged(list[Any]):
    """Changes that come from a log. Nothing else tells them from items that are read beyond it."""


def tighten_consumers(patch: pytest.MonkeyPatch) -> None:
    """Make all limits so small that a run reaches them."""

    def from_log(*arguments: Any, read: Any = change_batches._from_log) -> Any:
        batch = read(*arguments)
        return batch._replace(changes=_Logged(batch.changes))

    patch.setattr(change_batches, "_from_log", from_log)
    patch.setattr(beginning, "MOST_SKEW_US", 0)  # its clocks differ by more than a run lasts
    patch.setattr(kept_changes, "ROW_ENTRIES", 2)
    patch.setattr(sweeps, "BATCH_GAPS", 2)
    patch.setattr(table_changes, "PAGE_TIMELINES", 2)
    patch.setattr(group_calls, "LONGEST_RETRY_S", 1.0)
    patch.setattr(later_changes, "SLICES_PER_ANSWER", 2)
    patch.setattr(change_batches, "_SHORT_ITEMS", 2)
    patch.setattr(behind, "OWNERS_A_READ", 2)
    patch.setattr(worker, "BACKLOGS_AT_ONCE", 1)
    patch.setattr(behind, "LONGEST_PROBLEM_S", 1.0)
    patch.setattr(behind, "FEW_OWNERS", 4)
    patch.setattr(backlogs, "PAGE_ITEMS", 2)
    patch.setattr(backlogs, "KEYS_IN_MEMORY", 2)
    for module in (change_batches, backlogs):
        patch.setattr(module, "BATCH_CHANGES", 2)
    for module in (change_waits, worker):
        patch.setattr(module, "LONGEST_WAIT_S", 2.0)


class SimConsumers:
    """`changes`, `restarts`: how many changes and gaps were handed out."""

    def __init__(self, world: World) -> None:
        self.changes = self.restarts = 0
        self._world = world
        self._random = stream(world.plan.seed, "consumers")
        self._done: Counter[str] = Counter()  # by owner: up to where `done` was called
        self._saved: Counter[str] = Counter()  # and has returned
        self._boots: dict[int, Boot] = {}
        self._handled: set[tuple[str, int, Told]] = set()
        self._copies = {
            owner: ConsumerCopy(partial(world.checks.expiry.accepted_horizon, _timeline(owner)))
            for owner in world.plan.shape.owners
        }
        self._is_calm = False
        self._effects: dict[str, int] = {}  # by key: the version that its first write got
        self._begin()

    def _begin(self) -> None:
        world = self._world
        for number in range(0 if world.plan.shape.workers_stay_away else WORKERS):
            world.later(self._random.uniform(0.0, 0.7 * world.plan.shape.duration_s), self._disturber(number))

    def _disturber(self, number: int) -> Any:
        def disturb() -> None:
            world, random, boot = self._world, self._random, self._boots.get(number)
            if self._is_calm:
                return
            if boot is not None and boot.paused:
                world.loop.resume(boot)
            elif boot is None:
                self._start(number)
            elif random.random() < 0.5:
                world.trace.note(boot.name, "is paused")
                world.loop.pause(boot)
            else:
                world.trace.note(boot.name, "is killed")
                world.end_boot(self._boots.pop(number))
            world.later(random.choice([0.05, 0.3, 1.0, 2.0]) * random.uniform(0.5, 1.5), disturb)

        return disturb

    def _start(self, number: int) -> None:
        random = Random(self._random.random())
        boot = self._boots[number] = self._world.new_boot(f"worker-{number}", random)
        self._world.loop.spawn(boot, self._work(boot, random))

    def calm_down(self) -> None:
        """Kill the workers but one, which may have been paused, and disturb it no more."""
        self._is_calm = True
        for number in sorted(self._boots)[1:]:
            self._world.end_boot(self._boots.pop(number))
        for boot in self._boots.values():
            self._world.loop.resume(boot)
        if not self._boots:
            self._start(0)

    def end(self) -> None:
        """Kill all workers, and check what they have stored."""
        self._is_calm = True
        while self._boots:
            self._world.end_boot(self._boots.popitem()[1])
        for owner in self._world.plan.shape.owners:
            stored = self._stored_positions(owner)
            if any(later < earlier for earlier, later in pairwise(stored)) or stored[-1] < self._saved[owner]:
                self._world.report(STAYS_DONE, f"{owner} has the positions {stored}, after {self._saved[owner]}")
            if kept := self._copies[owner].kept(self._history(owner), stored[-1]):
                self._world.report(DELETIONS_ARRIVE, f"{owner}: {kept}")
            self._check_all_changes(owner, owner, [], stored[-1])
            skipped = self._skipped(owner, stored[-1])
            if lacking := [one for one in skipped if not self._may_have_expired(owner, one[1])]:
                self._world.report(IN_ORDER, f"{owner} is done without {lacking}")
        entries = self._world.checks.truth.of(EFFECTS).entries.values()
        effects = Counter(key for entry in entries for key in entry.keys or ())
        if twice := [key for key, count in effects.items() if count > 1 and not self._world.plan.shape.keys_for_s]:
            self._world.report(ONE_EFFECT, f"{twice[0]!r} was written {effects[twice[0]]} times")

    def behind(self) -> str:
        """Return an owner whose last version is not done, "" if there is none."""
        for owner in self._world.plan.shape.owners:
            stored, chosen = self._stored_positions(owner)[-1], self._history(owner).version
            if stored != chosen:
                return f"the group has version {stored} of {owner}, not {chosen}"
        return ""

    async def settle(self, boot: Boot) -> None:
        """Write to all timelines of the workers, which settles the entries that the killed ones have left open."""
        store = self._world.connect(boot, self._random)
        await store.write_all([WriteRequest(one, bytes((PUT,)), [item_key(9)], [b""]) for one in OF_CONSUMERS])

    def _history(self, owner: str) -> History:
        return self._world.checks.truth.of(_timeline(owner))

    def _stored_positions(self, owner: str) -> list[int]:
        """Return the position of an owner at each version of its partition's timeline, since that was last lost."""
        partition = self._partition(owner)
        key = item_key(1, digest_of(owner.encode()))
        states = (state for version, state in partition.states.items() if version >= partition.jump_to)
        return [int.from_bytes(state[key].value) if key in state else 0 for state in states]

    def _partition(self, owner: str) -> History:
        name = f"{TABLE}/g/{partition_of(_timeline(owner))}".encode()
        return self._world.checks.truth.of(timeline_key(positions.STATE_TABLE, name, BUCKETS))

    # ------------------------------------------------------------ a worker

    async def _work(self, boot: Boot, random: Random) -> None:
        store = self._world.connect(boot, random)
        concurrency, tasks = random.choice([1, 1, 3]), []
        options = {"concurrency": concurrency, "takeover_s": 1.5, "max_changes": random.choice([None, None, 1])}
        while True:
            saved = Counter(self._saved)
            try:
                async with store.table(TABLE).consume("g", **options) as consumer:
                    async for work in consumer:
                        self._check(boot.name, work, saved)
                        if concurrency > 1:
                            tasks.append(self._world.loop.spawn(boot, self._handle(store, work, random)))
                        else:
                            await self._handle(store, work, random)
                        if not self._is_calm and random.random() < 0.03:
                            break
            except (Unavailable, OutcomeUnknown):  # of the joining
                await asyncio.sleep(0.1)

    async def _handle(self, store: Any, work: Any, random: Random) -> None:
        await asyncio.sleep(random.choice([0.0, 0.0, 0.0, 0.01, 0.01, 0.0 if self._is_calm else 0.4]))
        try:
            for change in work.changes[:1] + work.changes[-1:]:  # a single one twice, as by a handler that retries
                key = work.key(change).with_(written=None)  # each write stands for another attempt
                effect = WriteRequest(EFFECTS, bytes((PUT,)), [item_key(0, key[:12].encode())], [random.randbytes(4)])
                self._check_effect(work.owner, change.version, key, await store.write_one(effect, key))
        except (Unavailable, OutcomeUnknown):
            work.retry()
            return
        if len(work.changes) > 1 and random.random() < 0.3:
            await self._finish(work, random.randrange(1, len(work.changes)), wait=random.random() < 0.7)
        if not self._is_calm and random.random() < 0.15:
            work.retry()
            return
        await self._finish(work, len(work.changes), wait=random.random() < 0.7)

    def _check_effect(self, owner: str, version: int, key: str, written: int) -> None:
        """Check the answer to a write under the key of a change. Once that is done, the key may have expired."""
        first = self._effects.setdefault(key, written)
        if first != written and version > max(self._done[owner], self._stored_positions(owner)[-1]):
            self._world.report(HELD, f"the effect of version {version} of {owner} is in entries {first} and {written}")

    async def _finish(self, work: Any, count: int, *, wait: bool) -> None:
        """Report that so many changes are done."""
        owner, batch = work.owner, work._delivery.batch
        rest = batch.changes[work._delivery.start + count :]
        version = rest[0].version - 1 if rest else batch.version  # gaps have the one after the position
        self._handled.update((owner, change.version, _told(change)) for change in work.changes[:count])
        self._done[owner] = max(self._done[owner], version)
        await work.done(through=work.changes[count - 1] if count < len(work.changes) else None, wait=wait)
        if wait:
            self._saved[owner] = max(self._saved[owner], version)

    def _check(self, name: str, work: Any, saved_at_start: Counter[str]) -> None:
        world, owner, batch = self._world, work.owner, work._delivery.batch
        history, position, version = self._history(owner), batch.position, batch.version
        what = f"{name}: {owner} from {position} to {version}{', with a gap' * work.missed_deletions}"
        world.trace.note(name, f"gets {what}")
        self.changes += len(work.changes)
        self.restarts += work.missed_deletions
        if position < saved_at_start[owner] and not self._partition(owner).jump_to:
            world.report(STAYS_DONE, f"{what}, but {saved_at_start[owner]} was done before the worker began")
        if version > history.version:
            world.report(IN_ORDER, f"{what}, but only {history.version} is chosen")
            return
        if position < history.jump_to <= version and not (work.missed_deletions or batch.sweep):
            world.report(IN_ORDER, f"{what}, but a loss was accepted in between")
        if wrong := self._copies[owner].kept(history, position) or self._copies[owner].wrong_in(work, history):
            world.report(DELETIONS_ARRIVE, f"{what}: {wrong}")
        is_sweep = batch.sweep and work.missed_deletions
        later = self._written(history, position, history.version) if is_sweep else []
        # With a jump, a log may have gone without leaving a summary of its deletions.
        if is_sweep and all(kind == PUT for _, (kind, *_) in later) and not history.jump_to:
            world.report(DELETIONS_ARRIVE, f"{what}, but nothing was deleted since")
        got = [] if is_sweep else [(change.version, _told(change)) for change in batch.changes]
        if any((owner, *one) not in self._handled for one in got[: work._delivery.start]):
            world.report(IN_ORDER, f"{what}: it begins within a version, after changes that are not done")
        self._check_all_changes(what, owner, got, version)
        written = self._written(history, position, version)
        is_logged = isinstance(batch.changes, _Logged) or any(told[0] != PUT for _, told in got)
        existing = {(row.version, split_item_key(key)) for key, row in history.items(history.version).items()}
        if not is_logged:
            written = sorted((one for one in written if one[1][0] == PUT), key=lambda one: (one[0], one[1][1]))
            needed = [one for one in written if (one[0], one[1][1]) in existing]
        else:
            needed = written
        skipped = self._skipped(owner, position)
        missing = [one for one in skipped + needed if one not in got and not self._may_have_expired(owner, one[1])]
        if missing or got != [one for one in written if one in got]:
            world.report(IN_ORDER, f"{what}: it lacks {missing}, and has {got}")

    def _skipped(self, owner: str, position: int) -> list[tuple[int, Told]]:
        """Return the puts of existing items that a position has passed without work."""
        history = self._history(owner)
        # Beyond the log, versions whose items are gone pass without work. `ConsumerCopy` checks their deletions.
        existing = {(row.version, split_item_key(key)) for key, row in history.items(history.version).items()}
        passed = self._written(history, self._done[owner], position)
        return [(at, told) for at, told in passed if told[0] == PUT and (at, told[1]) in existing]

    def _check_all_changes(self, what: str, owner: str, got: list[tuple[int, Told]], last: int) -> None:
        """Check that each change that has waited, up to a version, is done or among those that a worker has `got`."""
        history = self._history(owner)
        after = max(self._done[owner], first_waiting(self._world, history, self._partition(owner)) - 1)
        waiting = self._written(history, after, last)
        self._world.counters["waiting changes that have come"] += len(waiting)
        if lacking := [one for one in waiting if one not in got and not self._may_have_expired(owner, one[1])]:
            self._world.report(ALL_CHANGES, f"{what}: it lacks {lacking}")

    def _written(self, history: History, after: int, last: int) -> list[tuple[int, Told]]:
        versions = sorted(at for at in history.entries if after < at <= last)
        return [(at, told) for at in versions for told in told_of(history.entries[at])]

    def _may_have_expired(self, owner: str, told: Told) -> bool:
        kind, place, _, _ = told
        return (
            kind == PUT
            and place is not None
            and place[0] < self._world.checks.expiry.accepted_horizon(_timeline(owner))
        )


def _timeline(owner: str) -> bytes:
    return timeline_key(TABLE.encode(), owner.encode(), BUCKETS)


def _told(change: Any) -> Told:
    return (
        KINDS[change.kind],
        None if change.kind == "clear" else (change.timestamp, change.id),
        change.end,
        change.value,
    )
