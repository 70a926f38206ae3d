"""Takes a backup of a running cluster.

It reads bucket by bucket, group by group. Everything that the parts hold of a bucket was read at one version of its
links. If a sink chooses a link or collects large values in between, or a cold file that the links name is already gone,
the bucket is read again. A bucket counts only when all files that its links name are in the backup. The manifest, which
makes the backup complete, is written last. Memory holds one part, and a few of the one before (`reuse.py`), whatever
the size of a bucket or of a timeline.

Buckets may move between storage groups meanwhile. A bucket counts only if the group that was read has served it all the
time (`dump.py`), and only once. Those that were missed are read in further rounds, from the groups that have them then.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from ..carriers.base import Carrier
from ..errors import Corrupt, InvalidRequest, Unavailable
from ..keys import bucket_of, bucket_prefix, is_internal, is_system, split_timeline
from ..messages import FINGERPRINTS, TimelineState
from ..scripting.drive import drive
from ..scripting.view import View
from ..sink.chunk_search import never_had_chunks
from ..sink.settings import SinkSettings
from ..version import __version__
from .cold_files import (
    SMALL_FILE_BYTES,
    CheckedFile,
    ColdTier,
    RateLimiter,
    check_cold_file,
    copy_each,
    pieces_of,
    rate_limiter,
    spool_file,
)
from .data_time import time_for_manifest
from .dump import DumpPage, DumpPosition, GroupDump
from .format import (
    COLD_FOLDER,
    COPIED,
    FORMAT,
    GROUPS_FORMAT,
    MANIFEST,
    PART_NAME,
    REFERENCED,
    RENUMBERED,
    SAVED_GROUPS,
    BackupPart,
    ColdFile,
    Manifest,
    SavedGroups,
    StoredState,
    check_backup_name,
    encode_cold_files,
    encode_manifest,
    encode_part,
    has_plain_groups,
)
from .group_dump import GroupsWriter
from .leases import BACKUP, Lease, is_being_pruned, is_lease
from .reader import complete_backups, links_of, read_cold_files
from .reuse import EarlierBackup
from .salvage import Salvage, describe_losses
from .survivors import LoneDump, LoneReplica, Survey, survey, with_survivors_hint
from .target import BackupFile, Target
from .unlinked_files import UnlinkedFiles

_BUCKET_ATTEMPTS = 8  # at one version of its links
_SINK_PATIENCE_S = 3_600.0  # for a bucket whose links keep changing: the collector changes them for each owner
_OBJECT_BYTES = 100  # memory for a row, or an entry's request ids, in addition to its bytes
_REREAD_PAUSE_S = 0.2
_IDLE_ROUNDS = 40  # rounds in a row without progress, until the backup fails
_ROUND_PAUSE_S = 0.25
_PRUNING_POLL_S = 1.0
_CLOCKS_DIFFER_US = 300_000_000
_SCATTERED_BYTES = 64 << 10  # of a page, in later rounds: most of it would be of other buckets


@dataclass(frozen=True, slots=True)
class BackupSettings:
    """Settings of a backup.

    `copy_cold`: copy cold files, else only name them. `bytes_per_s`: rate limit for reads from the cluster, 0 for none.
    `part_bytes`: approximate size of one part in memory. `calls`: time-outs and retries.
    `check_kept`: read the cold files of earlier backups before relying on them; else only their sizes are compared.
    `from_survivors`: take what is left of groups without a majority, and of cold files; see `survivors.py`.
    """

    copy_cold: bool = True
    bytes_per_s: float = 0.0
    part_bytes: int = 32 << 20
    calls: SinkSettings = field(default_factory=lambda: SinkSettings(scan_bytes=4 << 20))
    check_kept: bool = True
    from_survivors: bool = False


@dataclass(slots=True)
class BackupReport:
    """Result of a backup.

    `bytes`: read from the cluster. `files_kept`: cold files that existed from an earlier backup. `buckets_again`:
    buckets read more than once, because a sink was running. `removed`, `cold_files_removed`: by pruning afterwards.
    `timelines_reused`: taken from the backup before. `losses`: as in the manifest of a backup from survivors.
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
    buckets_again: int = 0
    seconds: float = 0.0
    mb_per_s: float = 0.0
    removed: list[str] = field(default_factory=list)
    cold_files_removed: int = 0
    warnings: list[str] = field(default_factory=list)
    timelines_reused: int = 0
    losses: dict[str, Any] | None = None


