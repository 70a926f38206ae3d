"""`AsyncStore`: the client for asyncio. It owns the connection, and sends the requests of its tables (`table.py`).

A request waits for its batcher (`requests/batchers.py`) and travels in a batch (`requests/reads_and_writes.py`). The
synchronous API in `sync_store.py` runs the same code in its own thread. `store_interface.py` describes each call.

Short blocking calls begin in their callers' threads (`lone_calls.py`). There they may use the view, the batchers,
`_drive` and `_read`. Before anything else that belongs to the event loop they have to await `Callers.to_loop`.

Reads give whole values (`large/`). With `heads=True` they leave the heads of large values as they are stored, for a
caller that streams the parts itself or does not need them.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence, Sized
from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload
from uuid import UUID

from ...access.catalog.change_waits import ChangeWaits, first_with_news
from ...access.catalog.drop_record import AlreadyAnswered, DropAnswer, DropRecord
from ...access.catalog.erasure_records import describe_lacking
from ...access.catalog.new_tables import similar_to_new_table
from ...access.catalog.owner_pages import OwnersPage, cursor_of, facts_of, token_of
from ...access.catalog.table_changes import ChangesPage, changes_page
from ...access.catalog.table_drop import DroppedTable, OnProgress, drop_table, require_table
from ...access.catalog.table_listing import TableFacts, list_names, list_tables
from ...access.catalog.timeline_listing import ENOUGH_S, ListedTimeline, list_timelines
from ...access.consumers.erased_names import changes_without_erased
from ...access.consumers.group_calls import GroupCalls
from ...access.consumers.groups import Group, remove_groups_of
from ...access.large.collector import Collector
from ...access.requests import spans
from ...access.requests.batchers import BatcherKey, BatcherLimits, Batchers
from ...access.requests.columns import has_head
from ...access.requests.group_probes import GroupProber
from ...access.requests.keyed_writes import IdempotencyKey, write_all_once, write_one_once
from ...access.requests.pages import Page, to_pages
from ...access.requests.probes import Prober
from ...access.requests.read_requests import ITEM_SHAPE, PAGE_SHAPE, SEND_AGAIN, ItemResults, PageResults, ReadQueries
from ...access.requests.reads_and_writes import WriteRequest, query_status, read_items, read_pages, write
from ...access.requests.single_calls import read_version
from ...access.requests.topology_poller import TopologyPoller, TopologySource
from ...access.requests.write_requests import WriteShape, bytes_in, timelines_in
from ...base.support.callers import Callers
from ...base.support.public_names import public
from ...base.support.shared_timer import SharedTimer
from ...errors import BadValue, Corrupt, InvalidRequest, TimeTierError, Unavailable, with_results
from ...infra.scripting.drive import OnPingReply, drive
from ...infra.scripting.effects import CallFailed, Script
from ...infra.scripting.health.speed_watch import SpeedWatch
from ...infra.scripting.view import ClientSettings, View
from ...infra.transports.base import Transport
from ...model.keys import Identifier, bucket_of, buckets_of, owner_bytes, table_bytes
from ...model.messages import Failure, Message, SpanPart, Status
from ...model.placement.topology import Topology
from ...model.timelines.packed_items import Item
from ...model.timelines.partitions import ALL_PARTITIONS
from . import feeds
from .aggregates.query import AggregateQuery
from .aggregates.results import Period
from .aggregates.steps import AroundStep, aggregate
from .bare_deletions import check_bare_deletions
from .changes import BaseWatch
from .consumers.direct import DirectGroup
from .idempotency.batch_sizes import agree_on_size
from .item_conditions import pop_once, put_if_absent_once
from .opened_tables import OpenedTables
from .owner_erasure import erase_owner, tables_for
from .span_reads import SpanReader, read_all_spans
from .store_interface import TableStore, check_loop
from .table import AsyncTable
from .typed.codec import codec_of
from .types import Erasure
from .watch_marks import WatchMark
from .watches.newer_items import NewerItems
from .watches.watch import AsyncWatch
from .whole_values import WholeValues, are_small, needs_upload

if TYPE_CHECKING:
    from ...access.datasets.table_data import LiveData, WholeTable
    from ...access.explain.explanation import SinkOutlook

T = TypeVar("T")

_log = logging.getLogger(__name__)

_WRITES_IN_FLIGHT = 4_000  # limit per storage group
_MAX_NAME_CHECKS = 100  # tables that a client checks for a mistyped name
_NAME_CHECK_S = 0.3  # how long closing a store waits for these checks
_QUERY_BYTES = 150  # approximate memory of a queued query
_READS_IN_FLIGHT = 64  # feeds, and spans and counts that one batch does not answer; further calls wait
_NO_SLOT = contextlib.nullcontext()
_OWNERS_READ_AT_ONCE = 250
_ITEMS_READ = 20  # of an owner whose newest item may be in the cold tier


@public
class AsyncStore(TableStore):
    """A connection to one cluster, for one event loop. Get one by `await timetier.connect_async()`.

    Concurrent calls share messages, so many tasks on one store are fast. Close it with
    `await store.close()`, or use it in `async with`. Calls from another event loop raise InvalidRequest.
    """

    _has_short_calls = True

    def __init__(
        self,
        transport: Transport,
        topology: Topology,
        source: TopologySource,
        *,
        settings: ClientSettings | None = None,
        random: Random | None = None,
    ) -> None:
        """Needs a running event loop. Later topologies are fetched from `source`; the store closes `transport`.

        `random`: generates the client's request ids, so no two clients may share a seed; None for a new generator.
        """
        loop = asyncio.get_running_loop()
        self._view = view = View(
            topology, now=loop.time, random=random or Random(), settings=settings, wall_s=time.time
        )
        self.transport = watch = SpeedWatch(transport, view.suspicion, lambda: view.routing.topology, loop.time)
        self._callers = callers = Callers.of(loop)
        from .lone_calls import LoneCalls  # it needs the direct transport, whose libraries `timetier-client` lacks

        self._lone = LoneCalls(view, watch, callers, self._note_ping)
        view.on_loop = self._lone.on_loop
        transport.update(topology.addresses)
        settings = self.view.settings
        limits = BatcherLimits(
            batch_items=settings.batch_items,
            batch_bytes=settings.batch_bytes,
            max_batches=settings.max_batches,
            patience_s=settings.patience_s,
            queued_items=settings.queued_items,
            queued_bytes=settings.queued_bytes,
            max_wait_s=settings.timeout_s,
        )
        writes = replace(limits, piece_items=settings.batch_items, window_high=_WRITES_IN_FLIGHT)
        self._writes: Batchers[Sequence[WriteRequest], list[int | TimeTierError]]
        self._pages: Batchers[ReadQueries, PageResults]
        self._items: Batchers[ReadQueries, ItemResults]
        unwritable, down = view.write_outages.down, view.read_outages.down
        batchers: Callable[..., Batchers[Any, Any]] = partial(Batchers, callers=callers)
        self._writes = batchers(partial(self._batch, write), bytes_in, writes, shape=WriteShape(), down=unwritable)
        self._pages = batchers(partial(self._batch, read_pages), _query_bytes, limits, shape=PAGE_SHAPE, down=down)
        self._items = batchers(partial(self._batch, read_items), _query_bytes, limits, shape=ITEM_SHAPE, down=down)
        self._spans: Batchers[list[spans.PartRequest], list[SpanPart | TimeTierError]]
        self._spans = batchers(partial(self._batch, spans.read_parts), _query_bytes, limits, down=down)
        # Single reads that have missed the cache wait only for one another.
        self._deferred_pages: Batchers[ReadQueries, PageResults]
        self._deferred_items: Batchers[ReadQueries, ItemResults]
        self._deferred_pages = batchers(partial(self._batch, read_pages), _query_bytes, limits, shape=PAGE_SHAPE)
        self._deferred_items = batchers(partial(self._batch, read_items), _query_bytes, limits, shape=ITEM_SHAPE)
        self._topology_poller = TopologyPoller(source, self.view, transport)
        self._prober = Prober(self.view, transport)
        self._group_prober = GroupProber(view, self._drive)
        self._loop = loop
        self._read_slots = asyncio.Semaphore(_READS_IN_FLIGHT)
        self.buckets = topology.buckets
        self.random = view.random
        self.workers = {}
        self.whole_values = WholeValues(self.view, self._drive)
        self._change_waits = ChangeWaits(view)
        self._timer = SharedTimer()
        self._name_checks: dict[str, asyncio.Task[None] | None] = {}  # by name of an unconfigured table
        self._opened = OpenedTables()
        self._closed = False
        self.is_abandoned = False

    @property
    def view(self) -> View:
        return self._view

    @property
    def transport(self) -> Transport:
        check_loop(self._loop)
        return self._transport

    @transport.setter
    def transport(self, transport: Transport) -> None:
        self._transport = transport

    @overload
    def table(self, name: str, *, values: Literal["bytes"] = ..., bad_values: Literal["raise"] = ...) -> AsyncTable: ...
    @overload
    def table(self, name: str, *, values: Literal["text"], bad_values: Literal["raise"] = ...) -> AsyncTable[str]: ...
    @overload
    def table(self, name: str, *, values: type[T], bad_values: Literal["raise"] = ...) -> AsyncTable[T]: ...
    @overload
    def table(
        self, name: str, *, values: Literal["bytes"] = ..., bad_values: Literal["return"]
    ) -> AsyncTable[bytes | BadValue]: ...
    @overload
    def table(
        self, name: str, *, values: Literal["text"], bad_values: Literal["return"]
    ) -> AsyncTable[str | BadValue]: ...
    @overload
    def table(self, name: str, *, values: type[T], bad_values: Literal["return"]) -> AsyncTable[T | BadValue]: ...
    @overload
    def table(self, name: str, *, values: object = ..., bad_values: str = ...) -> AsyncTable[Any]: ...
    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> AsyncTable[Any]:
        if self._closed:
            raise InvalidRequest("the store is closed: connect again")
        raw = table_bytes(name)
        policy = self.view.routing.policy(name)
        self._opened.add(name)
        name_checks = self._name_checks
        if (
            name not in self.view.routing.topology.tables
            and name not in name_checks
            and len(name_checks) < _MAX_NAME_CHECKS
        ):
            name_checks[name] = None
            with contextlib.suppress(RuntimeError):  # the loop has ended: the next call of the table will say so
                self._loop.call_soon_threadsafe(self._start_name_check, name)
        return AsyncTable(self, name, raw, policy, codec_of(name, values, bad_values))

    async def tables(self) -> list[TableFacts]:
        self._check_open()
        return await self._drive(list_tables(self.view))

    async def table_names(self) -> list[str]:
        self._check_open()
        return await self._drive(list_names(self.view))

    async def drop_table(
        self,
        name: str,
        *,
        progress: Callable[[int, int], None] | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> DroppedTable:
        self._check_open()
        raw, key = table_bytes(name), IdempotencyKey.of(idempotency_key)
        if key is None:
            return await self._drop(name, progress, None)
        try:
            answer = await self._drop_once(name, progress, DropRecord(self.view, raw, key))
        except AlreadyAnswered as first:
            answer = first.answer
        except TimeTierError as error:
            raise key.error_for(error) from None
        if answer.refusal:
            raise InvalidRequest(answer.refusal, reason="no table")
        return DroppedTable(answer.timelines, answer.expired_before)

    async def _drop_once(self, name: str, progress: OnProgress | None, record: DropRecord) -> DropAnswer:
        await self._drive(record.require_unanswered())
        try:
            await self._drive(require_table(self.view, name))
        except InvalidRequest as error:  # recorded too: the caller may go on to create the table
            answer = DropAnswer(refusal=error.message)
        else:
            answer = DropAnswer(*await self._drop(name, progress, record))
        return await self._drive(record.finish(answer))

    async def _drop(self, name: str, progress: OnProgress | None, record: DropRecord | None) -> DroppedTable:
        await self._drive(require_table(self.view, name))
        await self._drive(remove_groups_of(self.view, name))  # first, so that no worker gets a part of the deletions
        script = drop_table(self.view, name, progress or (lambda _done, _total: None), record)
        dropped = await self._drive(script)
        # Not a drop of the parts table: a write during this call may have survived, and needs its parts.
        collection = Collector(self.view, self.view.settings.timeout_s).collect(name.encode(), is_dropped=True)
        await self._drive(collection)
        if name in self.view.routing.topology.tables:
            if record is not None:
                await self._drive(record.require_unanswered())
            await self._unset_policy(name, keep_unit=dropped.expired_before is not None)
        return dropped

    async def erase_owner(self, owner: Identifier, *, tables: Iterable[str] | None = None) -> Erasure:
        self._check_open()
        found = await erase_owner(self, owner_bytes(owner), tables_for(owner, tables), self._opened)
        for line in describe_lacking(await self._spread_erasures()):
            _log.warning("%s", line)  # no `warnings.warn`, which may raise: the erasure has succeeded
        return found

    async def _spread_erasures(self) -> dict[str, str]:
        """See `spread_erasures`. Without a Router that is left to its background work."""
        return {}

    async def _unset_policy(self, name: str, *, keep_unit: bool) -> None:
        """Remove the policy that was set for a table. Without a Router there is none."""

    async def status(self, *, timeout_s: float = 2.0) -> dict[str, Any]:
        self._check_open()
        topology = self.view.routing.topology
        answers = await drive(query_status(topology.node_names(), timeout_s), self.transport)
        return {
            "cluster_id": topology.cluster_id,
            "namespace": topology.namespace,
            "epoch": topology.epoch,
            "topology_error": self._topology_poller.last_error,
            "tables": sorted(topology.tables),
            "client": {
                "writes": self._writes.figures(),
                "pages": self._pages.figures(),
                "items": self._items.figures(),
            },
            "nodes": {node: _node_status(answer) for node, answer in answers.items()},
        }

    async def sink_outlook(self) -> SinkOutlook:
        from ...access.explain.explanation import SinkOutlook  # its classes take long to create

        return SinkOutlook(reason="this store is not connected to a Router")

    async def close(self) -> None:
        if self._closed:
            return
        if not self._loop.is_closed():
            check_loop(self._loop)
            await self._close_workers()
            if self._closed:  # by another task meanwhile
                return
        self._closed = True
        self.view.closing = True
        try:
            if not self._loop.is_closed():  # else its tasks have ended with it
                await self._stop()
        finally:
            await self._release()

    async def _release(self) -> None:
        """Release what the store holds in this process, after it is closed."""

    async def _stop(self) -> None:
        await self._topology_poller.stop()
        await self._prober.stop()
        await self._group_prober.stop()
        checks = [task for task in self._name_checks.values() if task is not None]
        if checks:  # a command that writes one item would otherwise end before its check does
            await asyncio.wait(checks, timeout=_NAME_CHECK_S)
        for task in checks:
            task.cancel()
        await asyncio.gather(*checks, return_exceptions=True)
        await self.transport.close()
        await self._lone.close()
        for batchers in (
            self._writes,
            self._pages,
            self._items,
            self._spans,
            self._deferred_pages,
            self._deferred_items,
        ):
            await batchers.close()

    # ------------------------------------------------------------ used by the tables

    @property
    def cluster_id(self) -> str:
        return self.view.routing.topology.cluster_id

    @property
    def policies(self) -> Topology:
        return self._view.routing.topology

    @property
    def is_closed(self) -> bool:
        return self._closed

    def require_direct(self, call: str) -> None:
        """Nothing to refuse: this store talks to the nodes."""

    async def write_all(
        self, requests: Sequence[WriteRequest], key: IdempotencyKey | None = None
    ) -> list[int | TimeTierError]:
        if key is not None:
            return await write_all_once(self.write_all, self.view.routing.topology, requests, key)
        if are_small(requests):
            return await self._write_small(requests)
        self._check_open()
        return await self.whole_values.write_all(requests, self._write_small)

    def _write_small(self, requests: Sequence[WriteRequest]) -> Awaitable[list[int | TimeTierError]]:
        return self._writes.submit(self._groups(timelines_in(requests)), requests)

    async def write_one(self, request: WriteRequest, key: IdempotencyKey | None = None) -> int:
        if key is not None:
            return await write_one_once(self.write_one, self._see_version, self.view.routing.topology, request, key)
        if needs_upload(request):
            self._check_open()
            return await self.whole_values.write_one(request)
        (outcome,) = await self._writes.batcher(self._group(request.timeline)).submit([request], request.size_bytes)
        if isinstance(outcome, TimeTierError):
            raise outcome
        version: int = outcome
        return version

    async def _see_version(self, timeline: bytes) -> int:
        version = await self._drive(read_version(self.view, timeline, self.view.settings.timeout_s))
        self.view.remember(timeline, version)
        return version

    async def put_if_absent_once(self, request: WriteRequest, key: IdempotencyKey) -> int:
        read = partial(self.read_with_version, heads=True)
        return await put_if_absent_once(self, read, request, key)

    async def pop_once(self, request: WriteRequest, key: IdempotencyKey) -> Item[Any] | None:
        read = partial(self.read_with_version, heads=True)
        return await pop_once(self, read, self.whole_values, request, key)

    async def check_deletions(self, requests: Sequence[WriteRequest]) -> dict[int, TimeTierError]:
        read = partial(self.read_span, heads=True)
        return await check_bare_deletions(read, self._read_parts, requests, self._loop)

    async def _read_parts(self, requests: list[spans.PartRequest]) -> list[SpanPart | TimeTierError]:
        return await self._spans.submit(self._groups([request.span.timeline for request in requests]), requests)

    async def _read_part(self, request: spans.PartRequest) -> SpanPart:
        span, limit, counted = request
        return await self._read(lambda view, timeout_s: spans.read_part(view, span, limit, timeout_s, counted=counted))

    async def agree_on_batch(
        self, table: bytes, key: IdempotencyKey, first: int, rows: int, timeline: bytes = b""
    ) -> int:
        return await agree_on_size(self.write_one, self.view.routing.topology, table, key, first, rows, timeline)

    async def read_all_pages(self, queries: ReadQueries, *, heads: bool = False) -> PageResults:
        results = await self._pages.submit(self._groups(queries.timelines), queries)
        if not heads and has_head(results.items):
            await self.whole_values.join_pages(queries, results, partial(self.read_all_pages, heads=True))
        if results.errors:
            raise _first_error(results.errors, len(results), lambda: to_pages(results))
        return results

    async def read_all_items(self, queries: ReadQueries, *, heads: bool = False) -> ItemResults:
        results = await self._items.submit(self._groups(queries.timelines), queries)
        if not heads and has_head(results.items):
            await self.whole_values.join_items(queries, results, partial(self.read_all_items, heads=True))
        if results.errors:
            raise _first_error(results.errors, len(results), lambda: results.items)
        return results

    async def read_item(self, timeline: bytes, key: bytes, *, heads: bool = False) -> ItemResults:
        queries = ReadQueries([timeline], [key], (), True)
        results = await self._items.batcher(self._group(timeline)).submit(queries, _QUERY_BYTES)
        if results.errors and results.errors[0] is SEND_AGAIN:
            queries.may_defer = False
            results = await self._deferred_items.batcher(self._group(timeline)).submit(queries, _QUERY_BYTES)
        if not heads and has_head(results.items):
            await self.whole_values.join_items(queries, results, partial(self.read_all_items, heads=True))
        if results.errors:
            raise results.errors[0]
        return results

    async def read_with_version(self, timeline: bytes, key: bytes, *, heads: bool = False) -> tuple[Item | None, int]:
        found = await self.read_item(timeline, key, heads=heads)
        return found.items[0], found.versions[0]

    async def read_page(self, timeline: bytes, bound: bytes, limit: int, *, heads: bool = False) -> Page:
        queries = ReadQueries([timeline], [bound], [limit], True)
        results = await self._pages.batcher(self._group(timeline)).submit(queries, _QUERY_BYTES)
        if results.errors and results.errors[0] is SEND_AGAIN:
            queries.may_defer = False
            results = await self._deferred_pages.batcher(self._group(timeline)).submit(queries, _QUERY_BYTES)
        if not heads and has_head(results.items):
            await self.whole_values.join_pages(queries, results, partial(self.read_all_pages, heads=True))
        if results.errors:
            raise results.errors[0]
        return to_pages(results)[0]

    async def read_span(self, span: spans.TimelineSpan, limit: int, *, heads: bool = False) -> Page:
        while True:
            first = await self._first_part(spans.PartRequest(span, limit))
            page = None if first is None else spans.whole_page(span, limit, first)
            if page is None:
                page = await self._read(partial(_read_span_from, first, span, limit))
            if heads or not has_head(page.items):
                return page
            if (whole := await self.whole_values.join_page(span.timeline, page)) is not None:
                return whole

    async def read_all_spans(self, queries: spans.SpanQueries, *, heads: bool = False) -> list[Page]:
        return await read_all_spans(self._span_reader(), queries, heads=heads)

    async def count_span(self, span: spans.TimelineSpan, limit: int = spans.NO_LIMIT) -> int:
        first = await self._first_part(spans.PartRequest(span, min(limit, spans.COUNTED_AT_ONCE), counted=True))
        if first is not None and (not first.end or first.count == limit):
            return first.count
        counted, rest = (0, span) if first is None else (first.count, span.beyond(first.end))
        left = limit - counted
        return counted + await self._read(lambda view, timeout_s: spans.count_span(view, rest, timeout_s, left))

    async def read_periods(
        self, query: AggregateQuery, around_step: AroundStep = contextlib.nullcontext
    ) -> list[Period]:
        self._check_open()
        return await aggregate(self._span_reader(), query, around_step)

    def _span_reader(self) -> SpanReader:
        return SpanReader(self._loop, self.view, self._read_parts, self._read_part, self.read_span)

    async def _first_part(self, request: spans.PartRequest) -> SpanPart | None:
        """Read the first part of a span in a batch with other callers'. Return None if it must be read by itself."""
        if request.span.is_empty:
            return None
        (part,) = await self._spans.batcher(self._group(request.span.timeline)).submit([request], _QUERY_BYTES)
        if part is SEND_AGAIN:
            return None
        if isinstance(part, TimeTierError):
            raise part
        return part

    async def read_feed(self, query: feeds.FeedQuery, *, heads: bool = False) -> feeds.MergedItems:
        return await (self._read_stored_feed(query) if heads else self.whole_values.feed(query, self._read_stored_feed))

    def _read_stored_feed(self, query: feeds.FeedQuery) -> Awaitable[feeds.MergedItems]:
        return self._read(lambda view, timeout_s: feeds.read_feed(view, query, timeout_s))

    async def list_owners(self, table: bytes, prefix: bytes, after: str | None, limit: int) -> OwnersPage:
        view = self.view
        script = list_timelines(view, table, prefix, cursor_of(after, table, self.buckets), limit)
        found, next_cursor = await self._drive(script)
        listed: list[ListedTimeline] = []
        read_s = view.now()
        while len(listed) < len(found) and view.now() < read_s + ENOUGH_S:
            listed += await self._read_unsure(found[len(listed) : len(listed) + _OWNERS_READ_AT_ONCE])
        if len(listed) < len(found):
            next_cursor = found[len(listed)].timeline
        return OwnersPage(facts_of(listed, table), token_of(next_cursor, table))

    async def list_changes(
        self, table: bytes, cursor: str | None, wait_s: float = 0.0, shares: int | None = None
    ) -> ChangesPage:
        """`shares`: the partitions of a worker in a consumer group."""

        async def read(after: str | None) -> ChangesPage:
            if shares is None:
                return await self._read(lambda view, _: changes_without_erased(view, table, after))
            return await self._read(lambda view, _: changes_page(view, table, after, shares))

        return await first_with_news(read, partial(self.await_changes, table, shares), cursor, wait_s)

    async def await_changes(self, table: bytes, shares: int | None, cursor: str, wait_s: float) -> None:
        """See `ChangeWaits.wait`."""
        await self._change_waits.wait(
            self.transport, table, ALL_PARTITIONS if shares is None else shares, cursor, wait_s
        )

    def group_calls(self, table: str, group: str) -> GroupCalls:
        self._check_open()
        return DirectGroup(self, Group(self.view, table, group), self._drive, self.list_changes, self.whole_values)

    def open_watch(
        self,
        table: str,
        timelines: Mapping[bytes, str | bytes],
        starts: Mapping[bytes, WatchMark | None],
        timeout_s: float | None,
        *,
        restart_limit: int | None = None,
    ) -> BaseWatch:
        if self._closed:
            raise InvalidRequest("the store is closed: connect again")
        read_stored, newer_items = partial(self.read_all_pages, heads=True), NewerItems(self)
        return AsyncWatch(
            self, timelines, starts, timeout_s, read_stored, newer_items, self.whole_values, restart_limit
        )

    async def ray_dataset(self, data: LiveData | WholeTable, parallelism: int) -> Any:
        raise InvalidRequest("Ray datasets need a store that was opened by timetier.connect()")

    async def _read_unsure(self, found: list[ListedTimeline]) -> list[ListedTimeline]:
        """Read the newest items of the timelines that no single storage node could describe."""
        unsure = [index for index, one in enumerate(found) if not one.is_sure]
        if not unsure:
            return found
        names = [found[index].timeline for index in unsure]
        queries = ReadQueries(names, [b""] * len(names), [_ITEMS_READ] * len(names))
        pages = await self._read(lambda view, timeout_s: read_pages(view, queries, timeout_s, own=True, values=False))
        if pages.errors:
            raise pages.errors[min(pages.errors)]
        listed = list(found)
        for index, version, more, items in zip(unsure, pages.versions, pages.more, pages.items, strict=True):
            known = found[index]
            count = max(len(items), known.items) if more and version == known.version else len(items)
            newest = items[0].timestamp if items else 0
            listed[index] = ListedTimeline(known.timeline, version, count, newest, bool(more), True)
        return listed

    async def _read(self, script: Callable[[View, float], Script[T]]) -> T:
        """Run a script that reads. The number of those in progress is limited."""
        view, callers = self._view, self._callers
        is_lone = callers.is_lone() and callers.is_caller()
        if not is_lone:
            await callers.to_loop()
        async with _NO_SLOT if is_lone else self._read_slots:
            if view.closing:
                raise InvalidRequest("the store is closed: connect again")
            return await self._drive(script(view, view.settings.timeout_s))

    def _drive(self, script: Script[T]) -> Coroutine[Any, Any, T]:
        if self._callers.threads and self._callers.is_caller():
            return self._lone.drive(script, self._transport)
        return drive(script, self.transport, self._note_ping)

    def _note_ping(self, took_s: float) -> None:
        """Record the response time of a ping, so that later calls wait longer while pings are slow."""
        self.view.adaptive_timeout.note(self.view.now(), took_s)

    def _group(self, timeline: bytes) -> BatcherKey:
        """Return the batcher of a timeline: see `Batchers`."""
        self._check_open()
        routing = self._view.routing
        if routing.topology.storage_groups == 1:
            return 0
        group = routing.storage_group_of(bucket := bucket_of(timeline))
        return routing.handovers.get(bucket, group)

    def _groups(self, timelines: list[bytes]) -> Sequence[BatcherKey]:
        self._check_open()
        routing = self._view.routing
        if routing.topology.storage_groups == 1:
            return [0] * len(timelines)
        groups = routing.storage_groups(timelines)
        if handovers := routing.handovers:
            return list(map(handovers.get, buckets_of(timelines).tolist(), groups))
        return groups

    def _start_name_check(self, name: str) -> None:
        """Check in the background whether a table is new. A synchronous store opens tables in other threads."""
        if not self._closed:
            self._name_checks[name] = self._loop.create_task(self._warn_of_similar(name))

    async def _warn_of_similar(self, name: str) -> None:
        try:
            similar = await drive(similar_to_new_table(self.view, name), self.transport)
        except TimeTierError:
            return  # a hint is not worth an error
        if similar:
            others = " or ".join(map(repr, similar))
            _log.warning("table %r is new, and not configured: did you mean %s?", name, others)
        elif similar is not None:
            _log.info("table %r is new, and not configured: it follows `default_table`", name)

    def _check_open(self) -> None:
        if self._closed:
            raise InvalidRequest("the store is closed: connect again")
        if asyncio._get_running_loop() not in (self._loop, None) and not self._callers.is_caller():
            check_loop(self._loop)

    def _on_ping_reply(self, on_reply: OnPingReply, took_s: float) -> None:
        """Record the response time of a ping, to which the time-outs of later calls adapt, and call `on_reply`."""
        self._note_ping(took_s)
        on_reply(took_s)

    def _batch(
        self,
        script: Callable[[View, Any, float], Script[Any]],
        requests: Sized,
        timeout_s: float,
        on_reply: OnPingReply,
    ) -> Awaitable[Any]:
        batch = script(self._view, requests, timeout_s)
        if asyncio._get_running_loop() is not self._loop:  # a lone call has passed by the batcher
            return self._lone.drive(batch, self._transport)
        return drive(batch, self._transport, partial(self._on_ping_reply, on_reply), self._timer)


