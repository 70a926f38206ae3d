"""Stores the cold files of a backup, or finds them there from an earlier one.

A file has blocks of many buckets, so many subtasks of buckets need it. Therefore the files that links name are found
and copied first, each by one subtask. Right after the cut that is done again, with its links. So only the few files
that a sink has written in between have to be copied within `sink.orphan_grace`, and no file is pinned.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from ....errors import Corrupt, Unavailable
from ....infra.scripting.drive import drive
from ....infra.scripting.subtasks import TaskContext
from ....model.blocks.link import Link
from ....model.keys import system_timeline
from ....model.placement.routing import Routing
from ...sink.settings import SinkSettings
from ...sink.storage_calls import strong_links
from ..archive.cold_files import SMALL_FILE_BYTES, ColdTier, RateLimiter, check_cold_file, copy_each
from ..archive.dump import DumpPosition
from ..archive.format import COLD_FOLDER, ColdFile
from ..archive.reader import links_of
from ..archive.spool import Spool, spool_file
from ..archive.target import BackupFile
from .cut import GroupCut
from .cut_dump import CutDump
from .order import BackupOrder

_BUCKETS_AT_ONCE = 256


class NamedFile(NamedTuple):
    """What links say about a file: its cold group, and whether it is known to be small."""

    group: int
    is_small: bool


class Earlier(NamedTuple):
    """What earlier backups have left of some files. `known`: as the latest one lists them. `sizes`: in the folder."""

    known: Mapping[str, ColdFile]
    sizes: Mapping[str, int]

    def narrowed(self, names: Sequence[str]) -> Earlier:
        known = {name: self.known[name] for name in names if name in self.known}
        return Earlier(known, {name: self.sizes[name] for name in names if name in self.sizes})


@dataclass(slots=True)
class Copies:
    """The files that a subtask has stored or found.

    `copied`: the names of those that it has stored. `gone`: why a file is not in a backup from survivors.
    `unusable`: the names of those whose earlier copy could not be read.
    """

    files: dict[str, ColdFile] = field(default_factory=dict)
    copied: set[str] = field(default_factory=set)
    gone: dict[str, str] = field(default_factory=dict)
    unusable: set[str] = field(default_factory=set)

    @property
    def warnings(self) -> list[str]:
        """One line at most: a lifecycle rule archives thousands of files at once."""
        if not self.unusable:
            return []
        others = f", like {len(self.unusable) - 1:,} more" if len(self.unusable) > 1 else ""
        first = f"{COLD_FOLDER}/{min(self.unusable)}"
        return [f"{first} of an earlier backup was damaged or archived, and is copied again{others}"]

    def add(self, other: Copies) -> None:
        self.files |= other.files
        self.copied |= other.copied
        self.gone |= other.gone
        self.unusable |= other.unusable


def files_named_by(links: Iterable[Link], routing: Routing) -> dict[str, NamedFile]:
    """Return the files with the blocks of some links."""
    return {
        block.file: NamedFile(
            routing.cold_group_with(link.bucket, link.cold_group), 0 < block.file_block_bytes <= SMALL_FILE_BYTES
        )
        for link in links
        for block in link.blocks
    }


async def find_files(buckets: Sequence[int], calls: SinkSettings, context: TaskContext) -> dict[str, NamedFile]:
    """A subtask: return the files that the links of some buckets name now. If some can't be read, they are left out."""
    named: dict[str, NamedFile] = {}
    for start in range(0, len(buckets), _BUCKETS_AT_ONCE):
        script = strong_links(context.view, buckets[start : start + _BUCKETS_AT_ONCE], calls, owners=False)
        try:
            links = await drive(script, context.transport)
        except Unavailable:
            break  # the cut waits longer, and can say more
        named |= files_named_by((link for its in links.values() for link in its), context.view.routing)
    return named


async def find_files_of_cut(cut: GroupCut, calls: SinkSettings, context: TaskContext) -> dict[str, NamedFile]:
    """A subtask: return the files that the links of a cut name. Raises like `CutDump.page`."""
    dump = CutDump(
        context.view, cut, calls, only=[system_timeline(one) for one in np.flatnonzero(cut.buckets).tolist()]
    )
    named: dict[str, NamedFile] = {}
    place: DumpPosition | None = dump.start
    while place is not None:
        states, place = await drive(dump.page(place), context.transport)
        named |= files_named_by((link for state in states for link in links_of(state)), context.view.routing)
    return named


