"""Stores and tables that connect later, or elsewhere. Each call asks a `Resolver` which connection it goes to.

The resolvers differ only in their answer: the current test's store (`actors/client/redirected_stores.py`), the next
temporary store (`following.py`), or the process's connection to the cluster of a pickle (`pickled_tables.py`).

Nothing that a client knows of one store holds for another: versions, policies, the number of buckets, the positions of
watches. So each store gets a client of its own, and the objects that an application keeps only lead to the current one.
"""

from __future__ import annotations

import asyncio
import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from functools import partial, wraps
from typing import Any, Self, TypeVar

from ...access.requests.table_unit import TableUnit
from ...errors import InvalidRequest
from ...model.keys import table_bytes
from ..client.loop_thread import run_on
from ..client.store import AsyncStore
from ..client.store_interface import TableStore, check_loop
from ..client.table import AsyncTable
from ..client.typed.codec import Codec, codec_of
from .cluster_store import ClusterStore

T = TypeVar("T")


class Resolver(ABC):
    """Knows the connection that a store stands for at present."""

    has_own_loop = False  # `forward` takes calls to another event loop than the caller's

    @property
    def is_deferred(self) -> bool:
        """Whether it is too early to connect, as while pytest collects an application's tests."""
        return False

    @abstractmethod
    def current(self) -> TableStore:
        """Return the connection, for a caller that can't await. It may block, and any thread may call it."""

    async def connected(self) -> TableStore:
        return self.current()

    async def forward(self, call: Coroutine[Any, Any, T]) -> T:
        """Run a call of the connection on its event loop."""
        return await call

    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> AsyncTable[Any]:
        """See `TableStore.table`."""
        table = ResolvedTable(self, name, codec_of(name, values, bad_values))
        if not self.is_deferred:
            table.opened_in(self.current())  # which refuses an unknown table
        return table


class ResolvedTable(AsyncTable[Any]):
    """A table of a resolver. Each call runs as a whole on the connection that is current when it begins."""

    def __init__(self, resolver: Resolver, name: str, codec: Codec | None) -> None:
        self._raw = table_bytes(name)
        self.name = name
        self.codec = codec
        self.plain = None if codec is None else ResolvedTable(resolver, name, None)
        self._resolver = resolver
        self._last: tuple[TableStore, AsyncTable[Any]] | None = None

    @property
    def is_deferred(self) -> bool:
        """See `Resolver.is_deferred`."""
        return self._resolver.is_deferred

    @property
    def store(self) -> TableStore:  # type: ignore[override]
        return self._resolver.current()

    @property
    def _buckets(self) -> int:  # type: ignore[override]
        return self.store.buckets

    def opened_in(self, store: TableStore) -> AsyncTable[Any]:
        """Return the ordinary table of a connection."""
        if (last := self._last) is None or last[0] is not store:
            last = self._last = store, store.table(self.name, **({} if self.codec is None else self.codec.options))
        return last[1]

    def _updated(self) -> Any:
        store = self.store
        policies = store.policies
        policy = policies.policy(self.name) or self.opened_in(store).policy
        return policies, policy, TableUnit.of(self.name, policy)

    @wraps(AsyncTable.write)
    async def write(self, data: Any, **options: Any) -> int:
        table = self.opened_in(await self._resolver.connected())
        # The data may be bound to the caller's loop. If the connection has another, only the batches go there.
        write = super().write if self._resolver.has_own_loop else table.write
        return await write(data, **options)


def _forwarded(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    async def call(self: ResolvedTable, /, *arguments: Any, **options: Any) -> Any:
        table = self.opened_in(await self._resolver.connected())
        return await self._resolver.forward(getattr(table, method.__name__)(*arguments, **options))

    return call


for _name, _method in inspect.getmembers(AsyncTable, inspect.iscoroutinefunction):
    if _name not in vars(ResolvedTable):
        setattr(ResolvedTable, _name, _forwarded(_method))


@AsyncStore.register
class ResolvedStore(Resolver):
    """A resolver that passes for the `AsyncStore` that is current. Its connections live on the loop that made it."""

    _has_short_calls = AsyncStore._has_short_calls

    def __init__(self) -> None:
        self._own_loop = asyncio.get_running_loop()
        self._closing: set[asyncio.Task[None]] = set()

    @abstractmethod
    def _ready(self) -> TableStore | None:
        """Return the connection, None if it may have to be made first. Any thread may call it."""

    @abstractmethod
    def _connect_at_once(self) -> TableStore:
        """Make the connection, on the store's own loop. That blocks, since calls such as `table` can't await."""

    def current(self) -> TableStore:
        if (store := self._ready()) is not None:
            return store
        loop = self._own_loop
        if asyncio._get_running_loop() is loop:
            return self._connect_at_once()
        if loop.is_running():
            return run_on(loop, self.connected())
        check_loop(loop)
        if loop.is_closed():
            raise InvalidRequest("the event loop of this store has ended: call timetier.connect_async() on each loop")
        return loop.run_until_complete(self.connected())

    async def close(self) -> None:
        """End what is left of former connections. Subclasses first close the current one."""
        if not self._own_loop.is_closed():
            await asyncio.sleep(0)  # a task that is cancelled before its first step would close nothing
            for task in self._closing:  # their stores are gone, so no worker can leave its group
                task.cancel()
            await asyncio.gather(*self._closing, return_exceptions=True)

    def _close_soon(self, former: TableStore) -> None:
        self._closing.add(task := self._own_loop.create_task(former.close()))
        task.add_done_callback(self._closing.discard)

    def __getattr__(self, name: str) -> Any:
        if inspect.iscoroutinefunction(getattr(ClusterStore, name, None)):
            return partial(self._call, name)
        return getattr(self.current(), name)

    async def _call(self, name: str, /, *arguments: Any, **options: Any) -> Any:
        return await getattr(await self.connected(), name)(*arguments, **options)

    def __reduce__(self) -> str | tuple[Any, ...]:
        return self.current().__reduce__()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
