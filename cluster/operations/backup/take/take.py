"""Takes a backup of a running cluster: `copying.py` stores its data, and the manifest makes the backup complete.

That is written last, when the folder is seen to have all that it names.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
import numpy as np

from ....errors import Corrupt, InvalidRequest, Unavailable
from ....infra.scripting.clocks import unconfirmed_time
from ....infra.scripting.drive import drive
from ....infra.scripting.subtasks import Connection, Runner
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.keys import bucket_of, is_system
from ....model.timelines.erasures import ERASURE_IDS
from ....version import __version__
from ...sink.chunks.search import never_had_chunks
from ..archive.cold_files import ColdTier, RateLimiter, rate_limiter
from ..archive.format import (
    COLD_FOLDER,
    COPIED,
    MANIFEST,
    NEWEST_FORMAT,
    REFERENCED,
    RENUMBERED,
    ColdFile,
    Manifest,
    SavedGroups,
    check_backup_name,
    encode_cold_files,
    has_plain_groups,
    read_cold_files,
)
from ..archive.leases import is_being_pruned, try_writing
from ..archive.reader import complete_backups
from ..archive.spool import spool_file
from ..archive.target import Target
from ..salvage.salvage import Salvage, describe_losses
from ..salvage.survivors import Survey, survey
from ..salvage.unlinked_files import UnlinkedFiles
from .bucket_reader import BucketsRead, PartWriter
from .cold_copies import Copies, Earlier
from .copying import BackupCopier
from .order import BackupOrder, BackupSettings
from .own_folder import COLD_LIST, OwnFolder

_PRUNING_POLL_S = 1.0
_CLOCKS_DIFFER_US = 300_000_000


@dataclass(slots=True)
class BackupReport:
    """Result of a backup.

    `bytes`: read from the cluster. `files_kept`: cold files that existed from an earlier backup. `cuts_lost`: why
    it had to begin again, each time. `removed`, `cold_files_removed`: by pruning afterwards.
    `timelines_reused`: taken from the backup before. `losses`: as in the manifest of a backup from survivors.
    `items`: rows of the storage tier. `most_items`: rows of applications in both tiers, so no fewer than their items;
    None for a backup from survivors.
    """

    name: str
    uri: str
    timelines: int = 0
    items: int = 0
    storage_bytes: int = 0
    files: int = 0
    files_copied: int = 0
    files_kept: int = 0
    cold_bytes: int = 0
    copied_bytes: int = 0
    cuts_lost: list[str] = field(default_factory=list)
    seconds: float = 0.0
    mb_per_s: float = 0.0
    removed: list[str] = field(default_factory=list)
    cold_files_removed: int = 0
    warnings: list[str] = field(default_factory=list)
    timelines_reused: int = 0
    losses: dict[str, Any] | None = None
    most_items: int | None = None


@dataclass(frozen=True, slots=True)
class BackupProgress:
    """Progress of a backup."""

    buckets_done: int
    buckets: int
    timelines: int
    items: int
    files: int


async def take_backup(
    view: View,
    transport: Transport,
    target: Target,
    name: str,
    *,
    settings: BackupSettings | None = None,
    progress: Callable[[BackupProgress], None] = lambda _: None,
    runner: Runner | None = None,
) -> BackupReport:
    """Write a backup of the whole cluster to `target`, under `name`. It counts only once its manifest is written.

    `runner`: by default this process does all subtasks.
    Raises InvalidRequest if that name exists already, Unavailable, Corrupt if a cold file is damaged in every copy.
    """
    settings = settings or BackupSettings()
    runner = runner or Runner(Connection(view, transport))
    new_run = partial(_BackupRun, view, transport, runner, target, check_backup_name(name), settings, progress)
    first = new_run()
    try:
        return await first.run()
    except Unavailable:
        # A replica may have counted for a majority only until this backup met its damage.
        if not settings.from_survivors or not await first.has_more_survivors():
            raise
    return await new_run().run()


@dataclass
class _BackupRun:
    """Carries out one `take_backup`."""

    view: View
    transport: Transport
    runner: Runner
    target: Target
    name: str
    settings: BackupSettings
    progress: Callable[[BackupProgress], None]

    def __post_init__(self) -> None:
        self.report = BackupReport(self.name, self.target.uri)
        self.limiter: RateLimiter = rate_limiter(self.settings.bytes_per_s, self.view.now)
        self.cold = ColdTier(self.view, self.transport, self.settings.calls, self.limiter)
        self.folder = OwnFolder(self.target, self.name, self.view.routing.topology.cluster_id)
        self.writer = PartWriter(self.target, self.name)
        self.survey = Survey()
        self.last: Manifest | None = None  # the latest ordinary backup of this cluster
        self.damage = ""  # of that one
        self.earlier = Earlier({}, {})
        self.read = BucketsRead()  # of all subtasks
        self.copies = Copies()  # likewise; a sink may have replaced some of these files before the cut
        self.files: dict[str, ColdFile] = {}  # those that the backup needs

    async def run(self) -> BackupReport:
        if self.settings.from_survivors:
            if not self.settings.copy_cold:
                raise InvalidRequest("a backup from survivors copies its cold files: leave out --reference-cold")
            self.survey = await drive(survey(self.view, self.settings.calls), self.transport)
            self.cold.absent = self.survey.absent_cold_nodes
        await asyncio.to_thread(self.folder.enter)
        try:
            while await asyncio.to_thread(is_being_pruned, self.target):  # noqa: ASYNC110 (it is another process)
                await asyncio.sleep(_PRUNING_POLL_S)
            await self._take()
            await asyncio.to_thread(self._require_latest)
        except (Unavailable, Corrupt):
            await asyncio.to_thread(self.folder.require_not_overtaken)
            raise
        finally:
            await asyncio.to_thread(self.folder.leave)
        return self.report

    async def has_more_survivors(self) -> bool:
        """Return whether more groups are without a majority than when this run began."""
        with contextlib.suppress(Unavailable):
            found = await drive(survey(self.view, self.settings.calls), self.transport)
            return len(found.lone) > len(self.survey.lone)
        return False

    async def _take(self) -> None:
        began_s, began_us = self.view.now(), time.time_ns() // 1_000
        await self._inspect_target()
        groups = self.view.routing.topology.all_cold_groups
        consumers = await self._copy(began_us)
        expected_us = await drive(unconfirmed_time(self.view), self.transport)
        if self.survey.expected_us:  # only a replica that votes answers the usual question
            expected_us = min(self.survey.expected_us)
        topology = self.view.routing.topology
        # Links that were read early may name groups that are gone by now.
        has_all = {*groups, *(file.group for file in self.files.values())} <= set(topology.all_cold_groups)
        if not self.settings.copy_cold:
            await self._check_files_exist()
        cold_list = encode_cold_files(self.files[name] for name in sorted(self.files))
        await asyncio.to_thread(self.folder.begin_finish)
        listed = await asyncio.to_thread(self.folder.write, COLD_LIST, cold_list)
        report = self.report
        report.files = len(self.files)
        report.cold_bytes = sum(file.size for file in self.files.values())
        report.timelines = sum(part.timeline_count for part in self.read.parts)
        report.items = sum(part.item_count for part in self.read.parts)
        without_chunks = (
            bool(self.files) and not self.survey.lone and await drive(never_had_chunks(self.view), self.transport)
        )
        manifest = Manifest(
            format=NEWEST_FORMAT,
            name=self.name,
            program=__version__,
            cluster_id=topology.cluster_id,
            namespace=topology.namespace,
            began_us=began_us,
            ended_us=time.time_ns() // 1_000,
            buckets=topology.buckets,
            map_checksum=topology.map_checksum,
            storage_groups=topology.storage_groups,
            storage_replicas=topology.storage_replicas,
            cold_groups=topology.cold_groups,
            cold_replicas=topology.cold_replicas,
            tables=topology.tables,
            default_table=topology.default_table,
            cold=COPIED if self.settings.copy_cold else REFERENCED,
            parts=self.read.parts,
            cold_files=listed,
            timelines=report.timelines,
            items=report.items,
            storage_bytes=report.storage_bytes,
            cold_file_count=report.files,
            cold_bytes=report.cold_bytes,
            first_cold_groups=topology.first_cold_groups if has_all and has_plain_groups(topology) else RENUMBERED,
            expected_us=expected_us or msgspec.UNSET,
            without_chunks=without_chunks or msgspec.UNSET,
            consumers=consumers or msgspec.UNSET,
            folders=list(self.settings.folders) if ERASURE_IDS.is_open(topology.cluster_version) else msgspec.UNSET,
        )
        await asyncio.to_thread(self._check_folder, manifest)
        if self.survey.lone or self.copies.gone:
            manifest = await self._salvage(manifest)
        await self._warn_of_damage()
        await asyncio.to_thread(self.folder.complete, manifest)
        report.seconds = self.view.now() - began_s
        report.mb_per_s = (report.storage_bytes + report.copied_bytes) / 1e6 / max(report.seconds, 1e-9)

    async def _salvage(self, draft: Manifest) -> Manifest:
        lone, report, gone = self.survey.lone, self.report, self.copies.gone
        with spool_file() as copies:
            unlinked = UnlinkedFiles(copies, draft.buckets, self._links_in_doubt())
            if lone:
                groups = self.view.routing.topology.all_cold_groups
                await unlinked.fetch(
                    self.cold, groups, lone, linked=self.files.keys(), gone=gone, incomplete=self.read.incomplete
                )
            salvage = await asyncio.to_thread(
                Salvage, self.target, draft, gone, self.writer.store, self.settings.part_bytes
            )
            manifest = await asyncio.to_thread(salvage.run, lone, self.last, self.read.unreadable, unlinked)
        report.timelines, report.items = manifest.timelines, manifest.items
        report.losses = msgspec.to_builtins(manifest.losses) if manifest.is_from_survivors else None
        report.warnings += describe_losses(manifest)
        return manifest

    def _links_in_doubt(self) -> set[int]:
        """Return the buckets whose links may have been in a damaged block of a survivor."""
        damaged = {bucket_of(key) for key in self.read.unreadable if is_system(key)}
        for lone in self.survey.lone:
            own = set(np.flatnonzero(lone.buckets).tolist())
            if own & damaged:  # a system timeline that has lost its name and all its rows is not reported
                damaged |= own - self.read.with_links
        return damaged

    async def _warn_of_damage(self) -> None:
        """Report damage of the backup before, unless that has just been pruned."""
        last, damage = self.last, self.damage
        if last and damage and await asyncio.to_thread(self.target.size, f"{last.name}/{MANIFEST}") is not None:
            self.report.warnings.append(f"the earlier backup {last.name} can't be restored: {damage}")

    def _require_latest(self) -> None:
        """Check that a restore would find this backup, or one that began after it. Raises Unavailable."""
        where = f"backup {self.name} was written to {self.target.uri}"
        try:
            found = complete_backups(self.target)
        except (Corrupt, InvalidRequest) as error:
            self.report.warnings.append(f"a restore needs its --name: {error.message}")
            found = complete_backups(self.target, leave_out_damaged=True)
        if all(manifest.name != self.name for manifest in found):
            raise Unavailable(f"{where}, but is not found by listing that folder: a restore needs its --name")
        if found[0].began_us > time.time_ns() // 1_000 + _CLOCKS_DIFFER_US:
            raise Unavailable(
                f"{where}, but {found[0].name} counts as the latest, since it is dated in the future: check the "
                "clocks, or remove that backup"
            )

    async def _inspect_target(self) -> None:
        """Find out what exists from earlier backups."""
        await asyncio.to_thread(self.folder.prepare)
        self.writer = PartWriter(self.target, self.name, self.folder.last_number)
        complete = await asyncio.to_thread(complete_backups, self.target, leave_out_damaged=True)
        own = [manifest for manifest in complete if manifest.cluster_id == self.view.routing.topology.cluster_id]
        self.last = next((manifest for manifest in own if not manifest.is_from_survivors), None)
        sizes = (await asyncio.to_thread(self.target.entries, COLD_FOLDER))[1] if self.settings.copy_cold else {}
        self.earlier = Earlier({}, sizes)
        for manifest in own:
            if manifest.cold == COPIED or not self.settings.copy_cold:
                try:
                    listed = await asyncio.to_thread(read_cold_files, self.target, manifest)
                except Corrupt:
                    continue  # an earlier one lists most of them
                self.earlier = Earlier({file.name: file for file in listed}, sizes)
                return  # other files of earlier ones have been removed since

    # ------------------------------------------------------------ subtasks

    async def _copy(self, began_us: int) -> SavedGroups | None:
        """Store the cold files, the buckets and the consumer groups; return those. Raises Unavailable, Corrupt."""
        order = BackupOrder(self.target, self.name, self.settings, self.folder.lease.for_tasks(), began_us)
        may_write = partial(try_writing, self.target, self.name, self.view.routing.topology.cluster_id)
        copying = BackupCopier(
            self.view,
            self.transport,
            self.runner,
            order,
            needs=[await asyncio.to_thread(self.target.same_as_here, order.lease.file), may_write],
            writer=self.writer,
            limiter=self.limiter,
            survey=self.survey,
            earlier_parts=self.last.parts if self.last else [],
            earlier_files=self.earlier,
            progress=self._report_progress,
            copies=self.copies,
        )
        results = await copying.run()
        self.damage, self.report.cuts_lost = copying.damage, copying.cuts_lost
        self.copies.gone = {}  # the results have those that the last cut names
        self._merge(results)
        return copying.consumers

    def _report_progress(self, done: int, timelines: int, items: int) -> None:
        total = self.view.routing.topology.buckets
        self.progress(BackupProgress(done, total, timelines, items, len(self.copies.files)))

    def _merge(self, results: Sequence[BucketsRead]) -> None:
        read, report = self.read, self.report
        for one in results:
            read.parts += one.parts
            read.unreadable |= one.unreadable
            read.with_links |= one.with_links
            read.incomplete |= one.incomplete
            self.files |= one.copies.files
            self.copies.add(one.copies)
            self.damage = self.damage or one.damage
            report.storage_bytes += one.storage_bytes
            report.timelines_reused += one.timelines_reused
        if not self.settings.from_survivors:
            report.most_items = sum(one.most_items for one in results)
        report.warnings += self.copies.warnings
        report.files_copied = len(self.copies.copied & self.files.keys())
        report.files_kept = len(self.files) - report.files_copied if self.settings.copy_cold else 0
        report.copied_bytes = sum(self.copies.files[name].size for name in self.copies.copied)

    def _check_folder(self, manifest: Manifest) -> None:
        """Check that this folder has all that the subtasks have written or kept. Blocks."""
        listed = self.target.entries(self.name)[1]
        sizes = {f"{self.name}/{file}": size for file, size in listed.items()}
        wanted = {file.name: file.size for part in manifest.parts for file in (part.timelines, part.items)}
        if self.settings.copy_cold and self.files:
            sizes |= {f"{COLD_FOLDER}/{file}": size for file, size in self.target.entries(COLD_FOLDER)[1].items()}
            wanted |= {f"{COLD_FOLDER}/{name}": file.size for name, file in self.files.items()}
        for name, size in wanted.items():
            if sizes.get(name) != size and self.target.size(name) != size:  # a listing may lack the newest
                raise Unavailable(f"{name} was written, but is not whole in {self.target.uri}: take the backup again")

    async def _check_files_exist(self) -> None:
        """Check that files that are only named still exist at the end. Raises Unavailable."""
        names: dict[int, list[str]] = {}
        for file in self.files.values():
            names.setdefault(file.group, []).append(file.name)
        sizes = {group: await self.cold.sizes(group, names[group]) for group in sorted(names)}
        for file in self.files.values():
            if sizes[file.group].get(file.name) != file.size:
                raise Unavailable(
                    f"{file.name} was removed by a sink while the backup was taken: take it again while no sink runs, "
                    "or with --copy-cold"
                )


def backup_name(now_us: int) -> str:
    """Return the name of a backup taken at `now_us`: sorts by time, and is unique within a second."""
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now_us / 1e6)) + f"-{secrets.token_hex(2)}"
