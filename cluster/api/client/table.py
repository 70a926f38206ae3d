"""`AsyncTable`: the calls that applications make. Each checks its arguments and hands its requests to the store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, Literal, cast, overload
from uuid import UUID
from zoneinfo import ZoneInfo

from msgspec.structs import astuple

from ...access.catalog.owner_pages import OwnersPage, prefix_bytes, with_text_owner
from ...access.catalog.table_changes import ChangesPage, with_text_owners
from ...access.catalog.timeline_listing import list_timelines
from ...access.consumers.state import Options
from ...access.datasets.access import TableAccess
from ...access.requests.batch import version_conflict
from ...access.requests.further_items import outcomes_of_items
from ...access.requests.item_refusals import named_by_key, refusal_of_request, results_of_items
from ...access.requests.keyed_writes import IdempotencyKey
from ...access.requests.pages import Page, to_pages
from ...access.requests.spans import SpanQueries, TimelineSpan
from ...access.requests.table_unit import TablePolicies, TableUnit
from ...access.requests.time_limits import TimeLimits
from ...access.requests.write_requests import WriteRequest, are_versions, erase_request
from ...base.support.public_names import public
from ...errors import InvalidRequest, Rejected, TimeTierError, WriteManyError
from ...infra.scripting.drive import run_from_thread
from ...model.keys import (
    MAX_BATCH_ITEMS,
    MIN_TIMESTAMP,
    NO_ID,
    TEXT_OR_BYTES,
    Identifier,
    check_id,
    decode_token,
    forward_token,
    owner_bytes,
    timestamp_floor,
)
from ...model.placement.topology import TablePolicy
from ...model.timelines.packed_items import Item, V
from ...model.timelines.times import Time, checked_timestamp
from . import arguments, pickling
from .aggregates.query import Every, checked_query, owners_by_timeline, span_in_zone
from .aggregates.results import Periods
from .arguments import GroupedWrites
from .batches import Applied, Batch, appends_of, batch_refusal, batch_request
from .bounds import (
    Bound,
    Place,
    feed_span,
    is_one_bound,
    lacks_id,
    lies_outside,
    lower_key,
    span_to_delete,
    span_to_read,
    upper_key,
)
from .bulk_writes import BulkWrite
from .changes import BaseWatch, OwnersLike, checked_timeout, checked_wait, watched_timelines
from .consumers.consumer import AsyncConsumer, checked_options
from .consumers.worker import Worker
from .feeds import Feed, FeedQuery, PartialFeed, to_feed
from .idempotency.call_digests import append_rows, batch_rows, delete_rows, put_rows, remembered, with_digest
from .item_conditions import item_exists, write_if
from .refused_writes import unless_refused, write_unrefused
from .store_interface import TableStore
from .typed.codec import Codec
from .types import AddressLike, Appended, AppendLike, Put, PutLike
from .watch_marks import After, condition_of, mark_of, starts_of

if TYPE_CHECKING:
    import pyarrow.dataset as ds

    from ...access.explain.explanation import Explanation

_Known = tuple[TablePolicies | None, TablePolicy, TableUnit]  # and what follows from these for one table
_PAGE_BYTES = 16 << 20  # size of values after which `timeline` returns a page short of its limit


@public
class AsyncTable(Generic[V]):
    """The timelines of one table, one for each owner. Get it by `store.table(name)`; it works until the store closes.

    An `owner` names a timeline. An item is identified by its `timestamp` and an optional `id`, and holds a `value`.
    Owners (1 to 255 bytes) and ids (up to 255 bytes) are `bytes`, or `str`, stored as UTF-8. An `int` or a `UUID` is
    stored as its text, so 7 and "7" are one owner. Values are `bytes` unless the table was opened with other `values`,
    and have at most 64 MiB.

    A timestamp is an int in the table's unit (`policy.per_second` of them make a second), a `datetime` with a time
    zone, a `date`, or text in ISO 8601: a date, or a time with a zone. Dates mean UTC. Precision beyond the table's
    unit is cut off. The digits that `to_json` makes of a timestamp count as that int, unless they could be a date, such
    as "20240115". A call that names one item also takes, in the place of its timestamp and id, the item itself, the
    result of `append`, or the pair `(timestamp, id)`.

    Writes, deletions and bounds refuse a bare number that is plainly in another unit, such as `int(time.time())`.

    All methods raise `InvalidRequest` or `TooLarge` for invalid arguments, and `Unavailable` if the cluster did not
    respond in time. Writes raise `OutcomeUnknown` if they may or may not have been applied.

    Every write takes an `idempotency_key`: any text, a UUID or a `OnceKey`. With one, the write is safe to repeat from
    any process, for `storage.keys_for` (24 hours).
    """

    store: TableStore
    _fixed_unit: TableUnit | None = None  # see `with_unit`
    _limits: TimeLimits | None = None  # see `with_limits`

    def __init__(
        self, store: TableStore, name: str, raw_name: bytes, policy: TablePolicy, codec: Codec | None = None
    ) -> None:
        """`codec`: converts the values of a typed table, which then has the same table of bytes as `plain`."""
        self.store = store
        self.name = name
        self._known: _Known = None, policy, TableUnit(name, policy.per_second)
        self.codec = codec
        self.plain: AsyncTable[Any] | None = None if codec is None else AsyncTable(store, name, raw_name, policy)
        self._raw = raw_name
        self._buckets = store.buckets

    @property
    def policy(self) -> TablePolicy:
        """The table's present policy. Its `per_second` is the unit of timestamps: 1,000,000 for microseconds."""
        return self._updated()[1]

    @property
    def _unit(self) -> TableUnit:
        return self._fixed_unit or self._updated()[2]

    def _updated(self) -> _Known:
        """A table may be open for longer than its policy lasts. If it has none any more, the last one stays."""
        policies, known = self.store.policies, self._known
        if policies is not known[0]:
            policy = policies.policy(self.name) or known[1]
            known = self._known = policies, policy, TableUnit.of(self.name, policy)
        return known

    def __repr__(self) -> str:
        options = {} if self.codec is None else self.codec.options
        return f"AsyncTable({self.name!r}{''.join(f', {name}={one!r}' for name, one in options.items())})"

    def __reduce__(self) -> tuple[Any, ...]:
        if self.codec is not None:
            return pickling.reduced(pickling.TYPED, self.plain, *self.codec.options.values())
        place, policy = pickling.location_of(self.store), pickling.result_of(pickling.POLICY, *astuple(self.policy))
        return pickling.reduced(pickling.ASYNC_TABLE, place, self.name, policy, self.store.cluster_id)

    # ------------------------------------------------------------ calls that write

    async def put(
        self,
        owner: Identifier,
        timestamp: Place,
        value: V,
        *,
        id: Identifier = NO_ID,
        if_version: int | str | None = None,
        if_absent: bool = False,
        idempotency_key: str | UUID | None = None,
    ) -> int:
        """Write one item, replacing any with the same timestamp and id. Returns the timeline's version.

        `if_version`: write only if the timeline has this version; 0 means that it was never written. Otherwise
        `VersionConflict` is raised. A delete is a write, too: for a timeline that may have been emptied, pass the
        `version` of its empty page. A `mark` stands for its version.

        `if_absent`: write only if there is no such item in any tier; otherwise `ItemExists` is raised. It costs a read
        more, and can't be combined with `if_version`.
        """
        if_version = condition_of(if_version)
        if self.codec is not None:
            value, idempotency_key = cast(V, self.codec.encoding.encode(value)), self.codec.keyed(idempotency_key)
        unit = self._unit
        request = arguments.put_request(
            self._raw, self._buckets, (owner, timestamp, value, id), if_version, unit.per_second
        )
        request.unit = unit
        if (key := IdempotencyKey.of(idempotency_key)) is not None:
            rows = put_rows([(owner, timestamp, value, id)])
            key = with_digest(key, self.name, rows, if_version, by_item=bool(if_absent))
        if refusal := unit.put_refusal(timestamp, id):
            key = _unless_item_refused(key, refusal, request)
        if not if_absent:
            return await self.store.write_one(request, key)
        if if_version is not None:
            raise InvalidRequest("if_absent with if_version: pass one of them", reason="two conditions")
        if key is not None:
            return await self.store.put_if_absent_once(request, key)
        item, version = await write_if(self.store, request, exists=False)
        if item is not None:
            raise item_exists(request, version)
        return version

    async def put_many(
        self,
        items: Iterable[PutLike[V]],
        *,
        if_version: int | str | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> list[int]:
        """Write many `items` (`Put`, or equivalent tuples). Returns for each the version of its timeline.

        The items of one timeline are written atomically, and of two with one key the later wins. Timelines succeed or
        fail independently: see `WriteManyError`. A call takes at most 10,000 items and 256 MiB.

        `if_version`: see `put`; all items must be of one timeline, and its error is raised directly.
        """
        if_version = condition_of(if_version)
        if self.codec is not None:
            items, idempotency_key = self.codec.encoded_items(items, 2), self.codec.keyed(idempotency_key)
        key = IdempotencyKey.of(idempotency_key)
        items, given = remembered(items, key)
        is_of_work = key is not None and key.hold_in is not None
        writes = arguments.put_requests(self._raw, self._buckets, items, self._unit, keeps_all=is_of_work)
        if key is not None and (writes.span is None or key.unordered_form):  # with a span all times are integers
            key = with_digest(key, self.name, put_rows(given), if_version)
        return _versions_of(writes, await self._outcomes(writes, if_version, key))

    async def write(
        self,
        data: Any,
        *,
        repeats: Literal["all", "last"] | None = None,
        rejects: Callable[[Rejected], object] | None = None,
        idempotency_key: str | UUID | None = None,
        sort: bool | None = None,
    ) -> int:
        """Put any number of rows, some MB at a time, and return their number. Of two with one key the later wins.

        `data`: an Arrow table, dataset or stream, a frame of pandas or Polars, or an iterable of frames, dicts or items
        as for `put_many`. Frames and dicts have the columns of `dataset`: `owner`, `timestamp`, `value` (the stored
        bytes, or text for its UTF-8) and optionally `id`; `version` and `written` are ignored. A time of day needs a
        zone. Under asyncio `data` is read in threads, or may be an asynchronous iterable.

        `repeats`: different values without an id under one owner and time are refused, unless you say to keep "all" or
        the "last".

        `rejects`: a function, such as a list's `append`. It gets the error of each bad row, with its number in `row`
        and its content in `record`, and the call goes on. Such rows don't count in the result.

        `sort`: bring each owner's rows together first, which makes rows in time order several times cheaper. By default
        lists, frames and datasets are sorted, but not iterators and streams, which may never end. Not with an
        `idempotency_key`.

        It is not atomic, and can be repeated. An error has in `written` the number of leading rows that were written;
        later ones may be too. For a bad row that is all before it, and `row` is its number, counted from 0.
        `Unavailable` comes after a minute of retries. With an `idempotency_key`, a call that repeats the same rows in
        the same order writes only what is missing.
        """
        return await BulkWrite(self, idempotency_key, sort=sort, repeats=repeats, rejects=rejects).on_loop(data)

    async def _put_converted(self, rows: list[Put], unit: TableUnit, key: IdempotencyKey | None) -> None:
        """Put rows whose numbers were checked in a `unit`, or converted to it."""
        await with_unit(self, unit.unchecked).put_many(rows, idempotency_key=key)

    async def _agree_on_batch(self, key: IdempotencyKey, first: int, rows: list[Put]) -> int:
        """See `TableStore.agree_on_batch`."""
        timeline = arguments.timeline_of(self._raw, rows[0].owner, self._buckets)
        return await self.store.agree_on_batch(self._raw, key, first, len(rows), timeline)

    async def append(
        self,
        owner: Identifier,
        value: V,
        *,
        timestamp: Time | None = None,
        if_version: int | str | None = None,
        keep_last: int | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> Appended:
        """Write one item at the end of the timeline. Returns its timestamp and id, and the timeline's version.

        It never replaces an item, and concurrent appends all succeed. The item gets the store's time, and follows all
        other items, except those that a caller has dated over five minutes ahead. With a `timestamp`, it goes after the
        others of that instant. `if_version`: see `put`.

        `keep_last`: in the same write, delete all but that many of the newest items. The timeline may grow a tenth
        beyond that number first; for an exact number call `delete_range`. If the items can't be read, none is deleted.
        """
        if_version = condition_of(if_version)
        if self.codec is not None:
            value, idempotency_key = cast(V, self.codec.encoding.encode(value)), self.codec.keyed(idempotency_key)
        unit = self._unit
        request = arguments.append_request(
            self._raw, self._buckets, unit.per_second, (owner, value, timestamp), if_version
        )
        request.keep_last, request.unit = arguments.checked_keep_last(keep_last), unit
        if (key := IdempotencyKey.of(idempotency_key)) is not None:
            key = with_digest(key, self.name, append_rows([(owner, value, timestamp)]), if_version, request.keep_last)
        if refusal := unit.refusal("timestamp", timestamp, ""):
            key = _unless_item_refused(key, refusal, request)
        version = await self.store.write_one(request, key)
        (appended,) = arguments.appended_items(request, version)
        if isinstance(appended, TimeTierError):
            raise appended
        return appended

    async def append_many(
        self,
        items: Iterable[AppendLike[V]],
        *,
        if_version: int | str | None = None,
        keep_last: int | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> list[Appended]:
        """Append many `items`, each `(owner, value)` or `(owner, value, timestamp)`. Returns the position of each.

        Those of one timeline keep their order. Rules and errors: see `append` and `put_many`; `WriteManyError.results`
        has an `Appended` for each item that was written. `keep_last`: as in `append`, for each timeline.
        `if_version`: see `put_many`.
        """
        if_version = condition_of(if_version)
        if self.codec is not None:
            items, idempotency_key = self.codec.encoded_items(items, 1), self.codec.keyed(idempotency_key)
        keep, key = arguments.checked_keep_last(keep_last), IdempotencyKey.of(idempotency_key)
        items, given = remembered(items, key)
        writes = arguments.append_requests(self._raw, self._buckets, self._unit, items)
        for request in writes.requests if keep else ():
            request.keep_last = keep
        key = with_digest(key, self.name, append_rows(given), if_version, keep)
        outcomes = await self._outcomes(writes, if_version, key)
        pairs = zip(writes.requests, outcomes, strict=True)
        each = [iter(arguments.appended_items(request, outcome)) for request, outcome in pairs]
        results: list[Any] = [next(each[place]) for place in writes.places]
        appended = [result for result in results if isinstance(result, Appended)]
        if len(appended) < len(results):
            of_items = results_of_items(outcomes, writes.places, writes.keys)
            both = zip(results, of_items, strict=True)
            raise WriteManyError.of([error if isinstance(error, Rejected) else one for one, error in both])
        return appended

    async def delete(
        self,
        owner: Identifier,
        timestamp: Place,
        *,
        id: Identifier | None = None,
        if_version: int | str | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> int:
        """Delete one item, if it exists. Returns the timeline's version.

        An appended item has an id, so pass the item itself: `delete(owner, item)`. A time without an `id` means the
        item with the empty id, costs a read, and raises `InvalidRequest` if that instant has an item with an id.
        Then `id=""` deletes the one without. `if_version`: see `put`.
        """
        if_version = condition_of(if_version)
        address, unit = (owner, timestamp, b"" if id is None else id), self._unit
        request = arguments.delete_request(self._raw, self._buckets, address, if_version, unit.per_second)
        request.unit = unit
        key = with_digest(IdempotencyKey.of(idempotency_key), self.name, delete_rows([address]), if_version)
        if id is None and (refusal := unit.refusal("timestamp", timestamp)):
            key = _unless_item_refused(key, refusal, request)
        if lacks_id(timestamp, id):
            request.without_id = set(request.keys)
            key = await self._after_check(request, key)
        return await self.store.write_one(request, key)

    async def pop(
        self,
        owner: Identifier,
        timestamp: Place,
        *,
        id: Identifier | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> Item[V] | None:
        """Delete one item and return it; if there is none, return None and write nothing.

        Of several clients that pop one item, exactly one gets it. It costs a read more than `delete`.
        """
        address, unit = (owner, timestamp, b"" if id is None else id), self._unit
        request = arguments.delete_request(self._raw, self._buckets, address, None, unit.per_second)
        request.unit = unit
        key = with_digest(IdempotencyKey.of(idempotency_key), self.name, delete_rows([address]), by_item=True)
        if id is None and (refusal := unit.refusal("timestamp", timestamp)):
            key = _unless_item_refused(key, refusal, request)
        if key is not None:
            item = await self.store.pop_once(request, key)
        else:
            item, _ = await write_if(self.store, request, exists=True)
        return item if self.codec is None else self.codec.decoded(owner, item)

    async def delete_many(
        self,
        keys: Iterable[AddressLike],
        *,
        if_version: int | str | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> list[int]:
        """Delete many items. Returns for each the version of its timeline.

        `keys`: each `(owner, timestamp)` or `(owner, timestamp, id)`. Rules, errors and `if_version`: see `put_many`.
        A key that `delete` would refuse fails its own timeline.
        """
        if_version = condition_of(if_version)
        key = IdempotencyKey.of(idempotency_key)
        keys, given = remembered(keys, key)
        is_of_work = key is not None and key.hold_in is not None
        writes = arguments.delete_requests(self._raw, self._buckets, keys, self._unit, keeps_all=is_of_work)
        key = with_digest(key, self.name, delete_rows(given), if_version)
        if if_version is not None:
            for request in writes.conditional(if_version):
                key = await self._after_check(request, key)
            return _versions_of(writes, await self._outcomes(writes, if_version, key))
        errors = await self.store.check_deletions(writes.requests)
        return _versions_of(writes, await self._outcomes(writes, None, key, errors))

    async def _after_check(self, request: WriteRequest, key: IdempotencyKey | None) -> IdempotencyKey | None:
        """Return the key for a request that has deletions without an id. See `unless_refused`."""
        if key is not None and key.refusal is not None:
            return key
        error = (await self.store.check_deletions([request])).get(0)
        if error is None or isinstance(error, Rejected):
            return unless_refused(key, error)
        raise error if key is None else key.error_for(error)

    async def delete_timeline(
        self, owner: Identifier, *, if_version: int | str | None = None, idempotency_key: str | UUID | None = None
    ) -> int:
        """Delete all items of a timeline, atomically. Version numbers continue. `if_version`: see `put`."""
        if_version = condition_of(if_version)
        request = arguments.wipe_request(self._raw, self._buckets, owner, if_version)
        return await self.store.write_one(request, IdempotencyKey.of(idempotency_key))

    async def delete_range(
        self,
        owner: Identifier,
        *,
        since: Bound | None = None,
        after: Bound | None = None,
        before: Bound | None = None,
        keep_last: int | None = None,
        if_version: int | str | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> int:
        """Delete all items of a span, atomically and in every tier at once. Returns the timeline's version.

        `since`, `after`, `before`: as for `timeline`, but never digits as text, and `after` takes no bare date. In a
        table of times, a number that reads as a year or a date, such as 2024 or 20240115, is refused too.
        `keep_last`: keep that many of the span's newest items; if it has no more than that, nothing is written.
        Items that `append` passes over are neither counted nor deleted.

            table.delete_range("alice", before=datetime.now(UTC) - timedelta(days=90))
            table.delete_range("alice", keep_last=100)

        It costs one small write, whatever the number of items. A timeline has at most 1,000 deleted spans.
        `if_version`: see `put`.
        """
        if_version = condition_of(if_version)
        timeline, unit = arguments.timeline_of(self._raw, owner, self._buckets), self._unit
        if since is None and after is None and before is None and keep_last is None:
            raise InvalidRequest(
                "pass since, after, before or keep_last; delete_timeline deletes a whole timeline", reason="no range"
            )
        low, high = span_to_delete(unit, since, after, before)
        version, keep = arguments.checked_if_version(if_version), arguments.checked_keep_last(keep_last)
        if lies_outside(low, high):
            return await self._unchanged(timeline, version)
        request = erase_request(timeline, low, high, version, keep)
        request.unit = unit
        rows = batch_rows(owner, Batch().delete_range(since=since, after=after, before=before).operations)
        key = with_digest(IdempotencyKey.of(idempotency_key), self.name, rows, if_version, keep)
        return await self.store.write_one(request, key)

    async def apply(
        self,
        owner: Identifier,
        batch: Batch[V],
        *,
        if_version: int | str | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> Applied:
        """Apply all operations of a `batch` to one timeline, in their order and as one version, or none of them.

            table.apply("alice", Batch().clear().append(b"summary"), if_version=page.version)

        A batch has at most 10,000 operations, 256 MiB and 32 spans (`TooLarge` beyond). An empty one writes nothing.
        `if_version`: see `put`.
        """
        if_version = condition_of(if_version)
        if self.codec is not None:
            batch, idempotency_key = self.codec.encoded_batch(batch), self.codec.keyed(idempotency_key)
        timeline = arguments.timeline_of(self._raw, owner, self._buckets)
        unit = self._unit
        request = batch_request(timeline, batch, arguments.checked_if_version(if_version), unit)
        if not request.keys:
            return Applied(await self._unchanged(timeline, request.if_version), [])
        rows = batch_rows(owner, batch.operations)
        once = with_digest(IdempotencyKey.of(idempotency_key), self.name, rows, if_version)
        once = unless_refused(once, batch_refusal(timeline, batch, unit))
        if request.without_id:
            once = await self._after_check(request, once)
        version = await self.store.write_one(request, once)
        appends = appends_of(request)
        appended = arguments.appended_items(appends, version)
        for one in appended:
            if isinstance(one, TimeTierError):
                raise one
        return Applied(int(version), cast("list[Appended]", appended))

    async def _unchanged(self, timeline: bytes, if_version: int) -> int:
        """Return the version of a timeline, for a call that has nothing to write. Raises VersionConflict."""
        version = (await self.store.read_page(timeline, timestamp_floor(MIN_TIMESTAMP), 1)).version
        if if_version not in (-1, version):
            raise version_conflict(timeline, version, if_version)
        return version

    async def _outcomes(
        self,
        writes: GroupedWrites,
        if_version: int | None,
        key: IdempotencyKey | None,
        errors: Mapping[int, TimeTierError] | None = None,
    ) -> list[int | TimeTierError]:
        """Return the version or error of each request. With `if_version` there is only one, and its error is raised.

        `errors`: by index, of further requests that must not be applied.
        """
        refusals = writes.refusals
        if self._limits is not None:
            for place, request in enumerate(writes.requests):
                if refusal := self._limits.refusal_of(request):
                    refusals[place] = refusal_of_request([refusal, refusals.get(place, refusal)])
        if if_version is not None:
            requests, key = writes.conditional(if_version), unless_refused(key, refusals.get(0))
            return [await self.store.write_one(request, key) for request in requests]
        if refusals or errors:
            return await write_unrefused(self.store.write_all, writes.requests, key, {**(errors or {}), **refusals})
        return await self.store.write_all(writes.requests, key) if writes.requests else []

    # ------------------------------------------------------------ calls that read items

    async def get(self, owner: Identifier, timestamp: Place, *, id: Identifier = b"") -> Item[V] | None:
        """Return the item with this timestamp and id, None if there is none."""
        timeline, key = arguments.item_address(self._raw, self._buckets, (owner, timestamp, id), self.policy.per_second)
        item = (await self.store.read_item(timeline, key)).items[0]
        return item if self.codec is None else self.codec.decoded(owner, item)

    async def get_many(self, keys: Iterable[AddressLike]) -> list[Item[V] | None]:
        """Return the item, or None, for each of at most 10,000 `keys`, in their order.

        A key is `(owner, timestamp)` or `(owner, timestamp, id)`. If some can't be read, `Unavailable` or
        `Corrupt` is raised with the item or error of each key in `results`.
        """
        return await (self._items(keys) if self.codec is None else self.codec.read_items(keys, self._items))

    async def _items(self, keys: Iterable[AddressLike]) -> list[Item[Any] | None]:
        queries = arguments.item_queries(self._raw, self._buckets, keys, self.policy.per_second)
        return (await self.store.read_all_items(queries)).items if queries else []

    async def timeline(
        self,
        owner: Identifier,
        *,
        limit: int = 20,
        since: Bound | None = None,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> Page[V]:
        """Return the newest items of a timeline, newest first, across all tiers.

        `since`, `before`: only items from one bound on, and older than the other, so that days and months add up. A
        bound is a time, a page token, or an item (an `Item`, `Appended`, `FeedItem`, the `Change` of an item, or
        `(timestamp, id)`). `after`: only items newer than a bound. A time excludes all items of that instant, so pass
        the item itself to continue right after it; a bare date counts as `since`. `oldest_first`: return the oldest
        items of the span instead, oldest first. `limit`: 1 to 10,000 items.

        A page stops at its `limit`, so read a whole span with `iterate`. For the next page, pass the page's `next` as
        `before`, or as `after` with `oldest_first`. A page token never expires. The cost depends on the items returned,
        not on the length of the timeline.
        """
        (low, bound), limit = span_to_read(self._unit, since, after, before), arguments.checked_limit(limit)
        timeline = arguments.timeline_of(self._raw, owner, self._buckets)
        if since is not None or after is not None or oldest_first:
            span = TimelineSpan(timeline, low, bound, bool(oldest_first))
            page = await self.store.read_span(span, limit)
            if oldest_first and page.next is not None:
                page = page._replace(next=forward_token(page.next))
            return page if self.codec is None else self.codec.decoded(owner, page)
        page = await self.store.read_page(timeline, bound, limit)
        while page.next is not None and len(page.items) < limit:
            # Large items arrive a few at a time. As long as the version is the same, they form one page.
            if sum([len(item.value) for item in page.items]) >= _PAGE_BYTES:
                break
            older = await self.store.read_page(timeline, decode_token(page.next), limit - len(page.items))
            if older.version != page.version:
                break
            if page.items and not older.items and older.next is None:
                break  # expiry makes no new version: only an older item shows that the newer ones are still there
            page = Page(page.items + older.items, page.version, older.next)
        return page if self.codec is None else self.codec.decoded(owner, page)

    async def count(
        self,
        owner: Identifier,
        *,
        since: Bound | None = None,
        before: Bound | None = None,
        after: Bound | None = None,
        limit: int | None = None,
    ) -> int:
        """Return the number of items in a timeline, or in the span of `since`, `before` and `after` (see `timeline`).

        `limit`: stop at that number; 100 is enough to show "99+".

        Unless the nodes have the items in memory, they scan them, so the cost grows with the result. More than
        10,000 items, or a few MB, are counted in steps, so items that are written meanwhile may or may not count.
        """
        timeline = arguments.timeline_of(self._raw, owner, self._buckets)
        span = TimelineSpan(timeline, *span_to_read(self._unit, since, after, before))
        return await self.store.count_span(span, arguments.checked_count_limit(limit))

    async def aggregate(
        self,
        owners: OwnersLike,
        *,
        every: Every = None,
        zone: str | ZoneInfo | None = None,
        since: Bound | None = None,
        before: Bound | None = None,
        after: Bound | None = None,
        fields: Iterable[str] = (),
    ) -> Periods:
        """Count the items of `owners` (one, or up to 10,000) by period, and sum their `fields`, across all tiers.

            table.aggregate("meter-7", every="day", zone="Europe/Berlin", fields=["kwh"]).to_pandas()

        `every`: "day" or "month" of the calendar in a `zone` (UTC by default). Or a duration, counted from 1970 in UTC:
        a `timedelta`, text such as "15m" or "1h", or an integer in the table's unit. None: one period for each owner.
        Periods without items are left out. `since`, `before`, `after`: see `timeline`; a date is a day of the `zone`.

        `fields`: up to 32 keys at the top level of values that are JSON objects; a dot is part of a name. Without any,
        values are not looked at. A field may hold integers, floats, and decimal text such as "12.50". A sum is exact
        unless its period has a float. A missing or null field is left out. Anything else raises `BadValue`, or is
        counted in `bad` if the table was opened with `bad_values="return"`.

        Each owner is read as by `count`. A result has at most 100,000 periods, divided by the number of fields
        (`TooLarge` beyond). With both bounds that is checked first, and periods without items count too.
        """
        unit, has_times = self._unit, self.policy.has_times
        named = owners_by_timeline(self._raw, self._buckets, owners)
        span = span_in_zone(unit, zone, since, after, before)
        counts_bad = self.codec is not None and self.codec.bad_values == "return"
        query = checked_query(unit, has_times, named, span, every, zone, fields, counts_bad=counts_bad)
        periods = await self.store.read_periods(query)
        return Periods(periods, query.fields, unit.per_second if has_times else 0, query.zone)

    async def timelines(
        self,
        owners: Iterable[Identifier],
        *,
        limit: int = 20,
        since: Bound | Iterable[Bound | None] | None = None,
        before: Bound | Iterable[Bound | None] | None = None,
    ) -> list[Page[V]]:
        """Return the newest page of each of at most 10,000 `owners`, in their order.

        `limit`: items per page. `since`, `before`: as for `timeline`; one bound for all, or a list with one for each
        owner (None: no bound). Each page is consistent in itself; two pages may be from different instants. If some
        can't be read, `Unavailable` or `Corrupt` is raised with the page or error of each owner in `results`.
        """
        read = partial(self._pages, limit, since, before)
        return await (read(owners) if self.codec is None else self.codec.read_pages(owners, read))

    async def _pages(self, limit: int, since: Any, before: Any, owners: Iterable[Identifier]) -> list[Page[Any]]:
        queries = arguments.page_queries(self._raw, self._buckets, owners, arguments.checked_limit(limit))
        if before is not None:
            queries.keys = self._bounds("before", upper_key, before, len(queries))
        if since is not None and any(after := self._bounds("since", lower_key, since, len(queries))):
            return await self.store.read_all_spans(SpanQueries(queries, after))
        if not queries:
            return []
        return to_pages(await self.store.read_all_pages(queries))

    def _bounds(self, name: str, key_of: Callable[[TableUnit, Any], bytes], given: Any, count: int) -> list[bytes]:
        """Return one bound for each of `count` timelines."""
        unit = self._unit
        if is_one_bound(given):
            return [key_of(unit, given)] * count
        bounds = [key_of(unit, bound) for bound in islice(given, count + 1)]
        if len(bounds) != count:
            raise InvalidRequest(f"{name} has another length than owners ({count}): pass one bound for each, or one")
        return bounds

    @overload
    async def feed(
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
    async def feed(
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
    async def feed(
        self,
        owners: Iterable[Identifier],
        *,
        limit: int = ...,
        since: Bound | None = ...,
        before: Bound | None = ...,
        after: Bound | None = ...,
        partial: bool,
    ) -> Feed[V] | PartialFeed[V]: ...
    async def feed(
        self,
        owners: Iterable[Identifier],
        *,
        limit: int = 20,
        since: Bound | None = None,
        before: Bound | None = None,
        after: Bound | None = None,
        partial: bool = False,
    ) -> Feed[V] | PartialFeed[V]:
        """Return the newest items of at most 10,000 `owners`, merged into one list, newest first, across all tiers.

        `since`, `before`, `after`: as for `timeline`. A `FeedItem` or `next` is an exact position, even among other
        owners' items with the same timestamp and id. For the next page, pass `next` as `before`, with the same lower
        bound. A token never expires, and works with a different list of owners too. `limit`: 1 to 10,000 items.

        Two timelines may be read at different instants. Polling with `after` misses items: use `watch` to follow a
        feed. Items of one instant come in a fixed order of their owners.

        `partial`: don't raise `Unavailable` for owners that can't be read at present, but return a `PartialFeed`.
        """
        if not isinstance(partial, bool):
            raise InvalidRequest(f"partial={partial!r:.80}: pass True or False")
        (end, position), limit = feed_span(self._unit, since, after, before), arguments.checked_limit(limit)
        if not isinstance(owners, (*TEXT_OR_BYTES, list, tuple)) and isinstance(owners, Iterable):
            owners = list(islice(owners, MAX_BATCH_ITEMS + 1))
        timelines = arguments.page_queries(self._raw, self._buckets, owners, limit).timelines
        if not timelines or b"" < position.key < end.key:
            return PartialFeed([], None, []) if partial else Feed([], None)
        names: list[Any] = list(owners)
        if len(set(timelines)) < len(timelines):  # an owner is listed twice
            first = dict(zip(reversed(timelines), reversed(names), strict=True))
            timelines = list(dict.fromkeys(timelines))
            names = [first[timeline] for timeline in timelines]
        query = FeedQuery(timelines, position, limit, end, partial)
        merged = await self.store.read_feed(query)
        feed: Feed[Any] = to_feed(merged, query, names)
        if self.codec is not None:
            feed = feed._replace(items=[self.codec.decode(item.owner, item) for item in feed.items])
        return PartialFeed(*feed, [names[index] for index in merged.missing]) if partial else feed

    async def iterate(
        self,
        owner: Identifier,
        *,
        limit_per_page: int = 1_000,
        since: Bound | None = None,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> AsyncIterator[Item[V]]:
        """Iterate over all items of a timeline, reading `limit_per_page` at a time. Under asyncio use `async for`.

        `since`, `before`, `after`, `oldest_first`: see `timeline`. Each page is read at its own instant: items that are
        written into the part already passed are not returned.
        """
        while True:
            page = await (self.plain or self).timeline(
                owner, limit=limit_per_page, since=since, before=before, after=after, oldest_first=oldest_first
            )
            for item in page.items if self.codec is None else self.codec.decode_all(owner, page.items):
                yield item
            if page.next is None:
                return
            before, after = (before, page.next) if oldest_first else (page.next, after)

    # ------------------------------------------------------------ calls that watch for changes

    def watch(
        self,
        owners: OwnersLike,
        *,
        after: After = None,
        timeout_s: float | None = None,
        restart_limit: int | None = None,
    ) -> BaseWatch[V]:
        """Return an iterator over the changes of one timeline, or of many (at most 10,000), as they are written.

            with table.watch("alice") as changes:  # under asyncio: `async with` and `async for`
                for change in changes:
                    print(change.version, change.kind, change.value)

        `owners`: one owner, or many. Each change comes once, and those of a timeline come in order (see `Change`).
        Expiry and the move to the cold tier are not changes, and expired items are left out. Writes that were merged
        into one version come together; a key that several of them wrote has its last value.

        `after`: the mark or version that you already have: you first get what came after it, then new writes. For many
        timelines pass a mapping from owner to either; an owner that it lacks begins at 0. None: only what is written
        after the watch has started. A synchronous watch starts at once, an asynchronous one with `async with` or else
        with its first step.

        To resume later, save `changes.marks`, or `table.mark(change.version)` once you have processed a change with
        `is_last`, and pass it as `after`. A watch that is more than a few hundred versions behind gets the newer items,
        in order. But if some may have been deleted or replaced, or the timeline does not have the version `after`, it
        gets a change of the kind "restart", and then all items, newest first.

        `restart_limit`: a restart has only that many of the timeline's newest items, or none for 0; `timeline` reads
        the older ones. Later changes all come, also those of older items. A restart also takes the place of the newer
        items if these are of more versions than that. None: no limit.

        `timeout_s`: a step raises `TimeoutError` if no change comes within that many seconds. None: it waits forever.

        The iterator waits through outages of the cluster. Any thread may close it. If a step raises `TimeoutError` or
        `Unavailable`, or is cancelled or interrupted by Ctrl-C, you can continue without losing a change.
        """
        timelines = watched_timelines(self._raw, self._buckets, owners)
        starts = starts_of(self._raw, self._buckets, timelines, after)
        limit = arguments.checked_restart_limit(restart_limit)
        watch = self.store.open_watch(self.name, timelines, starts, checked_timeout(timeout_s), restart_limit=limit)
        watch.decode = None if self.codec is None else self.codec.decode
        return watch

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
    ) -> AsyncConsumer[V]:
        """Join a group of workers that share all changes of the table, and return an iterator over this one's `Work`.

            for work in table.consume("indexer"):  # under asyncio: `async for`, and `async with`
                with work:
                    index(work.owner, work.changes)

        Each change is handed out at least once, in the order of its timeline, if the group is less than half of
        `erase_within` behind. A failing or slow owner holds up only itself.

        `group`: its name in this table, 1 to 64 of A-Z a-z 0-9 and `_.-`. `start`: where it begins if it is new: with
        "all" that is there, or "now", which first reads the version of every owner. A synchronous consumer joins at
        once, an asynchronous one with `async with` or else with its first step.

        `concurrency`: for how many owners you may have work at a time, up to 1,000. With 1, work counts as failed if
        you ask for the next before it is done. With more, a step waits until there is room. `max_changes`: of one piece
        of work.

        `takeover_s`: within this time the others take over if this worker dies. `timeout_s`: a step raises
        `TimeoutError` if no work comes within that many seconds, and you can take the next step. None: no limit.

        `drain`: the iterator ends, and the worker leaves, once the store has confirmed that nothing waits, except with
        other workers that are alive. After `timeout_s` a step then raises `Unavailable` if it could not ask, and
        `TimeoutError` if work is left that is paused after a failure, or is with a worker that may be dead.

        The iterator waits through outages. It raises `InvalidRequest` if the group was removed or its table dropped.
        """
        options = checked_options(group, start, concurrency, takeover_s, timeout_s, max_changes, drain)
        return AsyncConsumer(partial(self._create_worker, options), None if self.codec is None else self.codec.decode)

    async def _create_worker(self, options: Options) -> Worker:
        return Worker(self.store, self.name, options)

    def mark(self, version: int) -> str:
        """Return a mark for `watch(after=...)` or `if_version`: a `version` together with this cluster's id, as text.

        In any other cluster, a watch from this mark begins with a "restart". `if_version` ignores the cluster's id.
        """
        return mark_of(version, self.store.cluster_id)

    # ------------------------------------------------------------ calls that list owners

    async def owners(self, *, prefix: str | bytes = "", after: str | None = None, limit: int = 1_000) -> OwnersPage:
        """Return a page of the owners that have items, each with its newest timestamp and its number of items.

        `prefix`: only owners that begin with it; if it is `bytes`, so are the owners in the result. `after`: the `next`
        of the previous page. `limit`: 1 to 10,000 owners. See `OwnersPage` for short pages.

        The order is fixed, but not alphabetical. An owner that has items from the first page to the last appears
        exactly once; one that gets its first item meanwhile may be missing. The figures of each owner are from one
        instant during the call. Up to about 1,000 items are counted: see `OwnerFacts.exact`.

        An owner whose newest item may be in the cold tier costs one read. With a `prefix`, or in a table with few
        owners, the call scans all buckets, which can take seconds.
        """
        start, as_bytes = prefix_bytes(prefix), isinstance(prefix, bytes)
        page = await self.store.list_owners(self._raw, start, after, arguments.checked_limit(limit))
        return page if as_bytes else OwnersPage(list(map(with_text_owner, page.owners)), page.next)

    async def changes(self, cursor: str | None = None, *, wait_s: float = 0.0) -> ChangesPage:
        """Return a page of the owners whose timelines have changed since `cursor`, each with a version.

        `cursor`: that of the previous page. None begins with a restart, which names all owners (see `ChangesPage`).
        `wait_s`: if nothing has changed, wait up to that many seconds for a change. `consume` keeps the cursor for you.

        Every write and deletion is listed at least once, in no order; expiry by `retention` is no change. A read after
        the call sees that version, or a later one. A page without `more` completes all that was acknowledged before
        the call; but while buckets move, some changes come only with the restart that follows the move.

        A cursor lasts for `storage.journal_keep_for` (7 days), unless the changes of all tables exceed
        `storage.journal_mb` sooner; then comes a restart. So keep the cursor of an empty page, too.
        """
        return with_text_owners(await self.store.list_changes(self._raw, cursor, checked_wait(wait_s)))

    # ------------------------------------------------------------ calls that need a connection through Ray

    async def dataset(self, *, text: bool = False, times: bool = False) -> ds.Dataset:
        """Return all items of the table as a `pyarrow.dataset.Dataset`, for pyarrow, DuckDB, Polars and pandas.

        It is no snapshot: each scan reads the table anew, and returns every item of all tiers once, in no order. It
        sees every write and deletion that was acknowledged before the scan began, and may see later ones. A timeline is
        read as of one instant, unless it has over 2 MiB in the storage tier or the sink replaces its files meanwhile.

        Filters on `timestamp`, `written` and up to 1,000 values of `owner` skip the other items. `to_batches` holds
        some MB at a time; a `scanner`, as DuckDB uses it, reads up to 1 GiB ahead of a slow reader. `join` and
        `sort_by` first copy the items to a temporary file.

        Columns, `text`, `times` and asyncio: see `cold_dataset`. Values are the stored bytes.
        """
        self.store.require_direct("dataset")
        await asyncio.to_thread(_import_datasets)
        return dataset_of_table(self, partial(run_from_thread, asyncio.get_running_loop()), text=text, times=times)

    async def ray_dataset(self, *, text: bool = False, times: bool = False, parallelism: int = -1) -> Any:
        """Return the items of `dataset` as a `ray.data.Dataset`. Each execution reads the table anew.

        `filter(expr=...)` skips items as the filters of `dataset` do. A task that Ray repeats gets the same rows
        again: an actor keeps the latest 4 GiB of them in a temporary file on this machine. If a task needs older rows
        and these have changed, the execution fails.

        `text`, `times`, `parallelism`: see `cold_ray_dataset`.
        """
        self.store.require_direct("ray_dataset")
        await asyncio.to_thread(_import_datasets)
        from ...access.datasets.dataset import DatasetColumns
        from ...access.datasets.table_data import WholeTable

        shape = DatasetColumns(access_to(self).policy, text=text, times=times)
        return await self.store.ray_dataset(WholeTable(self.name, self._buckets, shape), parallelism)

    async def cold_dataset(self, *, text: bool = False, times: bool = False) -> ds.Dataset:
        """Return the cold tier's rows as a `pyarrow.dataset.Dataset` that pyarrow, DuckDB and Polars read in place.

        It has only the rows that had sunk by some instant after this call, each timeline as of one instant, without
        those replaced, deleted or expired by then. Blocks are read on demand; a filter on `timestamp` or
        `written` skips blocks where possible.

        The columns are `owner`, `timestamp`, `id`, `value`, `version` and `written`. `text`: `owner` is a string, not
        binary. `times`: `timestamp` and `written` are timestamps in UTC instead of int64.

        A dataset is a fixed snapshot. Reading files that the sink replaced over `sink.orphan_grace` ago raises
        `Unavailable`: create the dataset again. It is read in threads, through this store's event loop, so under
        asyncio use `await asyncio.to_thread(dataset.to_table)`.
        """
        self.store.require_direct("cold_dataset")
        await asyncio.to_thread(_import_datasets)
        from ...access.datasets.table_data import dataset_of

        run = partial(run_from_thread, asyncio.get_running_loop())
        return await dataset_of(access_to(self), text=text, times=times, run=run)

    async def cold_ray_dataset(self, *, text: bool = False, times: bool = False, parallelism: int = -1) -> Any:
        """Return the rows of `cold_dataset` as a `ray.data.Dataset`, read by tasks of the Ray cluster.

        Each task reads from the object store, or a copy on its own machine if there is one. `text`, `times`: see
        `cold_dataset`. `parallelism`: number of read tasks, -1 for Ray's choice.
        """
        self.store.require_direct("cold_ray_dataset")
        await asyncio.to_thread(_import_datasets)
        from ...access.datasets.table_data import live_data_of

        return await self.store.ray_dataset(await live_data_of(access_to(self), text=text, times=times), parallelism)

    async def explain(
        self, owner: Identifier, timestamp: Time | None = None, *, id: Identifier | None = None
    ) -> Explanation:
        """Explain where a timeline is stored: replicas and versions, windows in the storage tier, cold links.

        With a `timestamp` it also explains each item of that instant, or with an `id` only that item. It does what
        `timetier explain` does, and is too slow for programs. Raises InvalidRequest for an owner that was never
        written.
        """
        self.store.require_direct("explain")
        await asyncio.to_thread(_import_explain)
        from .explaining import explain

        owner = owner_bytes(owner)
        if timestamp is None and id is not None:
            raise InvalidRequest(f"id={id!r} without a timestamp: give both, or neither")
        at = None if timestamp is None else checked_timestamp(timestamp, self.policy.per_second)
        return await explain(self.store, self.name, owner, at, None if id is None else check_id(id))


def unit_of(table: AsyncTable[Any]) -> TableUnit:
    """Return the unit in which the table's next call converts its times."""
    return table._unit


def with_unit(table: AsyncTable[Any], unit: TableUnit) -> AsyncTable[Any]:
    """Return the table of bytes for calls whose times are in one `unit`. Its writes fail once the table has another."""
    fixed = AsyncTable[Any](table.store, table.name, table._raw, table.policy)
    fixed._fixed_unit = unit
    return fixed


def with_limits(table: AsyncTable[Any], limits: TimeLimits) -> AsyncTable[Any]:
    """Return the table of bytes for one `put_many` or `append_many`, which refuses timelines with other times."""
    limited = with_unit(table, table._unit)
    limited._limits = limits
    return limited


def _unless_item_refused(key: IdempotencyKey | None, refusal: Rejected, request: WriteRequest) -> IdempotencyKey | None:
    return unless_refused(key, named_by_key(refusal, request.timeline, request.keys[0]))


def access_to(table: AsyncTable[Any]) -> TableAccess:
    """Return what datasets need of a table."""
    view = table.store.view
    listing = partial(list_timelines, view)
    return TableAccess(table.name, table.policy, view, table.store.transport, listing)


def dataset_of_table(table: AsyncTable[Any], run: Callable[..., Any], *, text: bool, times: bool) -> ds.Dataset:
    """Return the dataset of a whole table. `run`: see `RunOnLoop`."""
    from ...access.datasets.dataset import DatasetColumns
    from ...access.datasets.table_dataset import TableDataset
    from ...access.datasets.whole_table import TableScan

    return TableDataset(TableScan(access_to(table), run, DatasetColumns(table.policy, text=text, times=times)))


# These modules import pyarrow, which is slow and which most clients never need. Calls import them in a thread first, so
# that the event loop keeps running.


def _import_datasets() -> None:
    from ...access.datasets import table_data  # noqa: F401


def _import_explain() -> None:
    from . import explaining  # noqa: F401


def _versions_of(writes: GroupedWrites, outcomes: list[int | TimeTierError]) -> list[int]:
    """Return the version of each item, given the outcome of each request. Raises WriteManyError."""
    if not are_versions(outcomes):
        results = outcomes_of_items(outcomes, writes.places, results_of_items(outcomes, writes.places, writes.keys))
        if not are_versions(results):
            raise WriteManyError.of(results)
        return cast("list[int]", results)
    versions = cast("list[int]", outcomes)
    return versions if len(versions) == len(writes.places) else [versions[place] for place in writes.places]
