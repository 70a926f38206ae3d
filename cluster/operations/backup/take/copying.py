"""Copies what a cluster holds into the folder of a backup, in subtasks that run side by side (`scripting/subtasks.py`).

1. Each storage group tells which cold files its links name, and each cold node gives some of them (`cold_copies.py`).
2. The cut is taken (`cut.py`), and renewed until the end.
3. The files that only its links name are copied, and then the consumer groups (`group_dump.py`).
4. Each storage replica gives some of its group's buckets (`bucket_reader.py`).

The first subtask that fails ends the others. If the cut is lost, it all begins again at step 2; the cold files stay. A
backup from survivors leaves out step 1, and takes no cut of the buckets that it reads from a survivor.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from ....base.support.backoff import doubled_s
from ....errors import Corrupt, Unavailable
from ....infra.scripting.drive import drive
from ....infra.scripting.subtasks import ProgressSum, Runner, Subtask, TaskContext, divided
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.placement.bucket_set import BucketSet
from ..archive.cold_files import RateLimiter
from ..archive.dump import CutLost
from ..archive.format import BackupPart, SavedGroups
from ..archive.part_index import PartIndex, index_parts
from ..salvage.survivors import LoneReplica, Survey
from .bucket_reader import BucketsRead, BucketSubtask, PartWriter, read_buckets
from .cold_copies import Copies, Earlier, NamedFile, copy_files, find_files, find_files_of_cut
from .cut import Cut, GroupCut, end_cut, renew_cut, take_cut
from .erased_names import Erased, find_erased
from .group_dump import GroupsWriter
from .held_up import require_groups, while_checked
from .order import BackupOrder

RENEW_S = 5.0
_GROUPS_EVERY_S = 10.0
_SPARE_CUTS = 8  # beside one for each storage node, which a rolling restart may cost
_PAUSE_S, _LONGEST_PAUSE_S = 0.2, 10.0

_Search = Callable[[TaskContext], Awaitable[dict[str, NamedFile]]]
_Named = Mapping[int, Mapping[str, NamedFile]]  # by the storage group of their links


@dataclass(slots=True)
class BackupCopier:
    """The copying of one backup. `needs`: see `Subtask`. `progress`: gets the numbers of buckets, timelines and items.

    `earlier_parts`, `earlier_files`: of the backup before. `damage`: what is wrong with that. `copies`: all cold files
    that were stored or found; a sink may have replaced some before the cut. `cuts_lost`: the reason for each.
    """

    view: View
    transport: Transport
    runner: Runner
    order: BackupOrder
    needs: Sequence[Callable[[], None]]
    writer: PartWriter
    limiter: RateLimiter
    survey: Survey
    earlier_parts: Sequence[BackupPart]
    earlier_files: Earlier
    progress: Callable[[int, int, int], None]
    copies: Copies
    consumers: SavedGroups | None = None
    damage: str = ""
    cuts_lost: list[str] = field(default_factory=list)
    _index: PartIndex | None = None
    _misses: Counter[str] = field(default_factory=Counter)  # for how many cuts each cold file was not found
    # storage group and replica of each subtask of buckets
    _unfinished: set[tuple[int, int]] = field(default_factory=set)

    async def run(self) -> list[BucketsRead]:
        """Return the results of the subtasks of buckets. Raises Unavailable, Corrupt."""
        if self.order.settings.from_survivors:
            return await self._copy_from_any_cut()
        return await while_checked(self._copy_all(), self._require_groups, _GROUPS_EVERY_S)

    async def _require_groups(self) -> None:
        """Raises Unavailable, also for a group whose turn would come hours later."""
        await require_groups(self.view, self.transport, sorted(self._needed_groups()))

    def _needed_groups(self) -> set[int]:
        return {group for group, _ in self._unfinished}

    async def _copy_all(self) -> list[BucketsRead]:
        routing, calls = self.view.routing, self.order.settings.calls
        owned = {group: routing.buckets_of_storage_group(group) for group in range(routing.topology.storage_groups)}
        searches = {group: partial(find_files, its.tolist(), calls) for group, its in owned.items() if len(its)}
        self._unfinished = {(group, 0) for group in searches}
        await self._copy_files(await self._find_files(searches))
        return await self._copy_from_any_cut()

    async def _copy_from_any_cut(self) -> list[BucketsRead]:
        wanted = np.ones(self.view.routing.topology.buckets, np.bool_)
        for lone in self.survey.lone:
            wanted &= ~lone.buckets
        while True:
            topology = self.view.routing.topology
            self._unfinished = {(group, 0) for group in range(topology.storage_groups)}
            cut = await drive(take_cut(self.view, wanted), self.transport)
            try:
                return await while_checked(self._copy_from(cut), partial(self._renew, cut), RENEW_S)
            except CutLost as lost:
                self.cuts_lost.append(lost.message)
                if len(self.cuts_lost) > _SPARE_CUTS + topology.storage_groups * topology.storage_replicas:
                    raise Unavailable(f"the backup had to begin again {len(self.cuts_lost)} times ({lost})") from None
            finally:
                await drive(end_cut(cut), self.transport)
            self.view.on_stale()
            await asyncio.sleep(doubled_s(_PAUSE_S, len(self.cuts_lost) - 1, _LONGEST_PAUSE_S))

    async def _renew(self, cut: Cut) -> None:
        """Raises CutLost, also for a group whose turn would come much later."""
        for group, why in (await drive(renew_cut(cut), self.transport)).items():
            if group in self._needed_groups():
                raise CutLost(why)

    async def _copy_from(self, cut: Cut) -> list[BucketsRead]:
        """Raises CutLost."""
        order, calls = self.order, self.order.settings.calls
        self._unfinished = {(group, 0) for group in cut}
        named = await self._find_files({group: partial(find_files_of_cut, one, calls) for group, one in cut.items()})
        await self._copy_files(named)
        self._require_files(named)
        groups = GroupsWriter(self.view, self.transport, order, self.survey.lone, self.limiter, cut, self.writer)
        self.consumers = await groups.write()
        erased: Erased = {}
        # Survivors may have links and timelines of different times.
        if self.consumers is not None and not order.settings.from_survivors:
            erased = await asyncio.to_thread(find_erased, order.target, self.consumers)
        return await self.runner.results(await self._bucket_subtasks(cut, named, erased))

    # ------------------------------------------------------------ cold files

    async def _find_files(self, searches: Mapping[int, _Search]) -> _Named:
        subtasks = [
            Subtask(f"backup of the links of storage group {group}", search, self.view.routing.storage_nodes(group))
            for group, search in searches.items()
        ]
        return dict(zip(searches, await self.runner.results(subtasks), strict=True))

    async def _copy_files(self, named: _Named) -> None:
        """Store those of some files that are not stored yet, as far as the cluster still has them."""
        by_group: dict[int, dict[str, NamedFile]] = {}
        for files in named.values():
            for name, file in files.items():
                if name not in self.copies.files and name not in self.copies.gone:
                    by_group.setdefault(file.group, {})[name] = file
        subtasks: list[Subtask[Copies]] = []
        topology, absent = self.view.routing.topology, self.survey.absent_cold_nodes
        for group in sorted(by_group.keys() & set(topology.all_cold_groups)):
            files, nodes = by_group[group], topology.cold_nodes(group)
            names, count = sorted(files), len(nodes) * max(1, len(named) // len(by_group))
            for number in range(min(count, len(names))):
                its, node = names[number::count], nodes[number % len(nodes)]  # the files of one run are alike in size
                earlier = self.earlier_files.narrowed(its)
                work = partial(copy_files, self.order, {name: files[name] for name in its}, earlier, node, absent)
                subtasks.append(Subtask(f"backup of {node}", work, [node], self.needs))
        for copies in await self.runner.results(subtasks):
            self.copies.add(copies)

    def _require_files(self, named: _Named) -> None:
        """Raise CutLost if a file is gone: a sink may have replaced it. It is lost only if a later cut names it too."""
        missing = sorted({name for files in named.values() for name in files} - self.copies.files.keys())
        self._misses.update(missing)
        for name in missing:
            if self._misses[name] == 1:
                raise CutLost(f"the links refer to {name}, which is gone")
        if lost := [name for name in missing if name not in self.copies.gone]:
            raise Unavailable(f"no complete backup is possible: the links refer to {lost[0]}, which is gone")

    # ------------------------------------------------------------ buckets

    async def _bucket_subtasks(self, cut: Cut, named: _Named, erased: Erased) -> list[Subtask[BucketsRead]]:
        topology, copies, target = self.view.routing.topology, self.copies, self.order.target
        sources: list[tuple[int, int, str, GroupCut | LoneReplica]] = [
            (lone.group, -1, lone.node, lone) for lone in self.survey.lone
        ]
        for group, whole in cut.items():
            for replica, its in enumerate(divided(np.flatnonzero(whole.buckets).tolist(), len(whole.nodes))):
                some = whole._replace(buckets=BucketSet.of(its, topology.buckets).mask)
                sources.append((group, replica, whole.nodes[replica], some))
        if len(sources) > 1 and self._index is None:
            self._index = await index_parts(self.runner, target, self.earlier_parts, len(named) or 1, self.needs)
            self.damage = next((error.message for error in self._index.errors if isinstance(error, Corrupt)), "")
        subtasks, progress = [], ProgressSum(self.progress)
        for group, replica, node, source in sources:
            parts = self.earlier_parts if self._index is None else self._index.parts_with(source.buckets)
            is_lone = isinstance(source, LoneReplica)
            names = copies.files if is_lone else named[group]
            stored = {name: copies.files[name] for name in names if name in copies.files}
            earlier = self.earlier_files if is_lone else Earlier({}, {})
            subtask = BucketSubtask(
                source, replica, parts, stored, copies.gone, earlier, self.writer, self.survey, erased
            )
            update = partial(self._note_progress, (group, replica), int(source.buckets.sum()), progress.of_subtask())
            subtasks.append(
                Subtask(f"backup of {node}", partial(read_buckets, self.order, subtask), [node], self.needs, update)
            )
        self._unfinished = {(group, replica) for group, replica, _, _ in sources}
        return subtasks

    def _note_progress(
        self, subtask: tuple[int, int], buckets: int, add: Callable[[Sequence[int]], None], progress: Sequence[int]
    ) -> None:
        if progress[0] == buckets:
            self._unfinished.discard(subtask)
        add(progress)
