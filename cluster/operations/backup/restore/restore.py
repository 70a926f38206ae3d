"""Restores a backup to an empty cluster, which may have other numbers of groups, and another store for cold files.

1. Check that all parts exist, that buckets and units are the same, and that every storage replica is empty.
   Claim the prefix, if the cold groups are in an object store: another cluster's is refused.
   Hold the consumer groups.
2. The Router closes the cluster durably (`Topology.restoring`). Each replica confirms that it knows this and is still
   empty, and marks that durably. Only then does the phase `COPYING` begin.
3. Cold files are sent to the cold nodes and verified on their disks. States are sent to *all* replicas of their group,
   the links of a bucket before its timelines. A replica may buffer the last ones.
4. Each replica reports its durable content by bucket, read back from its engine: counts and digest must match the
   backup. What it has lost from its buffer is sent again, and read back again.
5. The tables get their policies (`policies.py`), and the replicas the time that the backup's cluster had reached
   (`_pass_on_time`). New versions get a base above all earlier ones (`timelines/version_bases.py`).
6. In the phase `ERASING` the cluster gets the erasures that the backup lacks (`erased_since.py`), and learns what it is
   (`families.py`). So it never serves without either.
7. The Router opens the cluster. Release the consumer groups (`group_restore.py`).

Steps 3 and 4 are done in subtasks, side by side (`restore_subtasks.py`). A group that fails holds up no other.

If interrupted, the cluster stays closed; run the same command again to resume. It compares what is already there.
The first command may only have been paused. Then whichever finishes first ends the other (`RestoreEnded`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, TypeVar

import msgspec

from ....access.chunks.notes import unannounced_request, write_notes
from ....access.consumers.erasure_copies import distrust_copies
from ....access.large.repair import repair_large_values
from ....access.requests.reads_and_writes import write
from ....base.support.formatting import instant
from ....errors import Corrupt, InvalidRequest, TimeTierError, Unavailable
from ....infra.scripting.clocks import MAX_DOWNTIME_US, MAX_STEP_US
from ....infra.scripting.drive import drive
from ....infra.scripting.effects import Script
from ....infra.scripting.subtasks import Connection, ProgressSum, Runner, Subtask, TaskContext, divided
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.keys import is_parts_table, main_table, timeline_key
from ....model.messages import (
    AskClock,
    AskRestore,
    BeginRestore,
    ClockReading,
    Pong,
    RestoreInfo,
)
from ....model.placement.bucket_set import BucketSet
from ....model.placement.rebalancing import Rebalancing
from ....model.placement.topology import BEGINNING, COPYING, ERASING, PHASES
from ....model.timelines.erasures import ERASURE_IDS
from ....model.timelines.version_bases import ALL_TABLES, unused_version
from ...scaling.placement_log import read_rebalancing
from ...sink.chunks.migration import convert_stored_chunks
from ...sink.chunks.search import BLOCKS, ROWS
from ...sink.ownership import NotOwner, claim_prefix, tokens_while_closed
from ...sink.run_record import Fenced, compare_all_next
from ...sink.settings import SinkSettings
from ..archive.destinations import known_folders, write_role
from ..archive.erasure_files import DRILL, Origin, write_role_files
from ..archive.erasure_folders import RecordFolders
from ..archive.families import Role
from ..archive.format import BackupPart, KnownFolder, Losses, Manifest, has_plain_groups, saved_timelines
from ..archive.leases import cluster_tag
from ..archive.part_index import index_parts
from ..archive.reader import ColdSource, require_all
from ..archive.target import Target
from ..salvage.salvage import describe_losses
from .erased_since import ErasedSince, describe_owners
from .group_restore import hold_groups, release_groups, remove_held_groups
from .policies import PolicyPlan, SetPolicy
from .restore_calls import Replicas, RestoreEnded, RestoreSettings, WhileClosed, is_under_way
from .restore_subtasks import Restored, RestoreOrder, check_replicas, put_files, send_states

T = TypeVar("T")


class RestoreControl(Protocol):
    """The part of the Router that a restore needs."""

    async def set_restoring(self, restore: str, phase: str) -> None:
        """Set the phase of a restore, see `RouterState.set_restoring`. Raises InvalidRequest, Unavailable."""

    async def raise_version_base(self, table: str, base: int) -> None:
        """See `RouterState.raise_version_base`. Raises InvalidRequest, Unavailable."""


@dataclass(slots=True)
class RestoreReport:
    """Result of a restore. `bytes`: of states and cold files. `files_written`: without files that already existed."""

    name: str
    restore: str
    timelines: int = 0
    items: int = 0
    files: int = 0
    files_written: int = 0
    bytes: int = 0
    seconds: float = 0.0
    mb_per_s: float = 0.0
    warnings: list[str] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)  # of consumers, as TABLE/NAME
    policies: dict[str, dict[str, Any]] = field(default_factory=dict)  # that it has set, by table


async def restore_backup(
    view: View,
    transport: Transport,
    control: RestoreControl,
    target: Target,
    manifest: Manifest,
    *,
    set_policy: SetPolicy | None = None,
    elsewhere: Target | None = None,
    settings: RestoreSettings | None = None,
    progress: Callable[[str, int, int], None] = lambda what, done, total: None,
    runner: Runner | None = None,
) -> RestoreReport:
    """Restore a backup. From the first call of `progress` on, the cluster stays closed until the restore has ended.

    `elsewhere`: location of the cold files, for a backup that only names them. `progress`: called with (step, amount
    done, total). `set_policy`: see `PolicyPlan`. `runner`: by default this process does all subtasks.

    Raises InvalidRequest if this cluster can't take the backup (then nothing was changed), Corrupt with the name of a
    part that is missing or damaged, Unavailable if a node does not respond. After errors other than InvalidRequest the
    cluster may stay closed.
    """
    runner, settings = runner or Runner(Connection(view, transport)), settings or RestoreSettings()
    restore = _RestoreRun(view, transport, runner, control, target, manifest, elsewhere, settings, progress)
    return await restore.run(PolicyPlan(set_policy))


async def abandon_restore(view: View, transport: Transport, control: RestoreControl) -> str:
    """Open a cluster that was closed for a restore, if nothing was restored yet. Return the restore's name, "" if none.

    Raises InvalidRequest if there is some data: new data folders are the safer way to an empty cluster.
    """
    restoring = view.routing.topology.restoring
    if restoring is None:
        return ""
    nodes = Replicas(view, transport, restoring.restore, RestoreSettings())
    info = await nodes.ask_all(AskRestore(), RestoreInfo)
    held = [node for node, reported in info.items() if not reported.empty]
    if held:
        raise InvalidRequest(
            f"{', '.join(held)} hold a part of the backup: finish it by `timetier restore`; or, for an empty cluster, "
            "stop this one, remove its data folders, and start it again"
        )
    await control.set_restoring(restoring.restore, "")
    await nodes.wait_for_phase("")
    await drive(remove_held_groups(view, restoring.restore), transport)
    return restoring.restore


@dataclass
class _RestoreRun:
    """Carries out one `restore_backup`."""

    view: View
    transport: Transport
    runner: Runner
    control: RestoreControl
    target: Target
    manifest: Manifest
    elsewhere: Target | None
    settings: RestoreSettings
    progress: Callable[[str, int, int], None]

    def __post_init__(self) -> None:
        self.restore = self.manifest.restore_name
        self.report = RestoreReport(self.manifest.name, self.restore, warnings=describe_losses(self.manifest))
        self.nodes = Replicas(self.view, self.transport, self.restore, self.settings)
        self.tokens: dict[int, list[str]] = {}  # see `ColdTier`
        self.failures: list[Unavailable] = []  # of subtasks
        self.needs: list[Callable[[], None]] = []  # see `Subtask`
        self.has_begun = self.was_closed = False  # the cluster was found fit; all replicas have joined
        self.with_chunks: set[bytes] = set()  # timelines
        self.known_version = self.manifest.ended_us  # no version in the backup is higher, and no base of its cluster
        self.erased: frozenset[bytes] = frozenset()  # timelines

    async def run(self, plan: PolicyPlan) -> RestoreReport:
        began_s = self.view.now()
        self._check_shape()
        await asyncio.to_thread(require_all, self.target, self.manifest)
        source = await asyncio.to_thread(ColdSource, self.target, self.manifest, self.elsewhere)
        await asyncio.to_thread(source.require_all)
        if not await self._finish_if_open():
            erased = (await asyncio.to_thread(ErasedSince, self.target, self.manifest)).timelines
            if not self.settings.include_erased:
                self.erased = frozenset(
                    timeline_key(one.encode(), owner, self.manifest.buckets) for one, owner in erased
                )
            await asyncio.to_thread(plan.add_backup, self.view.routing.topology, self.target, self.manifest)
            self.report.warnings += plan.warnings
            await self._restore(source, plan)
            await self._finish()
        await self._convert_chunks()
        self.report.groups = [f"{one.table}/{one.name}" for one in self.manifest.saved_groups.groups]
        self.report.seconds = self.view.now() - began_s
        self.report.mb_per_s = self.report.bytes / 1e6 / max(self.report.seconds, 1e-9)
        return self.report

    def _with_doubtful_parts(self) -> list[bytes]:
        """Return the timelines with large values, if a survivor has left out damaged rows. Blocks."""
        manifest = self.manifest
        if not (isinstance(manifest.losses, Losses) and manifest.losses.unreadable):
            return []
        of_parts = (one for one in saved_timelines(self.target, manifest.parts) if is_parts_table(one.table))
        return sorted(timeline_key(main_table(one.table).encode(), one.owner, manifest.buckets) for one in of_parts)

    async def _finish(self) -> bool:
        """Take the last step. Return whether any group was still held."""
        if self.settings.role != DRILL and self.manifest.folders:
            await self._inherit_folders(self.manifest.folders)
        for timeline in await asyncio.to_thread(self._with_doubtful_parts):
            # Parts whose manifest is lost would never be erased. The backup has no head that lacks parts.
            await drive(repair_large_values(self.view, timeline, lambda _: None), self.transport)
        if self.view.has_several_groups:  # workers may have marked the buckets of the empty cluster
            await drive(distrust_copies(self.view), self.transport)
        return await drive(release_groups(self.view, self.manifest), self.transport)

    async def _inherit_folders(self, folders: Sequence[KnownFolder]) -> None:
        await RecordFolders().update(self.view, self.transport, self.settings.max_wait_s, *folders)
        known = {folder.uri for folder in await drive(known_folders(self.view), self.transport)}
        self.report.warnings += [
            f"the original also wrote backups to {folder.uri}, which are not found from here: if they still exist, "
            "take a backup there, so that erasures reach them"
            for folder in folders
            if folder.uri not in known
        ]

    async def _finish_if_open(self) -> bool:
        """Take the last step of a run that was interrupted after it had opened the cluster. Return whether it was."""
        info = (await self.nodes.ask_all(AskRestore(), RestoreInfo)).values()
        if any(one.restore for one in info) or not any(one.begun == self.restore and not one.empty for one in info):
            return False
        return await self._finish()

    async def _restore(self, source: ColdSource, plan: PolicyPlan) -> None:
        try:
            if is_copying := await self._close() != ERASING:
                await self._copy(source)
                await self.nodes.wait_for_phase(COPYING, ERASING)
                self.report.policies = await plan.apply()  # only now, so that an abandoned restore leaves none
                await self._pass_on_time()
                base = unused_version(self.known_version, time.time_ns() // 1_000)
                await self.control.raise_version_base(ALL_TABLES, base)
                await self.control.set_restoring(self.restore, ERASING)
            await self.nodes.wait_for_phase(ERASING)
            await self._erase_and_declare(WhileClosed(self.transport, self.restore))
        except TimeTierError:
            if self.has_begun and not is_under_way(self.view, self.restore):
                await self._require_not_ended()
            raise
        await self.control.set_restoring(self.restore, "")
        await self.nodes.wait_for_phase("")
        if is_copying:  # else the request from before the copy has to do
            await self._request_file_check()

    async def _erase_and_declare(self, transport: Transport) -> None:
        target, warnings = self.target, self.report.warnings
        since = await asyncio.to_thread(ErasedSince, target, self.manifest)  # again, since the original may still run
        await drive(since.apply(self.view, deletes=not self.settings.include_erased), transport)
        warnings += since.warnings
        if owners := {owner for _, owner in since.timelines}:
            warnings.append(
                f"did not keep out {describe_owners(owners)}"
                if self.settings.include_erased
                else f"erased again {describe_owners(owners)}. Files keep their items until `timetier sink --purge`, "
                "or for erase_within"
            )
        origin = Origin(self.manifest.cluster_id, time.time_ns() // 1_000, self.settings.role, self.manifest.name)
        origins = [origin, *since.families.origins.get(cluster_tag(origin.cluster_id), ())]
        if self.settings.role == DRILL:
            return await drive(write_role(self.view, Role(origins)), transport)
        tag, role = cluster_tag(self.view.routing.topology.cluster_id), Role(origins, since.families.next_claim())
        await drive(write_role(self.view, role, target), transport)
        try:
            await asyncio.to_thread(write_role_files, target, tag, *role)
        except Unavailable as error:
            warnings.append(f"the folder learns of this replacement at its first backup or erasure: {error.message}")
        return None

    async def _require_not_finished(self) -> None:
        """Raise RestoreEnded if another command has finished this restore: an open cluster takes any write."""
        info = (await self.nodes.ask_all(AskRestore(), RestoreInfo)).values()
        if any(one.begun == self.restore and not one.restore and not one.empty for one in info):
            raise RestoreEnded(
                f"another command has ended the restore of backup {self.manifest.name} meanwhile, so this one has "
                "stopped. The cluster serves, and is not empty: the restore was finished, unless you have abandoned it"
            ) from None

    async def _require_not_ended(self) -> None:
        """Say what has become of a restore that is no longer under way, if the replicas tell. Raises RestoreEnded."""
        with suppress(Unavailable):
            await self.nodes.wait_for_phase("")
            await self._require_not_finished()
            if self.was_closed:
                raise RestoreEnded(
                    f"the restore of backup {self.manifest.name} was abandoned meanwhile, so this command has stopped"
                ) from None

    async def _pass_on_time(self) -> None:
        """Keep the restored items from expiring by a time that nobody has confirmed (`storage/group_clock.py`).

        An empty cluster has nothing but its clocks to go by. So the time since the backup counts as a stop of the
        cluster: if it is long, or the clocks had jumped before, the replicas go back to the time of the backup.
        """
        topology, expected_us = self.view.routing.topology, self.manifest.expected_us
        time_us, most_us = (
            (expected_us, MAX_STEP_US) if isinstance(expected_us, int) else (self.manifest.ended_us, MAX_DOWNTIME_US)
        )
        readings = await self.nodes.ask_all(AskClock(), ClockReading)
        if time_us and max(reading.deletion_time_us for reading in readings.values()) - time_us > most_us:
            await self.nodes.ask_all(AskClock(data_time_us=time_us), ClockReading)
            if topology.deletes_by_time:
                self.report.warnings.append(
                    f"items expire as of {instant(time_us)}, the time of the backup: if the clocks are right, run "
                    "`timetier clocks --confirm`"
                )

    async def _request_file_check(self) -> None:
        """Ask the sink again to compare all files: a run may have done so while the cluster was still empty.

        Also tell it which timelines have chunks, so that it need not search the rows.
        """
        searched = BLOCKS if self.manifest.without_chunks or not self.manifest.cold_file_count else ROWS
        calls, now_us = self.settings.calls, time.time_ns() // 1_000
        try:
            await drive(write_notes(self.view, self.with_chunks, calls.write_timeout_s), self.transport)
        except Unavailable:
            searched = 0
        try:
            await drive(compare_all_next(self.view, calls, now_us, searched), self.transport)
        except (TimeTierError, Fenced) as error:
            self.report.warnings.append(
                f"the sink may not know of the restored files ({error}): run `timetier sink --check-files --purge`"
            )

    async def _convert_chunks(self) -> None:
        try:
            await drive(convert_stored_chunks(self.view), self.transport)
        except TimeTierError as error:
            self.report.warnings.append(
                f"large values of an earlier release may not be converted yet ({error.message}): run `timetier sink`"
            )

    def _check_shape(self) -> None:
        topology, manifest = self.view.routing.topology, self.manifest
        if not ERASURE_IDS.is_open(topology.cluster_version):
            raise InvalidRequest("restore to a new cluster or store, or run `timetier upgrade --finish` first")
        _require_no_rebalancing(topology.rebalancing)
        if topology.cold_rebalancing is not None and topology.cold_rebalancing.is_under_way:
            raise InvalidRequest(
                f"the cluster is changing {topology.cold_change}: restore the backup when that is done"
            )
        if topology.buckets != manifest.buckets:
            raise InvalidRequest(
                f"backup {manifest.name} has {manifest.buckets} buckets, this cluster has {topology.buckets}: "
                f"restore it to one that was created with buckets: {manifest.buckets}"
            )
        if topology.map_checksum != manifest.map_checksum:
            self.report.warnings.append("the map from buckets to groups differs: cold files are rewritten")

    # ------------------------------------------------------------ closing

    async def _close(self) -> str:
        """Have every replica confirm that the cluster is closed and was empty, and mark that. Return the phase."""
        info = await self.nodes.ask_all(AskRestore(), RestoreInfo)
        others = {reported.restore for reported in info.values()} - {"", self.restore}
        if others:
            raise InvalidRequest(
                f"restore {others.pop()} is in progress in this cluster, not {self.restore}: finish it, or cancel it "
                "with `timetier restore --abandon`"
            )
        if not any(reported.restore for reported in info.values()):
            rebalancing, _ = await drive(read_rebalancing(self.view), self.transport)  # the topology may be late
            _require_no_rebalancing(rebalancing)
            for node, reported in info.items():
                if not reported.empty:
                    before = " (this restore ran here before, and has ended)" if reported.begun == self.restore else ""
                    raise InvalidRequest(
                        f"{node} is not empty{before}: restore the backup to a cluster without any data"
                    )
            self.has_begun = True
            await self._get_tokens(claim_prefix)
            now_us = time.time_ns() // 1_000
            await drive(compare_all_next(self.view, self.settings.calls, now_us), self.transport)
            await self._expect_chunks()
            await hold_groups(self.view, self.transport, self.target, self.manifest, self._require_not_finished)
        self.has_begun = True
        await self._require_not_finished()
        await self.control.set_restoring(self.restore, BEGINNING)
        phase = await self.nodes.wait_for_phase(*PHASES)
        try:
            await self.nodes.ask_all(BeginRestore(self.restore), Pong)
        except RestoreEnded:
            raise
        except InvalidRequest:
            if phase == BEGINNING:
                self.has_begun = all(one.begun != self.restore for one in info.values())  # else the marks tell nothing
                await self.control.set_restoring(self.restore, "")  # nothing was restored anywhere
                await drive(remove_held_groups(self.view, self.restore), self.transport)
            raise
        self.was_closed = True
        self.progress("closing", 0, 1)
        await self._get_tokens(tokens_while_closed)  # a run of the sink may have advanced them meanwhile
        if phase == BEGINNING:
            await self.control.set_restoring(self.restore, COPYING)
        return await self.nodes.wait_for_phase(COPYING, ERASING)

    async def _expect_chunks(self) -> None:
        """Record that there may be large values of an earlier release without a note. Raises Unavailable."""
        request = unannounced_request(self.manifest.buckets)
        (outcome,) = await drive(write(self.view, [request], self.settings.max_wait_s), self.transport)
        if isinstance(outcome, TimeTierError):
            raise Unavailable(f"the record of the restore can't be written ({outcome.message}): run the command again")

    async def _get_tokens(self, script: Callable[[View, SinkSettings, int], Script[list[str]]]) -> None:
        """Get the right to write to the cluster's object store, if it has one. Raises InvalidRequest, Unavailable."""
        topology = self.view.routing.topology
        if topology.goal_prefix is not None:
            groups = topology.goal_cold_groups
            try:
                tokens = await drive(script(self.view, self.settings.calls, groups.start), self.transport)
            except NotOwner as error:
                raise InvalidRequest(
                    f"this cluster does not own {error.url} ({error.why}): restore the backup to a new cluster whose "
                    "cold.url is an empty prefix"
                ) from None
            self.tokens = dict.fromkeys(groups, tokens)

    # ------------------------------------------------------------ copying

    async def _copy(self, source: ColdSource) -> None:
        """Send everything to its nodes, and have it read back. Raises Corrupt, Unavailable."""
        topology, manifest, report = self.view.routing.topology, self.manifest, self.report
        brief = msgspec.structs.replace(manifest, parts=[])
        order = RestoreOrder(self.target, brief, self.restore, self.settings, self.tokens, self.erased)
        self.needs.append(await asyncio.to_thread(self.target.same_as_here, manifest.cold_files.name))
        self.needs += await asyncio.to_thread(source.same_as_here)
        takes_all = has_plain_groups(topology) and not any(map(topology.is_leaving, topology.all_cold_groups))
        keeps_links = takes_all and topology.cold_shape == manifest.cold_shape
        if keeps_links:
            await self._copy_cold(order, source)
        parts = await self._parts_by_group()
        sends = {
            group: partial(send_states, order, group, its, None if keeps_links else source.narrowed(source.files))
            for group, its in parts.items()
        }
        sent = await self._for_groups("restore", sends, self._step("parts", sum(map(len, parts.values()))))
        for restored in sent.values():
            self._count(restored)
        report.files = len(source.files) if keeps_links else report.files_written
        if len(sent) == len(parts) and (report.timelines, report.items) != (manifest.timelines, manifest.items):
            raise Corrupt(
                f"the parts of backup {manifest.name} contain {report.timelines} timelines with {report.items} items, "
                f"but its manifest lists {manifest.timelines} with {manifest.items}"
            )
        works = {group: partial(check_replicas, order, group, parts[group], its) for group, its in sent.items()}
        await self._for_groups("reading back", works, self._step("replicas", len(sent) * topology.storage_replicas))
        if self.failures:
            raise Unavailable("; ".join(dict.fromkeys(error.message for error in self.failures)))

    async def _copy_cold(self, order: RestoreOrder, source: ColdSource) -> None:
        topology, progress = self.view.routing.topology, self._step("cold files", len(source.files))
        by_group: dict[int, list[str]] = {}
        for file in source.files.values():
            by_group.setdefault(file.group, []).append(file.name)
        subtasks = [
            Subtask(
                f"restore of cold group {group}",
                partial(put_files, order, source.narrowed(its)),
                topology.cold_nodes(group),
                self.needs,
                progress.of_subtask(),
            )
            for group, names in sorted(by_group.items())
            for its in divided(names, max(1, topology.storage_groups // len(by_group)))
        ]
        for outcome in await self.runner.outcomes(subtasks):
            if isinstance(outcome, Unavailable):
                self.failures.append(outcome)
            else:
                self._count(outcome)

    async def _parts_by_group(self) -> dict[int, Sequence[BackupPart]]:
        routing, parts = self.view.routing, self.manifest.parts
        if (count := routing.topology.storage_groups) == 1:
            return {0: parts}
        index = await index_parts(self.runner, self.target, parts, count, self.needs)
        if index.errors:
            raise index.errors[0]
        owned = (BucketSet.of(routing.buckets_of_storage_group(group), self.manifest.buckets) for group in range(count))
        return {group: index.parts_with(buckets.mask) for group, buckets in enumerate(owned)}

    async def _for_groups(
        self, what: str, works: Mapping[int, Callable[[TaskContext], Awaitable[T]]], progress: ProgressSum
    ) -> dict[int, T]:
        """Do a subtask for each of some storage groups. Return the results of those that have not failed."""
        nodes_of = self.view.routing.storage_nodes
        subtasks = [
            Subtask(f"{what} of storage group {group}", work, nodes_of(group), self.needs, progress.of_subtask())
            for group, work in works.items()
        ]
        outcomes = dict(zip(works, await self.runner.outcomes(subtasks), strict=True))
        self.failures += [one for one in outcomes.values() if isinstance(one, Unavailable)]
        return {group: one for group, one in outcomes.items() if not isinstance(one, Unavailable)}

    def _step(self, name: str, total: int) -> ProgressSum:
        def report(done: int) -> None:
            if done < total:  # the next step says that this one is over
                self.progress(name, done, total)

        return ProgressSum(report)

    def _count(self, restored: Restored) -> None:
        report = self.report
        report.timelines += restored.timelines
        report.items += restored.items
        report.files_written += restored.files_written
        report.bytes += restored.nbytes
        self.with_chunks |= restored.with_chunks
        self.known_version = max(self.known_version, restored.highest_version)


def _require_no_rebalancing(rebalancing: Rebalancing | None) -> None:
    """Raise InvalidRequest while buckets move between storage groups."""
    if rebalancing is not None and rebalancing.is_under_way:
        raise InvalidRequest(
            f"the number of storage groups is changing between {rebalancing.low} and {rebalancing.high}: "
            "restore the backup when "
            "that is done; `timetier scale status` shows the progress"
        )
