"""The handlers of the data routes. Write their docstrings for users: they appear in the OpenAPI document."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any

from aiohttp import web
from msgspec import UNSET, UnsetType

from ....access.requests.columns import has_head
from ....access.requests.item_refusals import named_by_key
from ....access.requests.pages import Page, to_pages
from ....access.requests.read_requests import ReadQueries
from ....access.requests.single_calls import read_stored
from ....access.requests.spans import SpanQueries, TimelineSpan, version_if_short
from ....access.requests.table_unit import TO_COPY, TO_NAME
from ....access.requests.write_requests import WriteRequest
from ....errors import (
    Corrupt,
    InvalidRequest,
    TooLarge,
    Unavailable,
    VersionConflict,
    with_results,
)
from ....infra.scripting.drive import drive
from ....model.blocks.link import horizon_key
from ....model.keys import (
    MAX_BATCH_BYTES,
    MAX_BATCH_ITEMS,
    MAX_VALUE_BYTES,
    NO_ID,
    PlainId,
    bucket_of,
    item_key,
    owner_bytes,
    system_timeline,
)
from ....model.messages import DELETE, ITEM_BYTES, PUT
from ....model.timelines.heads import length_of
from ....model.timelines.packed_items import Item
from ...client.aggregates.query import checked_query, owners_by_timeline, span_in_zone
from ...client.aggregates.results import Period
from ...client.arguments import checked_if_version, checked_limit, item_address, item_queries, page_queries, timeline_of
from ...client.batches import Batch, Operation
from ...client.bounds import Bound, feed_token, span_to_delete, span_to_read
from ...client.idempotency.call_digests import with_digest
from ...client.owner_erasure import checked_tables, is_numbered, needs_tables, spread_erasures
from ...client.refused_writes import unless_refused
from ...client.table import unit_of
from ...client.whole_values import joined_bytes
from ..schema import erasures, json_values, results, types
from ..schema.idempotency_header import KEY_HEADER, WHOLE_HEADER
from ..schema.names import joined, split, time_of
from . import scoped
from .bodies import write_value
from .counted_reads import ReadReservation, aggregate_step, bytes_of, counted_table, page_bytes, scan_slot
from .downloads import item_response
from .requests import Request
from .responses import not_modified
from .rights import DerivedRights
from .time_checks import check_times, limited_table
from .value_checks import check_value

# The size of a result is unknown in advance, so a batch is read in pieces of at most 32 MiB: 32 rows of up to 1 MiB, or
# 8 pages of up to 4 MiB. The response stops before the first result that would take it over MAX_BATCH_BYTES.
_PIECE_ITEMS, _PAGE_ITEMS = 32, 4
_LIST_BYTES = 1 << 10  # memory per owner while a listing is built

_RECORD_PENDING = (
    "the owner is erased, but a folder of backups has not got the record of that, which follows by itself: "
    "`timetier logs router` has the reason"
)


async def get_token(request: Request) -> types.TokenFacts:
    """Return the rights of your token and the policies of its tables."""
    rights, topology = request.rights, request.store.view.routing.topology
    policies = {name: results.policy(policy) for name, policy in topology.tables.items() if rights.has_table(name)}
    default = None if topology.default_table is None else results.policy(topology.default_table)
    found = types.TokenFacts(
        name=rights.name,
        tables=list(rights.tables),
        verbs=list(rights.verbs),
        expires=rights.expires,
        cluster_id=topology.cluster_id,
        cluster_version=topology.cluster_version,
        policies=policies,
        default_policy=default,
        now_us=time.time_ns() // 1_000,
        max_ahead_s=rights.max_ahead_s,
        max_behind_s=rights.max_behind_s,
    )
    found.owner, found.owner_base64 = split(rights.owner)
    found.prefix, found.prefix_base64 = split(rights.prefix)
    if isinstance(rights, DerivedRights):
        found.subject, found.author_field = rights.subject, rights.author_field or UNSET
        found.owners = [types.Owner(*split(owner)) for owner in rights.named_owners] if rights.owners else UNSET
        found.max_value_bytes = rights.max_value_bytes or UNSET
        found.requests_per_s, found.bytes_per_s = rights.requests_per_s or UNSET, rights.bytes_per_s or UNSET
    return found


async def list_tables(request: Request) -> types.Tables:
    """List the tables that your token can access, with their policies and approximate sizes."""
    async with scan_slot(request.call):
        found = await scoped.list_tables(request.store, request.rights)
    return types.Tables(
        [types.TableFacts(one.name, results.policy(one.policy) if one.policy else None, *one[2:]) for one in found]
    )


async def list_table_names(request: Request) -> types.TableNames:
    """List only the names of the tables that your token can access, which is many times quicker."""
    async with scan_slot(request.call):
        return types.TableNames(await scoped.list_table_names(request.store, request.rights))


async def drop_table(request: Request) -> types.DroppedTable:
    """Delete all items of a table.

    A failure may leave it partly deleted: repeat the request.
    """
    timelines, expired_before = await scoped.drop_table(request.store, request.rights, request.table_name, request.key)
    return types.DroppedTable(timelines, None if expired_before is None else str(expired_before))


async def erase_owner(request: Request) -> types.ErasedOwner:
    """Delete an owner in all tables, or in each `table`, and keep it out of their restores and consumer groups.

    An owner that is all digits needs `table`, or `Prefer: all-tables`. A table that was never written counts as a typo,
    unless it is in `Prefer: opened="NAME NAME"`. The token must be for all those tables. Repeating the request is safe,
    and finishes its work after a failure.
    """
    names = [name.decode(errors="replace") for name in request.query.table]
    prefer = ",".join(request.call.request.headers.getall("Prefer", ()))
    if not names and is_numbered(request.owner) and not erasures.means_all_tables(prefer):
        raise needs_tables(request.owner, "name the tables to erase from, or pass `table=*` for all")
    tables = None if names in ([], ["*"]) else checked_tables(names)
    async with scan_slot(request.call):
        found = await scoped.erase_owner(
            request.store, request.rights, request.owner, tables, erasures.opened_in(prefer)
        )
    erased = types.ErasedOwner(dict(found), UNSET if tables is None else found.kept)
    if await spread_erasures(request.store):  # the names of the folders are for operators
        erased.warnings = [types.WriteWarning(types.RECORD_PENDING, _RECORD_PENDING)]
    return erased


async def list_owners(request: Request) -> types.OwnersPage:
    """List the owners that have items, in a fixed order."""
    query = request.query
    after = None if query.after is UNSET else query.after
    async with scan_slot(request.call, checked_limit(query.limit) * _LIST_BYTES):
        page = await scoped.list_owners(
            request.table, request.rights, prefix=query.prefix, after=after, limit=query.limit
        )
    owners = [types.OwnerFacts(str(o.newest), o.items, o.exact, *split(owner_bytes(o.owner))) for o in page.owners]
    return types.OwnersPage(owners, page.next)


# ------------------------------------------------------------ one timeline


async def get_item(request: Request) -> web.StreamResponse:
    """Read the value of one item as the response body.

    With `Range`, only a part.
    """
    return await item_response(request, request.table, (request.owner, request.timestamp, request.query.id or b""))


async def get_page(request: Request) -> types.Page | web.StreamResponse:
    """Read a page of a timeline, by default newest first."""
    query = request.query
    # Items expire without a new version. This is asked first, since the horizon may be lowered after the read.
    is_comparable = "If-None-Match" in request.call.request.headers and not await _may_have_expired(request)
    page = await counted_table(request).timeline(
        request.owner, limit=query.limit, oldest_first=query.oldest_first, **_span(query)
    )
    known = request.unchanged_since(page.version, page.version)
    if known is not None and is_comparable:
        return not_modified(page.version)
    result = results.page(page)
    await _format_values(request, result.items)
    return result


async def _may_have_expired(request: Request) -> bool:
    """Return whether the owner's table has a retention, or still the horizon of a former one."""
    store, table = request.store, request.table_name.encode()
    system = system_timeline(bucket_of(timeline_of(table, request.owner, store.buckets)))
    asking = read_stored(store.view, [system], [horizon_key(table)], store.view.settings.timeout_s)
    return bool(request.table.policy.retention or (await drive(asking, store.transport)).items[0])


