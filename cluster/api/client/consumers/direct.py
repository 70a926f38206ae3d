"""`DirectGroup`: the calls of a worker, for a store that talks to the nodes. Gateways serve their routes with it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from ....access.catalog.table_changes import ChangesPage
from ....access.consumers.change_batches import (
    BATCH_BYTES,
    OwnerBeyondLog,
    bytes_of,
    find_unreadable,
    later_spans,
    read_batches,
    read_beyond_logs,
)
from ....access.consumers.erased_owners import without_erased
from ....access.consumers.group_calls import (
    SLOW,
    Lease,
    NotesPage,
    NotesPlace,
    OwnerChanges,
    Progress,
    Renewal,
    Wanted,
    unreadable,
)
from ....access.consumers.groups import Group
from ....access.consumers.losses import note_evident_losses
from ....access.consumers.positions import STATE_TABLE, OtherGeneration, Place
from ....errors import Corrupt, TooLarge, Unavailable
from ....infra.scripting.effects import Script
from ....model.keys import timeline_key
from ....model.timelines.heads import is_whole
from ....model.timelines.packed_items import Item
from ....model.timelines.partitions import set_of
from ..store_interface import TableStore
from ..watch_marks import WatchMark
from ..whole_values import WholeValues

T = TypeVar("T")

MAX_WAIT_S = 1.0  # of an urgent read, for each step that may need the cold tier
_PAGES_AT_ONCE = 25


class DirectGroup:
    """See `GroupCalls`. `run`: runs a script on the store's transport. `list_changes`: see `AsyncStore`."""

    most_scans: int | None = None

    def __init__(
        self,
        store: TableStore,
        group: Group,
        run: Callable[[Script[Any]], Awaitable[Any]],
        list_changes: Callable[[bytes, str | None, float, int], Awaitable[ChangesPage]],
        whole_values: WholeValues,
    ) -> None:
        self._store = store
        self._group = group
        self._table = group.table.encode()
        self._run_script = run
        self._list_changes = list_changes
        self._whole_values = whole_values

    async def renew(self, renewal: Renewal) -> Lease:
        return await self._run(self._group.renew(renewal))

    async def await_rebalance(self, rebalance: int, wait_s: float) -> int:
        timeline, mark = self._group.rebalance_timeline, WatchMark(rebalance, self._store.cluster_id)
        watch = self._store.open_watch(STATE_TABLE.decode(), {timeline: b""}, {timeline: mark}, None, restart_limit=0)
        with suppress(TimeoutError, StopAsyncIteration):
            try:
                async with asyncio.timeout(wait_s):
                    return (await anext(watch)).version
            finally:
                await watch.aclose()
        return rebalance

    async def changes(self, partitions: list[int], cursor: str | None, wait_s: float) -> ChangesPage:
        return await self._list_changes(self._table, cursor, wait_s, set_of(partitions))

    async def pending(self, generation: str, places: list[NotesPlace]) -> NotesPage:
        return await self._run(self._group.positions.pending(generation, places))

    async def read(self, generation: str, owners: list[Wanted], is_urgent: bool = False) -> list[OwnerChanges]:
        wanted = {asked.owner: asked for asked in owners}
        places, problems = await self._run(self._group.positions.read(generation, list(wanted)))
        current = [unreadable(owner, 0, problem) for owner, problem in problems.items()]
        current += [OwnerChanges(owner, at, at, []) for owner, _, at, *_ in places if at >= wanted[owner].version]
        behind = [place for place in places if place.position < wanted[place.owner].version]
        if behind:
            batches, beyond = await self._run(read_batches(self._store.view, behind, wanted))
            if beyond:
                batches += await self._beyond_logs(beyond, BATCH_BYTES - sum(map(bytes_of, batches)), is_urgent)
                await self._run(note_evident_losses(self._store.view, self._group, generation, beyond, batches))
            current += await self._whole_batches(batches, is_urgent)
        group, has_sweeps = self._group, all(asked.sweep is not None for asked in owners)
        return await self._run(
            without_erased(self._store.view, group.table, group.name, current, has_sweeps=has_sweeps)
        )

    async def _beyond_logs(self, owners: list[OwnerBeyondLog], room: int, is_urgent: bool) -> list[OwnerChanges]:
        """Return batches of about `room` bytes. After a failure the others share one time-out, however many."""
        view, batches = self._store.view, list[OwnerChanges]()
        while owners and room > 0:
            try:
                async with asyncio.timeout(MAX_WAIT_S if is_urgent else None):
                    some = await self._run(read_beyond_logs(view, owners[:_PAGES_AT_ONCE]))
            except TimeoutError:
                break
            batches += some
            owners, room = owners[_PAGES_AT_ONCE:], room - sum(map(bytes_of, some))
            if owners and any(batch.problem for batch in some):
                if is_urgent:
                    break
                failed, owners = await self._run(find_unreadable(view, owners))
                batches += failed
        else:
            return batches
        return batches + [unreadable(place.owner, place.position, SLOW) for place, *_ in owners]

    async def _whole_batches(self, batches: list[OwnerChanges], is_urgent: bool) -> list[OwnerChanges]:
        """Return as many batches as fit, with whole values. The parts of these may have sunk."""
        whole, room, is_slow = [], 2 * BATCH_BYTES, False
        for batch in batches:
            if room <= 0 and not batch.problem:
                continue
            size = bytes_of(batch)
            if not all(is_whole(change.id, change.value) for change in batch.changes):
                try:
                    async with asyncio.timeout(MAX_WAIT_S * (1 + size / BATCH_BYTES) if is_urgent else None):
                        batch = batch if is_slow else await self._with_whole_values(batch)
                except TimeoutError:
                    is_slow = True
                if is_slow:
                    batch, size = unreadable(batch.owner, batch.position, SLOW), 0
            whole.append(batch)
            room -= size
        return whole

    async def _with_whole_values(self, batch: OwnerChanges) -> OwnerChanges:
        """Replace heads by their values. One whose parts are gone is left out: it no longer waits for the group."""
        place, changes = self._place(batch.owner, batch.position), []
        for change in batch.changes:
            if is_whole(change.id, change.value):
                changes.append(change)
                continue
            stored = Item(change.timestamp, change.value, change.id, change.version, change.written_us)
            try:
                joined = await self._whole_values.join([(place.timeline, stored)])
            except (Corrupt, TooLarge, Unavailable) as error:
                return unreadable(batch.owner, batch.position, error.message)
            if joined:
                changes.append(change._replace(value=joined[0].value))
            elif change.is_last and changes:
                changes[-1] = changes[-1]._replace(is_last=True)
        return batch._replace(changes=changes)

    async def later_spans(self, owner: bytes, position: int, version: int) -> list[tuple[int, int]]:
        return await self._run(later_spans(self._store.view, self._place(owner, position), version))

    async def save(self, generation: str, progress: list[Progress]) -> None:
        await self._run(self._group.positions.save(generation, progress))

    def _place(self, owner: bytes, position: int) -> Place:
        return Place(owner, timeline_key(self._table, owner, self._store.buckets), position)

    async def _run(self, script: Script[T]) -> T:
        try:
            result: T = await self._run_script(script)
        except OtherGeneration:
            raise await self._run_script(self._group.why_stale()) from None
        return result
