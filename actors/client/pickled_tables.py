"""What unpickled stores and tables are made of. They connect to their cluster on first use (see `ClusterLocation`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, TypeVar, cast

from ...cluster.access.requests.changes import Change
from ...cluster.access.requests.table_unit import TablePolicies
from ...cluster.api.client import pickling
from ...cluster.api.client.arguments import timeline_of
from ...cluster.api.client.changes import BaseWatch
from ...cluster.api.client.store_interface import UNKNOWN_BUCKETS, TableStore
from ...cluster.api.client.sync_store import Store, _unpickled_store, _unpickled_table
from ...cluster.api.client.table import AsyncTable
from ...cluster.api.client.typed.codec import codec_of
from ...cluster.api.client.watch_marks import NO_CLUSTER, WatchMark
from ...cluster.api.connection.resolver import ResolvedTable, Resolver
from ...cluster.model.keys import table_bytes
from ...cluster.model.placement.topology import TablePolicy
from ..runtime.blocking_calls import in_thread
from ..runtime.ray_session import RayLocation
from .connection import ClusterLocation

T = TypeVar("T")


class UnpickledStore(Resolver):
    """The store of an unpickled `AsyncTable`, for any event loop. It resolves to the process's shared connection.

    A caller that can't await must not wait for that. It gets this object instead, which has what a table needs of a
    `TableStore` outside of coroutines, and is its own `TablePolicies`.
    """

    has_own_loop = True
    buckets = UNKNOWN_BUCKETS  # so `UnpickledWatch` makes its timelines' keys again
    keys_every_write = False

    def __init__(self, place: Callable[[], Store], policy: TablePolicy, cluster_id: str) -> None:
        self.place = place
        self.cluster_id = cluster_id
        self._pickled = policy
        self._shared: Store | None = None

    def current(self) -> TableStore:
        return cast(TableStore, self)

    async def connected(self) -> TableStore:
        if self._shared is None:
            self._shared = await in_thread(self.place)
        return self._shared._store

    async def forward(self, call: Coroutine[Any, Any, T]) -> T:
        assert self._shared is not None, "the call is one of its connection"
        return await asyncio.wrap_future(self._shared.begin(call))

    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> AsyncTable[Any]:
        """Return the table that was pickled, without connecting."""
        return ResolvedTable(self, name, codec_of(name, values, bad_values))

    def open_watch(self, table: str, *arguments: Any, **options: Any) -> BaseWatch:
        """See `TableStore.open_watch`."""
        return UnpickledWatch(self, table, *arguments, **options)

    @property
    def policies(self) -> TablePolicies:
        """See `TableStore.policies`."""
        return self

    def policy(self, table: str) -> TablePolicy:
        return (self._shared and self._shared._store.policies.policy(table)) or self._pickled


class UnpickledWatch(BaseWatch):
    """A watch for any event loop, whose steps run on that of the process's shared connection."""

    def __init__(
        self,
        store: UnpickledStore,
        table: str,
        timelines: Mapping[bytes, Any],
        starts: Mapping[bytes, WatchMark | None],
        timeout_s: float | None,
        restart_limit: int | None,
    ) -> None:
        super().__init__(timelines, starts, timeout_s)
        self._store = store
        self._table = table
        self._restart_limit = restart_limit
        self._watch: BaseWatch | None = None
        self._closed = False

    @property
    def marks(self) -> dict[Any, str]:
        return {} if self._watch is None else self._watch.marks

    @property
    def versions(self) -> dict[Any, int]:
        return {} if self._watch is None else self._watch.versions

    @property
    def is_over(self) -> bool:
        return self._closed or (self._watch is not None and self._watch.is_over)

    def take(self) -> Change | None:
        return None if self._watch is None else self._watch.take()

    async def begin(self) -> None:
        if (watch := await self._inner_watch()) is not None:
            await self._store.forward(watch.begin())

    async def wait(self) -> bool:
        watch = await self._inner_watch()
        return watch is not None and not watch.is_over and await self._store.forward(watch.wait())

    async def aclose(self) -> None:
        self._closed = True
        if self._watch is not None:
            await self._store.forward(self._watch.aclose())

    async def _inner_watch(self) -> BaseWatch | None:
        """Return the watch on the shared connection, None if this one was closed before there was any."""
        inner = await self._store.connected()
        if self._watch is None and not self._closed:
            inner.table(self._table)  # which refuses an unknown table
            raw = table_bytes(self._table)
            keys = {old: timeline_of(raw, owner, inner.buckets) for old, owner in self._owners.items()}
            owners = {keys[old]: owner for old, owner in self._owners.items()}
            starts = {keys[old]: start for old, start in self._starts.items()}
            self._watch = inner.open_watch(
                self._table, owners, starts, self._timeout_s, restart_limit=self._restart_limit
            )
            self._watch.decode = self.decode
        return self._watch


def unpickled_async_table(
    place: Callable[[], Store], name: str, policy: TablePolicy, cluster: str = NO_CLUSTER
) -> AsyncTable:
    """Return a table that connects on first use. `cluster`: the id of the cluster that it was pickled in."""
    return UnpickledStore(place, policy, cluster).table(name)


def _with_values(plain: AsyncTable, values: Any, bad_values: str = "raise") -> AsyncTable[Any]:
    """Return the typed table of an unpickled table of bytes."""
    typed: AsyncTable[Any] = plain.store.table(plain.name, values=values, bad_values=bad_values)
    return typed


BY_FIXED_NAME: dict[str, Callable[..., Any]] = {
    pickling.STORE: _unpickled_store,
    pickling.TABLE: _unpickled_table,
    pickling.ASYNC_TABLE: unpickled_async_table,
    pickling.TYPED: _with_values,
    pickling.POLICY: TablePolicy,
    pickling.LOCATION: ClusterLocation,
    pickling.RAY_LOCATION: RayLocation,
}