async def count_items(request: Request) -> types.Count:
    """Count the items of a timeline, or only those within the bounds."""
    limit = request.query.limit or None
    async with scan_slot(request.call):
        return types.Count(await request.table.count(request.owner, limit=limit, **_span(request.query)))


async def put_item(request: Request) -> types.Written:
    """Store the request body as one item, replacing any item with the same timestamp and id.

    `If-None-Match: *` also needs the right to read.
    """
    check_value(request.rights, request.body)
    check_times(request, [(request.timestamp, request.query.id or b"")])
    return await write_value(request, request.timestamp, partial(_put, request))


async def _put(request: Request, value: bytes) -> types.Written:
    item, table = (request.owner, request.timestamp, value), request.table
    item_id = PlainId(request.query.id) if request.query.id else NO_ID
    if "If-None-Match" in request.call.request.headers:
        if request.query.unchanged_since is not UNSET:
            raise InvalidRequest("If-None-Match with unchanged_since: pass one of them")
        request.rights.require(request.table_name, "read")
        async with ReadReservation(request.call, MAX_VALUE_BYTES):
            return types.Written(
                await table.put(
                    *item, id=item_id, if_version=request.if_version, if_absent=True, idempotency_key=request.key
                )
            )
    if request.query.unchanged_since is not UNSET:
        return await _write_if_unchanged(request, PUT, value)
    return types.Written(await table.put(*item, id=item_id, if_version=request.if_version, idempotency_key=request.key))


