"""Pickling of asyncio tables: an unpickled table connects to its cluster automatically (see `ClusterLocation`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any

from ...cluster.client.changes import BaseWatch, Change, OwnersLike
from ...cluster.client.sync_store import Store, opener_of
from ...cluster.client.table import AsyncTable
from ...cluster.client.watch import AsyncWatch
from ...cluster.client.watch_marks import NO_CLUSTER, After, mark_of
from ...cluster.placement.topology import TablePolicy
from ..runtime.blocking_calls import in_thread


def _on_the_stores_loop(method: Callable[..., Awaitable[Any]]) -> Any:
    @wraps(method)
    async def call(self: UnpickledTable, *arguments: Any, **named: Any) -> Any:
        store = await self.connected()
        table = store.table(self.name).asynchronous
        return await asyncio.wrap_future(store.begin(method(table, *arguments, **named)))  # type: ignore[arg-type]

    return call


class UnpickledTable(AsyncTable):
    """An `AsyncTable` for any event loop: its calls run on the event loop of the process's shared connection."""

    # `iterate`, `write` and `consume` are inherited: they stay on the caller's loop, and make these calls.
    put = _on_the_stores_loop(AsyncTable.put)
    put_many = _on_the_stores_loop(AsyncTable.put_many)
    _agree_on_batch = _on_the_stores_loop(AsyncTable._agree_on_batch)
    _create_worker = _on_the_stores_loop(AsyncTable._create_worker)
    append = _on_the_stores_loop(AsyncTable.append)
    append_many = _on_the_stores_loop(AsyncTable.append_many)
    apply = _on_the_stores_loop(AsyncTable.apply)
    pop = _on_the_stores_loop(AsyncTable.pop)
    get = _on_the_stores_loop(AsyncTable.get)
    get_many = _on_the_stores_loop(AsyncTable.get_many)
    timeline = _on_the_stores_loop(AsyncTable.timeline)
    timelines = _on_the_stores_loop(AsyncTable.timelines)
    feed = _on_the_stores_loop(AsyncTable.feed)
    delete = _on_the_stores_loop(AsyncTable.delete)
    delete_many = _on_the_stores_loop(AsyncTable.delete_many)
    delete_timeline = _on_the_stores_loop(AsyncTable.delete_timeline)
    delete_range = _on_the_stores_loop(AsyncTable.delete_range)
    count = _on_the_stores_loop(AsyncTable.count)
    owners = _on_the_stores_loop(AsyncTable.owners)
    changes = _on_the_stores_loop(AsyncTable.changes)
    dataset = _on_the_stores_loop(AsyncTable.dataset)
    ray_dataset = _on_the_stores_loop(AsyncTable.ray_dataset)
    cold_dataset = _on_the_stores_loop(AsyncTable.cold_dataset)
    cold_ray_dataset = _on_the_stores_loop(AsyncTable.cold_ray_dataset)
    explain = _on_the_stores_loop(AsyncTable.explain)

    def __init__(self, place: Callable[[], Store], name: str, policy: TablePolicy, cluster: str = NO_CLUSTER) -> None:
        """`cluster`: the id of the cluster that the table was pickled in."""
        self.name = name
        self.policy = policy
        self._place = place
        self._cluster = cluster
        self._connected: Store | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return UnpickledTable, (self._place, self.name, self.policy, self._cluster)

    def __repr__(self) -> str:
        return f"{AsyncTable.__name__}({self.name!r})"

    async def connected(self) -> Store:
        """Return the store over this process's connection, which the first call opens."""
        if self._connected is None:
            self._connected = await in_thread(self._place)
        return self._connected

    def watch(
        self,
        owners: OwnersLike,
        *,
        after: After = None,
        timeout_s: float | None = None,
        restart_limit: int | None = None,
    ) -> AsyncWatch:
        """See `AsyncTable.watch`."""
        return UnpickledWatch(self, owners, after=after, timeout_s=timeout_s, restart_limit=restart_limit)

    def mark(self, version: int) -> str:
        """See `AsyncTable.mark`."""
        if self._connected is None:
            return mark_of(version, self._cluster)
        return self._connected.table(self.name).mark(version)


class UnpickledWatch(AsyncWatch):
    """An `AsyncWatch` for any event loop, whose steps run on that of the process's shared connection."""

    def __init__(self, table: UnpickledTable, owners: OwnersLike, **options: Any) -> None:
        self._table = table
        self._arguments = owners, options
        self._watch: BaseWatch | None = None
        self._closed = False
        self._subscriptions = self._loop = None  # used by another event loop

    @property
    def marks(self) -> dict[str | bytes, str]:
        """See `AsyncWatch.marks`."""
        return {} if self._watch is None else self._watch.marks

    @property
    def versions(self) -> dict[str | bytes, int]:
        """See `AsyncWatch.versions`."""
        return {} if self._watch is None else self._watch.versions

    @property
    def is_over(self) -> bool:
        """See `AsyncWatch.is_over`."""
        return self._closed or (self._watch is not None and self._watch.is_over)

    async def begin(self) -> None:
        """See `AsyncWatch.begin`."""
        store = await self._table.connected()
        watch = self._inner_watch(store)
        if watch is not None:
            await asyncio.wrap_future(store.begin(watch.begin()))

    def take(self) -> Change | None:
        """See `AsyncWatch.take`."""
        return None if self._watch is None else self._watch.take()

    async def wait(self) -> bool:
        """See `AsyncWatch.wait`."""
        store = await self._table.connected()
        watch = self._inner_watch(store)
        return watch is not None and not watch.is_over and await asyncio.wrap_future(store.begin(watch.wait()))

    def _inner_watch(self, store: Store) -> BaseWatch | None:
        """Return the watch on the shared connection, None if this one was closed before there was any."""
        if self._watch is None and not self._closed:
            owners, options = self._arguments
            self._watch = store.table(self._table.name).asynchronous.watch(owners, **options)
        return self._watch

    async def aclose(self) -> None:
        """See `AsyncWatch.aclose`."""
        self._closed = True
        if self._watch is not None:
            await asyncio.wrap_future((await self._table.connected()).begin(self._watch.aclose()))


def reduce_table(table: AsyncTable) -> tuple[Any, ...]:
    """Return the constructor and its arguments, as `__reduce__` does."""
    cluster = table.store.cluster_id
    return UnpickledTable, (opener_of(table.store), table.name, table.policy, cluster)
