"""`Table`: the synchronous face of `AsyncTable`. Each call runs its asynchronous twin on the store's event loop."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable, Coroutine, Iterable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Protocol, Self, TypeVar

from ..errors import InvalidRequest, OutcomeUnknown
from ..packed_items import V
from ..topology import TablePolicy
from .batches import Applied, Batch
from .bounds import Bound
from .bulk_writes import BulkWrite
from .catalog.owner_pages import OwnersPage
from .catalog.table_changes import ChangesPage
from .catalog.table_drop import DroppedTable
from .catalog.table_listing import TableFacts
from .changes import BaseWatch, Change, OwnersLike
from .feeds import Feed
from .table import AsyncTable, access_to, dataset_of_table
from .times import Time
from .types import AddressLike, Appended, AppendLike, Item, Page, PutLike
from .watch_marks import After

if TYPE_CHECKING:
    import pyarrow.dataset as ds

    from ..admin.explanation import Explanation, SinkOutlook

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


def documented_by(source: Callable[..., Any]) -> Callable[[F], F]:
    """Copy the docstring of the asynchronous method of the same name."""

    def decorate(method: F) -> F:
        method.__doc__ = source.__doc__
        return method

    return decorate


class _Store(Protocol):
    """The type of `Table.store`: a `Store`, which can't be imported here because it creates the tables."""

    def table(self, name: str) -> Table: ...

    def tables(self) -> list[TableFacts]: ...

    def drop_table(self, name: str, *, progress: Callable[[int, int], None] | None = None) -> DroppedTable: ...

    def status(self, *, timeout_s: float = ...) -> dict[str, Any]: ...

    def sink_outlook(self) -> SinkOutlook: ...

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T: ...

    def begin(self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]: ...

    def close(self) -> None: ...


class Part(Generic[V]):
    """The state of a table, shared by its groups of calls below."""

    store: _Store
    _table: AsyncTable[V]


class Writes(Part[V]):
    """Calls that write."""

    @documented_by(AsyncTable.put)
    def put(
        self,
        owner: str | bytes,
        timestamp: Time,
        value: V,
        *,
        id: bytes | str = b"",
        if_version: int | None = None,
        if_absent: bool = False,
    ) -> int:
        put = self._table.put(owner, timestamp, value, id=id, if_version=if_version, if_absent=if_absent)
        return self.store.run(put)

    @documented_by(AsyncTable.put_many)
    def put_many(self, items: Iterable[PutLike[V]], *, if_version: int | None = None) -> list[int]:
        return self.store.run(self._table.put_many(items, if_version=if_version))

    @documented_by(AsyncTable.write)
    def write(self, data: Any) -> int:
        return BulkWrite(self._table).blocking(data, self.store.run)

    @documented_by(AsyncTable.append)
    def append(
        self,
        owner: str | bytes,
        value: V,
        *,
        timestamp: Time | None = None,
        if_version: int | None = None,
        keep_last: int | None = None,
    ) -> Appended:
        appended = self._table.append(owner, value, timestamp=timestamp, if_version=if_version, keep_last=keep_last)
        return self.store.run(appended)

    @documented_by(AsyncTable.append_many)
    def append_many(
        self, items: Iterable[AppendLike[V]], *, if_version: int | None = None, keep_last: int | None = None
    ) -> list[Appended]:
        return self.store.run(self._table.append_many(items, if_version=if_version, keep_last=keep_last))

    @documented_by(AsyncTable.delete)
    def delete(
        self, owner: str | bytes, timestamp: Time, *, id: bytes | str = b"", if_version: int | None = None
    ) -> int:
        return self.store.run(self._table.delete(owner, timestamp, id=id, if_version=if_version))

    @documented_by(AsyncTable.pop)
    def pop(self, owner: str | bytes, timestamp: Time, *, id: bytes | str = b"") -> Item[V] | None:
        return self.store.run(self._table.pop(owner, timestamp, id=id))

    @documented_by(AsyncTable.delete_many)
    def delete_many(self, keys: Iterable[AddressLike], *, if_version: int | None = None) -> list[int]:
        return self.store.run(self._table.delete_many(keys, if_version=if_version))

    @documented_by(AsyncTable.delete_timeline)
    def delete_timeline(self, owner: str | bytes, *, if_version: int | None = None) -> int:
        return self.store.run(self._table.delete_timeline(owner, if_version=if_version))

    @documented_by(AsyncTable.delete_range)
    def delete_range(
        self,
        owner: str | bytes,
        *,
        after: Bound | None = None,
        before: Bound | None = None,
        keep_last: int | None = None,
        if_version: int | None = None,
    ) -> int:
        return self.store.run(
            self._table.delete_range(owner, after=after, before=before, keep_last=keep_last, if_version=if_version)
        )

    @documented_by(AsyncTable.apply)
    def apply(self, owner: str | bytes, batch: Batch[V], *, if_version: int | None = None) -> Applied:
        return self.store.run(self._table.apply(owner, batch, if_version=if_version))


