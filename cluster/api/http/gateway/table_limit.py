"""Enforces `gateway.max_tables`. The limit exists because each table costs memory and scans on every node.

A table is created implicitly by its first item, so there is no catalog to count. Instead, a gateway *reserves* the name
before it first writes to a table that is not configured. A reservation is a conditional write to one internal timeline,
which serializes the reservations of all gateways.

Both tables with data and reserved names count against the limit. A table with data can always be reserved, so a cluster
that is over the limit keeps working. Each new reservation removes old reservations that have no data.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from functools import partial
from typing import TYPE_CHECKING

from ....access.catalog.table_listing import table_names
from ....access.requests.records import Scan
from ....access.requests.spans import TimelineSpan
from ....access.requests.write_requests import WriteRequest
from ....errors import OutcomeUnknown, TimeTierError, TooLarge, Unavailable, VersionConflict
from ....infra.scripting.drive import drive
from ....model.keys import MAX_BATCH_ITEMS, item_key
from ....model.messages import DELETE, PUT
from ....model.timelines.internal import Internal
from .async_update import update

if TYPE_CHECKING:
    from ...client.store import AsyncStore

# With this, the timeline is in the bucket of the tokens in every cluster, so writes need no additional storage group.
SUFFIX = b"97686"
RESERVATION_GRACE_S = 60.0  # a name without data stays reserved this long, since its first write may be in flight
CACHE_TTL_S = 5.0  # for the cached reservations and the cached list of tables


class TableLimit:
    """One gateway's cache of the reservations. Writes to a table in the cache are not delayed."""

    def __init__(self, store: AsyncStore, limit: int) -> None:
        self._store, self._limit = store, limit
        self._lock = asyncio.Lock()  # guards the fields below
        self._reserved: dict[str, float] = {}  # the time of each reservation, in seconds since 1970
        self._version = -1
        self._with_data: set[str] = set()
        self._read_at = self._listed_at = -math.inf
        self._renewal: asyncio.Task[None] | None = None

    async def admit(self, name: str) -> None:
        """Return once a table may be written. Raises TooLarge or Unavailable."""
        view = self._store.view
        if name in view.routing.topology.tables:
            return
        now = view.now()
        if name not in self._reserved:
            async with self._lock:
                await update(view, partial(self._reserve, name, now), view.settings.timeout_s)
        elif now - self._read_at > CACHE_TTL_S and (self._renewal is None or self._renewal.done()):
            self._renewal = asyncio.create_task(self._renew())

    async def close(self) -> None:
        if self._renewal is not None:
            self._renewal.cancel()
            await asyncio.gather(self._renewal, return_exceptions=True)

    @property
    def _timeline(self) -> bytes:
        return Internal.TABLES.timeline(self._store.buckets, SUFFIX)

    async def _reserve(self, name: str, asked_at: float) -> None:
        """Reserve a name. Reads that began after `asked_at` are reused, so concurrent requests share them."""
        if name not in self._reserved and self._read_at <= asked_at:
            await self._read()
        if name in self._reserved:
            return
        # If a storage group is down, the reservations alone still limit the number of tables.
        with contextlib.suppress(Unavailable):
            await self._list_since(asked_at - CACHE_TTL_S)
        if not self._has_room(name):
            await self._list_since(asked_at)
        if not self._has_room(name):
            raise TooLarge(
                f"table {name!r} would be new, and the cluster may have {self._limit} that are not configured: "
                "drop one, configure this one, or raise gateway.max_tables",
                limit=self._limit,
            )
        try:
            await self._write(name, self._unused())
        except VersionConflict:  # another gateway has reserved a name, so the next attempt has to read
            self._read_at = -math.inf
            raise
        except OutcomeUnknown as error:  # only the reservation is in doubt; the caller's write was not sent
            raise Unavailable(f"the name of table {name!r} can't be reserved", retry_after_s=1.0) from error

    def _has_room(self, name: str) -> bool:
        counted = self._with_data | (self._reserved.keys() - self._unused())
        return name in self._with_data or len(counted - self._store.view.routing.topology.tables.keys()) < self._limit

    def _unused(self) -> list[str]:
        """Return reserved names that had no data after their grace period, at most as many as one write can delete."""
        view = self._store.view
        old = view.wall_s() - (view.now() - self._listed_at) - RESERVATION_GRACE_S
        unused = [name for name, since in self._reserved.items() if since < old and name not in self._with_data]
        return unused[: MAX_BATCH_ITEMS - 1]

    async def _write(self, name: str, unused: list[str]) -> None:
        keys = [item_key(0, one.encode()) for one in (name, *unused)]
        kinds = bytes([PUT] + [DELETE] * len(unused))
        request = WriteRequest(self._timeline, kinds, keys, [b""] * len(keys), self._version)
        self._version = await self._store.write_one(request)
        self._reserved[name] = self._store.view.wall_s()
        for one in unused:
            del self._reserved[one]

    async def _list_since(self, since: float) -> None:
        if self._listed_at <= since:
            began = self._store.view.now()
            self._with_data = await drive(table_names(self._store.view), self._store.transport)
            self._listed_at = began

    async def _renew(self) -> None:
        async with self._lock:
            with contextlib.suppress(TimeTierError):
                await self._read()

    async def _read(self) -> None:
        began = self._store.view.now()
        if (await self._store.read_page(self._timeline, b"", 1)).version != self._version:
            scan = Scan(self._store.view, TimelineSpan(self._timeline, b"", b""), own=True)
            items = await drive(scan.all_items(), self._store.transport)
            self._version, self._reserved = scan.version, {one.id.decode(): one.written_us / 1e6 for one in items}
        self._read_at = began
