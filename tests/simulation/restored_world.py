"""A new cluster, to which the product's `restore_backup` brings a backup of a run that has ended.

It has a loop, nodes and checks of its own. Its truth begins as the original's, up to the versions in the backup. So
all checks of links, evictions and erasure hold in it as if it had written the restored items itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any
from unittest import mock

import msgspec
from timetier.cluster.errors import Expired
from timetier.cluster.model.keys import is_system, item_key, split_item_key, timeline_key, timestamp_floor
from timetier.cluster.model.messages import PUT, Message, Restore, TimelineState
from timetier.cluster.model.placement.topology import BEGINNING, Restoring, Topology
from timetier.cluster.model.timelines.version_bases import with_base
from timetier.cluster.nodes.replica.state.rows import VERSION_BYTES, decode_row, version_of
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.restore.restore_calls import RestoreSettings
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.cluster.version import CLUSTER_VERSION

from .checks.restored_versions import check_versions
from .checks.truth import Entry, History, Row
from .environment.loop import SimLoop
from .environment.object_store import SimObjectStore
from .plan import BASE_US, BUCKETS, TABLE, URLS, Plan, stream
from .trace import SharedTrace, Trace
from .workloads.backups import TakenBackup
from .workloads.jobs import Jobs, Work
from .world import World

AS_IT_WAS = "a restore gives what was backed up"
STEP_S = 60.0
INTERRUPTED_SHARE = 0.5


class _Interrupted(Exception):
    """The operator has stopped the restore."""


def _renumber_last(history: History, version: int) -> None:
    """Give another version to the last entry, as a restore does unless that is known to be chosen."""
    entry = history.entries.pop(history.version)
    history.states.popitem()
    history.entries[version] = replace(entry, request_ids=(), jumped_from=history.version)
    history.advance()


class RestoredWorld(World):
    """The new cluster. Its numbers of groups and its store for cold files may differ from the original's."""

    def __init__(self, original: World, backup: TakenBackup) -> None:
        self._original = original
        self._backup = backup
        self._has_failed = False
        random = stream(original.plan.seed, "restored cluster")
        cold_url, self._cold_groups = random.choice([("", 1), ("", 2), (URLS[1], 1), (URLS[1], 2)])
        shape = replace(original.plan.shape, grows=False, cold_grows=False, changes_store=False, orphan_grace_s=0.0)
        shape = replace(shape, groups=random.choice([1, 1, 2]), cold_url=cold_url)
        super().__init__(Plan(random.getrandbits(40), shape), self._note)
        self._jobs = Jobs(self)

    def _surroundings(self, verbose: bool) -> tuple[SimLoop, Trace, SimObjectStore]:
        loop = SimLoop(self._on_error)  # type: ignore[abstract]  # the rest is for sockets
        loop.now = self._backup.ended_s  # else all items with a retention would have expired
        trace = SharedTrace(self._original.trace, "restored")
        return loop, trace, SimObjectStore(loop, stream(self.plan.seed, "object store"), trace)

    def _first_topology(self) -> Topology:
        topology = super()._first_topology()
        placements = tuple(msgspec.structs.replace(one, groups=self._cold_groups) for one in topology.cold_placements)
        changes = {"cold_groups": self._cold_groups, "cold_placements": placements, "cluster_version": CLUSTER_VERSION}
        return msgspec.structs.replace(topology, **changes)

    def topology_changes(self) -> bool:
        return True  # with the phases of the restore

    def _note(self, guarantee: str, how: str) -> None:
        self._has_failed = True
        self._original.report(guarantee, f"after a restore of {self._backup.manifest.name}: {how}")

    async def raise_version_base(self, table: str, base: int) -> None:
        self._tell(version_bases=with_base(self.topology.version_bases, table, base))

    async def set_restoring(self, restore: str, phase: str) -> None:
        """Act as the Router; see `RestoreControl`."""
        if phase != BEGINNING or self.topology.restoring is None:
            self._tell(restoring=Restoring(restore, phase) if phase else None)

    # ------------------------------------------------------------ the truth

    def _sends(self, source: str, target: str, message: Message) -> None:
        super()._sends(source, target, message)
        for state in message.states if isinstance(message, Restore) else ():
            self._inherit(state)

    def _inherit(self, state: TimelineState) -> None:
        """Take over a timeline's history. Links are taken from the message, since they may name other files now."""
        timelines = self.checks.truth.timelines
        if not self.checks.truth.of(state.timeline).version:
            timelines[state.timeline] = history = self._backup.histories[state.timeline].up_to(state.version)
            if state.version > history.version and state.is_doubtful:
                _renumber_last(history, state.version)
                self._original.counters["doubtful versions in restores"] += 1
            elif state.version > history.version:
                if not self.plan.shape.retention_us:
                    self.report(AS_IT_WAS, f"{state.timeline!r} gets a new version, although nothing expires")
                history.entries[state.version] = Entry((), keys=(), jumped_from=history.version)
                history.advance()
        if is_system(state.timeline):
            items = timelines[state.timeline].items(state.version)
            for name, row in zip(state.row_keys, state.rows, strict=True):
                _, kind, value = decode_row(row)
                if kind == PUT:
                    items[name[:-VERSION_BYTES]] = Row(version_of(name), value)

    # ------------------------------------------------------------ the run

    def run(self) -> None:
        """Restore and read; then write and delete, sink, merge and erase, and read again."""
        try:
            self.start_all()
            for step in (self._come_back, self._go_on, self._come_to_rest):
                if not self._has_failed:
                    step()
        finally:
            self.close()

    def _come_back(self) -> None:
        self._wait(lambda: not self.unready(), "the nodes do not start")
        with mock.patch("time.time_ns", lambda: self.wall_us("restore") * 1_000):
            self._do("restore", self._restore)
        if self._has_failed:
            return
        for timeline, history in sorted(self.checks.truth.timelines.items()):
            if is_system(timeline):
                self.checks.new_links(timeline, history.version)
        for timeline, history in self._backup.histories.items():
            if (found := self.checks.truth.of(timeline).version) < history.version and not is_system(timeline):
                self.report(AS_IT_WAS, f"{timeline!r} has version {found}, but {history.version} in the backup")
        self._do("first-reader", self._read)
        self._original.counters["restores"] += 1

    def _go_on(self) -> None:
        self._do("writer", self._change)
        check_versions(self._original.checks.truth, self.checks.truth, self.report)
        for number, purge in enumerate((False, False, True)):  # the second merges what the first has sunk
            self._jobs.run_sink(f"sink-restored-{number}", purge=purge)
            self._wait(lambda: not self._jobs.running, "the sink does not end")
        if not self._has_failed and not self._jobs.sink_reports[-1].purged:
            self.report("everything completes", f"a purge fails: {self._jobs.sink_reports[-1].errors}")
        self._original.counters["windows merged after a restore"] += self.counters["merged windows"]

    def _come_to_rest(self) -> None:
        self._do("last-reader", self._read)
        self.checks.early_pages()
        self.checks.all_links()
        self.checks.sinks.no_garbage()

    def _do(self, name: str, work: Work) -> None:
        if not self._has_failed:
            self._jobs.start(name, work)
            self._wait(lambda: not self._jobs.running, f"{name} does not end")

    def _wait(self, holds: Callable[[], bool], otherwise: str) -> None:
        if not self.loop.run(lambda: self._has_failed or holds(), STEP_S):
            self.report("everything completes", otherwise + self.reasons())

    async def _restore(self, store: Any, random: Random, _: Callable[[], None]) -> None:
        """Restore the backup. A first attempt may be stopped at any step, and a node crashes then.

        In the last one, a replica crashes with what it has buffered.
        """
        settings = RestoreSettings(
            message_bytes=random.choice([1, 1 << 20]),
            request_id_entries=self.plan.shape.request_id_entries,
            file_bytes=random.choice([1_000, 1 << 20]),
            calls=SinkSettings(call_timeout_s=1.0, back_off_s=0.05),
        )
        arguments = store.view, store.transport, self, self._backup.target, self._backup.manifest
        if random.random() < INTERRUPTED_SHARE:
            steps, last_step = count(), random.randrange(self._backup.manifest.cold_file_count + 4)

            def progress(what: str, done: int, total: int) -> None:
                if next(steps) == last_step:
                    raise _Interrupted

            with suppress(_Interrupted):
                await restore_backup(*arguments, settings=settings, progress=progress)
                return
            self._crash_briefly(random.choice(sorted(self.nodes)))
            await asyncio.sleep(0.01)

        def crash_unnoticed(what: str, done: int, total: int) -> None:
            if (what, done) == ("replicas", 0):
                self._crash_briefly(random.choice(sorted(name for name in self.nodes if name.startswith("storage"))))

        await restore_backup(*arguments, settings=settings, progress=crash_unnoticed)

    def _crash_briefly(self, name: str) -> None:
        self.nodes[name].restart_s = 0.05
        self.later(0.0, lambda: self.crash(name))

    async def _read(self, store: Any, _random: Random, _end: Callable[[], None]) -> None:
        """Check that each timeline reads as its last version."""
        for owner in self.plan.shape.owners:
            page = await store.table(TABLE).timeline(owner, limit=1_000)
            found = {item_key(item.timestamp, item.id): Row(item.version, item.value) for item in page.items}
            if found != (expected := self._live_items(owner)):
                self.report(AS_IT_WAS, f"{owner} reads as {found}, not as {expected}")
            self._original.counters["items read after a restore"] += len(found)

    async def _change(self, store: Any, random: Random, _: Callable[[], None]) -> None:
        """Delete restored items in all ways, and add late ones, in windows that can be merged.

        The first write of each timeline is conditional on its restored version.
        """
        table, window_us = store.table(TABLE), self.plan.shape.window_us
        for owner in self.plan.shape.owners:
            timeline = timeline_key(TABLE.encode(), owner.encode(), BUCKETS)
            now_us, version = self.wall_us("writer"), self.checks.truth.of(timeline).version
            await table.put(owner, now_us, b"first after the restore", if_version=version)
            if keys := sorted(self._live_items(owner)):
                timestamp, item_id = split_item_key(random.choice(keys))
                way = random.choice(["item", "item", "range", "timeline"])
                if way == "item":
                    await table.delete(owner, timestamp, id=item_id)
                elif way == "range":
                    await table.delete_range(owner, before=(timestamp, item_id))
                else:
                    await table.delete_timeline(owner)
            with suppress(Expired):
                await table.put(owner, BASE_US - random.randrange(12 * window_us), b"after the restore")
        await asyncio.sleep(self.plan.shape.cold_after_us / 1e6)

    def _live_items(self, owner: str) -> dict[bytes, Row]:
        timeline = timeline_key(TABLE.encode(), owner.encode(), BUCKETS)
        history, floor = self.checks.truth.of(timeline), timestamp_floor(self.checks.expiry.horizon_of(timeline))
        return {key: row for key, row in history.items(history.version).items() if key >= floor}