def _first_error(errors: dict[int, TimeTierError], count: int, found: Callable[[], Sequence[Any]]) -> TimeTierError:
    """Return the error to raise for `count` reads. `found`: results by index; those of failed reads are ignored.

    Damage and outages may last, so such an error includes the results of the other reads.
    """
    error = errors[min(errors)]
    if isinstance(error, Corrupt | Unavailable) and count > 1:
        return with_results(error, [errors.get(index, answer) for index, answer in enumerate(found())])
    return error


def _read_span_from(
    first: SpanPart | None, span: spans.TimelineSpan, limit: int, view: View, timeout_s: float
) -> Script[Page]:
    return spans.read_span(view, span, limit, timeout_s, first)


def _query_bytes(requests: Sized) -> int:
    return _QUERY_BYTES * len(requests)


def _node_status(answer: Message | CallFailed) -> dict[str, Any]:
    if isinstance(answer, CallFailed):
        return {"state": "unreachable", "reason": answer.reason}
    if isinstance(answer, Failure):
        return {"state": "unknown", "reason": answer.message}
    try:
        status = json.loads(answer.body) if isinstance(answer, Status) else None
    except ValueError:
        status = None
    return status if isinstance(status, dict) else {"state": "unknown", "reason": "the response is not a JSON object"}
