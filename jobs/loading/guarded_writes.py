"""The writes of a load without `--id`, which must replace nothing, whatever others write meanwhile.

Its ids were free at the version of each timeline that `stored_rows.py` has read. So each write has that version as its
condition, or the one that the load's last write has made. A timeline that others have changed is read again at the
keys of each batch. If it is too busy for that too, each item has a condition of its own.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Mapping, Sequence
from typing import Any, Protocol, cast

import numpy as np

from ...cluster.access.requests.item_refusals import results_of_items
from ...cluster.api.client.arguments import put_requests
from ...cluster.api.client.sync_store import Table
from ...cluster.api.client.types import Put
from ...cluster.errors import InvalidRequest, ItemExists, TimeTierError, VersionConflict, WriteManyError
from ...cluster.model.keys import MIN_TIMESTAMP
from .comparison import ComparedTable
from .key_memory import KeyMemory, owner_digests

Outcome = int | TimeTierError

_PUTS_AT_ONCE = 100


class GuardedTable(ComparedTable, Protocol):
    """A table with conditional writes to many timelines. They return the version or the error of each item."""

    def put_at_versions(self, items: Sequence[Put[bytes]], versions: Mapping[bytes, int]) -> list[Outcome]: ...

    def put_each_if_absent(self, items: Sequence[Put[bytes]]) -> list[Outcome]: ...


class TableWithGuards(Table[bytes]):
    """The `GuardedTable` of a store."""

    def put_at_versions(self, items: Sequence[Put[bytes]], versions: Mapping[bytes, int]) -> list[Outcome]:
        table = self.asynchronous
        writes = put_requests(table._raw, table._buckets, items, table._unit)
        requests = list(writes.requests)
        for item, place in zip(items, writes.places, strict=True):
            requests[place].if_version = versions[_owner(item)]
        outcomes = self.store.run(table.store.write_all(requests))
        return results_of_items(outcomes, writes.places, writes.keys)

    def put_each_if_absent(self, items: Sequence[Put[bytes]]) -> list[Outcome]:
        async def put(item: Put[bytes]) -> Outcome:
            try:
                return await self.asynchronous.put(item.owner, item.timestamp, item.value, id=item.id, if_absent=True)
            except TimeTierError as error:
                return error

        async def put_all(some: Sequence[Put[bytes]]) -> list[Outcome]:
            return await asyncio.gather(*map(put, some))

        starts = range(0, len(items), _PUTS_AT_ONCE)
        return [outcome for at in starts for outcome in self.store.run(put_all(items[at : at + _PUTS_AT_ONCE]))]


class GuardedWrites:
    """`put_many` for the threads of one load. `versions`: see `StoredRows`; an owner without one was never written."""

    def __init__(self, table: GuardedTable, versions: KeyMemory) -> None:
        self._table = table
        self._versions = versions
        self._turn = threading.Condition()
        self._busy: set[bytes] = set()  # two writes to one timeline would fail each other's condition

    def put_many(self, items: Sequence[Put[bytes]]) -> list[int]:
        """Write as `Table.put_many` does. Raises InvalidRequest if a key has got another value meanwhile."""
        outcomes: dict[int, Outcome] = {}
        waiting = set(map(_owner, items))
        while waiting:
            with self._turn:
                self._turn.wait_for(lambda: not waiting <= self._busy)
                owners = list(waiting - self._busy)
                self._busy.update(owners)
                known = np.maximum(self._versions.get(owner_digests(owners)), 1) - 1
            versions = dict(zip(owners, known.tolist(), strict=True))
            waiting.difference_update(owners)
            try:
                outcomes |= self._put({at: item for at, item in enumerate(items) if item.owner in versions}, versions)
            finally:
                with self._turn:
                    self._busy.difference_update(owners)
                    self._turn.notify_all()
        results = [outcomes[at] for at in range(len(items))]
        if not set(map(type, results)) <= {int}:
            raise WriteManyError.of(results)
        return cast("list[int]", results)

    def _put(self, items: dict[int, Put[bytes]], versions: dict[bytes, int]) -> dict[int, Outcome]:
        outcomes = dict(zip(items, self._table.put_at_versions(list(items.values()), versions), strict=True))
        made = {items[at].owner: outcome + 1 for at, outcome in outcomes.items() if isinstance(outcome, int)}
        with self._turn:
            self._versions.raise_to(owner_digests(cast(Any, list(made))), np.array(list(made.values()), np.uint64))

        def failed_by(kind: type[TimeTierError]) -> dict[int, Put[bytes]]:
            return {at: items[at] for at, outcome in outcomes.items() if isinstance(outcome, kind)}

        if changed := failed_by(VersionConflict):
            owners = list(set(map(_owner, changed.values())))
            pages = self._table.timelines(owners, limit=1, before=MIN_TIMESTAMP)
            versions = {owner: page.version for owner, page in zip(owners, pages, strict=True)}
            outcomes |= self._already_written(changed)
            if free := failed_by(VersionConflict):
                outcomes.update(zip(free, self._table.put_at_versions(list(free.values()), versions), strict=True))
            if busy := failed_by(VersionConflict):
                outcomes.update(zip(busy, self._table.put_each_if_absent(list(busy.values())), strict=True))
            if taken := failed_by(ItemExists):
                outcomes |= self._already_written(taken)
        return outcomes

    def _already_written(self, items: dict[int, Put[bytes]]) -> dict[int, Outcome]:
        """Return the versions of the items that the table has, as after an unknown outcome. Raises InvalidRequest."""
        found = self._table.get_many([cast(Any, (item.owner, item.timestamp, item.id)) for item in items.values()])
        written: dict[int, Outcome] = {}
        for (at, item), stored in zip(items.items(), found, strict=True):
            if stored is None:
                continue
            if stored.value != item.value:
                raise InvalidRequest(
                    f"another program is writing items of {_owner(item).decode(errors='backslashreplace')!r} at the "
                    "times of these rows. Nothing was replaced: load the files again, which adds the missing rows"
                )
            written[at] = stored.version
        return written


def _owner(item: Put[bytes]) -> bytes:
    return cast(bytes, item.owner)
