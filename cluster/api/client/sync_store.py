"""`Store`, `Table` and `Watch`: each call runs its asynchronous twin on an event loop in the store's own thread.

Concurrent calls from several threads share messages as those of tasks do, so use one `Store` for all threads. Inside
a running event loop these calls work, but block that loop: use `timetier.connect_async()` there. A new call needs one
line here (`twins.py`). A short one begins in its caller's thread, and stays there if it is alone (`lone_calls.py`).

Stores and tables can be pickled, and so be used in Ray tasks or by other processes: there they connect on first use,
once per process (`pickling.py`). So do those that a forked child has inherited.
"""

from __future__ import annotations

import concurrent.futures
import os
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Literal, NamedTuple, Self, TypeVar, overload
from uuid import UUID

from ...access.requests.changes import Change
from ...base.support.finalizers import finalize
from ...base.support.monkey_patches import has_green_threads
from ...base.support.per_process import PerProcess, this_process
from ...base.support.public_names import public
from ...errors import BadValue, InvalidRequest, OutcomeUnknown, Rejected, TimeTierError
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import Identifier
from ...model.placement.topology import TablePolicy
from ...model.timelines.packed_items import Item, V
from . import pickling
from .bounds import Bound
from .bulk_writes import BulkWrite
from .changes import BaseWatch, OwnersLike
from .consumers.consumer import Consumer
from .feeds import Feed, PartialFeed
from .loop_thread import LoopThread
from .store_interface import TableStore
from .table import AsyncTable, access_to, dataset_of_table
from .twins import blocking, documented_by
from .watch_marks import After

if TYPE_CHECKING:
    import pyarrow.dataset as ds

T = TypeVar("T")


