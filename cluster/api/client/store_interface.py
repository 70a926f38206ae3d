"""`TableStore`: what every store does, for applications and for its tables.

It has two implementations: `AsyncStore` (`store.py`) talks to the nodes, `RemoteStore` (`http/client/`) to a gateway.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from random import Random
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, Self
from uuid import UUID

from ...access.catalog.owner_pages import OwnersPage
from ...access.catalog.table_changes import ChangesPage
from ...access.catalog.table_drop import DroppedTable
from ...access.catalog.table_listing import TableFacts
from ...access.consumers.group_calls import GroupCalls
from ...access.requests import spans
from ...access.requests.keyed_writes import IdempotencyKey
from ...access.requests.pages import Page
from ...access.requests.read_requests import PageResults, ReadQueries, ReadResults
from ...access.requests.reads_and_writes import WriteRequest
from ...access.requests.table_unit import TablePolicies
from ...access.requests.time_limits import Limit
from ...errors import InvalidRequest, TimeTierError
from ...infra.scripting.view import View
from ...infra.transports.base import Transport
from ...model.keys import Identifier
from ...model.timelines.packed_items import Item
from . import feeds
from .aggregates.query import AggregateQuery
from .aggregates.results import Period
from .bounds import Place
from .changes import BaseWatch
from .types import Erasure, IssuedLink, IssuedToken
from .watch_marks import WatchMark

if TYPE_CHECKING:
    from ...access.datasets.table_data import LiveData, WholeTable
    from ...access.explain.explanation import SinkOutlook


class OpenWorker(Protocol):
    """The worker of a consumer, which leaves its group before its store is closed."""

    last_save: asyncio.Task[None]  # when the event loop ends and cancels it, it saves what the worker has noted

    async def close(self) -> None: ...


UNKNOWN_BUCKETS = 1
"""The `buckets` of a store that routes nothing itself. Keys made with it are all in bucket 0, and reach no node."""


class TableStore(Protocol):
    """A connection to one cluster, for one event loop."""

    buckets: int  # fixed for the life of a cluster
    keys_every_write: bool = False  # then a write that has failed is never known to be unapplied
    _has_short_calls: bool = False  # those of its tables can begin in a blocking caller's thread: `support/callers.py`
    is_abandoned: bool  # it is closed by the garbage collector or at exit, not by the program
    random: Random
    workers: dict[OpenWorker, None]

    @abstractmethod
    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> Any:  # AsyncTable imports us
        """Return the table called `name`. Raises InvalidRequest, which lists the known tables, if it is not configured.

        If the configuration has a `default_table`, any name is accepted, and the table exists from its first item on. A
        new name that resembles another logs a warning.

        `values`: what this table's calls take and give. "bytes"; "text": `str`, stored as UTF-8; "json": dicts, lists
        and the like, stored as JSON; or a Pydantic model or a type that msgspec can encode, such as a dataclass, stored
        as JSON too. A value that would not be read back equal, such as NaN, raises InvalidRequest.

        `bad_values`: what a read does with a stored value that doesn't decode. "raise": it raises `BadValue`. "return":
        the item or change comes in its place, with that error as its `value`. Then no unexpected value keeps you from
        reading the others.
        """

    @abstractmethod
    async def tables(self) -> list[TableFacts]:
        """Return all tables that are configured or have data, sorted by name, with their policies and rough sizes.

        The call scans all buckets, which takes seconds in a cluster with tens of thousands of them.
        """

    @abstractmethod
    async def table_names(self) -> list[str]:
        """Return the names of the same tables, sorted. Without their sizes this is many times quicker."""

    @abstractmethod
    async def drop_table(
        self,
        name: str,
        *,
        progress: Callable[[int, int], None] | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> DroppedTable:
        """Delete all items of the table `name` in all tiers, its consumer groups, and any policy of `tables set`.

        It takes as long as `delete_timeline` for each owner. Everything acknowledged before the call is gone when it
        returns; a write during the call may survive. After an error or an interruption the table is partly deleted:
        call it again. The next runs of the sink remove the cold files.

        The name can be used again. Version numbers continue, and an earlier retention refuses nothing any more. A table
        that is in the configuration remains, empty. `progress` is called on the store's event loop with the number of
        finished buckets and the total. Raises InvalidRequest if there never was such a table.

        Once a call with an `idempotency_key` has ended, repetitions get its answer and delete nothing. Until then they
        continue its work; the answer counts the timelines of the attempt that finishes.
        """

    @abstractmethod
    async def erase_owner(self, owner: Identifier, *, tables: Iterable[str] | None = None) -> Erasure:
        """Delete all that an `owner` has, in every table, and leave the records that keep it out of restores.

        It does what `timetier erase --no-purge` does, but searches no backups: files keep the items until a purge, or
        for `erase_within`. It returns when no worker of a consumer group hands them out any more. First stop writing
        for this owner: a write during the call may survive.

        With a list of `tables` it erases from those only, and restores still bring back the owner's items in other
        tables. If one of them was never written, is not configured, and is not among the last 10,000 that were opened
        with this store, it raises `InvalidRequest` and erases nothing. An integer as `owner` needs such a list, or
        `tables="all"`: user 42 and room 42 are the same owner.

        Returns how many items it has found in each table in which it has erased a timeline, None where they could not
        be counted. That dict is empty for an unknown owner, whom restores keep out too. Its attribute `kept` has the
        other tables in which the owner still has items. It needs all storage groups. Repeating it is safe, and finishes
        its work after `OutcomeUnknown`.
        """

    async def issue_token(
        self,
        subject: str,
        *,
        verbs: Iterable[str],
        tables: Iterable[str] | None = None,
        owners: Iterable[Identifier] | None = None,
        prefix: str | bytes | None = None,
        all_owners: bool = False,
        expires_in_s: float = 3600,
        max_ahead_s: float | None = 300,
        max_behind_s: float | None = 300,
        author_field: str | None = None,
        max_value_bytes: int | None = None,
        requests_per_s: float | None = None,
        bytes_per_s: int | None = None,
    ) -> IssuedToken:
        """Return a short-lived token for the end user `subject`. The cluster does not keep it.

        The store must be that of a gateway or a temporary cluster, or a local store after `gateway()`, or
        InvalidRequest is raised. Its token, the *parent*, must have `--issue` and all rights that it passes on, or
        Forbidden is raised.

        `verbs`: some of "read", "append", "write", "delete" and "list". `tables`: required unless the parent is for a
        single table; `["*"]` means all. Pass one of `owners` (up to 100, or none), `prefix`, and `all_owners`, which
        means all of the parent's. A prefix must not end in a letter or digit: `user1` would cover `user12`.

        `expires_in_s`: at most a day. `max_ahead_s`, `max_behind_s`: how far from now the time of an item that it
        writes may be; None for the parent's bound. All three are reduced to fit the parent's.

        `author_field`: it may write only JSON objects, of up to 1 MiB, in which this field is the subject.

        `max_value_bytes`: the largest value that it may write. `requests_per_s`, `bytes_per_s`: limits for the subject
        at each gateway, the latter at least 16,384.
        """
        async with self._issuer("issue_token") as issuer:
            return await issuer.issue_token(
                subject,
                verbs=verbs,
                tables=tables,
                owners=owners,
                prefix=prefix,
                all_owners=all_owners,
                expires_in_s=expires_in_s,
                max_ahead_s=max_ahead_s,
                max_behind_s=max_behind_s,
                author_field=author_field,
                max_value_bytes=max_value_bytes,
                requests_per_s=requests_per_s,
                bytes_per_s=bytes_per_s,
            )

    async def issue_link(
        self,
        table: str,
        owner: Identifier,
        timestamp: Place,
        *,
        id: Identifier = b"",
        content_type: str | None = None,
        filename: str | None = None,
        subject: str | None = None,
        expires_in_s: float = 300,
        requests_per_s: float | None = None,
        bytes_per_s: int | None = None,
    ) -> IssuedLink:
        """Return a short-lived link that gives anybody the value of one item, as for `<img>` or `<video>`.

        It needs the same store as `issue_token`, and the right to read the item, which `table`, `owner`, `timestamp`
        and `id` name. The item need not exist yet.

        `content_type`: a type of image, video or audio, except SVG. `filename`: under which browsers save the value;
        by default the table and the timestamp. `subject`: the link ends when this user is revoked, and counts towards
        their limits. `expires_in_s`, `requests_per_s`, `bytes_per_s`: see `issue_token`.
        """
        async with self._issuer("issue_link") as issuer:
            return await issuer.issue_link(
                table,
                owner,
                timestamp,
                id=id,
                content_type=content_type,
                filename=filename,
                subject=subject,
                expires_in_s=expires_in_s,
                requests_per_s=requests_per_s,
                bytes_per_s=bytes_per_s,
            )

    async def revoke_subject(self, subject: str) -> None:
        """End all tokens that this store's token has issued to `subject`, and their streams, within five seconds.

        Tokens that are issued afterwards work. It needs the same store as `issue_token`. After an error, call it again.
        """
        async with self._issuer("revoke_subject") as issuer:
            await issuer.revoke_subject(subject)

    def _issuer(self, call: str) -> AbstractAsyncContextManager[TableStore]:
        """Return the store of a gateway that makes a call about tokens for this one. Raises InvalidRequest."""
        raise InvalidRequest(
            f"{call}() needs the store of a gateway: connect(URL, token=...) with a token from `timetier token create "
            "--issue`. On a store from local(), call gateway() first"
        )

    @abstractmethod
    async def status(self, *, timeout_s: float = 2.0) -> dict[str, Any]:
        """Return the state of the cluster as this client sees it, ready for JSON.

        `nodes` has the status of every node by name. A node that does not respond within `timeout_s` seconds has the
        state "unreachable", one with an unexpected response "unknown", both with a reason.
        """

    @abstractmethod
    async def sink_outlook(self) -> SinkOutlook:
        """Return when the sink next moves old items to the cold tier (`next_at_us`, None if that is unknown)."""

    @abstractmethod
    async def close(self) -> None:
        """Close the connection. Calls in flight raise Unavailable, or OutcomeUnknown if a write may be applied."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    # ------------------------------------------------------------ used by the tables

    @property
    @abstractmethod
    def cluster_id(self) -> str:
        """The id of the cluster."""

    @property
    @abstractmethod
    def policies(self) -> TablePolicies:
        """The policies of the tables, as far as they are known. Any thread may read them."""

    def token_limits(self, per_second: int, now_us: int) -> list[Limit]:
        """Return the limits that its token, if it has one, sets to the times of items in a table with this unit."""
        return []

    @property
    @abstractmethod
    def is_closed(self) -> bool:
        """Whether it takes no more calls."""

    async def _connect_in_child(self) -> TableStore:
        """Return a new connection to the same store, in a forked child. It must leave this one alone."""
        raise InvalidRequest("this store was opened by another process: connect again after a fork")

    def _abandon(self) -> None:
        """Note that it is about to be closed for a program that has not asked for that. Any thread may call it."""
        self.is_abandoned = True

    async def _close_workers(self) -> None:
        await asyncio.gather(*[worker.close() for worker in self.workers])

    @abstractmethod
    async def write_all(
        self, requests: Sequence[WriteRequest], key: IdempotencyKey | None = None
    ) -> list[int | TimeTierError]:
        """Send write requests. Returns the version or the error of each."""

    @abstractmethod
    async def write_one(self, request: WriteRequest, key: IdempotencyKey | None = None) -> int:
        """Send one write request and return its version. Raises its error."""

    @abstractmethod
    async def put_if_absent_once(self, request: WriteRequest, key: IdempotencyKey) -> int:
        """Apply a request that puts one item, unless that exists. Returns its version. Raises ItemExists."""

    @abstractmethod
    async def pop_once(self, request: WriteRequest, key: IdempotencyKey) -> Item[Any] | None:
        """Apply a request that deletes one item, if that exists. Returns the item."""

    @abstractmethod
    async def check_deletions(self, requests: Sequence[WriteRequest]) -> dict[int, TimeTierError]:
        """See `bare_deletions.check_bare_deletions`."""

    @abstractmethod
    async def agree_on_batch(
        self, table: bytes, key: IdempotencyKey, first: int, rows: int, timeline: bytes = b""
    ) -> int:
        """See `batch_sizes.agree_on_size`."""

    @abstractmethod
    async def read_all_pages(self, queries: ReadQueries) -> PageResults:
        """Read pages, in the order of the queries. Raises the first error, if any: see `errors.with_results`."""

    @abstractmethod
    async def read_all_items(self, queries: ReadQueries) -> ReadResults[Item[Any] | None]:
        """Read items, in the order of the queries. Raises the first error, if any: see `errors.with_results`."""

    @abstractmethod
    async def read_item(self, timeline: bytes, key: bytes) -> ReadResults[Item[Any] | None]:
        """Read one item. Raises its error."""

    @abstractmethod
    async def read_with_version(self, timeline: bytes, key: bytes, *, heads: bool = False) -> tuple[Item | None, int]:
        """Return an item or None, and the version of its timeline at that instant. `heads`: no value is needed."""

    @abstractmethod
    async def read_page(self, timeline: bytes, bound: bytes, limit: int) -> Page[Any]:
        """Read one page. Raises its error."""

    @abstractmethod
    async def read_span(self, span: spans.TimelineSpan, limit: int) -> Page[Any]:
        """Read a page from either end of a span."""

    @abstractmethod
    async def read_all_spans(self, queries: spans.SpanQueries) -> list[Page[Any]]:
        """Read the newest page of each span. Raises the first error, if any: see `errors.with_results`."""

    @abstractmethod
    async def count_span(self, span: spans.TimelineSpan, limit: int = spans.NO_LIMIT) -> int:
        """Count the items of a span, up to `limit`."""

    @abstractmethod
    async def read_periods(self, query: AggregateQuery) -> list[Period]:
        """Aggregate the items of spans."""

    @abstractmethod
    async def read_feed(self, query: feeds.FeedQuery) -> feeds.MergedItems:
        """Read the newest items of many timelines."""

    @abstractmethod
    async def list_owners(self, table: bytes, prefix: bytes, after: str | None, limit: int) -> OwnersPage:
        """Read a page of owners, as bytes."""

    @abstractmethod
    async def list_changes(self, table: bytes, cursor: str | None, wait_s: float = 0.0) -> ChangesPage:
        """Read a page of changed owners, as bytes. `wait_s`: how long to wait for one that is not empty."""

    @abstractmethod
    def group_calls(self, table: str, group: str) -> GroupCalls:
        """Return the calls of a consumer group. Raises InvalidRequest."""

    @abstractmethod
    def open_watch(
        self,
        table: str,
        timelines: Mapping[bytes, Any],
        starts: Mapping[bytes, WatchMark | None],
        timeout_s: float | None,
        *,
        restart_limit: int | None = None,
    ) -> BaseWatch[Any]:
        """Create a watch that has not begun. Any thread may call this."""

    # ------------------------------------------------------------ a store of a gateway raises InvalidRequest

    @property
    @abstractmethod
    def view(self) -> View:
        """What the client knows of the nodes."""

    @property
    @abstractmethod
    def transport(self) -> Transport:
        """What carries the messages. Raises InvalidRequest on another event loop than the store's."""

    @abstractmethod
    def require_direct(self, call: str) -> None:
        """Raise InvalidRequest, which names the `call`, unless this store talks to the nodes themselves."""

    @abstractmethod
    async def ray_dataset(self, data: LiveData | WholeTable, parallelism: int) -> Any:
        """Create a `ray.data.Dataset` of live rows, if the store was opened through Ray. Else raises InvalidRequest."""


def check_loop(own: asyncio.AbstractEventLoop | None) -> None:
    """Raise InvalidRequest if the caller runs on another event loop than `own`; None allows any.

    A store's sockets, timers and queues belong to one event loop: a call from another one would wait forever.
    """
    running = asyncio._get_running_loop()
    if running is not own and running is not None and own is not None:
        raise InvalidRequest(
            f"this store belongs to another event loop{', which has ended' if own.is_closed() else ''}: call "
            "timetier.connect_async() on each loop, or share one timetier.connect() among threads"
        )
