"""Brings the consumer groups of a backup back.

A group is *held* before its data come: it exists, but is not ready, so workers neither create it anew nor use positions
whose data are missing. It is *released* when the data are there. Each step can be repeated.

Its generation is that of the backup, and a mark of this restore. So its keys stay the same, while a worker that has
outlived the old cluster can't record a version that the new one will give to another write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256

from ....access.catalog.erasure_records import put_records
from ....access.consumers.group_calls import Progress
from ....access.consumers.groups import Group, announce_groups, list_groups
from ....access.consumers.positions import POSITION, OtherGeneration
from ....access.consumers.work_keys import RESTORED
from ....access.requests.records import update
from ....access.requests.single_calls import put_items
from ....infra.scripting.drive import drive
from ....infra.scripting.effects import Script
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.timelines.erasures import digest_of
from ..archive.format import Manifest, SavedGroup, read_group_rows, saved_timelines
from ..archive.target import Target


async def hold_groups(
    view: View, transport: Transport, target: Target, manifest: Manifest, check: Callable[[], Awaitable[None]]
) -> None:
    """Write all groups to an empty cluster. They replace those that workers have created there. Raises Corrupt.

    `check`: raises if nothing more may be written.
    """
    mark = _mark(view, manifest.restore_name)
    for saved in manifest.saved_groups.groups:
        group = Group(view, saved.table, saved.name)
        generation = saved.generation.partition(RESTORED)[0] + mark
        if not await drive(update(view, partial(_hold, group, saved, generation, replaces=True)), transport):
            continue  # another run of this restore has released it
        # A survivor may lack changes that were done, and their versions will be used again.
        limits = await asyncio.to_thread(_versions, target, manifest, saved) if manifest.is_from_survivors else None
        for file in saved.positions:
            by_partition: dict[int, list[tuple[bytes, bytes]]] = {}
            for row in await asyncio.to_thread(read_group_rows, target, file):
                value = row.value if limits is None else min(row.value, limits.get(row.id, 0).to_bytes(8))
                by_partition.setdefault(row.partition, []).append((row.id, value))
            for partition, items in by_partition.items():
                await check()
                await drive(put_items(view, group.positions.timelines[partition], POSITION, items), transport)
    for file in manifest.saved_groups.erased:
        rows = await asyncio.to_thread(read_group_rows, target, file)
        await check()
        await drive(put_records(view, {row.id: row.value for row in rows}), transport)


def release_groups(view: View, manifest: Manifest) -> Script[bool]:
    """Let the groups of `hold_groups` work. Return whether any was held."""
    was_held, mark = False, _mark(view, manifest.restore_name)
    if manifest.saved_groups.groups:
        yield from announce_groups(view)
    for saved in manifest.saved_groups.groups:
        was_held |= yield from update(view, partial(_release, Group(view, saved.table, saved.name), mark))
    return was_held


def remove_held_groups(view: View, restore: str) -> Script[None]:
    """Remove the groups of a restore that was abandoned."""
    for table, name in (yield from list_groups(view)):
        group = Group(view, table, name)
        membership = (yield from group.read()).membership
        if membership is not None and not membership.is_ready and membership.generation.endswith(_mark(view, restore)):
            yield from group.remove()


class TableGroups:
    """The groups of one table, whose items are restored `into` a table under new versions. Creating it blocks.

    A group that exists there stays as it is. `held`: the others, by their place in `saved`.
    """

    def __init__(self, view: View, target: Target, manifest: Manifest, saved: Sequence[SavedGroup], into: str) -> None:
        self.held: dict[int, Group] = {}
        self._view = view
        self._waiting = [(at, one, Group(view, into, one.name)) for at, one in enumerate(saved)]
        marks = [_mark(view, f"{manifest.restore_name}/{one.table}/{one.name}/{into}") for one in saved]
        self._generations = [mark.removeprefix(RESTORED) + mark for mark in marks]  # new versions need new keys
        self._positions = [
            {row.id: int.from_bytes(row.value) for file in one.positions for row in read_group_rows(target, file)}
            for one in saved
        ]

    def positions_of(self, owner: bytes) -> list[int]:
        """Return the position of each group in the backup."""
        return [positions.get(digest_of(owner), 0) for positions in self._positions]

    def hold(self) -> Script[None]:
        """Create the groups, unless that is done."""
        while self._waiting:
            at, saved, group = self._waiting.pop()
            if (yield from update(self._view, partial(_hold, group, saved, self._generations[at], replaces=False))):
                self.held[at] = group

    def save(self, done: Iterable[tuple[bytes, Sequence[int]]]) -> Script[None]:
        """Store for some owners the new position of each group."""
        done = list(done)
        for at, group in self.held.items():
            progress = [Progress(owner, versions[at]) for owner, versions in done if versions[at]]
            with suppress(OtherGeneration):  # an operator has reset or removed it
                yield from group.positions.save(self._generations[at], progress)

    def release(self) -> Script[None]:
        """Let the groups work."""
        for at, group in self.held.items():
            yield from update(self._view, partial(_release, group, self._generations[at]))


def _mark(view: View, restore: str) -> str:
    return RESTORED + sha256(f"{view.routing.topology.cluster_id}/{restore}".encode()).hexdigest()[:16]


def _hold(group: Group, saved: SavedGroup, generation: str, *, replaces: bool) -> Script[bool]:
    """Return whether the group is held now. Unless it `replaces` any, it takes only the place of another held one."""
    state = yield from group.read()
    found = state.membership
    if found is not None and found.is_ready and found.generation == generation:
        return False
    if found is not None and not replaces and (found.is_ready or RESTORED not in found.generation):
        return False
    if not state.is_listed:
        yield from group.add_to_list()
    fresh = group.new_membership("all")
    fresh.generation, fresh.created_us = generation, saved.created_us
    yield from group.align_partitions(fresh, (yield from group.write(fresh, state.version)))
    return True


def _release(group: Group, mark: str) -> Script[bool]:
    state = yield from group.read()
    if (found := state.membership) is None or found.is_ready or not found.generation.endswith(mark):
        return False
    found.is_ready = True
    yield from group.write(found, state.version)
    yield from group.notify_workers()
    return True


def _versions(target: Target, manifest: Manifest, group: SavedGroup) -> dict[bytes, int]:
    """Return the versions of the timelines of a group's table, by the digests of their owners."""
    timelines = saved_timelines(target, manifest.parts)
    return {digest_of(one.owner): one.version for one in timelines if one.table == group.table}