@dataclass(frozen=True, slots=True)
class BackupProgress:
    """Progress of a backup."""

    buckets_done: int
    buckets: int
    timelines: int
    items: int
    files: int


@dataclass(slots=True)
class _Bucket:
    """A bucket that is being read. `states`: not yet in a part; `parts`: already written, if the bucket is large."""

    number: int
    system_version: int
    states: list[TimelineState | StoredState] = field(default_factory=list)
    nbytes: int = 0
    parts: list[BackupPart] = field(default_factory=list)
    files: dict[str, int] = field(default_factory=dict)  # with their cold groups
    small_files: set[str] = field(default_factory=set)  # those that are known to be small
    rows_of: dict[bytes, int] = field(default_factory=dict)  # of the last timeline, in earlier pieces
    reused: int = 0


class _RereadBucket(Exception):
    """A bucket has to be read again."""

    def __init__(self, why: str, bucket: _Bucket) -> None:
        super().__init__(why)
        self.bucket = bucket


@dataclass(slots=True)
class _Rereads:
    """The failed reads of one bucket, by the version of its links."""

    bucket: int
    began_s: float
    by_version: Counter[int] = field(default_factory=Counter)

    def add(self, again: _RereadBucket, now_s: float) -> None:
        """Count one more. Raises Unavailable if another attempt would be of no use."""
        self.by_version[again.bucket.system_version] += 1
        is_overdue = self.by_version.total() >= _BUCKET_ATTEMPTS and now_s - self.began_s > _SINK_PATIENCE_S
        if is_overdue or max(self.by_version.values()) == _BUCKET_ATTEMPTS:
            raise Unavailable(f"bucket {self.bucket} can't be read: {again}") from None


async def take_backup(
    view: View,
    carrier: Carrier,
    target: Target,
    name: str,
    *,
    settings: BackupSettings | None = None,
    progress: Callable[[BackupProgress], None] = lambda _: None,
) -> BackupReport:
    """Write a backup of the whole cluster to `target`, under `name`. It counts only once its manifest is written.

    Raises InvalidRequest if that name exists already, Unavailable, Corrupt if a cold file is damaged in every copy.
    """
    settings = settings or BackupSettings()
    new_run = partial(_BackupRun, view, carrier, target, check_backup_name(name), settings, progress)
    first = new_run()
    try:
        return await first.run()
    except Unavailable:
        # A replica may have counted for a majority only until this backup met its damage.
        if not settings.from_survivors or not await first.has_more_survivors():
            raise
    return await new_run().run()