class Reads(Part[V]):
    """Calls that read items."""

    @documented_by(AsyncTable.get)
    def get(self, owner: str | bytes, timestamp: Time, *, id: bytes | str = b"") -> Item[V] | None:
        return self.store.run(self._table.get(owner, timestamp, id=id))

    @documented_by(AsyncTable.get_many)
    def get_many(self, keys: Iterable[AddressLike]) -> list[Item[V] | None]:
        return self.store.run(self._table.get_many(keys))

    @documented_by(AsyncTable.timeline)
    def timeline(
        self,
        owner: str | bytes,
        *,
        limit: int = 20,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> Page[V]:
        return self.store.run(
            self._table.timeline(owner, limit=limit, before=before, after=after, oldest_first=oldest_first)
        )

    @documented_by(AsyncTable.count)
    def count(self, owner: str | bytes, *, before: Bound | None = None, after: Bound | None = None) -> int:
        return self.store.run(self._table.count(owner, before=before, after=after))

    @documented_by(AsyncTable.timelines)
    def timelines(
        self, owners: Iterable[str | bytes], *, limit: int = 20, before: Bound | Iterable[Bound | None] | None = None
    ) -> list[Page[V]]:
        return self.store.run(self._table.timelines(owners, limit=limit, before=before))

    @documented_by(AsyncTable.feed)
    def feed(
        self, owners: Iterable[str | bytes], *, limit: int = 20, before: Bound | None = None, after: Bound | None = None
    ) -> Feed[V]:
        return self.store.run(self._table.feed(owners, limit=limit, before=before, after=after))

    @documented_by(AsyncTable.iterate)
    def iterate(
        self,
        owner: str | bytes,
        *,
        limit_per_page: int = 1_000,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> Iterator[Item[V]]:
        while True:
            page = self.timeline(owner, limit=limit_per_page, before=before, after=after, oldest_first=oldest_first)
            yield from page.items
            if page.next is None:
                return
            before, after = (before, page.next) if oldest_first else (page.next, after)


class Changes(Part[V]):
    """Calls that watch for changes."""

    @documented_by(AsyncTable.watch)
    def watch(self, owners: OwnersLike, *, after: After = None, timeout_s: float | None = None) -> Watch[V]:
        watch = self._table.watch(owners, after=after, timeout_s=timeout_s)
        self.store.run(watch.begin())
        return Watch(self.store, watch)

    @documented_by(AsyncTable.mark)
    def mark(self, version: int) -> str:
        return self._table.mark(version)


class Owners(Part[V]):
    """Calls that list owners."""

    @documented_by(AsyncTable.owners)
    def owners(self, *, prefix: str | bytes = "", after: str | None = None, limit: int = 1_000) -> OwnersPage:
        return self.store.run(self._table.owners(prefix=prefix, after=after, limit=limit))

    @documented_by(AsyncTable.changes)
    def changes(self, cursor: str | None = None) -> ChangesPage:
        return self.store.run(self._table.changes(cursor))


class Table(Writes[V], Reads[V], Changes[V], Owners[V]):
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

    store: _Store
    _table: AsyncTable[V]

    def __init__(self, store: _Store, table: AsyncTable[V]) -> None:
        self.store = store
        self._name, self._values = table.name, table._values
        self._table = table

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickled_table, (self.store, self._name, self._values)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Open an unpickled table when it is first used."""
            if name != "_table" or "_name" not in vars(self):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            self._table = self.store.table(self._name, values=self._values).asynchronous
            return self._table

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
        """The table's policy. Its `per_second` is the unit of timestamps: 1,000,000 for microseconds."""
        return self._table.policy

    def __repr__(self) -> str:
        values = "" if self._values == "bytes" else f", values={self._values!r}"
        return f"{type(self).__name__}({self.name!r}{values})"

    @documented_by(AsyncTable.dataset)
    def dataset(self, *, text: bool = False, times: bool = False) -> ds.Dataset:
        self._table.store.require_direct("dataset")
        from ..datasets import table_dataset  # noqa: F401 (here, so that the store's loop does not wait for it)

        async def create(table: AsyncTable[V]) -> ds.Dataset:
            return dataset_of_table(table, self.store.run, text=text, times=times)

        return self.store.run(create(self._table))

    @documented_by(AsyncTable.ray_dataset)
    def ray_dataset(self, *, text: bool = False, times: bool = False, parallelism: int = -1) -> Any:
        return self.store.run(self._table.ray_dataset(text=text, times=times, parallelism=parallelism))

    @documented_by(AsyncTable.cold_dataset)
    def cold_dataset(self, *, text: bool = False, times: bool = False) -> ds.Dataset:
        self._table.store.require_direct("cold_dataset")
        from ..datasets.table_data import dataset_of

        async def read(table: AsyncTable[V]) -> ds.Dataset:
            # The dataset reads through this store, and so keeps it alive.
            return await dataset_of(access_to(table), text=text, times=times, run=self.store.run)

        return self.store.run(read(self._table))

    @documented_by(AsyncTable.cold_ray_dataset)
    def cold_ray_dataset(self, *, text: bool = False, times: bool = False, parallelism: int = -1) -> Any:
        return self.store.run(self._table.cold_ray_dataset(text=text, times=times, parallelism=parallelism))

    @documented_by(AsyncTable.explain)
    def explain(
        self, owner: str | bytes, timestamp: Time | None = None, *, id: bytes | str | None = None
    ) -> Explanation:
        return self.store.run(self._table.explain(owner, timestamp, id=id))


class Watch(Generic[V]):
    """An iterator over the changes of some timelines, from `Table.watch`. It ends when it or its store closes."""

    def __init__(self, store: _Store, watch: BaseWatch[V]) -> None:
        self._store = store
        self._watch = watch

    @property
    def marks(self) -> dict[str | bytes, str]:
        """For each owner, the mark up to which all changes were returned. Pass it as `after` to resume from here.

        It includes the change that was returned last, so save it once you have processed that change.
        """
        return self._watch.marks

    @property
    def versions(self) -> dict[str | bytes, int]:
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
            return self._store.run(self._watch.wait())
        except (InvalidRequest, OutcomeUnknown):
            if not self._watch.is_over:
                raise
            return False

    def close(self) -> None:
        """End the watch, even while another thread waits for its next change. Under asyncio: `await aclose()`."""
        if not self._watch.is_over:
            self._store.run(self._watch.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


def _unpickled_table(store: _Store, name: str, values: Any = "bytes") -> Table:
    table: Table = Table.__new__(Table)
    table.store, table._name, table._values = store, name, values
    return table