async def append_item(request: Request) -> types.Appended:
    """Append the request body to a timeline.

    With `keep_last`, the token also needs the right to delete.
    """
    at, keep = _time(request.query.timestamp), _keep_last(request, request.query.keep_last)
    table, if_version = request.table, request.if_version
    check_value(request.rights, request.body)
    check_times(request, [(at, b"")])
    append = partial(
        table.append, request.owner, timestamp=at, if_version=if_version, keep_last=keep, idempotency_key=request.key
    )
    found = await write_value(request, at, append)
    return results.appended(found)


async def delete_item(request: Request) -> types.Written:
    """Delete one item, if it exists.

    Without `id` it is refused if that instant has an item with an id. An empty `id` is never refused.
    """
    if request.query.unchanged_since is not UNSET:
        return await _write_if_unchanged(request, DELETE, b"")
    key = request.owner, request.timestamp
    return types.Written(
        await request.table.delete(
            *key, id=_given_id(request.query), if_version=request.if_version, idempotency_key=request.key
        )
    )


async def pop_item(request: Request) -> types.Popped:
    """Delete one item and return it.

    The token also needs the right to read.
    """
    request.rights.require(request.table_name, "read")
    table = counted_table(request)
    item = await table.pop(request.owner, request.timestamp, id=_given_id(request.query), idempotency_key=request.key)
    result = types.Popped(item and results.item(item))
    await _format_values(request, [result.item])
    return result


async def _write_if_unchanged(request: Request, kind: int, value: bytes) -> types.Written:
    if request.if_version is not None:
        raise InvalidRequest("If-Match with unchanged_since: pass one of them")
    table, item_id = request.table, request.query.id or b""
    unit, address = unit_of(table), (request.owner, request.timestamp, item_id)
    timeline, key = item_address(table.name.encode(), request.store.buckets, address, unit.per_second)
    version = checked_if_version(request.query.unchanged_since)
    write = WriteRequest(timeline, bytes((kind,)), [key], [value], version, by_item=True, unit=unit)
    row = "put" if kind == PUT else "delete", request.owner, request.timestamp, value, item_id, None
    once = with_digest(request.key, table.name, [row], version, by_item=True)
    refusal = unit.refusal("timestamp", request.timestamp, TO_COPY if kind == PUT else TO_NAME)
    if refusal and (kind == PUT or request.query.id is UNSET):
        once = unless_refused(once, named_by_key(refusal, timeline, key))
    return types.Written(await table.store.write_one(write, once))


