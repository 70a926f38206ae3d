"""The handlers that tell what has changed in a whole table: `changes`, and the routes of consumer groups.

Write their docstrings for users: they appear in the OpenAPI document.
"""

from __future__ import annotations

from functools import partial

from msgspec import UNSET

from ....access.catalog.change_waits import first_with_news
from ....access.catalog.table_changes import ChangesPage
from ....access.consumers.change_batches import BATCH_BYTES
from ....access.consumers.group_calls import SLOW, GroupCalls, Lease, NotesPage, OwnerChanges
from ....model.keys import MAX_BATCH_ITEMS, MAX_VALUE_BYTES, owner_bytes
from ....model.messages import ITEM_BYTES
from ....model.timelines.partitions import set_of
from ...client.whole_values import memory_from
from ..schema import consumers, types
from ..schema.names import split
from .counted_reads import scan_slot
from .limits import QUEUE_TIMEOUT_S
from .requests import Request

_PAGE_BYTES = MAX_BATCH_ITEMS << 10  # memory while a page of owners is built


async def list_changes(request: Request) -> types.ChangesPage:
    """List the owners whose timelines have changed.

    An owner may be listed more than once. The token must have access to all owners.
    """
    _require_all_owners(request)
    query = request.query
    return await _changes(request, None, None if query.cursor is UNSET else query.cursor, query.wait_s)


async def _changes(request: Request, partitions: int | None, cursor: str | None, wait_s: float) -> types.ChangesPage:
    store, table = request.store, request.table_name.encode()

    async def read(cursor: str | None) -> ChangesPage:
        async with scan_slot(request.call, _PAGE_BYTES):
            return await store.list_changes(table, cursor, 0.0, partitions)

    async def wait(cursor: str, wait_s: float) -> None:
        await request.call.park(partial(store.await_changes, table, partitions, cursor, wait_s))
        await request.token_cache.revalidate(request.rights)

    page = await first_with_news(read, wait, cursor, wait_s)
    changed = [types.ChangedOwner(version, *split(owner_bytes(owner))) for owner, version in page.changed]
    return types.ChangesPage(changed, page.cursor, page.more, page.restart)


async def renew_lease(request: Request) -> Lease:
    """Join a consumer group, renew a worker's lease, or leave. The first request creates the group.

    A group's routes are the steps of `consume` in the Python client. They need a token for all owners that may also
    read. If one answers 412, the group was reset: renew the lease.
    """
    calls = _calls(request)
    async with scan_slot(request.call):
        return await calls.renew(request.body)


async def await_bell(request: Request) -> consumers.Bell:
    """Wait until the workers of a group or their partitions have changed."""
    waiting = partial(_calls(request).await_rebalance, request.query.bell, request.query.wait_s)
    return consumers.Bell(await request.call.park(waiting))


async def list_share_changes(request: Request) -> types.ChangesPage:
    """List the owners of some partitions whose timelines have changed."""
    _calls(request)
    return await _changes(request, set_of(request.body.shares), request.body.cursor, request.body.wait_s)


async def list_notes(request: Request) -> NotesPage:
    """List the owners of some partitions that are behind, although the cursor of their lease may have passed them."""
    calls = _calls(request)
    async with scan_slot(request.call, _PAGE_BYTES):
        return await calls.pending(request.body.generation, request.body.places)


async def read_work(request: Request) -> consumers.Portions:
    """Read the next changes of some owners, after the positions of the group.

    With `Prefer: wait=1` it hardly waits for the cold tier: owners that need that get a `problem`.
    """
    call, batches = request.call, await _read_batches(request, is_urgent=True)
    problems = {batch.problem for batch in batches}
    if SLOW in problems and all(problems) and call.request.headers.get("Prefer") != consumers.URGENT:
        # Only a few wait for the cold tier, or its outage would leave no slots and no memory for other reads.
        call.release_large()
        await call.acquire_queued(call.limits.slow_work, 1, QUEUE_TIMEOUT_S)
        try:
            batches = await _read_batches(request, is_urgent=False)
        finally:
            call.limits.slow_work.release(call)
    return consumers.Portions(list(map(consumers.batch_as_json, batches)))


async def _read_batches(request: Request, *, is_urgent: bool) -> list[OwnerChanges]:
    calls, call = _calls(request), request.call
    async with scan_slot(call, 3 * BATCH_BYTES):
        with memory_from(call.reserve_large_json):
            batches = await calls.read(request.body.generation, request.body.owners, is_urgent)
        sizes = [len(change.value) for batch in batches for change in batch.changes]
        await call.reserve(sum(size for size in sizes if size <= MAX_VALUE_BYTES) * 4 // 3 + len(sizes) * ITEM_BYTES)
    return batches


async def get_later_spans(request: Request) -> consumers.Spans:
    """Return the time spans in which a timeline has the items that were written after a position."""
    calls, body = _calls(request), request.body
    async with scan_slot(request.call, _PAGE_BYTES):
        spans = await calls.later_spans(body.owner, body.position, body.version)
    return consumers.Spans([consumers.Span(str(first), str(last)) for first, last in spans])


async def save_progress(request: Request) -> consumers.Saved:
    """Raise the positions of some owners, or note that they are behind. No position ever goes back."""
    await _calls(request).save(request.body.generation, request.body.progress)
    return consumers.Saved()


def _calls(request: Request) -> GroupCalls:
    _require_all_owners(request)
    request.rights.require(request.table_name, "read")
    return request.store.group_calls(request.table_name, request.group)


def _require_all_owners(request: Request) -> None:
    if not request.rights.has_all_owners:
        raise request.rights.refusal("a whole table")
