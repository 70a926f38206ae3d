"""Take one backup and prune the old ones: the program that the Router starts on schedule, and `timetier backup`."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress

import click

from ..actors.client.backup_reports import BackupReports
from ..actors.client.connection import connect_async
from ..cluster.api.connection.cluster_store import ClusterStore
from ..cluster.base.status.backups import EMPTY
from ..cluster.errors import Corrupt, InvalidRequest, Rejected, TimeTierError, Unavailable
from ..cluster.infra.scripting.drive import drive
from ..cluster.infra.transports.reserved_places import use_reserved_places
from ..cluster.operations.backup.archive.destinations import (
    LastBackup,
    describe_loss,
    known_folders,
    last_backup_in,
    note_folder,
    record_backup,
)
from ..cluster.operations.backup.archive.erasure_files import write_records
from ..cluster.operations.backup.archive.erasure_folders import RecordFolder
from ..cluster.operations.backup.archive.reader import complete_backups, read_manifest
from ..cluster.operations.backup.archive.redacted_uri import RedactedUri
from ..cluster.operations.backup.archive.target import Target
from ..cluster.operations.backup.archive.writer import (
    claim_folder,
    is_claimed_by_another,
    require_folder,
    require_known,
)
from ..cluster.operations.backup.salvage.survivors import with_survivors_hint
from ..cluster.operations.backup.take.held_up import require_groups, require_no_loss, unless_held_up
from ..cluster.operations.backup.take.order import BackupSettings
from ..cluster.operations.backup.take.take import BackupProgress, BackupReport, backup_name, take_backup
from ..cluster.operations.backup.upkeep.check import check_in_subtasks
from ..cluster.operations.backup.upkeep.prune import prune_backups
from ..cluster.operations.sink.settings import SinkSettings
from ..cluster.operations.sink.storage_calls import tables_in_use

_NICENESS = 10  # a backup must not take processor time from readers
_MOST_NOTES = 3
_MB = 1_000_000
_RECORDS_S = 120.0


async def run_backup(
    store: ClusterStore,
    uri: str | None,
    *,
    name: str | None = None,
    run: str = "",
    copy_cold: bool = True,
    keep: int | None = None,
    take_over: bool = False,
    start_anew: bool = False,
    mb_per_s: float | None = None,
    progress: Callable[[BackupProgress], None] = lambda _: None,
    note: Callable[[str], None] = lambda _: None,
) -> BackupReport | None:
    """Back up a cluster, prune, and report it. Return None if a scheduled `run` has found nothing to back up.

    `uri`: None for the configured one, which also brings its `keep` and `mb_per_s`. `name`: None for the current time.
    `take_over`: see `claim_folder`; `take_over.py` comes first. If another copy of the cluster has claimed the folder,
    a scheduled backup fails, and a manual backup prunes nothing. `start_anew`: accept a folder that lost its backups.
    `note`: gets what the operator should know of its tasks.
    """
    config, topology = store.config.backup, store.view.routing.topology
    if uri is None:
        uri, keep, mb_per_s = configured_uri(store), keep or config.keep, mb_per_s or config.mb_per_s
    name = name or backup_name(time.time_ns() // 1_000)
    namespace = topology.namespace if store.is_in_ray else None
    async with BackupReports(namespace, name, RedactedUri(uri).shown, run) as reports:
        target = await asyncio.to_thread(Target.of, uri)
        await _require_whole(store)
        if run and await _is_new(store, target):
            reports.skip(EMPTY)
            return None
        await require_folder(store.view, store.transport, target)
        loss = "" if start_anew else await _check_folder(store, target, takes_over=take_over)
        warnings = [loss] if loss else []
        try:
            await claim_folder(store.view, store.transport, target, take_over=take_over)
        except (Rejected, Unavailable) as error:
            if run or take_over:
                raise
            keep = None
            warnings.append(f"nothing is pruned: {error.message}")
        else:  # first, for an erasure while this backup is taken
            await drive(note_folder(store.view, target), store.transport)
            await RecordFolder.of(lambda: target).update(store.view, store.transport, anew=take_over)

        report_progress = reports.following(progress)
        folders = tuple(await drive(known_folders(store.view), store.transport))
        settings = BackupSettings(copy_cold, (mb_per_s or 0) * _MB, check_kept=config.check_kept, folders=folders)
        notes: list[str] = []

        def note_of_tasks(text: str) -> None:
            note(text)
            if run:  # nobody reads along, so the status is to show it
                notes.append(text)

        runner = await store.runner(note_of_tasks)
        taking = take_backup(
            store.view, store.transport, target, name, settings=settings, progress=report_progress, runner=runner
        )
        report = await unless_held_up(taking, store.view, store.transport)
        report.warnings += warnings
        if run and config.verify:
            checked = await check_in_subtasks(runner, target, await asyncio.to_thread(read_manifest, target, name))
            if not checked.ok:
                raise Corrupt(f"backup {name} fails its check, so nothing is pruned: {checked.errors[0]}")
        if not loss:  # else the next backup warns again
            try:
                manifest = await asyncio.to_thread(read_manifest, target, name)
                last = LastBackup(name, manifest.began_us)
                await drive(record_backup(store.view, target, last, replaces=start_anew), store.transport)
            except TimeTierError as error:
                keep = None  # pruning would remove the backup that the cluster still expects there
                report.warnings.append(f"the cluster has not recorded it, and nothing is pruned: {error.message}")
        if keep is not None:
            try:
                pruned = await asyncio.to_thread(prune_backups, target, topology.cluster_id, keep, spare=name)
            except Unavailable as error:
                report.warnings.append(f"old backups were not removed: {error.message}")
            else:
                report.removed, report.cold_files_removed = pruned.removed, pruned.cold_files_removed
                report.warnings += pruned.warnings
                if pruned.bytes_removed and (versions := await asyncio.to_thread(target.describe_kept_versions)):
                    note(versions)
        report.warnings += notes[:_MOST_NOTES]
        reports.finish(report)
        return report


async def back_up_survivors(
    store: ClusterStore,
    uri: str | None,
    *,
    name: str | None = None,
    mb_per_s: float | None = None,
    progress: Callable[[BackupProgress], None] = lambda _: None,
) -> BackupReport:
    """Back up what is left of a cluster. That prunes nothing, and the Router does not count it as its last backup."""
    uri = configured_uri(store) if uri is None else uri
    name = name or backup_name(time.time_ns() // 1_000)
    namespace = store.view.routing.topology.namespace if store.is_in_ray else None
    async with BackupReports(namespace, name, RedactedUri(uri).shown, is_whole=False) as reports:
        target = await asyncio.to_thread(Target.of, uri)
        settings = BackupSettings(bytes_per_s=(mb_per_s or 0) * _MB, from_survivors=True)
        earlier = await asyncio.to_thread(complete_backups, target, leave_out_damaged=True)
        try:
            await require_folder(store.view, store.transport, target)
        except Unavailable:  # what the cluster is may be lost with the group
            await asyncio.to_thread(require_known, target, store.view.routing.topology.cluster_id)
        warnings = await _save_erasures(store, target)
        report = await take_backup(
            store.view, store.transport, target, name, settings=settings, progress=reports.following(progress)
        )
        report.warnings += warnings
        if not earlier:  # the cluster's record of its folders may be in the group that is lost
            advice = "if it should have, check that its disk is mounted"
            report.warnings.append(f"{target.uri} had no earlier backup: {advice}")
        reports.finish(report)
        return report


async def _save_erasures(store: ClusterStore, target: Target) -> list[str]:
    """Write the Router's records of erased owners to a folder, since a survivor may lack some. Return warnings."""
    topology = store.view.routing.topology
    try:
        records, problems = await store.router_call("erasure_records", timeout_s=_RECORDS_S)
    except Unavailable as error:
        records, problems = {}, [error.message]
    if records:
        await asyncio.to_thread(write_records, target, topology.cluster_id, records, 0)
    return [f"it may lack records of erased owners: {problem}" for problem in problems]


