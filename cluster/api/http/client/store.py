"""`RemoteStore`: the operations of a `TableStore` as calls of a gateway's public routes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import repeat
from random import Random
from typing import Any, NoReturn, TypeVar
from urllib.parse import quote, urlencode
from uuid import UUID

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import astuple

from ....access.catalog.change_waits import LONGEST_WAIT_S
from ....access.catalog.owner_pages import OwnerFacts, OwnersPage
from ....access.catalog.table_changes import ChangesPage, bad_cursor
from ....access.catalog.table_drop import DroppedTable
from ....access.catalog.table_listing import TableFacts
from ....access.consumers.group_calls import GroupCalls, checked_group
from ....access.requests.further_items import ItemOutcomes, as_a_whole
from ....access.requests.item_refusals import refusal_of_request
from ....access.requests.keyed_writes import IdempotencyKey
from ....access.requests.pages import Page
from ....access.requests.read_requests import ItemResults, PageResults, ReadQueries, ReadResults
from ....access.requests.spans import NO_LIMIT, SpanQueries, TimelineSpan
from ....access.requests.time_limits import Limit, token_limits
from ....access.requests.work_attempts import all_in_attempt, one_in_attempt
from ....access.requests.write_requests import WriteRequest
from ....errors import (
    BadValue,
    Forbidden,
    InvalidRequest,
    OutcomeUnknown,
    Rejected,
    TimeTierError,
    TooLarge,
    Unavailable,
    WriteManyError,
)
from ....model.keys import (
    MAX_TIMESTAMP,
    TEXT_OR_BYTES,
    Identifier,
    encode_token,
    item_key,
    owner_bytes,
    split_item_key,
    split_timeline,
    table_bytes,
    timestamp_floor,
)
from ....model.messages import APPEND, DELETE, ERASE, PUT, SPANS_IN_COLUMNS, WIPE
from ....model.placement.topology import TablePolicy
from ....model.timelines.deleted_spans import span_of
from ....model.timelines.packed_items import Item
from ...client import arguments
from ...client.aggregates.query import AggregateQuery
from ...client.aggregates.results import FieldSummary, Period, number_from_json
from ...client.bounds import Place, feed_token
from ...client.bulk_writes import is_refused_by_proxy
from ...client.changes import BaseWatch
from ...client.feeds import FeedQuery, MergedItems
from ...client.opened_tables import OpenedTables
from ...client.owner_erasure import tables_for
from ...client.store import AsyncStore
from ...client.store_interface import UNKNOWN_BUCKETS, TableStore, check_loop
from ...client.table import AsyncTable
from ...client.typed.codec import codec_of
from ...client.types import Erasure, IssuedLink, IssuedToken
from ...client.warned import Warned, pass_on
from ...client.watch_marks import WatchMark
from ..schema import erasures, types
from ..schema.errors import NoItem
from ..schema.large_json import Deferred
from ..schema.names import joined, split
from .connection import Address
from .gateway import CONNECT_TIMEOUT_S, GatewayClient, IncompleteItem, RawItem
from .groups import RemoteGroup, changes_page_of
from .splitting import read_feed_in_parts, read_in_parts, write_in_parts
from .watch import RemoteWatch

T = TypeVar("T")

REFRESH_S = 5.0  # how often the policies of the tables are read again
_TIMESTAMP_BYTES = 8
_MAX_INLINE_BYTES = 16 << 10  # larger values of a batch are encoded while they are sent


async def connect(url: str, token: object, ca_file: str | None) -> RemoteStore:
    """Connect to a gateway. There are no retries, so a wrong address fails quickly."""
    return await _connect(await asyncio.to_thread(Address.of, url, ca_file), token)


async def _connect(address: Address, token: object) -> RemoteStore:
    gateway = GatewayClient(address, token)
    try:
        return RemoteStore(gateway, await _token_facts(gateway))
    except BaseException as error:
        gateway.close()
        if isinstance(error, Unavailable):
            raise Unavailable(error.message, retry_after_s=error.retry_after_s or None) from None
        raise


async def _token_facts(gateway: GatewayClient) -> types.TokenFacts:
    return await gateway.attempt("GET", "/v1/token", types.TokenFacts, {}, b"", 2 * CONNECT_TIMEOUT_S)


class _Policies:
    """The `TablePolicies` of a token."""

    def __init__(self, facts: types.TokenFacts) -> None:
        self.facts = facts

    def policy(self, table: str) -> TablePolicy | None:
        policy = self.facts.policies.get(table, self.facts.default_policy)
        return None if policy is None else _policy(policy)


@AsyncStore.register  # applications may check `isinstance(store, AsyncStore)`
class RemoteStore(TableStore):
    """A store over HTTP. It knows no nodes, and refuses the calls that need them."""

    buckets = UNKNOWN_BUCKETS  # the gateway does the routing
    keys_every_write = True

    def __init__(self, gateway: GatewayClient, facts: types.TokenFacts) -> None:
        self._warned: Warned = set()
        self.is_abandoned = self._closed = False
        self.random = Random()
        self.workers = {}
        self._gateway = gateway
        self._policies = _Policies(facts)
        self._opened = OpenedTables()
        gateway.cluster_id = facts.cluster_id
        self._loop = asyncio.get_running_loop()
        self._refreshing = self._loop.create_task(self._refresh())

    def __reduce__(self) -> NoReturn:
        raise InvalidRequest(
            "a store of a gateway and its tables can't be pickled, as that would copy the token: call "
            "timetier.connect() in the other process"
        )

    @property
    def place(self) -> NoReturn:
        """See `pickling.location_of`."""
        self.__reduce__()

    @property
    def cluster_id(self) -> str:
        return self._gateway.cluster_id  # not of later facts: a version read before a restore must not get the new id

    @property
    def policies(self) -> _Policies:
        return self._policies

    def token_limits(self, per_second: int, now_us: int) -> list[Limit]:
        facts = self._policies.facts
        bounds, is_derived = (facts.max_ahead_s, facts.max_behind_s), facts.subject is not UNSET
        return token_limits("the token", *bounds, per_second, now_us, is_derived=is_derived)

    @property
    def is_closed(self) -> bool:
        return self._closed

    def require_direct(self, call: str) -> NoReturn:
        raise InvalidRequest(f"a gateway does not offer {call}(): connect through Ray, by timetier.connect()")

    @property
    def view(self) -> NoReturn:
        self.require_direct("view")

    @property
    def transport(self) -> NoReturn:
        self.require_direct("transport")

    async def ray_dataset(self, data: object, parallelism: int) -> NoReturn:
        self.require_direct("ray_dataset")

    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> AsyncTable[Any]:
        if self._closed:
            raise InvalidRequest("the store is closed: connect again")
        raw, facts = table_bytes(name), self._policies.facts
        if name not in facts.tables and "*" not in facts.tables:
            raise Forbidden(f"the token {facts.name!r} is not for table {name!r}, only for {', '.join(facts.tables)}")
        policy = self._policies.policy(name)
        if policy is None:
            known = ", ".join(sorted(facts.policies)) or "none"
            raise InvalidRequest(f"table={name!r} is not configured; known tables: {known}")
        self._opened.add(name)
        return AsyncTable(self, name, raw, policy, codec_of(name, values, bad_values))

    async def tables(self) -> list[TableFacts]:
        found = (await self._call("GET", "/v1/tables", types.Tables)).tables
        return [
            TableFacts(t.name, policy, t.configured, t.owners, t.items, t.nbytes, t.exact)
            for t in found
            for policy in [None if t.policy is None else _policy(t.policy)]
        ]

    async def table_names(self) -> list[str]:
        return (await self._call("GET", "/v1/table-names", types.TableNames)).names

    async def drop_table(
        self,
        name: str,
        *,
        progress: Callable[[int, int], None] | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> DroppedTable:
        path, key = _path(table_bytes(name)), IdempotencyKey.of(idempotency_key)
        dropped = await self._call("DELETE", path, types.DroppedTable, effect="drop", key=key)
        if progress is not None:
            progress(1, 1)  # a gateway reports only the end
        await self._read_policies()
        return DroppedTable(dropped.timelines, None if dropped.expired_before is None else int(dropped.expired_before))

    async def erase_owner(self, owner: Identifier, *, tables: Iterable[str] | None = None) -> Erasure:
        raw, names = owner_bytes(owner), tables_for(owner, tables) or []
        path = f"/v1/owners/-?owner={quote(raw, safe='')}" + "".join(f"&table={name}" for name in names)
        opened = [name for name in names if name in self._opened]
        prefer = erasures.preference_for(opened) if names else erasures.ALL_TABLES
        erased = await self._call("DELETE", path, types.ErasedOwner, effect="drop", prefer=prefer)
        for warning in erased.warnings or ():
            logging.getLogger(__name__).warning("%s", warning.message)
        return Erasure(erased.items, erased.kept or {})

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
        fields: dict[str, object] = {"subject": subject, "verbs": _listed("verbs", verbs), "all_owners": all_owners}
        fields |= {"expires_in_s": expires_in_s, "max_ahead_s": max_ahead_s, "max_behind_s": max_behind_s}
        if tables is not None:
            fields["tables"] = _listed("tables", tables)
        if owners is not None:
            fields["owners"] = [{"owner_base64": owner_bytes(owner)} for owner in _listed("owners", owners)]
        if prefix is not None:
            fields["prefix_base64" if isinstance(prefix, bytes) else "prefix"] = prefix
        fields |= _given(author_field=author_field, max_value_bytes=max_value_bytes)
        fields |= _given(requests_per_s=requests_per_s, bytes_per_s=bytes_per_s)
        issued = await self._call("POST", "/v1/tokens", types.IssuedToken, _checked_json(fields, types.IssueBody))
        return IssuedToken(issued.token, issued.expires)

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
        per_second = self.table(table).policy.per_second
        _, key = arguments.item_address(table.encode(), self.buckets, (owner, timestamp, id), per_second)
        at, item_id = split_item_key(key)
        fields = _given(table=table, owner_base64=owner_bytes(owner), timestamp=str(at), id_base64=item_id)
        fields |= _given(content_type=content_type, filename=filename, subject=subject, expires_in_s=expires_in_s)
        fields |= _given(requests_per_s=requests_per_s, bytes_per_s=bytes_per_s)
        issued = await self._call("POST", "/v1/links", types.IssuedLink, _checked_json(fields, types.LinkBody))
        return IssuedLink(self._gateway.address.url + issued.path, issued.path, issued.expires)

    async def revoke_subject(self, subject: str) -> None:
        body = _checked_json({"subject": subject}, types.RevokeBody)
        await self._call("POST", "/v1/tokens/-/revoke", types.RevokedSubject, body, effect="write")

    async def status(self, *, timeout_s: float = 2.0) -> NoReturn:
        self.require_direct("status")

    async def sink_outlook(self) -> NoReturn:
        self.require_direct("sink_outlook")

    async def _connect_in_child(self) -> RemoteStore:
        return await _connect(self._gateway.address, self._gateway.given_token)

    async def close(self) -> None:
        if self._closed:
            return
        if not self._loop.is_closed():
            self._check_open()
            await self._close_workers()
            self._closed = True
            self._gateway.close()
            self._refreshing.cancel()
            await asyncio.wait([self._refreshing])
        self._closed = True

    async def _refresh(self) -> None:
        try:
            while True:
                await asyncio.sleep(REFRESH_S)
                await self._read_policies()
        except asyncio.CancelledError:  # also happens when the event loop ends with the store still open
            saves = [worker.last_save for worker in self.workers if worker.last_save.cancelling()]
            await asyncio.gather(*saves, return_exceptions=True)
            self._gateway.close()
            raise

    async def _read_policies(self) -> None:
        with suppress(Exception):  # the application's own calls will report an outage, or a failed renewal
            self._policies = _Policies(await _token_facts(self._gateway))

    def _check_open(self) -> None:
        if self._closed:
            raise InvalidRequest("the store is closed: connect again")
        check_loop(self._loop)

    def _call(self, method: str, path: str, result: type[T], body: object = None, **options: Any) -> Awaitable[T]:
        self._check_open()
        return self._gateway.call(method, path, result, body, **options)

    async def _call_in(
        self, per_second: int | None, method: str, path: str, result: type[T], body: object = None, **options: Any
    ) -> T:
        """Make a call whose times the table has checked and converted. The gateway refuses it if that unit is stale."""
        try:
            return await self._call(method, path, result, body, per_second=per_second, **options)
        except (InvalidRequest, WriteManyError) as error:  # the latter if only the replicas know of the change yet
            if per_second is not None and (isinstance(error, InvalidRequest) or error.rejected):
                await self._read_policies()
            raise

    def _unit_of_bounds(self, timeline: bytes, *bounds: bytes) -> int | None:
        policy = self._policies.policy(split_timeline(timeline)[1].decode()) if any(bounds) else None
        return None if policy is None else policy.per_second

    # ------------------------------------------------------------ writes

    async def write_one(self, request: WriteRequest, key: IdempotencyKey | None = None) -> int:
        return await self._in_attempt(request, key, partial(self._write_one, request, key))

    def _in_attempt(
        self, request: WriteRequest, key: IdempotencyKey | None, send: Callable[[], Awaitable[T]]
    ) -> Awaitable[T]:
        return one_in_attempt(None if key is None else key.written, self.cluster_id, request, send)

    async def _write_one(self, request: WriteRequest, key: IdempotencyKey | None) -> int:
        if request.by_item:
            path = _path_of_item(request.timeline, request.keys[0], unchanged_since=request.if_version)
            method, value = ("PUT", request.values[0]) if request.kinds[0] == PUT else ("DELETE", None)
            written = await self._write(request, key, method, path, types.Written, value)
            self._forward_warnings(request, written.warnings)
            return written.version
        if _is_one_value(request):
            return await self._write_raw(request, key)
        if len(request.kinds) > 1 and set(request.kinds) not in ({PUT}, {APPEND}, {DELETE}):
            return await self._apply(request, key)
        if request.kinds[0] not in (WIPE, ERASE):
            (outcome,) = map(as_a_whole, await self._write_all([request], key))
            if isinstance(outcome, TimeTierError):
                raise outcome
            return outcome
        path = _path_of(request.timeline, "")
        if request.kinds[0] == ERASE and (any(span := span_of(request.keys[0])) or request.keep_last):
            bounds = {**_lower(span[0]), "before": _before(span[1])}
            path = _path_of(request.timeline, "/items", **bounds, keep_last=request.keep_last or UNSET)
            if request.keep_last and key is None:
                # Try a dry run first. With an idempotency key, even a deletion of nothing would create a version.
                with suppress(Rejected):
                    dry_run = partial(self._call_in, request.unit and request.unit.per_second, "DELETE")
                    return (await dry_run(f"{path}&dry_run=true", types.Written, if_version=request.if_version)).version
        written = await self._write(request, key, "DELETE", path, types.Written, if_version=request.if_version)
        return written.version

    async def put_if_absent_once(self, request: WriteRequest, key: IdempotencyKey) -> int:
        path = _path_of_item(request.timeline, request.keys[0])
        send = partial(self._write, request, key, "PUT", path, types.Written, request.values[0], if_absent=True)
        written = await self._in_attempt(request, key, send)
        self._forward_warnings(request, written.warnings)
        return written.version

    async def pop_once(self, request: WriteRequest, key: IdempotencyKey) -> Item[Any] | None:
        timestamp, item_id = split_item_key(request.keys[0])
        path = _path_of(request.timeline, f"/items/{timestamp}/pop", id=item_id)
        popped = await self._in_attempt(request, key, partial(self._write, request, key, "POST", path, types.Popped))
        return None if popped.item is None else _item(popped.item)

    async def check_deletions(self, requests: Sequence[WriteRequest]) -> dict[int, TimeTierError]:
        """Nothing: the gateway checks them, also for a token that may not read."""
        return {}

    async def agree_on_batch(
        self, table: bytes, key: IdempotencyKey, first: int, rows: int, timeline: bytes = b""
    ) -> int:
        size = types.BatchSize(first, rows, *(_owner(timeline) if timeline else ()))
        return (
            await self._call("POST", _path(table, "/batch-size"), types.BatchSize, size, effect="write", key=key)
        ).rows

    async def _write_raw(self, request: WriteRequest, key: IdempotencyKey | None) -> int:
        """Put or append one value as a raw body, which the gateway passes on while it arrives."""
        timeline, (place,), (value,) = request.timeline, request.keys, request.values
        result: Any
        if request.kinds[0] == PUT:
            method, path, result = "PUT", _path_of_item(timeline, place), types.Written
        else:
            query = {"timestamp": _append_time(place), "keep_last": request.keep_last or UNSET}
            method, path, result = "POST", _path_of(timeline, "/items", **query), types.Appended
        written = await self._write(request, key, method, path, result, value, if_version=request.if_version)
        if isinstance(written, types.Appended):
            request.appended = [item_key(int(written.timestamp), _id(written))]
        self._forward_warnings(request, written.warnings)
        return int(written.version)

    async def _apply(self, request: WriteRequest, key: IdempotencyKey | None) -> int:
        body = types.BatchBody(list(map(partial(_operation, request), request.kinds, request.keys, request.values)))
        path = _path_of(request.timeline, "/batch")
        applied = await self._write(request, key, "POST", path, types.Applied, body, if_version=request.if_version)
        request.appended = [item_key(int(one.timestamp), _id(one)) for one in applied.appended]
        self._forward_warnings(request, applied.warnings)
        versions = [one.version for one in applied.appended]  # under a `work.key` some may be of earlier attempts
        if versions.count(applied.version) == len(versions):
            return applied.version
        outcome = ItemOutcomes(applied.version)
        outcome.each, outcome.of_appends = [*versions], [*versions]
        return outcome

    async def write_all(
        self, requests: Sequence[WriteRequest], key: IdempotencyKey | None = None
    ) -> list[int | TimeTierError]:
        """Write the requests of one table call. They must differ only in their timelines and items."""
        written = None if key is None else key.written
        return await all_in_attempt(written, self.cluster_id, requests, partial(self._write_all, key=key))

    async def _write_all(
        self, requests: Sequence[WriteRequest], key: IdempotencyKey | None
    ) -> list[int | TimeTierError]:
        if key is None or not any(one.only_replays for one in requests):
            return await write_in_parts(requests, partial(self._write_batch, key=key), is_keyed=key is not None)
        # No request can say that of some items only. A key is known to each timeline, whatever else its call had.
        asking = key.with_(refusal=InvalidRequest("no earlier attempt with this key was applied"))
        outcomes: dict[bool, Iterator[int | TimeTierError]] = {}
        for only_replays in (True, False):  # the latter has the last word on `OnceKey.differed`
            part = [one for one in requests if one.only_replays == only_replays]
            write = partial(self._write_batch, key=asking if only_replays else key)
            try:
                outcomes[only_replays] = iter(await write_in_parts(part, write, is_keyed=True) if part else ())
            except Rejected as error:
                outcomes[only_replays] = repeat(error)
        return [next(outcomes[one.only_replays]) for one in requests]

    async def _write_batch(
        self, requests: Sequence[WriteRequest], key: IdempotencyKey | None
    ) -> list[int | TimeTierError]:
        first = requests[0]
        kind, body = first.kinds[0], _body_of(requests)
        if key is not None and key.batch_numbers and isinstance(body, types.PutBody):
            body.turns = [
                batch_number for one in requests for batch_number in [key.batch_number_of(one.timeline)] * len(one.keys)
            ]
        route = {PUT: "/put", APPEND: "/append", DELETE: "/delete"}[kind]
        path = _path(split_timeline(first.timeline)[1], route)
        result: Any = types.AppendedMany if kind == APPEND else types.Versions
        try:
            written = await self._write(first, key, "POST", path, result, body, if_version=first.if_version)
            each = iter(written.items if kind == APPEND else written.versions)
            self._forward_warnings(first, written.warnings)
        except WriteManyError as error:
            each = iter(error.results)
            if error.written:
                self._forward_warnings(first, error.fields.get("warnings", UNSET))
        except TooLarge as error:
            if len(requests) > 1 or not (_is_one_value(first) and is_refused_by_proxy(error)):
                raise
            # The value may fit without base64. The store treats both forms as the same write.
            return [await self._write_raw(first, key and key.with_(batch_number=key.batch_number_of(first.timeline)))]
        except Rejected as error:
            if "results" not in error.fields:
                raise
            each = iter(error.fields["results"])  # each timeline has a bad item
        return [_outcome(request, [next(each) for _ in request.keys]) for request in requests]

    async def _write(
        self,
        request: WriteRequest,
        key: IdempotencyKey | None,
        method: str,
        path: str,
        result: type[T],
        body: object = None,
        **options: Any,
    ) -> T:
        """Send a write in the unit of a `request`."""
        if key is None or key.refusal is None:
            per_second = request.unit and request.unit.per_second
            return await self._call_in(per_second, method, path, result, body, effect="write", key=key, **options)
        try:  # no table has the unit 0, so the gateway only looks for the answer to an earlier attempt
            return await self._call_in(0, method, path, result, body, effect="write", key=key, **options)
        except InvalidRequest:
            raise key.refusal from None

    def _forward_warnings(self, request: WriteRequest, warnings: types.Warnings) -> None:
        for warning in warnings or ():
            pass_on(self._warned, split_timeline(request.timeline)[1], warning.code, warning.message)

    # ------------------------------------------------------------ reads

    async def read_item(self, timeline: bytes, key: bytes) -> ItemResults:
        try:
            item, version = await self.read_with_version(timeline, key)
        except IncompleteItem:  # the JSON route reads the whole value before responding, so it can report the error
            return await self.read_all_items(ReadQueries([timeline], [key]))
        return ReadResults([version], [item])

    async def read_with_version(self, timeline: bytes, key: bytes, *, heads: bool = False) -> tuple[Item | None, int]:
        try:
            raw = await self._call("GET", _path_of_item(timeline, key), RawItem)
        except NoItem as error:
            return None, error.fields["version"]
        timestamp, item_id = split_item_key(key)
        return Item(timestamp, raw.value, item_id, raw.version, raw.written_us), raw.timeline_version

    async def read_all_items(self, queries: ReadQueries) -> ItemResults:
        """The results have no `versions`."""
        keys = list(map(_key, queries.timelines, queries.keys))
        path = _path(split_timeline(queries.timelines[0])[1], "/get")

        async def read(part: slice) -> list[types.Item | None]:
            return (await self._call("POST", path, types.Items, types.KeysBody(keys[part]))).items

        return ReadResults([], await read_in_parts(len(keys), read, _item))

    async def read_all_pages(self, queries: ReadQueries) -> PageResults:
        items, versions, tokens = zip(
            *await self.read_all_spans(SpanQueries(queries, [b""] * len(queries))), strict=True
        )
        return ReadResults(list(versions), list(items), bytes(map(bool, tokens)))

    async def read_all_spans(self, queries: SpanQueries) -> list[Page]:
        owners = [
            types.PageOf(*_owner(one.timeline), _before(one.before), **_lower(one.after)) for one in queries.spans()
        ]
        path = _path(split_timeline(queries.timelines[0])[1], "/timelines")
        per_second = self._unit_of_bounds(queries.timelines[0], *queries.keys, *queries.after)

        async def read(part: slice) -> list[types.Page]:
            body = types.TimelinesBody(owners[part], queries.limits[0])
            return (await self._call_in(per_second, "POST", path, types.Pages, body)).pages

        return await read_in_parts(len(owners), read, _page)

    async def read_page(self, timeline: bytes, bound: bytes, limit: int) -> Page:
        return await self.read_span(TimelineSpan(timeline, b"", bound), limit)

    async def read_span(self, span: TimelineSpan, limit: int) -> Page:
        options = {"limit": limit, "oldest_first": "true" if span.oldest else UNSET}
        path = _path_of(span.timeline, "/items", **_lower(span.after), before=_before(span.before), **options)
        return _page(
            await self._call_in(self._unit_of_bounds(span.timeline, span.after, span.before), "GET", path, types.Page)
        )

    async def count_span(self, span: TimelineSpan, limit: int = NO_LIMIT) -> int:
        # A gateway of release 0.9 refuses a limit.
        sent = limit if limit < NO_LIMIT and SPANS_IN_COLUMNS.is_open(self._policies.facts.cluster_version) else UNSET
        path = _path_of(span.timeline, "/count", **_lower(span.after), before=_before(span.before), limit=sent)
        per_second = self._unit_of_bounds(span.timeline, span.after, span.before)
        return min((await self._call_in(per_second, "GET", path, types.Count)).count, limit)

    async def read_periods(self, query: AggregateQuery) -> list[Period]:
        timelines = {split_timeline(timeline)[2]: timeline for timeline in query.owners}
        body = types.AggregateBody(
            [types.Owner(*split(owner)) for owner in timelines],
            UNSET if query.every is None else str(query.every),
            query.zone if isinstance(query.every, str) else UNSET,
            before=_before(query.before),
            fields=query.fields,
            bad_values="return" if query.counts_bad else "raise",
            **_lower(query.after),
        )
        path = _path(query.unit.table.encode(), "/aggregate")
        try:
            found = await self._call_in(query.unit.per_second, "POST", path, types.Periods, body)
        except BadValue as error:  # the gateway only names the item
            timeline, at = timelines[owner_bytes(error.owner)], {"timestamp": error.timestamp, "id": error.id}
            (item,) = (await self.read_item(timeline, item_key(error.timestamp, error.id))).items
            raise BadValue(
                error.message, owner=query.owners[timeline], value=item.value if item else b"", **at
            ) from None
        return [
            _period(query.owners[timelines[joined("owner", one.owner, one.owner_base64)]], one) for one in found.periods
        ]

    async def read_feed(self, query: FeedQuery) -> MergedItems:
        return await read_feed_in_parts(query, self._read_feed)

    async def _read_feed(self, query: FeedQuery) -> MergedItems:
        places = {split_timeline(timeline)[2]: index for index, timeline in enumerate(query.timelines)}
        before = feed_token(*query.position) if query.position.owner else _before(query.position.key)
        lower = {"after": feed_token(*query.end)} if query.end.owner else _lower(query.end.key)
        body = types.FeedBody([types.Owner(*split(owner)) for owner in places], query.limit, before, **lower)
        body.partial = query.is_partial
        path = _path(split_timeline(query.timelines[0])[1], "/feed")
        per_second = self._unit_of_bounds(query.timelines[0], query.position.key, query.end.key)
        feed = await self._call_in(per_second, "POST", path, types.Feed, body)
        rows = [(places[joined("owner", one.owner, one.owner_base64)], _item(one)) for one in feed.items]
        missing = [places[joined("owner", one.owner, one.owner_base64)] for one in feed.missing or ()]
        return MergedItems(rows, feed.next is not None, missing)

    async def list_owners(self, table: bytes, prefix: bytes, after: str | None, limit: int) -> OwnersPage:
        if after is not None and not (isinstance(after, str) and after.isascii() and len(after) < 1_000):
            raise InvalidRequest(f"after={after!r} is not a page token: pass the `next` of a page of owners")
        path = _path(table, "/owners", prefix=prefix, after=UNSET if after is None else after, limit=limit)
        page = await self._call("GET", path, types.OwnersPage)
        found = [
            OwnerFacts(joined("owner", o.owner, o.owner_base64), int(o.newest), o.items, o.exact) for o in page.owners
        ]
        return OwnersPage(found, page.next)

    async def list_changes(self, table: bytes, cursor: str | None, wait_s: float = 0.0) -> ChangesPage:
        if cursor is not None and not (isinstance(cursor, str) and cursor.isascii()):
            raise bad_cursor(cursor)
        deadline = self._loop.time() + wait_s
        while True:
            wait_s = round(min(max(0.0, deadline - self._loop.time()), LONGEST_WAIT_S), 3)
            path = _path(table, "/changes", cursor=UNSET if cursor is None else cursor, wait_s=wait_s)
            page = changes_page_of(await self._call("GET", path, types.ChangesPage, waits_s=wait_s))
            if page.changed or page.more or page.restart or wait_s < LONGEST_WAIT_S:
                return page
            cursor = page.cursor

    def group_calls(self, table: str, group: str) -> GroupCalls:
        self._check_open()
        return RemoteGroup(self._call, table, checked_group(group))

    def open_watch(
        self,
        table: str,
        timelines: Mapping[bytes, Any],
        starts: Mapping[bytes, WatchMark | None],
        timeout_s: float | None,
        *,
        restart_limit: int | None = None,
    ) -> BaseWatch:
        if self._closed:
            raise InvalidRequest("the store is closed: connect again")
        return RemoteWatch(self._gateway, table, timelines, starts, timeout_s, restart_limit)


def _is_one_value(request: WriteRequest) -> bool:
    return len(request.kinds) == 1 and request.kinds[0] in (PUT, APPEND)


def _body_of(requests: Sequence[WriteRequest]) -> object:
    """Return the body of a batch."""
    if requests[0].kinds[0] == DELETE:
        keys = [_key(one.timeline, key, id_base64=_given_id(one, key)) for one in requests for key in one.keys]
        return types.KeysBody(keys)
    rows = [(one.timeline, *item) for one in requests for item in zip(one.keys, one.values, strict=True)]
    if requests[0].kinds[0] == PUT:
        return types.PutBody([_key(timeline, key, types.PutItem, **_value(value)) for timeline, key, value in rows])
    items = [
        types.AppendItem(*_owner(timeline), timestamp=_append_time(key), **_value(value))
        for timeline, key, value in rows
    ]
    return types.AppendBody(items, requests[0].keep_last or UNSET)


def _value(value: bytes) -> dict[str, Any]:
    """Return the JSON field for a value. Always use base64, because escapes can make text six times as long."""
    return {"value_base64": value} if len(value) <= _MAX_INLINE_BYTES else {"value": Deferred(value)}


def _append_time(key: bytes) -> str | UnsetType:
    return _before(key) if len(key) == _TIMESTAMP_BYTES else UNSET


def _operation(request: WriteRequest, kind: int, key: bytes, value: bytes) -> types.Operation:
    if kind == APPEND:
        return types.AppendOperation(_append_time(key), **_value(value))
    if kind == ERASE:
        low, high = span_of(key)
        return types.DeleteRangeOperation(before=_before(high), **_lower(low))
    if kind == WIPE:
        return types.ClearOperation()
    timestamp, item_id = split_item_key(key)
    if kind == PUT:
        return types.PutOperation(str(timestamp), id_base64=item_id, **_value(value))
    return types.DeleteOperation(str(timestamp), id_base64=_given_id(request, key))


def _given_id(request: WriteRequest, key: bytes) -> types.Base64:
    """Return the id of an item to delete. The gateway tells an empty one from none."""
    return UNSET if key in (request.without_id or ()) else split_item_key(key)[1]


def _outcome(request: WriteRequest, results: list[Any]) -> int | TimeTierError:
    """Combine the results of a request's items into one outcome, and record the keys of appended items."""
    first: int | TimeTierError = results[0]
    if isinstance(first, Rejected) and first.timestamp is not None:
        return refusal_of_request(results)
    if not _is_applied(first):
        return ItemOutcomes.of(request.kinds, results) if isinstance(first, int) else first
    request.appended = [
        item_key(int(one.timestamp), _id(one)) if isinstance(one, types.Appended) else b"" for one in results
    ]
    each = [int(one.version) if _is_applied(one) else one for one in results]
    return ItemOutcomes.of(request.kinds, each)


