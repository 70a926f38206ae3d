"""Deletes an owner in all or in chosen tables, and leaves the records that keep it deleted.

`erase_owner` and `timetier erase` are made of this.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Mapping
from numbers import Integral
from typing import Protocol

from ...access.catalog.erasure_records import put_records
from ...access.catalog.owner_tables import tables_of_owner
from ...access.catalog.table_drop import require_table
from ...access.consumers.group_erasure import await_recalls, recall_work
from ...access.requests.spans import TimelineSpan
from ...errors import Corrupt, InvalidRequest, OutcomeUnknown, Unavailable
from ...infra.scripting.drive import drive
from ...model.keys import Identifier, owner_bytes, owner_text, table_bytes, timeline_key
from ...model.timelines.erasures import EVERY_TABLE, ErasureId, digest_of, rows_of_ids
from .arguments import wipe_request
from .store_interface import TableStore
from .types import Erasure

_COUNTING_S = 10.0


def is_numbered(owner: bytes) -> bool:
    """Return whether an owner is the digits of an integer, for interfaces in which all owners are text."""
    return owner.removeprefix(b"-").isdigit()


def needs_tables(owner: bytes, remedy: str) -> InvalidRequest:
    """Return the error for an owner that is a number, and comes without tables."""
    return InvalidRequest(
        f"the owner {owner.decode()} is a number, which may mean a user in one table and a room in another: {remedy}"
    )


def tables_for(owner: Identifier, tables: Iterable[str] | None) -> list[str] | None:
    """Return `checked_tables` for the arguments of `erase_owner`."""
    if tables is None and isinstance(owner, Integral):
        raise needs_tables(owner_bytes(owner), "pass the tables to erase from, or tables='all'")
    return checked_tables(tables)


def checked_tables(tables: Iterable[str] | None) -> list[str] | None:
    """Return the names of the tables to erase from, or None for all tables. Raises InvalidRequest."""
    if tables is None or (isinstance(tables, str) and tables == "all"):
        return None
    if isinstance(tables, str | bytes) or not isinstance(tables, Iterable):
        raise InvalidRequest(f"tables={tables!r}: pass a list of names, such as tables=['profiles']")
    if not (names := sorted({table_bytes(name).decode() for name in tables})):
        raise InvalidRequest("tables is empty: name the tables to erase from, or pass 'all'")
    return names


async def erase_owner(
    store: TableStore, owner: bytes, tables: Collection[str] | None, opened: Container[str] = ()
) -> Erasure:
    """See `TableStore.erase_owner`. `opened`: see `plan_erasure`."""
    found = await plan_erasure(store, owner, tables, opened=opened)
    try:
        await delete_owner(store, owner, found, tables)
    except (Unavailable, OutcomeUnknown) as error:
        message = f"the owner {owner_text(owner)} may be erased in part, so repeat the call: {error.message}"
        raise OutcomeUnknown(message, **error.fields) from None
    return found


async def plan_erasure(
    store: TableStore,
    owner: bytes,
    tables: Collection[str] | None,
    deleted: Mapping[str, int] | None = None,
    *,
    opened: Container[str] = (),
) -> Erasure:
    """Count what an erasure in these tables would delete, and what it would keep. Raises InvalidRequest.

    `deleted`: the versions that `delete_owner` has returned. Timelines that are still at these are left out.
    `opened`: the tables that the caller's program uses, and that need not have been written yet.
    """
    found = await _count_items(store, owner, deleted or {})
    if tables is None:
        return Erasure(found)
    for table in tables:
        # With a misspelt name, the erasure would succeed and leave the data.
        if deleted is None and table not in found and table not in opened:
            await drive(require_table(store.view, table), store.transport)
    kept = {table: items for table, items in found.items() if table not in tables and items != 0}
    return Erasure({table: items for table, items in found.items() if table in tables}, kept)


async def _count_items(store: TableStore, owner: bytes, deleted: Mapping[str, int]) -> dict[str, int | None]:
    """Count the owner's items by table, except where its timeline is still at the version in `deleted`."""
    found: dict[str, int | None] = {}
    for table, version in (await drive(tables_of_owner(store.view, owner), store.transport)).items():
        if version != deleted.get(table):
            span = TimelineSpan(timeline_key(table.encode(), owner, store.buckets), b"", b"")
            is_configured = store.view.routing.topology.policy(table) is not None
            found[table] = await if_quick(store.count_span(span)) if is_configured else None
    return found


async def delete_owner(
    store: TableStore,
    owner: bytes,
    tables: Iterable[str],
    chosen: Collection[str] | None,
    on_wait: Callable[[float], object] = lambda _: None,
) -> dict[str, int]:
    """Delete the owner's timelines, also in tables that are no longer configured. Return their versions.

    It returns when no worker of a consumer group can hand out their items any more. `on_wait`: is told for how many
    seconds at most it waits for that. `chosen`: the tables of the erasure, None for all. It gets an id also where the
    owner has no timeline, since a backup may have one.
    """
    versions = {name: await store.write_one(wipe_request(name.encode(), store.buckets, owner, None)) for name in tables}
    recalling = recall_work(store.view, owner, versions, of_all_tables=chosen is None)
    recalls = await drive(recalling, store.transport) if versions else []
    mark = store.view.random.randbytes(8)
    ids = {ErasureId(digest_of(owner), table, mark): 0 for table in chosen or [EVERY_TABLE]}
    await drive(put_records(store.view, rows_of_ids(ids)), store.transport)
    if recalls:
        on_wait(max(end_s for recall in recalls for end_s in recall.ends_s.values()) - store.view.now())
        await drive(await_recalls(store.view, recalls), store.transport)
    return versions


class _Spreading(Protocol):
    async def _spread_erasures(self) -> dict[str, str]: ...


async def spread_erasures(store: _Spreading) -> dict[str, str]:
    """Have the Router write the records of erasures to the folders of backups. Return why some still lack them."""
    return await store._spread_erasures()


async def if_quick(counting: Awaitable[int]) -> int | None:
    """Count items that are about to be deleted. None if they are too many, or unreadable: that stops no deletion."""
    try:
        async with asyncio.timeout(_COUNTING_S):
            return await counting
    except (TimeoutError, Unavailable, Corrupt):
        return None
