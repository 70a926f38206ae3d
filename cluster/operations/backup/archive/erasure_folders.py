"""Brings the records of erased owners from the cluster to its folders of backups (`erasure_files.py`).

A folder itself tells how far it has come. So anybody may do this at any time, also at once: the Router after each
erasure and until all have them (`router/erasure_keeper.py`), each backup, and `timetier erase`, which may reach folders
that the Router can't.

The cluster's origins and its claim go the same way (`families.py`).
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any, TypeVar

from ....access.catalog.erasure_records import erased_timeline, read_all_records
from ....access.consumers.change_batches import read_entries
from ....access.consumers.positions import Place
from ....access.requests.single_calls import read_stored, read_version
from ....base.support import formatting
from ....errors import Rejected, TimeTierError, Unavailable
from ....infra.scripting.drive import drive
from ....infra.scripting.effects import Script
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.messages import OK
from ....model.timelines.erasures import Records
from .destinations import known_folders, last_backup_in, note_folder, role_of
from .erasure_files import DRILL, RecordFile, record_files, version_in, write_records, write_role_files
from .families import Role
from .format import KnownFolder
from .leases import cluster_tag
from .redacted_uri import RedactedUri
from .target import Target
from .writer import ANOTHER_WRITES, families_in, own_token, writer_of

T = TypeVar("T")

Opener = Callable[[], AbstractContextManager[Target]]


class _HasNoBackups(Unavailable):
    """A folder is not the one that the cluster knows, or its disk is not mounted."""


class RecordFolder:
    """A folder for the records, which may hang. `is_private`: it is the cluster's own, and has no backups."""

    def __init__(self, opened: Opener, *, is_private: bool = False) -> None:
        self._opened = opened
        self._is_private = is_private
        self._updating = asyncio.Lock()
        self._call: concurrent.futures.Future[Any] | None = None

    @classmethod
    def of(cls, target: Callable[[], Target]) -> RecordFolder:
        return cls(lambda: nullcontext(target()))

    async def update(self, view: View, transport: Transport, *, anew: bool = False) -> bool:
        """Write the records that the folder lacks, or all `anew`. Return whether the cluster has anything there.

        Raises the store's errors.
        """
        cluster_id = view.routing.topology.cluster_id
        async with self._updating:
            version = await drive(read_version(view, erased_timeline(view), view.settings.timeout_s), transport)
            role = Role() if self._is_private else await drive(role_of(view), transport)
            if not (version or any(role)) or not (found := await self.call(partial(self._inspect, cluster_id, role))):
                return False
            files, writer = found
            if writer and writer != await own_token(view, transport):  # as in a drill on a copy of the data folders
                raise Rejected(ANOTHER_WRITES)
            await self.call(lambda target: write_role_files(target, cluster_tag(cluster_id), *role))
            if version != (files[-1].version if files and not anew else 0):
                since = 0 if anew else version_in(files, version)
                records = await drive(_records_since(view, since, version), transport)
                await self.call(lambda target: write_records(target, cluster_id, records, version, are_all=not since))
        return True

    async def call(self, work: Callable[[Target], T]) -> T:
        """Run a blocking function. A drive that hangs costs one thread, which does not keep the process from ending."""
        while self._call is not None and not self._call.done():
            with suppress(Exception):  # it is that of a caller who has given up
                await asyncio.wrap_future(self._call)
        call = self._call = concurrent.futures.Future[T]()
        call.set_running_or_notify_cancel()

        def run() -> None:
            try:
                with self._opened() as target:
                    call.set_result(work(target))
            except OSError as error:
                call.set_exception(Unavailable(str(error)))
            except BaseException as error:
                call.set_exception(error)

        threading.Thread(target=run, name="erasure records", daemon=True).start()
        return await asyncio.wrap_future(call)

    def _inspect(self, cluster_id: str, role: Role, target: Target) -> tuple[list[RecordFile], bytes] | None:
        """Return the cluster's files, and the token of the copy of it that writes there; None if a drill must not."""
        files = record_files(target).get(tag := cluster_tag(cluster_id), [])
        writer = b"" if self._is_private else writer_of(target, cluster_id)
        is_drill = any(origin.role == DRILL for origin in role.origins)
        if is_drill or not (self._is_private or writer or files):
            families = families_in(target).add(tag, role)
            if is_drill and families.is_drill(tag):
                return None
            if not (writer or files) and families.heirs(families.ancestors(tag)).isdisjoint(families.backups):
                raise _HasNoBackups("it has no backup of this cluster: is its disk mounted?")
        return files, writer


class RecordFolders:
    """All folders of backups that a cluster knows."""

    def __init__(self) -> None:
        self._folders: dict[KnownFolder | str, RecordFolder] = {}

    async def update(
        self, view: View, transport: Transport, timeout_s: float, *others: KnownFolder | str | None
    ) -> dict[str, str]:
        """Return by URI why some folders still lack records. Raises the store's errors.

        `others`: those that the cluster may not know yet, such as `backup.uri`. A URI may have credentials.
        """
        known = {folder.uri: folder for folder in await drive(known_folders(view), transport)}
        places = by_uri([*known.values(), *others])
        self._folders = {
            place: self._folders.get(place) or RecordFolder.of(partial(open_folder, place)) for place in places.values()
        }

        async def update(uri: str, folder: RecordFolder) -> str:
            try:
                async with asyncio.timeout(timeout_s):
                    await (folder.update(view, transport) if uri in known else _try_new(view, transport, folder))
            except TimeoutError:
                return f"it has not responded within {formatting.seconds(timeout_s)}"
            except TimeTierError as error:
                return error.message
            return ""

        reasons = await asyncio.gather(*(update(uri, self._folders[place]) for uri, place in places.items()))
        return {uri: reason for uri, reason in zip(places, reasons, strict=True) if reason}


def by_uri(places: Iterable[KnownFolder | str | None]) -> dict[str, KnownFolder | str]:
    """Return some folders by their URIs without credentials; of equal ones the last."""
    return {RedactedUri(one).usable if isinstance(one, str) else one.uri: one for one in places if one is not None}


def open_folder(place: KnownFolder | str) -> Target:
    """Blocks, and raises InvalidRequest, Unavailable."""
    return Target.of(place) if isinstance(place, str) else place.open()


async def _try_new(view: View, transport: Transport, folder: RecordFolder) -> None:
    """Update a folder whose address the cluster has not noted, and note it if it has backups of its family."""
    target = await folder.call(lambda opened: opened)
    try:
        if await folder.update(view, transport):
            await drive(note_folder(view, target), transport)
    except _HasNoBackups:
        if await drive(last_backup_in(view, target), transport):  # else it has yet to get its first one
            raise


def _records_since(view: View, since: int, version: int) -> Script[Records]:
    """Return the records that were written after one version, at least up to another one.

    The log names them, so that an erasure costs the same however many there were before it.
    """
    timeline = erased_timeline(view)
    if since and (log := (yield from read_entries(view, [Place(b"", timeline, since)]))[0].get(timeline)):
        entries = [[key] for key in log.puts.keys] if log.puts else [entry.keys for entry in log.entries]
        keys = [key for its in entries for key in its if key]
        if log.outcome == OK and since + len(entries) >= version and keys:
            found = yield from read_stored(view, [timeline] * len(keys), keys, view.settings.timeout_s)
            return {item.id: item.value for item in found.items if item is not None}
    return (yield from read_all_records(view))
