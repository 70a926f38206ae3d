"""`Table.explain`: what the nodes say of a timeline, the next run of the sink, and the owners that look the same."""

from __future__ import annotations

from dataclasses import replace

from ...access.explain.explanation import Explanation
from ...access.large.explanation import explain_with_parts
from ...access.requests.read_requests import ReadQueries
from ...access.requests.reads_and_writes import read_pages
from ...errors import InvalidRequest, TimeTierError
from ...infra.scripting.drive import drive
from ...model.keys import table_bytes
from .arguments import timeline_of
from .lookalikes import escaped_owner, lookalikes
from .store_interface import TableStore


async def explain(store: TableStore, table: str, owner: bytes, at: int | None, item_id: bytes | None) -> Explanation:
    """See `AsyncTable.explain`."""
    found = await explain_from_nodes(store, table, owner, at, item_id)
    return replace(found, next_sink=await store.sink_outlook())


async def explain_from_nodes(
    store: TableStore, table: str, owner: bytes, at: int | None = None, item_id: bytes | None = None
) -> Explanation:
    """Like `explain`, without asking the Router for `next_sink`."""
    script = explain_with_parts(store.view, table, owner, at, item_id, now_us=int(store.view.wall_s() * 1e6))
    try:
        found = await drive(script, store.transport)
    except InvalidRequest as error:
        others = " and ".join(await _lookalikes(store, table, owner))
        if not others:
            raise
        raise InvalidRequest(
            f"{error.message}. But {others} has items, and looks the same as {escaped_owner(owner)}"
        ) from None
    alike = await _lookalikes(store, table, owner) if found.proven else []  # without a majority it would time out
    return replace(found, lookalikes=alike)


async def _lookalikes(store: TableStore, table: str, owner: bytes) -> list[str]:
    """Return other owners with items that look the same, escaped."""
    names = lookalikes(owner)
    if not names:  # all would be too long
        return []
    timelines = [timeline_of(table_bytes(table), name, store.buckets) for name in names]
    queries, view = ReadQueries(timelines, [b""] * len(names), [1] * len(names)), store.view
    try:  # as the cluster's own reads, or each of these names would count as a busy timeline
        pages = await drive(read_pages(view, queries, view.settings.timeout_s, own=True, values=False), store.transport)
    except TimeTierError:
        return []  # a hint is not worth an error
    return [escaped_owner(name) for name, items in zip(names, pages.items, strict=True) if items]