async def delete_range(request: Request) -> types.Written:
    """Delete a range of a timeline's items atomically.

    Pass at least one of `since`, `before`, `after` and `keep_last`. `after` takes no date without a time of day.
    """
    bounds, keep = _span(request.query), request.query.keep_last or None
    if request.query.dry_run:
        return await _dry_run(request, bounds, keep or 0)
    return types.Written(
        await request.table.delete_range(
            request.owner, **bounds, keep_last=keep, if_version=request.if_version, idempotency_key=request.key
        )
    )


async def _dry_run(request: Request, bounds: dict[str, Any], keep: int) -> types.Written:
    """Return the timeline's version if the deletion would certainly remove nothing. Otherwise raise VersionConflict.

    The answer reveals data, so the token needs the right to read.
    """
    request.rights.require(request.table_name, "read")
    store = request.store
    timeline = timeline_of(request.table_name.encode(), request.owner, store.buckets)
    span = TimelineSpan(timeline, *span_to_delete(unit_of(request.table), **bounds))
    async with scan_slot(request.call):
        version = await drive(version_if_short(store.view, span, keep, store.view.settings.timeout_s), store.transport)
    if version is None or request.if_version not in (None, version):
        raise VersionConflict("without dry_run this request may delete items, or find another version")
    return types.Written(version)


async def delete_timeline(request: Request) -> types.Written:
    """Delete all items of a timeline, atomically."""
    return types.Written(
        await request.table.delete_timeline(request.owner, if_version=request.if_version, idempotency_key=request.key)
    )


async def apply_batch(request: Request) -> types.Applied:
    """Apply several operations to one timeline, in order and atomically.

    Puts need the right to write, and deletions the right to delete.
    """
    operations = request.body.operations
    batch = Batch([_operation(request, one) for one in operations])
    check_times(request, [(one.timestamp, one.id) for one in batch.operations if one.kind in ("put", "append")])
    version, appended = await request.table.apply(
        request.owner, batch, if_version=request.if_version, idempotency_key=request.key
    )
    return types.Applied(version, list(map(results.appended, appended)))


def _operation(request: Request, one: types.Operation) -> Operation:
    if isinstance(one, types.PutOperation):
        request.rights.require(request.table_name, "write")
        return Operation("put", time_of(one.timestamp), _value(request, one), _id(one))
    if isinstance(one, types.AppendOperation):
        return Operation("append", _time(one.timestamp), _value(request, one))
    request.rights.require(request.table_name, "delete")
    if isinstance(one, types.DeleteOperation):
        return Operation("delete", time_of(one.timestamp), id=_given_id(one))
    if isinstance(one, types.ClearOperation):
        return Operation("clear")
    return Operation("delete_range", since=_time(one.since), after=_time(one.after), before=_time(one.before))


# ------------------------------------------------------------ many timelines


async def put_many(request: Request) -> types.Versions:
    """Write many items.

    The items of one timeline are written atomically. Different timelines succeed or fail independently: an item with
    a time that is refused fails only its own.
    """
    items = request.body.items
    puts = [
        (o, time_of(i.timestamp), _value(request, i), _id(i))
        for o, i in zip(_owners(request, items), items, strict=True)
    ]
    if (batch_numbers := request.body.turns) is not UNSET:
        if request.key is None or request.key.whole is None or len(batch_numbers) != len(puts):
            raise InvalidRequest(f"turns: pass one for each item, with the headers {KEY_HEADER} and {WHOLE_HEADER}")
        request.key.batch_numbers = {
            owner_bytes(put[0]): batch_number for put, batch_number in zip(puts, batch_numbers, strict=True)
        }
    return types.Versions(
        await limited_table(request).put_many(puts, if_version=request.if_version, idempotency_key=request.key)
    )


