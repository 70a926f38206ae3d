"""Makes the entries that have left a timeline's log from its items, for a watch that is far behind.

The items come in the order of their versions, as for a consumer group (`../consumers/backlogs.py`). But a watch gets
each change or a restart, so they serve only if they are all that was written:

1. Each version has items, or is known to have changed nothing. Else it was replaced, has expired, or is not of this
   history.
2. The timeline's summary shows no deletion, and no batch that may have lost an item (`messages/deletion_summary.py`).
   It must be no older than the items, since these may change while they are read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from ....access.consumers.change_batches import later_spans, read_entries
from ....access.consumers.group_calls import OwnerChanges
from ....access.consumers.positions import Place
from ....access.requests.pages import Page
from ....access.requests.read_requests import ItemResults, ReadQueries
from ....access.requests.spans import TimelineSpan
from ....errors import Unavailable
from ....infra.scripting.drive import drive
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.keys import item_key, owner_in
from ....model.messages import DELETE, PUT, WatchedEntry
from ....model.messages.deletion_summary import DeletionSummary
from ....model.timelines.fences import NO_ITEM_KEY
from ..consumers.backlogs import Backlog

_PAUSES_S = (0.0, 0.02, 0.2, 1.0)  # before each request for a summary, until a replica knows what a read has found


class _Store(Protocol):
    """What is needed of an `AsyncStore`."""

    @property
    def view(self) -> View: ...

    @property
    def transport(self) -> Transport: ...

    async def read_span(self, span: TimelineSpan, limit: int, *, heads: bool = False) -> Page[Any]: ...

    async def read_all_items(self, queries: ReadQueries, *, heads: bool = False) -> ItemResults: ...


class _Heads:
    """Reads items of one timeline as a log has them, with the heads of large values. `version`: the latest read."""

    def __init__(self, store: _Store) -> None:
        self._store = store
        self.version = 0

    async def read_span(self, span: TimelineSpan, limit: int) -> Page[Any]:
        page = await self._store.read_span(span, limit, heads=True)
        self.version = max(self.version, page.version)
        return page

    async def read_all_items(self, queries: ReadQueries) -> ItemResults:
        found = await self._store.read_all_items(queries, heads=True)
        self.version = max(self.version, *found.versions)
        return found


class _Logs(NamedTuple):
    """What the replicas know of a timeline: a log begins after the version `floor`."""

    floor: int
    summary: DeletionSummary


class NewerItems:
    """Serves one watch. `room`: to be held while items are read, by one who accounts for memory."""

    def __init__(self, store: _Store, room: Callable[[], AbstractAsyncContextManager[None]] = nullcontext) -> None:
        self._store = store
        self._room = room
        self._begun: dict[bytes, tuple[Backlog, _Heads]] = {}  # by timeline; a backlog keeps no keys between batches

    async def after(self, timeline: bytes, position: int, most_versions: int) -> list[WatchedEntry]:
        """Return the next entries; none if the items can't stand for them, or if over `most_versions` are missing.

        Raises the errors of reads.
        """
        place, begun = Place(owner_in(timeline), timeline, position), self._begun.pop(timeline, None)
        if begun is None or not begun[0].covers(position):
            logs = await self._logs_if_only_added(place, position + 1) if most_versions else None
            if logs is None or logs.summary.through - position > most_versions:
                return []
            heads, long = _Heads(self._store), OwnerChanges(place.owner, position, logs.summary.through, [])
            begun = Backlog(heads, partial(self._later_spans, timeline), timeline, long), heads
        backlog, heads = begun
        async with self._room():
            batch = await backlog.batch_after(position, None, keeps_keys=False)
            logs = await self._logs_if_only_added(place, heads.version)
        if logs is None:
            return []
        entries = _unbroken_entries(batch, logs.summary.empty)
        if position + len(entries) < min(batch.version, logs.floor):
            return []
        if batch.version < logs.floor:
            self._begun[timeline] = begun
        return entries

    async def _later_spans(self, timeline: bytes, owner: bytes, position: int, version: int) -> list[tuple[int, int]]:
        script = later_spans(self._store.view, Place(owner, timeline, position), version)
        return await drive(script, self._store.transport)

    async def _logs_if_only_added(self, place: Place, version: int) -> _Logs | None:
        """Return None unless rule 2 holds up to a version or further. Raises Unavailable."""
        for pause_s in _PAUSES_S:
            await asyncio.sleep(pause_s)
            script = read_entries(self._store.view, [place], with_deletions=True)
            found, problems = await drive(script, self._store.transport)
            if (log := found.get(place.timeline)) is None:
                raise Unavailable(f"no replica can tell what a watch has missed: {problems.get(place.timeline)}")
            summary = DeletionSummary.decode(log.deletions)
            if not (log.deletions and summary.only_adds_after(place.position)):
                return None
            if summary.through >= version:
                return _Logs(log.version, summary)
        return None


def _unbroken_entries(batch: OwnerChanges, empty: Sequence[int]) -> list[WatchedEntry]:
    """Return the entries of a batch, up to the first version that has no puts and is not among the `empty` ones."""
    entries: list[WatchedEntry] = []
    puts = {version: list(its) for version, its in groupby(batch.changes, attrgetter("version"))}
    for version in range(batch.position + 1, batch.version + 1):
        if its := puts.get(version):
            keys, values = [item_key(put.timestamp, put.id) for put in its], [put.value for put in its]
            entries.append(WatchedEntry(version, its[0].written_us, bytes((PUT,)) * len(its), keys, values))
        elif version in empty:
            entries.append(WatchedEntry(version, 0, bytes((DELETE,)), [NO_ITEM_KEY], [b""]))
        else:
            break
    return entries