def _is_applied(result: object) -> bool:
    """Return whether an item was appended. Its position may be lost: see `arguments.appended_items`."""
    return isinstance(result, types.Appended) or (isinstance(result, OutcomeUnknown) and "version" in result.fields)


def _path(table: bytes, rest: str = "", **query: object) -> str:
    given = urlencode({name: value for name, value in query.items() if value is not UNSET}, quote_via=quote)
    return f"/v1/tables/{table.decode()}{rest}?{given}".removesuffix("?")


def _path_of(timeline: bytes, rest: str, **query: object) -> str:
    """Return a path of one timeline. The owner goes into the query: proxies rewrite `%2F` and `..` in paths."""
    _, table, owner = split_timeline(timeline)
    return _path(table, f"/owners/-{rest}", owner=owner, **query)


def _path_of_item(timeline: bytes, key: bytes, **query: object) -> str:
    timestamp, item_id = split_item_key(key)
    return _path_of(timeline, f"/items/{timestamp}", id=item_id, **query)


def _owner(timeline: bytes) -> tuple[types.Text, types.Base64]:
    return split(split_timeline(timeline)[2])


def _key(timeline: bytes, key: bytes, kind: Any = types.Key, **more: Any) -> Any:
    timestamp, item_id = split_item_key(key)
    return kind(*_owner(timeline), timestamp=str(timestamp), **{"id_base64": item_id or UNSET, **more})