class _BorrowedThread:
    """The `LoopThread` of another store. Stopping it leaves the thread running."""

    def __init__(self, owner: Store) -> None:
        self._owner = owner
        self._stopped = False

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        self._check(coroutine)
        return self._owner.run(coroutine)

    def run_short(self, coroutine: Coroutine[Any, Any, T], takes_iterable: bool) -> T:
        self._check(coroutine)
        return self._owner._thread.run_short(coroutine, takes_iterable)

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        self._check(coroutine)
        return self._owner.begin(coroutine)

    def stop(self) -> None:
        """Reject further calls."""
        self._stopped = True

    def _check(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        if self._stopped:
            coroutine.close()
            raise InvalidRequest("the store is closed: connect again")


class _Connection(NamedTuple):
    """What a `Store` has in one process."""

    store: TableStore
    thread: LoopThread | _BorrowedThread
    process: int
    finalizer: weakref.finalize[..., Store] | None  # None if the connection is another store's


_connecting = PerProcess(threading.RLock)  # a signal handler may make a call while its thread connects


@public
class Store:
    """A connection to one cluster, for any number of threads. Get one by `timetier.connect()`.

    Concurrent calls share messages, so use one store for all threads. Close it with `store.close()`, or use it in
    `with`. Stores and tables work in a forked child, and can be pickled.
    """

    _connection: _Connection | None = None  # of this process or of an ancestor; None until an unpickled store is used
    _place: Callable[[], Store] | None = None  # of an unpickled store
    _is_closed = False
    _not_closed: ClassVar[weakref.WeakValueDictionary[LoopThread, Store]] = weakref.WeakValueDictionary()  # nor dropped

    def __init__(self, store: TableStore, thread: LoopThread) -> None:
        """`store` runs on the loop of `thread`; both end with this object."""
        self._own(store, thread)

    @classmethod
    def open(cls, connect: Callable[[], Coroutine[Any, Any, TableStore]]) -> Self:
        """Start a thread and open the asynchronous store there by `connect`."""
        return cls(*_open_in_thread(connect))

    @classmethod
    def sharing(cls, other: Store) -> Store:
        """Create a store that shares the connection of another one; closing it leaves the connection open."""
        store = cls.__new__(cls)
        store._connection = _Connection(other._store, _BorrowedThread(other), this_process(), None)
        return store

    def __reduce__(self) -> tuple[Any, ...]:
        return pickling.reduced(pickling.STORE, self._place or pickling.location_of(self._store))

    @property
    def _store(self) -> TableStore:
        return self._connected().store

    _twin = _store

    @property
    def _thread(self) -> LoopThread | _BorrowedThread:
        return self._connected().thread

    def _connected(self) -> _Connection:
        """Return this process's connection. The first use after a fork or after unpickling makes it."""
        while (connection := self._connection) is None or connection.process != this_process():
            with _connecting():
                if self._connection is connection:
                    self._connect_in_place_of(connection)
        return connection

    def _connect_in_place_of(self, inherited: _Connection | None) -> None:
        if self._is_closed:
            raise InvalidRequest("the store is closed: connect again")
        if self._place is not None:
            self._connection = self._place()._connected()
            return
        assert inherited is not None, "only an unpickled store begins without a connection"
        store, thread = _open_in_thread(inherited.store._connect_in_child)
        if self._connection is inherited and not self._is_closed:
            self._own(store, thread)
        else:  # a signal handler has used or closed it meanwhile
            _close_with_thread(store, thread)

    def _own(self, store: TableStore, thread: LoopThread) -> None:
        thread.resident = store
        self._not_closed[thread] = self
        finalizer = finalize(self, _abandon, store, thread)
        self._connection = _Connection(store, thread, this_process(), finalizer)

    def _runner(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        """Return `run` for an object that stays with this connection, even after a fork. It keeps the store open."""
        thread = self._thread

        def run(coroutine: Coroutine[Any, Any, T], _kept: Store = self) -> T:
            return thread.run(coroutine)

        return run

    @overload
    def table(self, name: str, *, values: Literal["bytes"] = ..., bad_values: Literal["raise"] = ...) -> Table: ...
    @overload
    def table(self, name: str, *, values: Literal["text"], bad_values: Literal["raise"] = ...) -> Table[str]: ...
    @overload
    def table(self, name: str, *, values: type[T], bad_values: Literal["raise"] = ...) -> Table[T]: ...
    @overload
    def table(
        self, name: str, *, values: Literal["bytes"] = ..., bad_values: Literal["return"]
    ) -> Table[bytes | BadValue]: ...
    @overload
    def table(self, name: str, *, values: Literal["text"], bad_values: Literal["return"]) -> Table[str | BadValue]: ...
    @overload
    def table(self, name: str, *, values: type[T], bad_values: Literal["return"]) -> Table[T | BadValue]: ...
    @overload
    def table(self, name: str, *, values: object = ..., bad_values: str = ...) -> Table[Any]: ...
    @documented_by(TableStore.table)
    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> Table[Any]:
        return Table(self, self._store.table(name, values=values, bad_values=bad_values))

    tables = blocking(TableStore.tables)
    table_names = blocking(TableStore.table_names)
    drop_table = blocking(TableStore.drop_table)
    erase_owner = blocking(TableStore.erase_owner)
    issue_token = blocking(TableStore.issue_token)
    issue_link = blocking(TableStore.issue_link)
    revoke_subject = blocking(TableStore.revoke_subject)
    status = blocking(TableStore.status)
    sink_outlook = blocking(TableStore.sink_outlook)

    @documented_by(TableStore.close)
    def close(self) -> None:
        self._is_closed = True
        self._end()

    def _end(self) -> None:
        """End the connection, if it is this process's."""
        connection = self._connection
        if connection is None or connection.process != this_process():
            return
        if connection.finalizer is None:
            connection.thread.stop()
        elif connection.finalizer.detach():
            assert isinstance(connection.thread, LoopThread), "it has a finalizer"
            self._not_closed.pop(connection.thread, None)
            _close_with_thread(connection.store, connection.thread)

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


@public
class Table(Generic[V]):
    """The timelines of one table, from `store.table(name)`. Arguments, guarantees and errors: see `AsyncTable`.

    >>> moments.put("alice", 1_700_000_000_000_000, b"good morning")
    1
    >>> moments.put_many([("alice", 1_700_000_060_000_000, b"coffee"), ("alice", 1_700_000_120_000_000, b"tea")])
    [2, 2]
    >>> moments.get("alice", 1_700_000_060_000_000).value
    b'coffee'
    >>> page = moments.timeline("alice", limit=2)
    >>> [item.value for item in page.items]
    [b'tea', b'coffee']
    >>> [item.value for item in moments.timeline("alice", before=page.next).items]
    [b'good morning']
    >>> moments.put("alice", 1_700_000_180_000_000, b"too late", if_version=1)
    Traceback (most recent call last):
        ...
    VersionConflict: timeline of owner 'alice' in table 'moments' has version 2, not if_version=1
    """

    store: Store
    _opened: AsyncTable[V]
    _opened_in: int | None = None  # the process of `_opened`; None until an unpickled table is used

    def __init__(self, store: Store, table: AsyncTable[V]) -> None:
        self.store = store
        self._name = table.name
        self._options = ("bytes",) if table.codec is None else tuple(table.codec.options.values())
        self._opened = table
        self._opened_in = this_process()

    def __reduce__(self) -> tuple[Any, ...]:
        return pickling.reduced(pickling.TABLE, self.store, self._name, *self._options)

    @property
    def _table(self) -> AsyncTable[V]:
        if self._opened_in != this_process():
            self._opened = self.store.table(self._name, **self._named_options()).asynchronous
            self._opened_in = this_process()
        return self._opened

    _twin = _table

    @property
    def _thread(self) -> LoopThread | _BorrowedThread:
        return self.store._connected().thread

    @property
    def _run_short(self) -> Callable[[Coroutine[Any, Any, T], bool], T]:
        store, thread, _, _ = self.store._connected()
        return thread.run_short if store._has_short_calls else lambda coroutine, _: thread.run(coroutine)

    @property
    def name(self) -> str:
        """The table's name."""
        return self._name

    @property
    def asynchronous(self) -> AsyncTable[V]:
        """The same table for coroutines that run on the store's own event loop (`store.run`)."""
        return self._table

    @property
    def policy(self) -> TablePolicy:
        """The table's present policy. Its `per_second` is the unit of timestamps: 1,000,000 for microseconds."""
        return self._table.policy

    def __repr__(self) -> str:
        options = "".join(f", {name}={given!r}" for name, given in self._named_options().items() if given != "bytes")
        return f"{type(self).__name__}({self.name!r}{options})"

    def _named_options(self) -> dict[str, Any]:
        return dict(zip(("values", "bad_values"), self._options, strict=False))

    # ------------------------------------------------------------ calls that write

    put = blocking(AsyncTable[V].put, is_short=True)
    put_many = blocking(AsyncTable[V].put_many, is_short=True, takes_iterable=True)

    @documented_by(AsyncTable.write)
    def write(
        self,
        data: Any,
        *,
        repeats: Literal["all", "last"] | None = None,
        rejects: Callable[[Rejected], object] | None = None,
        idempotency_key: str | UUID | None = None,
        sort: bool | None = None,
    ) -> int:
        call = BulkWrite(self._table, idempotency_key, sort=sort, repeats=repeats, rejects=rejects)
        return call.blocking(data, self.store._runner())

    append = blocking(AsyncTable[V].append, is_short=True)
    append_many = blocking(AsyncTable[V].append_many, is_short=True, takes_iterable=True)
    delete = blocking(AsyncTable[V].delete, is_short=True)
    pop = blocking(AsyncTable[V].pop, is_short=True)
    delete_many = blocking(AsyncTable[V].delete_many, is_short=True, takes_iterable=True)
    delete_timeline = blocking(AsyncTable[V].delete_timeline, is_short=True)
    delete_range = blocking(AsyncTable[V].delete_range, is_short=True)
    apply = blocking(AsyncTable[V].apply, is_short=True)

    # ------------------------------------------------------------ calls that read items

    get = blocking(AsyncTable[V].get, is_short=True)
    get_many = blocking(AsyncTable[V].get_many, is_short=True, takes_iterable=True)
    timeline = blocking(AsyncTable[V].timeline, is_short=True)
    count = blocking(AsyncTable[V].count, is_short=True)
    aggregate = blocking(AsyncTable[V].aggregate)
    timelines = blocking(AsyncTable[V].timelines, is_short=True, takes_iterable=True)

    if TYPE_CHECKING:  # to which `blocking` would show only the first overload

        @overload  # type: ignore[no-overload-impl]
        def feed(
            self,
            owners: Iterable[Identifier],
            *,
            limit: int = ...,
            since: Bound | None = ...,
            before: Bound | None = ...,
            after: Bound | None = ...,
            partial: Literal[False] = ...,
        ) -> Feed[V]: ...
        @overload
        def feed(
            self,
            owners: Iterable[Identifier],
            *,
            limit: int = ...,
            since: Bound | None = ...,
            before: Bound | None = ...,
            after: Bound | None = ...,
            partial: Literal[True],
        ) -> PartialFeed[V]: ...
        @overload
        def feed(
            self,
            owners: Iterable[Identifier],
            *,
            limit: int = ...,
            since: Bound | None = ...,
            before: Bound | None = ...,
            after: Bound | None = ...,
            partial: bool,
        ) -> Feed[V] | PartialFeed[V]: ...
    else:
        feed = blocking(AsyncTable.feed, is_short=True, takes_iterable=True)

    @documented_by(AsyncTable.iterate)
    def iterate(
        self,
        owner: Identifier,
        *,
        limit_per_page: int = 1_000,
        since: Bound | None = None,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> Iterator[Item[V]]:
        # A typed table decodes one item at a time, so that the items before a bad one come.
        codec = self._table.codec
        stored: Table[Any] = Table(self.store, self._table.plain or self._table)
        while True:
            page = stored.timeline(
                owner, limit=limit_per_page, since=since, before=before, after=after, oldest_first=oldest_first
            )
            yield from page.items if codec is None else codec.decode_all(owner, page.items)
            if page.next is None:
                return
            before, after = (before, page.next) if oldest_first else (page.next, after)

    # ------------------------------------------------------------ calls that watch for changes

    @documented_by(AsyncTable.watch)
    def watch(
        self,
        owners: OwnersLike,
        *,
        after: After = None,
        timeout_s: float | None = None,
        restart_limit: int | None = None,
    ) -> Watch[V]:
        watch = self._table.watch(owners, after=after, timeout_s=timeout_s, restart_limit=restart_limit)
        self.store.run(watch.begin())
        return Watch(self.store._runner(), watch)

    @documented_by(AsyncTable.consume)
    def consume(
        self,
        group: str,
        *,
        start: Literal["all", "now"] = "all",
        concurrency: int = 1,
        takeover_s: float = 30.0,
        timeout_s: float | None = None,
        max_changes: int | None = None,
        drain: bool = False,
    ) -> Consumer[V]:
        consumer = self._table.consume(
            group,
            start=start,
            concurrency=concurrency,
            takeover_s=takeover_s,
            timeout_s=timeout_s,
            max_changes=max_changes,
            drain=drain,
        )
        return Consumer(consumer, self.store._runner())

    @documented_by(AsyncTable.mark)
    def mark(self, version: int) -> str:
        return self._table.mark(version)

    # ------------------------------------------------------------ calls that list owners

    owners = blocking(AsyncTable[V].owners)
    changes = blocking(AsyncTable[V].changes)

    # ------------------------------------------------------------ calls that need a connection through Ray

    @documented_by(AsyncTable.dataset)
    def dataset(self, *, text: bool = False, times: bool = False) -> ds.Dataset:
        self._table.store.require_direct("dataset")
        from ...access.datasets import table_dataset  # noqa: F401 (here, so that the store's loop does not wait for it)

        async def create(table: AsyncTable[V]) -> ds.Dataset:
            return dataset_of_table(table, self.store._runner(), text=text, times=times)

        return self.store.run(create(self._table))

    ray_dataset = blocking(AsyncTable[V].ray_dataset)

    @documented_by(AsyncTable.cold_dataset)
    def cold_dataset(self, *, text: bool = False, times: bool = False) -> ds.Dataset:
        self._table.store.require_direct("cold_dataset")
        from ...access.datasets.table_data import dataset_of

        async def read(table: AsyncTable[V]) -> ds.Dataset:
            # The dataset reads through this store, and so keeps it alive.
            return await dataset_of(access_to(table), text=text, times=times, run=self.store._runner())

        return self.store.run(read(self._table))

    cold_ray_dataset = blocking(AsyncTable[V].cold_ray_dataset)
    explain = blocking(AsyncTable[V].explain)


class Watch(Generic[V]):
    """An iterator over the changes of some timelines, from `Table.watch`. It ends when it or its store closes."""

    def __init__(self, run: Callable[[Coroutine[Any, Any, Any]], Any], watch: BaseWatch[V]) -> None:
        self._run = run
        self._opened = watch
        self._pid = os.getpid()

    @property
    def _watch(self) -> BaseWatch[V]:
        if self._pid != os.getpid():
            raise InvalidRequest(
                f"this watch belongs to process {self._pid}, which opened it before a fork: call watch() again in "
                "this process"
            )
        return self._opened

    @property
    def marks(self) -> dict[Any, str]:
        """For each owner, the mark up to which all changes were returned. Pass it as `after` to resume from here.

        It includes the change that was returned last, so save it once you have processed that change.
        """
        return self._watch.marks

    @property
    def versions(self) -> dict[Any, int]:
        """The versions in `marks`. They work as `after` too, but don't say which cluster issued them."""
        return self._watch.versions

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change[V]:
        while (change := self._watch.take()) is None:
            if not self._wait():
                raise StopIteration
        return change

    def _wait(self) -> bool:
        try:
            return bool(self._run(self._watch.wait()))
        except (InvalidRequest, OutcomeUnknown):
            if not self._watch.is_over:
                raise
            return False

    def close(self) -> None:
        """End the watch, even while another thread waits for its next change. Under asyncio: `await aclose()`."""
        if self._pid == os.getpid() and not self._watch.is_over:
            self._run(self._watch.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


def _unpickled_table(store: Store, name: str, *options: Any) -> Table:
    table: Table = Table.__new__(Table)
    table.store, table._name, table._options = store, name, options
    return table


def mark_reads_as_own(store: Store | TableStore) -> None:
    """Exclude all later reads through this connection from the statistics of reads by age.

    Operators choose `cold_after` by these statistics, which TimeTier's own commands would distort.
    """
    (store._store if isinstance(store, Store) else store).view.reads_are_own = True


def run_script(store: Store, script: Callable[[View], Script[T]]) -> T:
    """Run a script against the nodes of a store that talks to them."""

    async def run() -> T:
        return await drive(script(store._store.view), store._store.transport)

    return store.run(run())


def _unpickled_store(place: Callable[[], Store]) -> Store:
    store = Store.__new__(Store)
    store._place = place
    return store


def _open_in_thread(connect: Callable[[], Coroutine[Any, Any, TableStore]]) -> tuple[TableStore, LoopThread]:
    thread = LoopThread()
    try:
        return thread.run(connect()), thread
    except BaseException:
        thread.stop()
        raise


def _abandon(store: TableStore, thread: LoopThread) -> None:
    """Close a store at the exit of its process, or for the garbage collector."""
    store._abandon()
    if thread in Store._not_closed or has_green_threads():  # at exit; or the only loop must make way for the next
        _close_with_thread(store, thread)
    else:  # the garbage collector may run in a thread that closing would have to wait for
        thread.stop_after(store.close)


def _close_with_thread(store: TableStore, thread: LoopThread) -> None:
    try:
        if not thread.is_current():
            thread.run(store.close())
    except TimeTierError:
        pass  # already closed
    finally:
        thread.stop()
