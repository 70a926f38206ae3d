"""The synchronous API: the same store, run on an event loop in its own thread.

Concurrent calls from several threads share messages as those of tasks do, so use one `Store` for all threads. Inside
a running event loop these calls work, but block that loop: use `timetier.connect_async()` there.

Stores and tables can be pickled, and so be used in Ray tasks or by other processes: there they connect on first use,
once per process (`actors/client/pickled_tables.py`).
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import threading
import weakref
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, overload

from ..errors import InvalidRequest, OutcomeUnknown, TimeTierError
from ..support.event_loop import new_event_loop
from .catalog.table_drop import DroppedTable
from .catalog.table_listing import TableFacts
from .store import AsyncStore
from .store_interface import TableStore
from .sync_table import Table, documented_by

if TYPE_CHECKING:
    from ..admin.explanation import SinkOutlook

T = TypeVar("T")

_JOIN_S = 5.0


class LoopThread:
    """An event loop in a daemon thread, with methods to run coroutines on it from other threads."""

    def __init__(self) -> None:
        self._loop = new_event_loop()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._stopping = False
        self._thread = threading.Thread(target=self._run_loop, name="timetier-client", daemon=True)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. An interrupt (Ctrl-C) while waiting cancels it."""
        try:
            future = self.submit(coroutine)
        except BaseException:
            coroutine.close()
            raise
        try:
            return future.result()
        except concurrent.futures.CancelledError:
            raise OutcomeUnknown("the store was closed during the call: read before you retry a write") from None
        except BaseException:
            future.cancel()  # no effect if the call itself raised the error
            raise

    def stop(self) -> None:
        """Cancel all tasks and end the thread. No effect in a forked process, or when called again."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            if self._stopping:
                return
            self._stopping = True
            self._loop.call_soon_threadsafe(lambda: self._loop.create_task(self._shut_down()))
        if not self.is_current():  # the garbage collector may call this from any thread
            self._thread.join(_JOIN_S)

    def is_current(self) -> bool:
        """Return whether the caller runs on this thread."""
        return threading.current_thread() is self._thread

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start a coroutine on the loop. Raises InvalidRequest after a fork, a close, or from the loop's own thread."""
        if os.getpid() != self._pid:
            raise InvalidRequest(f"the store was opened by process {self._pid}: connect again after a fork")
        if self.is_current():
            raise InvalidRequest("a synchronous call from the store's own thread would deadlock: use connect_async()")
        with self._lock:
            if self._stopping:
                raise InvalidRequest("the store is closed: connect again")
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def _run_loop(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            self._loop.close()

    async def _shut_down(self) -> None:
        others = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await self._loop.shutdown_asyncgens()
        self._loop.stop()


class _BorrowedThread:
    """The `LoopThread` of another store. Stopping it leaves the thread running."""

    def __init__(self, owner: Store) -> None:
        self._owner = owner
        self._stopped = False

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """See `LoopThread.run`."""
        self._check(coroutine)
        return self._owner.run(coroutine)

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """See `LoopThread.submit`."""
        self._check(coroutine)
        return self._owner.begin(coroutine)

    def stop(self) -> None:
        """Reject further calls."""
        self._stopped = True

    def _check(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        if self._stopped:
            coroutine.close()
            raise InvalidRequest("the store is closed: connect again")


class Store:
    """A connection to one cluster, for any number of threads. Get one by `timetier.connect()`.

    Concurrent calls share messages, so use one store for all threads. Close it with `store.close()`, or use it in
    `with`. After a fork the child must connect again. Stores and tables can be pickled, for Ray tasks and other
    processes, where they connect on first use.
    """

    _store: AsyncStore
    _thread: LoopThread | _BorrowedThread
    _end: Callable[[], Any]

    def __init__(self, store: AsyncStore, thread: LoopThread) -> None:
        """`store` runs on the loop of `thread`; both end with this object."""
        self._store = store
        self._thread = thread
        self._end = weakref.finalize(self, _abandon, store, thread)

    @classmethod
    def open(cls, connect: Callable[[], Coroutine[Any, Any, AsyncStore]]) -> Store:
        """Start a thread and open the asynchronous store there by `connect`."""
        thread = LoopThread()
        try:
            return cls(thread.run(connect()), thread)
        except BaseException:
            thread.stop()
            raise

    @classmethod
    def sharing(cls, other: Store) -> Store:
        """Create a store that shares the connection of another one; closing it leaves the connection open."""
        store = cls.__new__(cls)
        store._store, store._thread = other._store, _BorrowedThread(other)
        store._end = store._thread.stop
        return store

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickled_store, (vars(self).get("_place") or opener_of(self._store),)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Connect an unpickled store when one of its parts is first needed."""
            if name not in ("_store", "_thread", "_end") or "_place" not in vars(self):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            vars(self).update(vars(self._place()))
            return vars(self)[name]

    @overload
    def table(self, name: str, *, values: Literal["bytes"] = ...) -> Table: ...
    @overload
    def table(self, name: str, *, values: Literal["text"]) -> Table[str]: ...
    @overload
    def table(self, name: str, *, values: type[T]) -> Table[T]: ...
    @overload
    def table(self, name: str, *, values: object) -> Table[Any]: ...
    @documented_by(AsyncStore.table)
    def table(self, name: str, *, values: object = "bytes") -> Table[Any]:
        return Table(self, self._store.table(name, values=values))

    @documented_by(AsyncStore.tables)
    def tables(self) -> list[TableFacts]:
        return self.run(self._store.tables())

    @documented_by(AsyncStore.drop_table)
    def drop_table(self, name: str, *, progress: Callable[[int, int], None] | None = None) -> DroppedTable:
        return self.run(self._store.drop_table(name, progress=progress))

    @documented_by(AsyncStore.status)
    def status(self, *, timeout_s: float = 2.0) -> dict[str, Any]:
        return self.run(self._store.status(timeout_s=timeout_s))

    @documented_by(AsyncStore.sink_outlook)
    def sink_outlook(self) -> SinkOutlook:
        return self.run(self._store.sink_outlook())

    @documented_by(AsyncStore.close)
    def close(self) -> None:
        end = self._end
        if not isinstance(end, weakref.finalize):
            end()
        elif end.detach():
            assert isinstance(self._thread, LoopThread), "it has a finalizer"
            _close(self._store, self._thread)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a `coroutine` on the store's own event loop and wait for its result."""
        return self._thread.run(coroutine)

    def begin(self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start a `coroutine` on the store's own event loop, without waiting for it."""
        return self._thread.submit(coroutine)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


def mark_reads_as_own(store: Store | AsyncStore) -> None:
    """Exclude all later reads through this connection from the statistics of reads by age.

    Operators choose `cold_after` by these statistics, which TimeTier's own commands would distort.
    """
    (store._store if isinstance(store, Store) else store).view.reads_are_own = True


def opener_of(store: TableStore) -> Callable[[], Store]:
    """Return a function that opens a store of the same cluster in another process. Raises InvalidRequest."""
    place: Callable[[], Store] | None = getattr(store, "place", None)
    if place is None:
        raise InvalidRequest("only stores opened by timetier.connect(), and their tables, can be pickled")
    return place


def _unpickled_store(place: Callable[[], Store]) -> Store:
    store = Store.__new__(Store)
    vars(store)["_place"] = place
    return store


def _abandon(store: AsyncStore, thread: LoopThread) -> None:
    """Close a store at process exit, or for the garbage collector."""
    store.is_abandoned = True
    _close(store, thread)


def _close(store: AsyncStore, thread: LoopThread) -> None:
    """Close a store and its thread."""
    try:
        if not thread.is_current():
            thread.run(store.close())
    except TimeTierError:
        pass  # already closed, or in a forked process: nothing to close
    finally:
        thread.stop()