async def agree_on_batch_size(request: Request) -> types.BatchSize:
    """Agree on the size of one batch of a bulk write, so that its repetition makes the same requests.

    Of the requests with one `Idempotency-Key` and one `first`, the earliest decides: all get its `rows`. No item is
    written.
    """
    body, table, timeline = request.body, request.table_name.encode(), b""
    if (body.owner, body.owner_base64) != (UNSET, UNSET):
        (owner,) = request.require_owners([joined("owner", body.owner, body.owner_base64)])
        timeline = timeline_of(table, owner, request.store.buckets)
    rows = body.rows
    if request.key is not None:
        rows = await request.store.agree_on_batch(table, request.key, body.first, rows, timeline)
    return types.BatchSize(body.first, rows)


async def append_many(request: Request) -> types.AppendedMany:
    """Append many items, in the order given.

    With `keep_last`, the token also needs the right to delete.
    """
    items, keep = request.body.items, _keep_last(request, request.body.keep_last)
    appends = [(o, _value(request, i), _time(i.timestamp)) for o, i in zip(_owners(request, items), items, strict=True)]
    found = await limited_table(request).append_many(
        appends, if_version=request.if_version, keep_last=keep, idempotency_key=request.key
    )
    return types.AppendedMany(list(map(results.appended, found)))


async def delete_many(request: Request) -> types.Versions:
    """Delete many items.

    The items of one timeline are deleted atomically. Different timelines succeed or fail independently.
    """
    return types.Versions(
        await request.table.delete_many(_keys(request), if_version=request.if_version, idempotency_key=request.key)
    )


async def get_many(request: Request) -> types.Items:
    """Read many items by owner, timestamp and id."""
    store, table = request.store, request.table
    keys = item_queries(table.name.encode(), store.buckets, _keys(request), table.policy.per_second)

    async def read(queries: ReadQueries) -> list[Item | None]:
        return (await store.read_all_items(queries, heads=True)).items

    found = await _read_many(request, keys, _PIECE_ITEMS, read)
    result = types.Items([item and results.item(item) for item in found], len(found) < len(keys))
    await _format_values(request, result.items)
    return result