class _BackupRun:
    """Carries out one `take_backup`."""

    def __init__(
        self,
        view: View,
        carrier: Carrier,
        target: Target,
        name: str,
        settings: BackupSettings,
        progress: Callable[[BackupProgress], None],
    ) -> None:
        self.view = view
        self.carrier = carrier
        self.target = target
        self.name = name
        self.settings = settings
        self.progress = progress
        self.report = BackupReport(name, target.uri)
        self.limiter: RateLimiter = rate_limiter(settings.bytes_per_s, view.now)
        self.cold = ColdTier(view, carrier, settings.calls, self.limiter)
        self.files: dict[str, ColdFile] = {}
        self.known: dict[str, ColdFile] = {}  # from the latest backup of this cluster
        self.parts: list[BackupPart] = []
        self.waiting: list[TimelineState | StoredState] = []  # of complete buckets, not yet in a part
        self.waiting_bytes = 0
        self.part_count = 0
        self.left = np.ones(view.routing.topology.buckets, np.bool_)  # buckets that are still to be read
        self.last: Manifest | None = None  # the latest ordinary backup of this cluster
        self.earlier = EarlierBackup(target, [])
        self.survey = Survey()
        self.lone: LoneReplica | None = None  # while one is read
        self.gone: dict[str, str] = {}  # why a cold file is not in a backup from survivors
        self.unreadable: set[bytes] = set()  # timelines of which a survivor has left out damaged rows
        self.with_links: set[int] = set()  # buckets whose system timeline was found
        self.incomplete: set[int] = set()  # buckets whose links name a file that is gone

    async def run(self) -> BackupReport:
        if self.settings.from_survivors:
            if not self.settings.copy_cold:
                raise InvalidRequest("a backup from survivors copies its cold files: leave out --reference-cold")
            self.survey = await drive(survey(self.view, self.settings.calls), self.carrier)
            self.cold.absent = self.survey.absent_cold_nodes
        await self._leftovers()  # before anything is written there
        lease = Lease(self.target, self.name, BACKUP, self.view.routing.topology.cluster_id)
        await asyncio.to_thread(lease.begin)
        try:
            while await asyncio.to_thread(is_being_pruned, self.target):  # noqa: ASYNC110 (it is another process)
                await asyncio.sleep(_PRUNING_POLL_S)
            await self._take(lease)
            await asyncio.to_thread(self._require_latest)
        finally:
            await asyncio.to_thread(lease.end)
        return self.report

    async def has_more_survivors(self) -> bool:
        """Return whether more groups are without a majority than when this run began."""
        with contextlib.suppress(Unavailable):
            return len((await drive(survey(self.view, self.settings.calls), self.carrier)).lone) > len(self.survey.lone)
        return False

    async def _take(self, lease: Lease) -> None:
        began_s, began_us = self.view.now(), time.time_ns() // 1_000
        await self._inspect_target()
        groups = self.view.routing.topology.all_cold_groups
        consumers = await self._take_consumers()
        await self._take_all()
        expected_us = await drive(time_for_manifest(self.view), self.carrier)
        if self.survey.expected_us:  # only a replica that votes answers the usual question
            expected_us = min(self.survey.expected_us)
        topology = self.view.routing.topology
        # Links that were read early may name groups that are gone by now.
        has_all = {*groups, *(file.group for file in self.files.values())} <= set(topology.all_cold_groups)
        self.parts += await self._flush()
        if not self.settings.copy_cold:
            await self._check_files_exist()
        listed = await self._write("cold-files.arrow", [encode_cold_files(self.files[f] for f in sorted(self.files))])
        report = self.report
        report.files = len(self.files)
        report.cold_bytes = sum(file.size for file in self.files.values())
        report.timelines = sum(part.timeline_count for part in self.parts)
        report.items = sum(part.item_count for part in self.parts)
        without_chunks = (
            bool(self.files) and not self.survey.lone and await drive(never_had_chunks(self.view), self.carrier)
        )
        manifest = Manifest(
            format=GROUPS_FORMAT if consumers else FORMAT,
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
            parts=self.parts,
            cold_files=listed,
            timelines=report.timelines,
            items=report.items,
            storage_bytes=report.storage_bytes,
            cold_file_count=report.files,
            cold_bytes=report.cold_bytes,
            first_cold_groups=topology.first_cold_groups if has_all and has_plain_groups(topology) else RENUMBERED,
            expected_us=expected_us,
            without_chunks=without_chunks or msgspec.UNSET,
            consumers=consumers or msgspec.UNSET,
        )
        if self.survey.lone or self.gone:
            manifest = await self._salvage(manifest)
        await self._warn_of_damage()
        lease.check()
        await self._write(MANIFEST, [encode_manifest(manifest)])
        report.seconds = self.view.now() - began_s
        report.mb_per_s = (report.storage_bytes + report.copied_bytes) / 1e6 / max(report.seconds, 1e-9)

    async def _take_consumers(self) -> SavedGroups | None:
        topology, lone, calls = self.view.routing.topology, self.survey.lone, self.settings.calls
        if not SAVED_GROUPS.is_open(topology.cluster_version):
            return None
        try:
            return await GroupsWriter(
                self.view, self.carrier, self.target, self.name, lone, calls, self.limiter
            ).write()
        except Unavailable as error:
            if lone:
                raise
            raise with_survivors_hint(error, topology) from None

    async def _salvage(self, draft: Manifest) -> Manifest:
        lone, report = self.survey.lone, self.report
        with tempfile.TemporaryDirectory(prefix="timetier-backup-") as folder:
            unlinked = UnlinkedFiles(Path(folder), draft.buckets, self._links_in_doubt())
            if lone:
                groups = self.view.routing.topology.all_cold_groups
                await unlinked.fetch(
                    self.cold, groups, lone, linked=self.files.keys(), gone=self.gone, incomplete=self.incomplete
                )
            salvage = await asyncio.to_thread(
                Salvage, self.target, draft, self.gone, self._store_part, self.settings.part_bytes
            )
            manifest = await asyncio.to_thread(salvage.run, lone, self.last, self.unreadable, unlinked)
        report.timelines, report.items = manifest.timelines, manifest.items
        report.losses = msgspec.to_builtins(manifest.losses) if manifest.is_from_survivors else None
        report.warnings += describe_losses(manifest)
        return manifest

    def _links_in_doubt(self) -> set[int]:
        """Return the buckets whose links may have been in a damaged block of a survivor."""
        damaged = {bucket_of(key) for key in self.unreadable if is_system(key)}
        for lone in self.survey.lone:
            own = set(np.flatnonzero(lone.buckets).tolist())
            if own & damaged:  # a system timeline that has lost its name and all its rows is not reported
                damaged |= own - self.with_links
        return damaged

    async def _warn_of_damage(self) -> None:
        """Report damage of the backup before, unless that has just been pruned."""
        last, damage = self.last, self.earlier.damage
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

    async def _leftovers(self) -> list[str]:
        """Return the parts of an interrupted backup of this name. Raises InvalidRequest if the name is taken."""
        folders, files = await asyncio.to_thread(self.target.entries, self.name)
        if folders or MANIFEST in files:
            raise InvalidRequest(f"a backup {self.name} exists already in {self.target.uri}: choose another name")
        others = [file for file in files if not (PART_NAME.fullmatch(file) or is_lease(file))]
        if others:
            raise InvalidRequest(
                f"{self.target.uri}/{self.name} holds {others[0]}, which is not part of a backup: choose another name"
            )
        return [file for file in files if not is_lease(file)]

    async def _inspect_target(self) -> None:
        """Find out what exists from earlier backups."""
        for file in await self._leftovers():
            await asyncio.to_thread(self.target.remove, f"{self.name}/{file}")
        complete = await asyncio.to_thread(complete_backups, self.target, leave_out_damaged=True)
        own = [manifest for manifest in complete if manifest.cluster_id == self.view.routing.topology.cluster_id]
        self.last = next((manifest for manifest in own if not manifest.is_from_survivors), None)
        if self.last is not None and self._has_fingerprints:
            self.earlier = await asyncio.to_thread(EarlierBackup, self.target, self.last.parts)
        for manifest in own:
            if manifest.cold == COPIED or not self.settings.copy_cold:
                try:
                    listed = await asyncio.to_thread(read_cold_files, self.target, manifest)
                except Corrupt:
                    continue  # an earlier one lists most of them
                self.known = {file.name: file for file in listed}
                return  # other files of earlier ones have been removed since

    @property
    def _has_fingerprints(self) -> bool:
        return FINGERPRINTS.is_open(self.view.routing.topology.cluster_version)

    # ------------------------------------------------------------ buckets

    async def _take_all(self) -> None:
        """Read all buckets, group by group, until none is left. Raises Unavailable."""
        for lone in self.survey.lone:
            self.lone = lone
            await self._take_group(lone.group, scattered=False)
        self.lone = None
        idle = rounds = 0
        while left := int(self.left.sum()):
            for group in range(self.view.routing.topology.storage_groups):
                await self._take_group(group, scattered=rounds > 0)
            rounds += 1
            idle = 0 if self.left.sum() < left else idle + 1
            if idle == _IDLE_ROUNDS:
                bucket = int(self.left.argmax())
                raise Unavailable(f"bucket {bucket} can't be read: it is moving to another storage group")
            if idle:
                self.view.on_stale()
                await asyncio.sleep(_ROUND_PAUSE_S)

    def _next_position(self, group: int, bucket: int) -> DumpPosition | None:
        """Return the position of a group's first bucket from `bucket` on that is still to be read."""
        routing = self.view.routing
        if group >= routing.topology.storage_groups:
            return None  # it was removed
        owned = routing.buckets_of_storage_group(group) if self.lone is None else np.flatnonzero(self.lone.buckets)
        wanted = owned[self.left[owned]]
        at = int(np.searchsorted(wanted, bucket))
        return DumpPosition(bucket_prefix(int(wanted[at]))) if at < len(wanted) else None

    async def _take_group(self, group: int, *, scattered: bool) -> None:
        place = self._next_position(group, 0)
        if place is None:
            return
        calls = self.settings.calls
        if scattered:
            calls = replace(calls, scan_bytes=min(calls.scan_bytes, _SCATTERED_BYTES))
        dump = GroupDump(self.view, group, calls) if self.lone is None else LoneDump(self.view, self.lone, calls)
        rereads = _Rereads(-1, 0.0)
        bucket: _Bucket | None = None
        while place is not None:
            try:
                page = await drive(dump.page(place, await self._offer(group, place)), self.carrier)
            except Unavailable as error:
                if group >= self.view.routing.topology.storage_groups:
                    break  # it was removed, after all its buckets had left
                if self.lone is not None or self.view.routing.topology.storage_replicas == 1:
                    raise
                raise Unavailable(
                    f"{error.message}; if two replicas of storage group {group} are lost for good, run "
                    "`timetier backup --from-survivors`"
                ) from None
            start = place.cursor
            try:
                bucket = await self._take_page(page, bucket)
                following = -1 if page.following is None else bucket_of(page.following.cursor)
                if bucket is not None and bucket.number != following:
                    await self._finish(bucket)
                    bucket = None
            except _RereadBucket as again:
                failing = again.bucket.number
                if rereads.bucket != failing:
                    rereads = _Rereads(failing, self.view.now())
                rereads.add(again, self.view.now())
                self.report.buckets_again += 1
                await self._drop(again.bucket)
                await asyncio.sleep(_REREAD_PAUSE_S * min(rereads.by_version.total(), _BUCKET_ATTEMPTS))
                self._note_empty(start, failing, page)
                dump.restart()
                place, bucket = DumpPosition(bucket_prefix(failing)), None
                continue
            self._note_empty(start, following, page)
            place = page.following
            if place is not None and bucket is None and not (self.left[following] and page.served[following]):
                place = self._next_position(group, following + 1)
                dump.restart()
            self._report_progress()
        if bucket is not None:
            await self._drop(bucket)
        if isinstance(dump, LoneDump):
            self.unreadable |= dump.unreadable

    async def _offer(self, group: int, place: DumpPosition) -> bytes | None:
        """Return the `known` of a `Dump`."""
        if not self._has_fingerprints:
            return None
        group_of = self.view.routing.storage_group_of
        return await asyncio.to_thread(self.earlier.offer, place.cursor, lambda bucket: group_of(bucket) == group)

    def _note_empty(self, start: bytes, end: int, page: DumpPage) -> None:
        """Mark the buckets that a page has passed, up to `end` (-1: all), as done, even if they have no timelines."""
        first = bucket_of(start) + (start != bucket_prefix(bucket_of(start)))  # else it is noted when it is complete
        last = len(self.left) if end < 0 else end
        self.left[first:last] &= ~page.served[first:last]

    def _report_progress(self) -> None:
        total = self.view.routing.topology.buckets
        timelines = sum(part.timeline_count for part in self.parts) + len(self.waiting)
        items = sum(part.item_count for part in self.parts)
        done = total - int(self.left.sum())
        self.progress(BackupProgress(done, total, timelines, items, len(self.files)))

    async def _take_page(self, page: DumpPage, bucket: _Bucket | None) -> _Bucket | None:
        """Add the states of a page. Return the bucket that continues after it. Raises _RereadBucket."""
        size = 0
        if not page.whole and bucket is not None:
            raise _RereadBucket("a large timeline changes too fast", bucket)
        if bucket is not None and not page.served[bucket.number]:
            await self._drop(bucket)  # its other group has the rest
            bucket = None
        for state, system_version in zip(self.earlier.fill_in(page.states), page.systems, strict=True):
            number = bucket_of(state.timeline)
            if not (page.served[number] and self.left[number]):
                continue
            if bucket is not None and bucket.number != number:
                await self._finish(bucket)
                bucket = None
            if bucket is None:
                bucket = _Bucket(number, system_version)
                if system_version and not is_system(state.timeline):
                    raise _RereadBucket("its first links were written while it was read", bucket)
            if system_version != bucket.system_version:
                raise _RereadBucket("its links change, a sink is running", bucket)
            if not is_internal(split_timeline(state.timeline)[1]):  # the sink's records are about this cluster's files
                size += self._add(bucket, state)
        self.report.storage_bytes += size
        await self.limiter(size)
        if bucket is not None and bucket.nbytes >= self.settings.part_bytes:
            # A large bucket: first write the complete ones, then what was read of it, in parts of its own.
            self.parts += await self._flush()
            bucket.parts.append(await self._write_part(bucket.states))
            bucket.states, bucket.nbytes = [], 0
        return bucket

    def _add(self, bucket: _Bucket, state: TimelineState | StoredState) -> int:
        bucket.states.append(state)
        if isinstance(state, StoredState):
            bucket.nbytes += state.size + _OBJECT_BYTES * (1 + 2 * state.items)  # as it will be in a restore
            bucket.reused += 1
            return state.size
        state.before = bucket.rows_of.get(state.timeline, 0)
        bucket.rows_of = {state.timeline: state.before + len(state.rows)}
        if is_system(state.timeline):
            self.with_links.add(bucket.number)
        for link in links_of(state):
            group = self.view.routing.cold_group_with(link.bucket, link.cold_group)
            bucket.files.update(dict.fromkeys((block.file for block in link.blocks), group))
            bucket.small_files.update(one.file for one in link.blocks if 0 < one.file_block_bytes <= SMALL_FILE_BYTES)
        size = state.nbytes()
        bucket.nbytes += size + _OBJECT_BYTES * (1 + len(state.rows) + len(state.request_ids))
        return size

    async def _finish(self, bucket: _Bucket) -> None:
        """Complete a bucket: back up its cold files, and keep its states. Raises _RereadBucket."""
        files = sorted(file for file in bucket.files if file not in self.files and file not in self.gone)

        async def copy(file: str) -> None:
            if (found := await self._back_up_file(file, bucket.files[file])) is not None:
                self.files[file] = found

        await copy_each(files, copy, bucket.small_files.__contains__)
        # Where a majority serves, a sink may have replaced the file. It is lost only if the links still name it.
        if self.lone is None and (gone := [file for file in files if file not in self.files]):
            raise _RereadBucket(f"its links refer to {gone[0]}, which is gone", bucket)
        if self.lone is not None and not self.gone.keys().isdisjoint(bucket.files):
            self.incomplete.add(bucket.number)
        self.report.timelines_reused += bucket.reused
        self.left[bucket.number] = False
        self.parts += bucket.parts  # a large one's first states, before its waiting ones
        self.waiting += bucket.states
        self.waiting_bytes += bucket.nbytes
        if self.waiting_bytes >= self.settings.part_bytes or bucket.parts:
            self.parts += await self._flush()

    async def _drop(self, bucket: _Bucket) -> None:
        """Remove parts that no longer count.

        They only take space, so a target that does not permit removal may keep them.
        """
        for part in bucket.parts:
            for file in (part.timelines, part.items):
                with suppress(Unavailable):
                    await asyncio.to_thread(self.target.remove, file.name)

    # ------------------------------------------------------------ cold files

    async def _back_up_file(self, file: str, group: int) -> ColdFile | None:
        """Store a cold file in the backup, or only find its size and checksum if files are not copied.

        Return None if the cluster lacks it.
        """
        known = self.known.get(file)
        if known is not None and not self.settings.copy_cold:
            return known  # a file never changes; that it still exists is checked at the end
        place = f"{COLD_FOLDER}/{file}"
        there = await asyncio.to_thread(self.target.size, place) if self.settings.copy_cold else None
        if known is not None and known.size == there:
            if not self.settings.check_kept or await asyncio.to_thread(self._is_intact, known.stored_at(place)):
                self.report.files_kept += 1
                return known
            self.report.warnings.append(f"{place} of an earlier backup was damaged, and is copied again")
            there = None
        with spool_file() as spool:
            if there is not None and (kept := await self._check_existing(file, group, place)) is not None:
                self.report.files_kept += 1
                return kept
            found = await self._fetch(file, group, spool)
            if found is None or not self.settings.copy_cold:
                return found
            stored = await asyncio.to_thread(self.target.write, place, pieces_of(spool))
        if (stored.size, stored.crc) != (found.size, found.crc):
            raise Corrupt(f"{file} was changed in transit to {self.target.uri}")
        self.report.files_copied += 1
        self.report.copied_bytes += found.size
        return found

    async def _fetch(self, file: str, group: int, spool: Path) -> ColdFile | None:
        """Do `ColdTier.fetch`. A backup from survivors notes a file that no disk gives, and goes on."""
        reason = "no cold node that responds has it"
        try:
            found = await self.cold.fetch(file, group, spool)
        except (Corrupt, Unavailable) as error:
            is_passing = isinstance(error, Unavailable) and self.view.routing.topology.prefix_of(group) is not None
            if is_passing or not self.settings.from_survivors:
                raise
            found, reason = None, error.message
        if found is None and self.settings.from_survivors:
            self.gone[file] = reason
        return found

    def _is_intact(self, stored: BackupFile) -> bool:
        try:
            for _ in self.target.pieces(stored):
                pass
        except Corrupt:
            return False
        return True

    async def _check_existing(self, file: str, group: int, place: str) -> ColdFile | None:
        """Return size and checksum of a file left by an interrupted backup, if it is intact."""

        def check() -> CheckedFile:
            with spool_file() as spool:
                with spool.open("wb") as opened:
                    for piece in self.target.raw_pieces(place):
                        opened.write(piece)
                return check_cold_file(spool, file)

        try:
            checked = await asyncio.to_thread(check)
        except Corrupt:
            return None
        return ColdFile(file, checked.size, checked.crc, group)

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

    # ------------------------------------------------------------ parts

    async def _flush(self) -> list[BackupPart]:
        """Write the waiting states as a part."""
        if not self.waiting:
            return []
        part = await self._write_part(self.waiting)
        self.waiting, self.waiting_bytes = [], 0
        return [part]

    async def _write_part(self, states: Sequence[TimelineState | StoredState]) -> BackupPart:
        return await asyncio.to_thread(self._store_part, states)

    def _store_part(self, states: Sequence[TimelineState | StoredState]) -> BackupPart:
        self.part_count += 1
        timelines, items = encode_part(states)
        return BackupPart(
            self.target.write(f"{self.name}/timelines-{self.part_count:05d}.arrow", [timelines]),
            self.target.write(f"{self.name}/items-{self.part_count:05d}.arrow", [items]),
            sum(isinstance(state, StoredState) or not state.before for state in states),
            sum(state.items if isinstance(state, StoredState) else len(state.rows) for state in states),
        )

    async def _write(self, file: str, pieces: Iterable[bytes]) -> BackupFile:
        return await asyncio.to_thread(self.target.write, f"{self.name}/{file}", pieces)


def backup_name(now_us: int) -> str:
    """Return the name of a backup taken at `now_us`: sorts by time, and is unique within a second."""
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now_us / 1e6)) + f"-{secrets.token_hex(2)}"
