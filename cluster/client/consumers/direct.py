"""`DirectGroup`: the calls of a worker, for a store that talks to the nodes. Gateways serve their routes with it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from ...errors import Corrupt, TooLarge, Unavailable
from ...keys import timeline_key
from ...scripting.effects import Script
from ...timelines.heads import is_head
from ...timelines.partitions import set_of
from ..catalog.table_changes import ChangesPage
from ..columns import has_head
from ..erased_owners import without_erased
from ..group_calls import Batch, Lease, NotesPage, NotesPlace, Progress, Renewal, Wanted
from ..large.whole_values import WholeValues
from ..store_interface import TableStore
from ..types import Item
from ..watch_marks import WatchMark
from .batches import BATCH_BYTES, bytes_of, later_spans, read_batches, unreadable
from .groups import Group
from .positions import STATE_TABLE, OtherGeneration, Place

T = TypeVar("T")


class DirectGroup:
    """See `GroupCalls`. `run`: runs a script on the store's carrier. `list_changes`: see `AsyncStore`."""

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

    async def read(self, generation: str, owners: list[Wanted]) -> list[Batch]:
        wanted = {one.owner: one.version for one in owners}
        places, problems = await self._run(self._group.positions.read(generation, list(wanted)))
        current = [unreadable(owner, 0, problem) for owner, problem in problems.items()]
        current += [Batch(owner, at, at, []) for owner, _, at, _ in places if at >= wanted[owner]]
        behind = [place for place in places if place.position < wanted[place.owner]]
        size = 0
        for batch in await self._run(read_batches(self._store.view, behind)) if behind else ():
            if size < 2 * BATCH_BYTES:
                size += bytes_of(batch)
                has_heads = has_head([change.value for change in batch.changes])
                current.append(await self._with_whole_values(batch) if has_heads else batch)
        return await self._run(without_erased(self._store.view, self._group.table, self._group.name, current))

    async def _with_whole_values(self, batch: Batch) -> Batch:
        """Replace heads by their values. One whose parts are gone is left out: a later change has replaced its item."""
        place, changes = self._place(batch.owner, batch.position), []
        for change in batch.changes:
            if not is_head(change.value):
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
