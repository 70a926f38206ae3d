"""The stores and tables that an application gets under pytest: each call goes where `redirection.py` says.

Nothing that a client knows of one store holds for another, so a store has an ordinary connection to each destination,
made at its first call there. `close()` ends only the current one: an application's shutdown hook runs in many tests.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial, wraps
from typing import Any, Self, TypeVar

from ...cluster.client.changes import OwnersLike
from ...cluster.client.loop_thread import run_on
from ...cluster.client.store import AsyncStore
from ...cluster.client.store_interface import TableStore, check_loop
from ...cluster.client.sync_store import Store, Table, Watch, _connecting, _Connection
from ...cluster.client.table import AsyncTable
from ...cluster.client.typed.codec import Codec, codec_of
from ...cluster.connection.cluster_store import ClusterStore
from ...cluster.connection.following import FollowingClient
from ...cluster.errors import InvalidRequest, Unavailable
from ...cluster.keys import Identifier, table_bytes
from ...cluster.timelines.packed_items import Item
from ..runtime.store_choice import local_store_for
from .connection import connect_application
from .redirection import Destination, StoreOfTest, defers_connections, state

T = TypeVar("T")

_CLOSED = "the store is closed: connect again"


class _Route:
    """Chooses the destination of one store. A store that a test has opened for itself never leads to kept data."""

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        is_of_test = state.test is not None and not state.test.is_shared
        usual = partial(connect_application, None, namespace=namespace)
        self._without_plugin = Destination(partial(_connect_if_temporary, namespace) if is_of_test else usual)

    def destination(self) -> Destination:
        if (test := state.test) is not None:
            return test.clusters.get(self._namespace, test)
        nowhere = state.nowhere
        return self._without_plugin if nowhere is None else state.clusters.get(self._namespace, nowhere)


async def _connect_if_temporary(namespace: str) -> TableStore:
    if local_store_for(None, namespace) is not None:
        store: TableStore = await connect_application(None, namespace=namespace)
        if isinstance(store, FollowingClient):
            return store
        await store.close()
    raise Unavailable("this store was opened in a test with timetier_store, whose store has ended: connect again")


# ---------------------------------------------------------------- blocking


class RedirectedStore(Store):
    """The store of `timetier.connect()` under pytest."""

    def __init__(self, namespace: str) -> None:
        self._route = _Route(namespace)
        self._stores: dict[Destination, Store | None] = {}  # None where it is closed
        if not self._is_deferred:
            self._current()

    @property
    def _is_deferred(self) -> bool:
        return defers_connections() and self._route.destination() not in self._stores

    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> Table[Any]:
        return RedirectedTable(self, name, values, bad_values)

    def close(self) -> None:
        destination = self._route.destination()
        with _connecting():
            store = self._stores.get(destination)
            self._note(destination, None)
        if store is not None:
            store.close()

    def _connected(self) -> _Connection:
        return self._current()._connected()

    def _runner(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        return self._current()._runner()

    def _current(self) -> Store:
        destination = self._route.destination()
        if destination not in (stores := self._stores):
            with _connecting():
                if destination not in self._stores:
                    self._note(destination, _BoundStore.to(destination, self._route))
                stores = self._stores
        if (store := stores[destination]) is None:
            raise InvalidRequest(_CLOSED)
        return store

    def _note(self, destination: Destination, store: Store | None) -> None:
        """Other threads read the dict without a lock, so it is replaced."""
        kept = {known: one for known, one in self._stores.items() if not known.has_ended}
        self._stores = kept | {destination: store}


class _BoundStore(Store):
    """The connection to one destination. Watches, consumers and datasets keep it, so it refuses their calls later."""

    _destination: Destination
    _route: _Route

    @classmethod
    def to(cls, destination: Destination, route: _Route) -> Self:
        store = cls.open(destination.connect)
        store._destination = destination
        store._route = route
        destination.stores.add(store)
        return store

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self._run_if_current(super().run, coroutine)

    def _runner(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        return partial(self._run_if_current, super()._runner())

    def _run_if_current(self, run: Callable[[Coroutine[Any, Any, T]], T], coroutine: Coroutine[Any, Any, T]) -> T:
        if self._route.destination() is not self._destination:
            coroutine.close()
            raise InvalidRequest(
                "this watch, consumer or dataset belongs to another store than the test's: make it again"
            )
        return run(coroutine)


class RedirectedTable(Table[Any]):
    """A table of a `RedirectedStore`."""

    store: RedirectedStore

    def __init__(self, store: RedirectedStore, name: str, values: object, bad_values: str) -> None:
        codec = _checked_codec(name, values, bad_values)
        self.store = store
        self._name = name
        self._options = ("bytes",) if codec is None else tuple(codec.options.values())
        self._last: Table[Any] | None = None
        self._asynchronous = RedirectedAsyncTable(name, codec, lambda: self._table)
        if not self._is_deferred:
            self._current()

    @property
    def _is_deferred(self) -> bool:
        return self.store._is_deferred

    @property
    def _table(self) -> AsyncTable[Any]:
        return self._current().asynchronous

    @property
    def asynchronous(self) -> AsyncTable[Any]:
        return self._asynchronous

    def watch(self, owners: OwnersLike, **options: Any) -> Watch[Any]:
        return self._current().watch(owners, **options)

    def _current(self) -> Table[Any]:
        store = self.store._current()
        table = self._last
        if table is None or table.store is not store:
            table = self._last = store.table(self._name, **self._named_options())
        return table


def _checked_codec(name: str, values: object, bad_values: str) -> Codec | None:
    """Raises InvalidRequest for the arguments of `table` that no store takes."""
    table_bytes(name)
    return codec_of(name, values, bad_values)


# ---------------------------------------------------------------- asyncio


@AsyncStore.register
class RedirectedAsyncStore:
    """The store of `timetier.connect_async()` under pytest."""

    def __init__(self, namespace: str) -> None:
        self._route = _Route(namespace)
        self._own_loop = asyncio.get_running_loop()
        self._clients: dict[Destination, TableStore | None] = {}  # None where it is closed
        self._closing: set[asyncio.Task[None]] = set()

    @classmethod
    async def open(cls, namespace: str) -> Self:
        """Raises the errors of `timetier.connect_async`."""
        store = cls(namespace)
        if not defers_connections():
            await store._connected()
        return store

    def __getattr__(self, name: str) -> Any:
        if inspect.iscoroutinefunction(getattr(ClusterStore, name, None)):
            return partial(self._call, name)
        if not hasattr(ClusterStore, name) and self._clients.get(self._route.destination()) is None:
            raise AttributeError(name)  # pytest probes the globals of a module, which must not connect
        return getattr(self._current(), name)

    def __reduce__(self) -> str | tuple[Any, ...]:
        return self._current().__reduce__()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def is_closed(self) -> bool:
        """See `TableStore.is_closed`."""
        destination = self._route.destination()
        return destination in self._clients and self._clients[destination] is None

    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> AsyncTable[Any]:
        """See `TableStore.table`."""
        last: tuple[TableStore, AsyncTable[Any]] | None = None

        def current() -> AsyncTable[Any]:
            nonlocal last
            client = self._current()
            if last is None or last[0] is not client:
                last = client, client.table(name, values=values, bad_values=bad_values)
            return last[1]

        table = RedirectedAsyncTable(name, _checked_codec(name, values, bad_values), current, self._connected)
        destination = self._route.destination()
        if destination in self._clients or (isinstance(destination, StoreOfTest) and not defers_connections()):
            current()
        else:
            table._is_deferred = True
        return table

    async def close(self) -> None:
        """See `TableStore.close`."""
        destination = self._route.destination()
        if (client := self._clients.get(destination)) is not None:
            await client.close()
        self._clients[destination] = None
        if not self._own_loop.is_closed():
            self._close_ended()
            await asyncio.sleep(0)  # a task that is cancelled before its first step would close nothing
            for task in self._closing:  # their stores are gone, so no worker can leave its group
                task.cancel()
            await asyncio.gather(*self._closing, return_exceptions=True)

    async def _call(self, name: str, /, *arguments: Any, **options: Any) -> Any:
        return await getattr(await self._connected(), name)(*arguments, **options)

    async def _connected(self) -> TableStore:
        destination = self._route.destination()
        if destination not in self._clients:
            check_loop(self._own_loop)
            self._adopt(destination, await destination.connect())
        return self._client_of(destination)

    def _current(self) -> TableStore:
        """Like `_connected`, but it blocks, and any thread may call it."""
        destination = self._route.destination()
        if destination in self._clients:
            return self._client_of(destination)
        loop = self._own_loop
        if _runs_in_another_thread(loop):
            return run_on(loop, self._connected())
        check_loop(loop)
        if loop.is_closed():
            raise InvalidRequest("the event loop of this store has ended: call timetier.connect_async() on each loop")
        if not loop.is_running():
            return loop.run_until_complete(self._connected())
        self._adopt(destination, destination.connect_at_once())
        return self._client_of(destination)

    def _client_of(self, destination: Destination) -> TableStore:
        if (client := self._clients.get(destination)) is None:
            raise InvalidRequest(_CLOSED)
        return client

    def _adopt(self, destination: Destination, client: TableStore) -> None:
        self._close_ended()
        if self._clients.setdefault(destination, client) is not client:  # another task has connected, or closed it
            self._close_soon(client)

    def _close_ended(self) -> None:
        for destination in [one for one in self._clients if one.has_ended]:
            if (client := self._clients.pop(destination)) is not None:
                self._close_soon(client)

    def _close_soon(self, client: TableStore) -> None:
        self._closing.add(task := self._own_loop.create_task(client.close()))
        task.add_done_callback(self._closing.discard)


def _with_redirected_calls(cls: type[T]) -> type[T]:
    """Let each call of a table run as a whole on the table that is current when it begins."""

    def awaited(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        async def call(self: RedirectedAsyncTable, /, *arguments: Any, **options: Any) -> Any:
            return await method(await self._connected(), *arguments, **options)

        return call

    for name, method in inspect.getmembers(AsyncTable, inspect.iscoroutinefunction):
        setattr(cls, name, awaited(method))
    return cls


@_with_redirected_calls
class RedirectedAsyncTable(AsyncTable[Any]):
    """Stands for the table that `current` returns. `connect`: is awaited before, where the caller can."""

    _is_deferred = False

    def __init__(
        self,
        name: str,
        codec: Codec | None,
        current: Callable[[], Any],
        connect: Callable[[], Awaitable[object]] | None = None,
    ) -> None:
        self.name = name
        self.codec = codec
        self.plain = None if codec is None else RedirectedAsyncTable(name, None, lambda: current().plain, connect)
        self._current = current
        self._connect = connect

    def __getattr__(self, name: str) -> Any:
        if name not in ("store", "_raw", "_buckets", "_warned"):  # as in `RedirectedAsyncStore`
            raise AttributeError(name)
        return getattr(self._current(), name)

    def _updated(self) -> Any:
        return self._current()._updated()

    async def iterate(self, owner: Identifier, **options: Any) -> AsyncIterator[Item[Any]]:
        async for item in (await self._connected()).iterate(owner, **options):
            yield item

    def consume(self, group: str, **options: Any) -> Any:
        return self._current().consume(group, **options)

    async def _connected(self) -> Any:
        if self._connect is not None:
            await self._connect()
        return self._current()


def _runs_in_another_thread(loop: asyncio.AbstractEventLoop) -> bool:
    try:
        return asyncio.get_running_loop() is not loop and loop.is_running()
    except RuntimeError:  # this thread has none
        return loop.is_running()
