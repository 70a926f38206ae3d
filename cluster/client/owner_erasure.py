"""Deletes an owner in all tables, and leaves the records that keep it deleted: `erase_owner` and `timetier erase`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping

from ..errors import Corrupt, OutcomeUnknown, Unavailable
from ..keys import owner_text, timeline_key
from ..scripting.drive import drive
from .arguments import wipe_request
from .catalog.owner_tables import tables_of_owner
from .consumers.group_erasure import await_recalls, recall_work
from .spans import TimelineSpan
from .store_interface import TableStore

_COUNTING_S = 10.0


async def erase_owner(store: TableStore, owner: bytes) -> dict[str, int | None]:
    """See `TableStore.erase_owner`."""
    found = await find_owner(store, owner, {})
    try:
        await delete_owner(store, owner, found)
    except (Unavailable, OutcomeUnknown) as error:
        message = f"the owner {owner_text(owner)} may be erased in part, so repeat the call: {error.message}"
        raise OutcomeUnknown(message, **error.fields) from None
    return found


async def find_owner(store: TableStore, owner: bytes, deleted: Mapping[str, int]) -> dict[str, int | None]:
    """Count the owner's items by table, except where its timeline is still at the version in `deleted`."""
    found: dict[str, int | None] = {}
    for table, version in (await drive(tables_of_owner(store.view, owner), store.carrier)).items():
        if version != deleted.get(table):
            span = TimelineSpan(timeline_key(table.encode(), owner, store.buckets), b"", b"")
            is_configured = store.view.routing.topology.policy(table) is not None
            found[table] = await if_quick(store.count_span(span)) if is_configured else None
    return found


async def delete_owner(
    store: TableStore, owner: bytes, tables: Iterable[str], on_wait: Callable[[float], object] = lambda _: None
) -> dict[str, int]:
    """Delete the owner's timelines, also in tables that are no longer configured. Return their versions.

    It returns when no worker of a consumer group can hand out their items any more. `on_wait`: is told for how many
    seconds at most it waits for that.
    """
    versions = {name: await store.write_one(wipe_request(name.encode(), store.buckets, owner, None)) for name in tables}
    if versions and (recalls := await drive(recall_work(store.view, owner, versions), store.carrier)):
        on_wait(max(end_s for recall in recalls for end_s in recall.ends_s.values()) - store.view.now())
        await drive(await_recalls(store.view, recalls), store.carrier)
    return versions


async def if_quick(counting: Awaitable[int]) -> int | None:
    """Count items that are about to be deleted. None if they are too many, or unreadable: that stops no deletion."""
    try:
        async with asyncio.timeout(_COUNTING_S):
            return await counting
    except (TimeoutError, Unavailable, Corrupt):
        return None