async def get_pages(request: Request) -> types.Pages:
    """Read one page from each of many timelines, newest items first."""
    store, table, owners = request.store, request.table, _owners(request, request.body.owners)
    limit = checked_limit(request.body.limit)
    pages = page_queries(table.name.encode(), store.buckets, owners, limit)
    spans = [_span_in(request, one) for one in request.body.owners]
    pages.keys = [before for _, before in spans]
    if any(after := [low for low, _ in spans]):
        pages = SpanQueries(pages, after)

    async def read(queries: ReadQueries) -> list[Page]:
        if isinstance(queries, SpanQueries):
            return await store.read_all_spans(queries, heads=True)
        return to_pages(await store.read_all_pages(queries, heads=True))

    found = await _read_many(request, pages, _PIECE_ITEMS // min(limit, _PAGE_ITEMS), read)
    result = types.Pages(list(map(results.page, found)), len(found) < len(owners))
    await _format_values(request, (item for page in result.pages for item in page.items))
    return result


async def aggregate(request: Request) -> types.Periods:
    """Count the items of many timelines by period, and sum fields of their JSON values.

    A result has at most 100,000 periods, divided by the number of fields.
    """
    body, table = request.body, request.table
    names = [split(owner)[0] or owner for owner in _owners(request, body.owners)]
    zone = None if body.zone is UNSET else body.zone
    query = checked_query(
        unit_of(table),
        table.policy.has_times,
        owners_by_timeline(table.name.encode(), request.store.buckets, names),
        span_in_zone(unit_of(table), zone, _time(body.since), _time(body.after), _time(body.before)),
        None if body.every is UNSET else body.every,
        zone,
        body.fields,
        counts_bad=body.bad_values == "return",
    )
    periods = await request.store.read_periods(query, partial(aggregate_step, request.call, len(query.fields)))
    return types.Periods(await asyncio.to_thread(lambda: list(map(_period, periods))))


def _period(period: Period) -> types.Period:
    fields = {name: types.FieldSummary(**summary.for_json()) for name, summary in period.fields.items()}
    start = None if period.start is None else str(period.start)
    return types.Period(start, period.count, fields, *split(owner_bytes(period.owner)))


async def get_feed(request: Request) -> types.Feed:
    """Read a feed: many timelines merged, newest first."""
    return await _feed(request, request.require_owners(request.query.owner), request.query)


async def post_feed(request: Request) -> types.Feed:
    """Read a feed, with the owners in the request body.

    Use it if they don't fit a URL.
    """
    return await _feed(request, _owners(request, request.body.owners), request.body)


async def _feed(request: Request, owners: Sequence[bytes], asked: types.FeedQuery | types.FeedBody) -> types.Feed:
    await request.call.reserve(len(owners) * _LIST_BYTES)
    table = counted_table(request)
    since, before, after, is_partial = (
        _time(asked.since),
        _time(asked.before),
        _time(asked.after),
        asked.partial is True,
    )
    feed: Any = await table.feed(owners, limit=asked.limit, since=since, before=before, after=after, partial=is_partial)
    items = [
        types.FeedItem(
            str(timestamp), version, written_us, *split(item_id), *results.value_fields(value), *split(owner)
        )
        for owner, timestamp, value, item_id, version, written_us in feed.items
    ]
    await _format_values(request, items)
    first = feed.items[0] if items else None
    newest = first and feed_token(item_key(first.timestamp, first.id), first.owner)
    missing = [types.MissingOwner(*split(owner)) for owner in feed.missing] if is_partial else UNSET
    return types.Feed(items, feed.next, newest, missing)


async def _format_values(request: Request, items: Iterable[types.Item | None]) -> None:
    """Move JSON values into the field `value_json`, if the request has `values=json`."""
    if request.query.values == "json":
        items, size = list(items), 0
        texts = sum([sys.getsizeof(item.value) for item in items if item is not None])
        # The strings stay in memory while other requests run.
        if texts > MAX_VALUE_BYTES and not request.route.changes_data:
            request.call.set_reserved(request.call.reserved + texts)
        for item in items:
            if item is not None and isinstance(item.value, str):
                size += len(item.value)
                json_values.embed([item])
            if size >= MAX_VALUE_BYTES:  # let other requests run
                size = 0
                await asyncio.sleep(0)


_ReadStored = Callable[[ReadQueries], Awaitable[Sequence[Any]]]


async def _read_many(request: Request, queries: ReadQueries, size: int, read: _ReadStored) -> list[Any]:
    """Return as many leading items or pages as fit into a response.

    If any of them can't be read, raise Corrupt or Unavailable. For several queries, `results` has the outcome of each.
    """
    found: list[Any] = []
    while queries and not found:
        request.call.release_large()
        found = await _with_whole_values(request, queries, await _read_in_pieces(request, queries, size, read))
    for one in found:
        if isinstance(one, Corrupt | Unavailable):
            raise one if len(queries) == 1 else with_results(one, found)
    return found


async def _read_in_pieces(request: Request, queries: ReadQueries, size: int, read: _ReadStored) -> list[Any]:
    """Run `size` queries at a time until the response is full.

    Large values are returned as heads, but count with their full length.
    """
    found: list[Any] = []
    call, remaining_bytes, reserved = request.call, MAX_BATCH_BYTES, request.call.reserved
    each = page_bytes(queries.limits[0] if queries.limits else 1)
    while remaining_bytes > 0 and len(found) < len(queries):
        asked = queries[len(found) : len(found) + size]
        async with ReadReservation(call, len(asked) * each):
            try:
                piece = await read(asked)
            except (Corrupt, Unavailable) as error:
                piece = error.results or [error] * len(asked)
                if all(isinstance(one, Unavailable) and not one.group for one in piece):
                    # Each further piece would probably take a time-out of its own.
                    piece = [*piece, *[piece[0]] * (len(queries) - len(found) - len(piece))]
            for one in piece:
                items = _items_in(one)
                reserved += ITEM_BYTES * isinstance(one, Exception)
                length = length_of if has_head(items) else len
                remaining_bytes -= sum([length(item.value) + len(item.id) + ITEM_BYTES for item in items])
                if remaining_bytes >= 0 or not found:
                    found.append(one)
                    reserved += bytes_of(items) * 4 // 3  # typical size as JSON
            await call.reserve(reserved)
    return found


async def _with_whole_values(request: Request, queries: ReadQueries, found: list[Any]) -> list[Any]:
    """Replace heads with their large values. Truncate the list at the first result whose parts are gone."""
    large = {index: items for index, items in enumerate(map(_items_in, found)) if has_head(items)}
    if large:
        await request.call.reserve_large_json(sum(map(joined_bytes, large.values())))
    values = request.store.whole_values
    for index in large:
        timeline, stored = queries.timelines[index], found[index]
        try:
            if isinstance(stored, Page):
                found[index] = await values.join_page(timeline, stored)
            else:
                found[index] = next(iter(await values.join([(timeline, stored)])), None)
        except Corrupt as error:
            found[index] = error
        except Unavailable as error:
            if "timeline" not in error.fields:  # the gateway's own limits
                raise
            for failed in [index] if error.group else [later for later in large if later >= index]:
                found[failed] = error
            if not error.group:
                break
        if found[index] is None:
            return found[:index]
    return found


def _items_in(result: object) -> list[Item]:
    return result.items if isinstance(result, Page) else [result] if isinstance(result, Item) else []


# ------------------------------------------------------------ arguments


def _owners(request: Request, parts: Sequence[types.Owner]) -> Sequence[bytes]:
    """Return the owners listed in a body. Raises Forbidden unless the token has access to all of them."""
    if len(parts) > MAX_BATCH_ITEMS:
        raise TooLarge(f"a call takes at most {MAX_BATCH_ITEMS} items or owners", limit=MAX_BATCH_ITEMS)
    return request.require_owners([joined("owner", one.owner, one.owner_base64) for one in parts])


def _keys(request: Request) -> list[Any]:
    """Return owner and timestamp of each key, and the id if it has one."""
    keys = request.body.keys
    return [
        (owner, time_of(key.timestamp))
        if (item_id := _given_id(key)) is None
        else (owner, time_of(key.timestamp), item_id)
        for owner, key in zip(_owners(request, keys), keys, strict=True)
    ]


def _given_id(key: types.Key | types.DeleteOperation | types.ItemQuery) -> bytes | None:
    if isinstance(key, types.ItemQuery):
        return None if key.id is UNSET else key.id
    return None if key.id is UNSET and key.id_base64 is UNSET else _id(key)


def _id(key: types.Key | types.PutOperation | types.DeleteOperation) -> bytes:
    """The id never vouches for the unit of the timestamp: `any_unit` does."""
    item_id = joined("id", key.id, key.id_base64, b"")
    return PlainId(item_id) if item_id else NO_ID


def _value(
    request: Request, item: types.PutItem | types.AppendItem | types.PutOperation | types.AppendOperation
) -> bytes:
    value = json_values.value_of(item)
    check_value(request.rights, value)
    return value


def _time(text: str | UnsetType) -> int | str | None:
    return None if text is UNSET else time_of(text)


def _span(query: types.SpanQuery) -> dict[str, Any]:
    return {
        "since": _bound("since", query.since, query.since_id),
        "before": _bound("before", query.before, query.before_id),
        "after": _bound("after", query.after, query.after_id),
    }


def _span_in(request: Request, part: types.PageOf) -> tuple[bytes, bytes]:
    return span_to_read(unit_of(request.table), _time(part.since), _time(part.after), _time(part.before))


def _bound(name: str, text: str | UnsetType, item_id: bytes | UnsetType) -> Bound | None:
    if item_id is UNSET:
        return _time(text)
    if text is UNSET:
        raise InvalidRequest(f"`{name}_id` needs the item's timestamp as `{name}`")
    return time_of(text), item_id


def _keep_last(request: Request, keep_last: int | UnsetType) -> int | None:
    if keep_last is UNSET:
        return None
    request.rights.require(request.table_name, "delete")
    return keep_last