async def copy_files(
    order: BackupOrder,
    files: Mapping[str, NamedFile],
    earlier: Earlier,
    node: str,
    absent: frozenset[str],
    context: TaskContext,
) -> Copies:
    """A subtask: store some files, from `node` if it has them. One that is gone by now is left out."""
    copier = ColdCopier(order, context, order.limiter(context), earlier)
    copier.cold.preferred, copier.cold.absent = node, absent
    await copier.copy(files)
    return copier.copies


class ColdCopier:
    """Copies the files of one subtask."""

    def __init__(self, order: BackupOrder, context: TaskContext, limiter: RateLimiter, earlier: Earlier) -> None:
        self.copies = Copies()
        self.cold = ColdTier(context.view, context.transport, order.settings.calls, limiter)
        self.order = order
        self.context = context
        self.target = order.target
        self.settings = order.settings
        self.earlier = earlier

    async def copy(self, files: Mapping[str, NamedFile]) -> None:
        """Add files to `copies`, unless the cluster lacks them. Raises Unavailable, Corrupt."""
        copies, known = self.copies, self.earlier.known

        async def copy(file: str) -> None:
            if (found := await self._back_up_file(file, files[file].group)) is not None:
                copies.files[file] = found

        new = sorted(file for file in files if file not in copies.files and file not in copies.gone)
        await copy_each(new, copy, lambda file: files[file].is_small or file in known)  # that one is only checked

    async def _back_up_file(self, file: str, group: int) -> ColdFile | None:
        """Store a cold file in the backup, or only find its size and checksum if files are not copied.

        Return None if the cluster lacks it.
        """
        known = self.earlier.known.get(file)
        if known is not None and not self.settings.copy_cold:
            return known  # a file never changes; that it still exists is checked at the end
        place = f"{COLD_FOLDER}/{file}"
        there = self.earlier.sizes.get(file)
        if known is not None and known.size == there:
            if not self.settings.check_kept or await asyncio.to_thread(self._is_intact, known.stored_at(place)):
                return known
            self.copies.unusable.add(file)
            there = None
        if there is not None and (kept := await asyncio.to_thread(self._check_existing, file, group, place)):
            return kept
        with spool_file() as spool:
            found = await self._fetch(file, group, spool)
            if found is None or not self.settings.copy_cold:
                return found
            await asyncio.to_thread(self.order.check_lease, self.context)
            stored = await asyncio.to_thread(self.target.write, place, spool.pieces(), is_shared=True)
        if (stored.size, stored.crc) != (found.size, found.crc):
            raise Corrupt(f"{file} was changed in transit to {self.target.uri}")
        # A store may give an object the class of the one that it replaces.
        if file in self.earlier.sizes and not await asyncio.to_thread(self._is_intact, stored):
            raise Corrupt(f"{place} was copied again, but still can't be read in {self.target.uri}: remove it there")
        self.copies.copied.add(file)
        return found

    async def _fetch(self, file: str, group: int, spool: Spool) -> ColdFile | None:
        """Do `ColdTier.fetch`. A backup from survivors notes a file that no disk gives, and goes on."""
        reason = "no cold node that responds has it"
        try:
            found = await self.cold.fetch(file, group, spool)
        except (Corrupt, Unavailable) as error:
            is_passing = (
                isinstance(error, Unavailable) and self.context.view.routing.topology.prefix_of(group) is not None
            )
            if is_passing or not self.settings.from_survivors:
                raise
            found, reason = None, error.message
        if found is None and self.settings.from_survivors:
            self.copies.gone[file] = reason
        return found

    def _is_intact(self, stored: BackupFile) -> bool:
        try:
            for _ in self.target.pieces(stored):
                pass
        except Corrupt:
            return False
        return True

    def _check_existing(self, file: str, group: int, place: str) -> ColdFile | None:
        """Return size and checksum of a file left by an interrupted backup, if it is intact. Blocks."""
        with suppress(Corrupt), spool_file() as spool:
            spool.append(self.target.raw_pieces(place))
            checked = check_cold_file(spool, file)
            return ColdFile(file, checked.size, checked.crc, group)
        return None