def _before(key: bytes) -> str | UnsetType:
    """Invert `bounds.before_key`."""
    if not key:
        return UNSET
    return str(split_item_key(key)[0]) if len(key) == _TIMESTAMP_BYTES else encode_token(key)


def _lower(key: bytes) -> dict[str, Any]:
    """Invert `bounds.after_key`, or else `bounds.since_key`."""
    if not key:
        return {}
    if key == timestamp_floor(MAX_TIMESTAMP + 1):
        return {"after": str(MAX_TIMESTAMP)}
    if len(key) == _TIMESTAMP_BYTES:
        return {"after": str(split_item_key(key)[0] - 1)}
    return {"after": encode_token(key[:-1])} if key.endswith(b"\x00") else {"since": encode_token(key)}


def _id(one: types.Item | types.Appended) -> bytes:
    return joined("id", one.id, one.id_base64, b"")


def _item(one: types.Item) -> Item:
    return Item(int(one.timestamp), joined("value", one.value, one.value_base64), _id(one), one.version, one.written_us)


def _page(page: types.Page) -> Page:
    return Page(list(map(_item, page.items)), page.version, page.next)


def _period(owner: Identifier, one: types.Period) -> Period:
    fields = {name: FieldSummary._make(map(number_from_json, astuple(its))) for name, its in one.fields.items()}
    return Period(owner, None if one.start is None else int(one.start), one.count, fields)


def _given(**fields: object) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value is not None}


def _listed(name: str, values: Iterable[T]) -> list[T]:
    """Convert an argument to a list. Reject a single string, which would be split into characters."""
    if isinstance(values, TEXT_OR_BYTES) or not isinstance(values, Iterable):
        raise InvalidRequest(f"{name}={values!r}: pass a list")
    return list(values)


def _checked_json(fields: dict[str, object], kind: type[msgspec.Struct]) -> bytes:
    """Validate arguments and encode them as JSON. Otherwise a bound of NaN would become null, which lifts the bound."""
    try:
        return msgspec.json.encode(msgspec.convert(fields, kind))
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        raise InvalidRequest(f"an argument is invalid: {error}".replace("`$.", "`")) from None


def _policy(policy: types.Policy) -> TablePolicy:
    return TablePolicy(
        per_second=policy.per_second,
        cold_after=int(policy.cold_after),
        window=int(policy.window),
        retention=int(policy.retention),
        keep_last=policy.keep_last,
        idle_after=int(policy.idle_after),
        max_ahead=int(policy.max_ahead),
        max_behind=int(policy.max_behind),
        has_times=policy.has_times,
    )
