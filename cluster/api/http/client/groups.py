"""`RemoteGroup`: the calls of a consumer's worker, as routes of a gateway."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from ....access.catalog.table_changes import ChangedOwner, ChangesPage
from ....access.consumers.group_calls import Lease, NotesPage, NotesPlace, OwnerChanges, Progress, Renewal, Wanted
from ..schema import consumers, types
from ..schema.names import joined


class RemoteGroup:
    """See `GroupCalls`. `call`: see `GatewayClient.call`. All can be repeated, so they are sent as reads are."""

    most_scans: int | None = 3  # they reserve half of the memory that a gateway has for a token's reads, by default

    def __init__(self, call: Callable[..., Awaitable[Any]], table: str, group: str) -> None:
        self._call = call
        self._path = f"/v1/tables/{table}/consumers/{group}"
        self._renewing: asyncio.Future[Lease] | None = None

    async def renew(self, renewal: Renewal) -> Lease:
        # A gateway completes a renewal whose caller was cancelled. After the leaving, that would join the group again.
        if self._renewing is not None and not self._renewing.done():
            with suppress(Exception):
                await self._renewing
        self._renewing = call = asyncio.ensure_future(self._call("POST", f"{self._path}/lease", Lease, renewal))
        call.add_done_callback(lambda ended: ended.cancelled() or ended.exception())  # nobody may be left to read it
        lease: Lease = await (asyncio.shield(call) if renewal.claim and not renewal.leaves else call)
        return lease

    async def await_rebalance(self, rebalance: int, wait_s: float) -> int:
        path = f"{self._path}/bell?bell={rebalance}&wait_s={wait_s:.3f}"
        return int((await self._call("GET", path, consumers.Bell, waits_s=wait_s)).bell)

    async def changes(self, partitions: list[int], cursor: str | None, wait_s: float) -> ChangesPage:
        body = consumers.ShareChangesBody(partitions, cursor, wait_s)
        return changes_page_of(
            await self._call("POST", f"{self._path}/changes", types.ChangesPage, body, waits_s=wait_s)
        )

    async def pending(self, generation: str, places: list[NotesPlace]) -> NotesPage:
        page: NotesPage = await self._call(
            "POST", f"{self._path}/notes", NotesPage, consumers.NotesBody(generation, places)
        )
        return page

    async def read(self, generation: str, owners: list[Wanted], is_urgent: bool = False) -> list[OwnerChanges]:
        body = consumers.WorkBody(generation, owners)
        prefer = consumers.URGENT if is_urgent else ""
        found = await self._call("POST", f"{self._path}/work", consumers.Portions, body, prefer=prefer)
        return list(map(consumers.batch_of, found.portions))

    async def later_spans(self, owner: bytes, position: int, version: int) -> list[tuple[int, int]]:
        body = consumers.SpansBody(owner, position, version)
        found = await self._call("POST", f"{self._path}/spans", consumers.Spans, body)
        return [(int(span.first), int(span.last)) for span in found.spans]

    async def save(self, generation: str, progress: list[Progress]) -> None:
        await self._call(
            "POST", f"{self._path}/progress", consumers.Saved, consumers.ProgressBody(generation, progress)
        )


def changes_page_of(page: types.ChangesPage) -> ChangesPage:
    """Convert a page of changed owners, which are bytes then."""
    changed = [ChangedOwner(joined("owner", one.owner, one.owner_base64), one.version) for one in page.changed]
    return ChangesPage(changed, page.cursor, page.more, page.restart)
