"""`DirectGroup`: the calls of a worker, for a store that talks to the nodes. Gateways serve their routes with it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from ...errors import Corrupt
from ...keys import timeline_key
from ...scripting.effects import Script
from ...timelines.heads import is_head
from ...timelines.shares import set_of
from ..catalog.table_changes import ChangesPage
from ..group_calls import Lease, NotesPage, NotesPlace, Portion, Progress, Renewal, Wanted
from ..large.whole_values import WholeValues
from ..store_interface import TableStore
from ..types import Item
from ..watch_marks import WatchMark
from .groups import Group
from .portions import PORTION_BYTES, Place, bytes_of, later_spans, read_portions
from .positions import STATE_TABLE, OtherGeneration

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

    async def await_bell(self, bell: int, wait_s: float) -> int:
        timeline, mark = self._group.bell_timeline, WatchMark(bell, self._store.cluster_id)
        watch = self._store.open_watch(STATE_TABLE.decode(), {timeline: b""}, {timeline: mark}, None, restart_limit=0)
        with suppress(TimeoutError, StopAsyncIteration):
            try:
                async with asyncio.timeout(wait_s):
                    return (await anext(watch)).version
            finally:
                await watch.aclose()
        return bell

    async def changes(self, shares: list[int], cursor: str | None, wait_s: float) -> ChangesPage:
        return await self._list_changes(self._table, cursor, wait_s, set_of(shares))

    async def notes(self, generation: str, places: list[NotesPlace]) -> NotesPage:
        return await self._run(self._group.positions.notes(generation, places))

    async def read(self, generation: str, owners: list[Wanted]) -> list[Portion]:
        standings = await self._run(self._group.positions.read(generation, [one.owner for one in owners]))
        current, behind = [], []
        for wanted, standing in zip(owners, standings, strict=True):
            if standing.position >= wanted.version:
                current.append(Portion(wanted.owner, standing.position, standing.position, []))
            else:
                behind.append(self._place(wanted.owner, standing.position))
        size = 0
        for portion in await self._run(read_portions(self._store.view, behind)) if behind else ():
            if size < 2 * PORTION_BYTES:
                size += bytes_of(portion)
                has_heads = any(is_head(change.value) for change in portion.changes)
                current.append(await self._with_whole_values(portion) if has_heads else portion)
        return current

    async def _with_whole_values(self, portion: Portion) -> Portion:
        """Replace heads by their values. One whose parts are gone is left out: a later change has replaced its item."""
        place, changes = self._place(portion.owner, portion.position), []
        for change in portion.changes:
            if not is_head(change.value):
                changes.append(change)
                continue
            stored = Item(change.timestamp, change.value, change.id, change.version, change.written_us)
            try:
                joined = await self._whole_values.join([(place.timeline, stored)])
            except Corrupt as error:
                return place.failed(error.message)
            if joined:
                changes.append(change._replace(value=joined[0].value))
            elif change.is_last and changes:
                changes[-1] = changes[-1]._replace(is_last=True)
        return portion._replace(changes=changes)

    async def later_spans(self, owner: bytes, position: int, version: int) -> list[tuple[int, int]]:
        return await self._run(later_spans(self._store.view, self._place(owner, position), version))

    async def save(self, generation: str, progress: list[Progress]) -> None:
        await self._run(self._group.positions.save(generation, progress))

    def _place(self, owner: bytes, position: int) -> Place:
        return Place(timeline_key(self._table, owner, self._store.buckets), position)

    async def _run(self, script: Script[T]) -> T:
        try:
            result: T = await self._run_script(script)
        except OtherGeneration:
            raise await self._run_script(self._group.why_stale()) from None
        return result