async def _require_whole(store: ClusterStore) -> None:
    """Raise Unavailable if a timeline is lost, or a storage group is down: later steps would wait long for them."""
    view, transport = store.view, store.transport
    groups = range(view.routing.topology.storage_groups)
    for outcome in await asyncio.gather(
        require_no_loss(view, transport), require_groups(view, transport, groups), return_exceptions=True
    ):
        if outcome is not None:
            raise outcome


async def _check_folder(store: ClusterStore, target: Target, *, takes_over: bool) -> str:
    """Return a warning if the folder has lost its earlier backups. Raises Rejected if it is the configured one.

    Any other folder may belong to a script that moves each backup away.
    """
    uri, topology = store.config.backup.uri, store.view.routing.topology
    is_configured = False
    with suppress(InvalidRequest):  # this machine may be unable to use that one
        is_configured = uri is not None and (await asyncio.to_thread(Target.of, uri)).place == target.place
    try:
        last = await drive(last_backup_in(store.view, target), store.transport)
    except Unavailable as error:
        raise with_survivors_hint(error, topology) from None
    if last is None and is_configured and store.is_in_ray:
        with suppress(Unavailable):  # only the Router knows of the backups of an earlier release
            if last_at := (await store.router_call("status")).get("backup", {}).get("last_at"):
                last = LastBackup("", int(last_at * 1e6))
    if last is not None and takes_over:  # the other cluster may have pruned them
        last = LastBackup("", last.began_us)
    loss = "" if last is None else await asyncio.to_thread(describe_loss, target, topology.cluster_id, last)
    if loss and await is_claimed_by_another(store.view, store.transport, target):
        return ""  # that copy of the cluster has pruned them
    if loss and is_configured:
        raise Rejected(loss)
    return loss


def configured_uri(store: ClusterStore) -> str:
    if store.config.backup.uri is None:
        otherwise = ", or set backup.uri in the configuration" if store.is_in_ray else ", such as a folder"
        raise InvalidRequest(f"pass the URI of the backups{otherwise}")
    return store.config.backup.uri


async def _is_new(store: ClusterStore, target: Target) -> bool:
    """Return whether the cluster has neither data nor a backup.

    Such a cluster may be about to be restored from this folder. Its empty backup must not become the latest there.
    """
    if await drive(tables_in_use(store.view, SinkSettings(), any_will_do=True), store.transport):
        return False
    backups = await asyncio.to_thread(complete_backups, target, leave_out_damaged=True)
    return all(manifest.cluster_id != store.view.routing.topology.cluster_id for manifest in backups)


async def _run(namespace: str, run: str) -> None:
    async with await connect_async(namespace=namespace) as store:
        report = await run_backup(store, None, name=run.removeprefix("backup-"), run=run, note=print)
    print("the cluster is empty" if report is None else f"backup {report.name} in {report.uri} is complete")


@click.command()
@click.option("--namespace", default="timetier", help="Ray namespace of the cluster.")
@click.option("--run", required=True, help="The Router's name for this run.")
def main(namespace: str, run: str) -> None:
    """Take the backup that the configuration describes."""
    try:
        asyncio.run(_run(namespace, run))
    except TimeTierError as error:
        sys.exit(f"timetier backup: {error}")
    except asyncio.CancelledError:
        sys.exit("timetier backup: the Router has started another one instead")


if __name__ == "__main__":
    os.nice(_NICENESS)
    use_reserved_places()
    main()
