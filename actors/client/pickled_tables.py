"""What unpickled stores and tables are made of. They connect to their cluster on first use (see `ClusterLocation`)."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, cast

from ...cluster.client import pickling
from ...cluster.client.arguments import timeline_of
from ...cluster.client.changes import BaseWatch
from ...cluster.client.store_interface import UNKNOWN_BUCKETS, TableStore
from ...cluster.client.sync_store import Store, _unpickled_store, _unpickled_table
from ...cluster.client.table import AsyncTable
from ...cluster.client.typed.codec import Codec, codec_of
from ...cluster.client.warned import Warned
from ...cluster.client.watch_marks import NO_CLUSTER, WatchMark
from ...cluster.keys import table_bytes
from ...cluster.placement.topology import TablePolicy
from ...cluster.transport.changes import Change
from ...cluster.transport.table_unit import TablePolicies
from ...cluster.version import CLUSTER_VERSION
from ..runtime.blocking_calls import in_thread
from ..runtime.ray_session import RayLocation
from .connection import ClusterLocation

# `write` reads its data on the caller's loop. Like `iterate` and `consume` it then makes some of these calls.
_CALLS = {name: call for name, call in inspect.getmembers(AsyncTable, inspect.iscoroutinefunction) if name != "write"}


class _PickledPolicy(NamedTuple):
    """The `TablePolicies` of a store that has not connected yet."""

    pickled: TablePolicy
    cluster_version: int = CLUSTER_VERSION

    def policy(self, table: str) -> TablePolicy:
        return self.pickled


class UnpickledStore:
    """The store of an unpickled `AsyncTable`, for any event loop.

    The table's calls run, whole, on the event loop of the process's shared connection, because they use its sockets and
    its number of buckets. So this has only what a table needs of a `TableStore` outside of coroutines.
    """

    buckets = UNKNOWN_BUCKETS  # until it connects, so `UnpickledWatch` makes its timelines' keys again
    keys_every_write = False

    def __init__(self, place: Callable[[], Store], policy: TablePolicy, cluster_id: str) -> None:
        self.place = place
        self.cluster_id = cluster_id
        self.warned = Warned()
        self._policy = _PickledPolicy(policy)
        self._connected: Store | None = None

    @property
    def policies(self) -> TablePolicies:
        """See `TableStore.policies`."""
        return self._policy if self._connected is None else self._connected._store.policies

    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> AsyncTable[Any]:
        """Return the table that was pickled, without connecting."""
        codec = codec_of(name, values, bad_values)
        table = AsyncTable[Any](cast(TableStore, self), name, table_bytes(name), self._policy.pickled, codec)
        for one in filter(None, (table, table.plain)):
            vars(one).update({call: partial(self._run, name, one.codec, method) for call, method in _CALLS.items()})
        return table

    def open_watch(self, table: str, *arguments: Any, **options: Any) -> BaseWatch:
        """See `TableStore.open_watch`."""
        return UnpickledWatch(self, table, *arguments, **options)

    async def connected(self) -> Store:
        """Return the store over this process's connection, which the first call opens."""
        if self._connected is None:
            self._connected = await in_thread(self.place)
        return self._connected

    async def _run(
        self, name: str, codec: Codec | None, method: Callable[..., Any], /, *arguments: Any, **options: Any
    ) -> Any:
        store = await self.connected()
        plain = store.table(name).asynchronous
        table = plain if codec is None else AsyncTable(plain.store, name, table_bytes(name), plain.policy, codec)
        return await asyncio.wrap_future(store.begin(method(table, *arguments, **options)))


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
        store = await self._store.connected()
        watch = self._inner_watch(store)
        if watch is not None:
            await asyncio.wrap_future(store.begin(watch.begin()))

    async def wait(self) -> bool:
        store = await self._store.connected()
        watch = self._inner_watch(store)
        return watch is not None and not watch.is_over and await asyncio.wrap_future(store.begin(watch.wait()))

    async def aclose(self) -> None:
        self._closed = True
        if self._watch is not None:
            await asyncio.wrap_future((await self._store.connected()).begin(self._watch.aclose()))

    def _inner_watch(self, store: Store) -> BaseWatch | None:
        """Return the watch on the shared connection, None if this one was closed before there was any."""
        if self._watch is None and not self._closed:
            inner, raw = store.table(self._table).asynchronous.store, table_bytes(self._table)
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
