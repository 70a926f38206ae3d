"""Operations of one client process on the store, recorded in the history."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from timetier.cluster.access.requests.table_unit import TableUnit
from timetier.cluster.api.client.batches import Batch
from timetier.cluster.api.client.table import with_unit
from timetier.cluster.errors import (
    Expired,
    InvalidRequest,
    ItemExists,
    OutcomeUnknown,
    TimeTierError,
    Unavailable,
    VersionConflict,
    WriteManyError,
)
from timetier.cluster.model.keys import (
    MIN_TIMESTAMP,
    decode_token,
    item_key,
    split_item_key,
    timeline_key,
    timestamp_floor,
)
from timetier.cluster.model.messages import DELETE, ERASE, PUT, WIPE
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.model.timelines.fences import NO_ITEM_KEY

from ..checks.clocks import IN_FORMER_UNIT
from ..checks.expiry import EXPIRED_WRITE
from ..checks.independence import check_error
from ..checks.refusals import BARE_DELETION, MISSED_DELETION
from ..histories.history import (
    FAR_AHEAD,
    Arguments,
    Conflict,
    Count,
    Counted,
    Done,
    Get,
    Item,
    Key,
    Mutation,
    Operation,
    Page,
    ReadPage,
    Recorder,
    Refused,
    Result,
    Seen,
    Unknown,
    Write,
    append,
    delete,
    erase,
    key_after,
    key_of,
    put,
    text_of,
    wipe,
)
from ..plan import BUCKETS, TABLE, PlannedOperation
from ..world import World

_CLOCKS_DIFFER_S = 0.1
LOWEST: Key = (MIN_TIMESTAMP, "")


class Session:
    """One client's connection: executes planned operations and records the results."""

    def __init__(self, world: World, history: Recorder, name: str) -> None:
        self.refused = 0
        self._world = world
        self._history = history
        self._name = name
        self._versions: dict[str, list[int]] = {}  # versions that this client has seen, by owner
        self._horizons: dict[int, int] = {}  # by the number of a write: the one that all replicas had at its call
        self._oldest = 0  # timestamp of the present operation
        self._table: Any = None

    def open(self, store: Any) -> None:
        """Use this connection."""
        self._table = store.table(TABLE)

    async def do(self, planned: PlannedOperation) -> None:
        """Execute one operation."""
        self._world.trace.note(self._name, f"begins operation {planned.number}: {planned.kind} {planned.owners}")
        self._oldest = min([at for part in (planned, *planned.parts) for at, _ in part.keys], default=0)
        if self._world.plan.shape.former_units and planned.kind == "put" and planned.number % 3 == 0:
            await asyncio.gather(self._put_in_former_unit(planned.owners[0]), _DOES[planned.kind](self, planned))
        else:
            await _DOES[planned.kind](self, planned)

    # ------------------------------------------------------------ writes

    async def _put(self, planned: PlannedOperation) -> None:
        (owner, *_), ((timestamp, item_id), *_), (value, *_) = planned.owners, planned.keys, planned.values
        condition = self._condition(owner, planned.condition)
        await self._write(
            planned.kind,
            owner,
            (put(timestamp, value, item_id),),
            condition,
            lambda: self._table.put(owner, timestamp, value, id=item_id, if_version=condition),
        )

    async def _put_in_former_unit(self, owner: str) -> None:
        """It is not in the history, so the checks find any effect."""
        with contextlib.suppress(TimeTierError):
            await with_unit(self._table, TableUnit(TABLE, 1_000)).put(owner, 0, IN_FORMER_UNIT)

    async def _delete(self, planned: PlannedOperation) -> None:
        (owner, *_), ((timestamp, item_id), *_) = planned.owners, planned.keys
        condition = self._condition(owner, planned.condition)
        await self._write(
            planned.kind,
            owner,
            (delete(timestamp, item_id),),
            condition,
            lambda: self._table.delete(owner, timestamp, id=item_id, if_version=condition),
        )

    async def _delete_bare(self, planned: PlannedOperation) -> None:
        (owner, *_), ((timestamp, _), *_) = planned.owners, planned.keys
        await self._write(
            BARE_DELETION, owner, (delete(timestamp),), None, lambda: self._table.delete(owner, timestamp)
        )

    async def _wipe(self, planned: PlannedOperation) -> None:
        owner = planned.owners[0]
        condition = self._condition(owner, planned.condition)
        await self._write(
            planned.kind,
            owner,
            (wipe(),),
            condition,
            lambda: self._table.delete_timeline(owner, if_version=condition),
        )

    async def _erase(self, planned: PlannedOperation) -> None:
        """Delete a span."""
        owner, condition = planned.owners[0], self._condition(planned.owners[0], planned.condition)
        before = planned.keys[0][0] if planned.keys else None
        low, high = _bounds(planned)
        await self._write(
            planned.kind,
            owner,
            (erase(low or LOWEST, high),),
            condition,
            lambda: self._table.delete_range(
                owner, after=planned.after, before=before, if_version=condition, keep_last=planned.keep_last or None
            ),
            planned.keep_last,
        )

    async def _apply(self, planned: PlannedOperation) -> None:
        owner, batch, mutations = planned.owners[0], Batch(), []
        for part in planned.parts:
            time, item_id = part.keys[0] if part.keys else (None, b"")
            if part.kind == "append":
                batch.append(part.values[0], timestamp=time)
                mutations.append(append(part.values[0]))
            elif part.kind == "erase":
                low, high = _bounds(part)
                if low != high:  # else it would be refused
                    batch.delete_range(after=part.after, before=time)
                    mutations.append(erase(low or LOWEST, high))
            elif time is None:
                batch.clear()
                mutations.append(wipe())
            elif part.kind == "put":
                batch.put(time, part.values[0], id=item_id)
                mutations.append(put(time, part.values[0], item_id))
            else:
                batch.delete(time, id=item_id)
                mutations.append(delete(time, item_id))
        if not mutations:
            return
        condition = self._condition(owner, planned.condition)
        operation = self._called(owner, planned.kind, Write(tuple(mutations), condition))
        try:
            version, appended = await self._table.apply(owner, batch, if_version=condition)
        except TimeTierError as error:
            self._wrote(operation, owner, (), error)
            return
        keys = iter([key_of(one.timestamp, one.id) for one in appended])
        placed = tuple(append(one.value, next(keys)) if one.action == "append" else one for one in mutations)
        operation.arguments = Write(placed, condition)
        self._wrote(operation, owner, placed[-1:], version)  # the others may have been replaced within the entry

    async def _put_new(self, planned: PlannedOperation) -> None:
        (owner, *_), ((timestamp, item_id), *_), (value, *_) = planned.owners, planned.keys, planned.values
        mutations, key = (put(timestamp, value, item_id),), key_of(timestamp, item_id)
        operation = self._called(owner, planned.kind, Write(mutations, if_exists=False))
        try:
            outcome = await self._by_item(owner, self._table.put(owner, timestamp, value, id=item_id, if_absent=True))
        except ItemExists:
            operation.arguments = Count(key, key_after(key))
            self._returned(operation, Counted(1))
            return
        except TimeTierError as error:
            outcome = error
        self._wrote(operation, owner, mutations, outcome)

    async def _pop(self, planned: PlannedOperation) -> None:
        (owner, *_), ((timestamp, item_id), *_) = planned.owners, planned.keys
        mutations = (delete(timestamp, item_id),)
        operation = self._called(owner, planned.kind, Write(mutations, if_exists=True))
        try:
            item = await self._by_item(owner, self._table.pop(owner, timestamp, id=item_id))
        except TimeTierError as error:
            self._wrote(operation, owner, (), error)
            return
        if item is None:
            operation.arguments = Get(key_of(timestamp, item_id))
        else:
            operation.arguments = Write(mutations, if_exists=True, replaced=text_of(item.value))
        self._returned(operation, Item(None) if item is None else Done())

    async def _by_item(self, owner: str, call: Coroutine[Any, Any, Any]) -> Any:
        """Await a pop or a put of a new item. With a key, one that finds nothing to do takes a version besides."""
        if not (self._world.plan.shape.has_keys and self._table.uses_keys):
            return await call
        nothing = self._called(owner, "no change", Write((delete(*split_item_key(NO_ITEM_KEY)),)))
        try:
            answer = await call
        except TimeTierError as error:
            self._returned(nothing, Done() if isinstance(error, ItemExists) else Unknown())
            raise
        self._returned(nothing, Done() if answer is None else Refused())
        return answer

    async def _write(
        self,
        kind: str,
        owner: str,
        mutations: tuple[Mutation, ...],
        condition: int | None,
        call: Callable[[], Coroutine[Any, Any, int]],
        keep_last: int = 0,
    ) -> None:
        operation = self._called(owner, kind, Write(mutations, condition, keep_last))
        try:
            outcome: int | TimeTierError = await call()
        except TimeTierError as error:
            outcome = error
        self._wrote(operation, owner, mutations, outcome)

    async def _put_many(self, planned: PlannedOperation) -> None:
        mutations: dict[str, list[Mutation]] = {}
        items = []
        for owner, (timestamp, item_id), value in zip(planned.owners, planned.keys, planned.values, strict=True):
            mutations.setdefault(owner, []).append(put(timestamp, value, item_id))
            items.append((owner, timestamp, value, item_id))
        operations = {o: self._called(o, planned.kind, Write(tuple(its))) for o, its in mutations.items()}
        outcomes: Sequence[int | TimeTierError]
        try:
            outcomes = await self._table.put_many(items)
        except WriteManyError as error:
            outcomes = error.results
        except TimeTierError as error:
            outcomes = [error] * len(items)
        by_owner = dict(zip(planned.owners, outcomes, strict=True))
        for owner, operation in operations.items():
            self._wrote(operation, owner, tuple(mutations[owner]), by_owner[owner])

    async def _append(self, planned: PlannedOperation) -> None:
        owner, value = planned.owners[0], planned.values[0]
        condition = self._condition(owner, planned.condition)
        time = planned.keys[0][0] if planned.keys else None
        operation = self._called(owner, planned.kind, Write((append(value),), condition, planned.keep_last))
        outcome: Any
        try:
            outcome = await self._table.append(
                owner, value, timestamp=time, if_version=condition, keep_last=planned.keep_last or None
            )
        except TimeTierError as error:
            outcome = error
        self._appended(operation, owner, [time], [outcome])

    async def _append_many(self, planned: PlannedOperation) -> None:
        """Append items to one timeline or to several."""
        condition = self._condition(planned.owners[0], planned.condition)
        times: list[int | None] = [key[0] for key in planned.keys]
        times = times or [None] * len(planned.values)
        places: dict[str, list[int]] = {}
        for place, owner in enumerate(planned.owners):
            places.setdefault(owner, []).append(place)
        operations = {
            owner: self._called(
                owner,
                planned.kind,
                Write(tuple(append(planned.values[at]) for at in its), condition, planned.keep_last),
            )
            for owner, its in places.items()
        }
        outcomes: Sequence[Any]
        try:
            outcomes = await self._table.append_many(
                list(zip(planned.owners, planned.values, times, strict=True)),
                if_version=condition,
                keep_last=planned.keep_last or None,
            )
        except WriteManyError as error:
            outcomes = error.results
        except TimeTierError as error:
            outcomes = [error] * len(times)
        for owner, its in places.items():
            self._appended(operations[owner], owner, [times[at] for at in its], [outcomes[at] for at in its])

    def _appended(self, operation: Operation, owner: str, times: Sequence[int | None], outcomes: Sequence[Any]) -> None:
        """Record the keys that the items of one request got, or the error."""
        assert isinstance(operation.arguments, Write)
        for outcome in outcomes:
            if isinstance(outcome, TimeTierError):
                self._wrote(operation, owner, (), outcome)
                return
        keys = [key_of(outcome.timestamp, outcome.id) for outcome in outcomes]
        mutations = tuple(append(m.value, key) for m, key in zip(operation.arguments.mutations, keys, strict=True))
        operation.arguments = Write(mutations, operation.arguments.if_version, operation.arguments.keep_last)
        self._check_places(owner, outcomes[0].version, times, keys)
        self._wrote(operation, owner, mutations, outcomes[0].version)

    def _check_places(self, owner: str, version: int, times: Sequence[int | None], keys: Sequence[Key]) -> None:
        """Check that items are at the time that was asked for, or behind all that are neither sunk nor far ahead."""
        timeline = _timeline(owner)
        history = self._world.checks.truth.of(timeline)
        before = history.items(version - 1) if version <= history.version else {}
        expired = timestamp_floor(self._world.checks.expiry.horizon_of(timeline))
        hot = (key for key, row in before.items() if not self._world.checks.has_sunk(timeline, key, row.version))
        newest = max((key for key in hot if expired <= key < timestamp_floor(FAR_AHEAD)), default=b"")
        for time, key in zip(times, keys, strict=True):
            is_right = item_key(key[0], key[1].encode("latin-1")) > newest if time is None else key[0] == time
            if time is None and key[0] >= FAR_AHEAD:
                self._world.report("a mistyped time dates no append", f"{self._name}: version {version} of {owner}")
            if not is_right:
                told = f"{owner}: version {version} has put {key} with time {time} behind {newest!r}"
                self._world.report("appended items come last", f"{self._name}: {told}")

    def _wrote(
        self, operation: Operation, owner: str, mutations: tuple[Mutation, ...], outcome: int | TimeTierError
    ) -> None:
        result: Result
        if isinstance(outcome, int):
            result = Done(outcome)
            self._saw(owner, outcome)
            assert isinstance(operation.arguments, Write)
            times = [one.key[0] for one in operation.arguments.mutations if one.key and one.action in ("put", "append")]
            self._world.checks.expiry.acknowledged(_timeline(owner), times, self._horizons[operation.number])
            if operation.arguments.keep_last:
                mutations = self._written_of(owner, outcome, mutations)
            self._check_durable(owner, outcome, mutations)
        elif isinstance(outcome, VersionConflict):
            result = self._conflict(operation, owner, outcome.version)
        elif isinstance(outcome, OutcomeUnknown):
            operation.kind = EXPIRED_WRITE if "have expired" in outcome.message else operation.kind  # in a retry
            result = Unknown()
        elif isinstance(outcome, Expired) and self._world.clocks.may_have_expired(outcome.expired_before - 1):
            self._world.counters["expired writes"] += 1
            operation.kind = EXPIRED_WRITE
            # With a key, an attempt through the other gateway may have come in time, and still be on its way.
            at_call = outcome.expired_before - (self._world.loop.now - operation.called_at + _CLOCKS_DIFFER_S) * 1e6
            result = Unknown() if self._world.plan.shape.has_keys and self._oldest >= at_call else Refused()
        elif isinstance(outcome, InvalidRequest) and outcome.fields.get("reason") == "no id":
            operation.kind = MISSED_DELETION
            self._world.counters[f"{operation.kind}s"] += 1
            result = Refused()
        elif isinstance(outcome, InvalidRequest) and any(
            one.action == "put" and one.key and self._world.clocks.is_out_of_bounds(one.key[0]) for one in mutations
        ):
            result = Refused()
        else:
            result = self._failed(operation, outcome)
        self._returned(operation, result)

    def _written_of(self, owner: str, version: int, mutations: tuple[Mutation, ...]) -> tuple[Mutation, ...]:
        """Return what the entry of a write with `keep_last` must have: its items, or deletions of them."""
        entry = self._world.checks.truth.of(_timeline(owner)).entries.get(version)
        values = () if entry is None else tuple(map(text_of, entry.values))
        appends = [mutation for mutation in mutations if mutation.action == "append"]
        return tuple(one if one.value in values else Mutation("delete", one.key) for one in appends)

    def _check_durable(self, owner: str, version: int, mutations: tuple[Mutation, ...]) -> None:
        timeline = _timeline(owner)
        last = {mutation.key: mutation for mutation in mutations}
        for mutation in last.values():
            kind = {"put": PUT, "append": PUT, "delete": DELETE, "wipe": WIPE, "erase": ERASE}[mutation.action]
            key = b""
            if mutation.action == "erase" and mutation.key is not None:
                low = b"" if mutation.key == LOWEST else timestamp_floor(mutation.key[0])
                key = span_key(low, b"" if mutation.end is None else timestamp_floor(mutation.end[0]))
            elif mutation.key is not None:
                key = item_key(mutation.key[0], mutation.key[1].encode("latin-1"))
            value = mutation.value.encode("latin-1")
            self._world.checks.acknowledged(timeline, version, key, kind, value, self._name)

    def _conflict(self, operation: Operation, owner: str, version: int) -> Result:
        """Check the version reported with a conflict.

        It is one that the timeline has reached, but not always the current one: a replica that lags can determine that
        a condition is older still.
        """
        assert isinstance(operation.arguments, Write)
        timeline = _timeline(owner)
        reached = max(self._world.checks.truth.of(timeline).entries, default=0)
        if version == operation.arguments.if_version or version > reached:
            told = f"if_version={operation.arguments.if_version} conflicts with {version}; chosen is {reached}"
            self._world.report("errors say what happened", f"{self._name}: {owner}: {told}")
        self._saw(owner, version)
        return Conflict()

    def _condition(self, owner: str, condition: str) -> int | None:
        seen = self._versions.get(owner, [0])
        if not condition:
            return None
        return seen[-1] if condition == "seen" else seen[0]

    # ------------------------------------------------------------ reads

    async def _get(self, planned: PlannedOperation) -> None:
        (owner, *_), ((timestamp, item_id), *_) = planned.owners, planned.keys
        operation = self._called(owner, planned.kind, Get(key_of(timestamp, item_id)))
        try:
            found = await self._table.get(owner, timestamp, id=item_id)
        except TimeTierError as error:
            self._returned(operation, self._failed(operation, error))
            return
        self._returned(operation, Item(_seen(found) if found is not None else None))

    async def _get_many(self, planned: PlannedOperation) -> None:
        asked = list(zip(planned.owners, planned.keys, strict=True))
        operations = [self._called(owner, planned.kind, Get(key_of(*key))) for owner, key in asked]
        try:
            found = await self._table.get_many([(owner, *key) for owner, key in asked])
        except TimeTierError as error:
            found = error.fields.get("results") or [error] * len(operations)
        for operation, item in zip(operations, found, strict=True):
            if isinstance(item, TimeTierError):
                self._returned(operation, self._failed(operation, item))
            else:
                self._returned(operation, Item(_seen(item) if item is not None else None))

    async def _page(self, planned: PlannedOperation) -> None:
        before = planned.keys[0][0] if planned.keys else None
        await self._read_page(planned, before)

    async def _walk(self, planned: PlannedOperation) -> None:
        token: str | int | None = None
        for _ in range(planned.pages):
            token = await self._read_page(planned, token)
            if token is None:
                return

    async def _read_page(self, planned: PlannedOperation, before: str | int | None) -> str | None:
        owner = planned.owners[0]
        bound = None
        if isinstance(before, str):
            bound = key_of(*split_item_key(decode_token(before)))
        elif before is not None:
            bound = key_of(before)
        operation = self._called(owner, planned.kind, ReadPage(bound, planned.limit))
        try:
            page = await self._table.timeline(owner, limit=planned.limit, before=before)
        except TimeTierError as error:
            self._returned(operation, self._failed(operation, error))
            return None
        self._saw(owner, page.version)
        items = tuple(_seen(item) for item in page.items)
        self._returned(operation, Page(items, page.next is not None, page.version))
        next_token: str | None = page.next
        return next_token

    async def _feed(self, planned: PlannedOperation) -> None:
        """Read pages of a feed. The part of each timeline is an operation of its own."""
        before: str | int | None = planned.keys[0][0] if planned.keys else None
        position = (key_of(before), "") if isinstance(before, int) else None
        options = {"partial": True} if self._world.plan.shape.group_down else {}
        for _ in range(planned.pages):
            operations = {o: self._called(o, planned.kind, ReadPage(None, planned.limit)) for o in planned.owners}
            try:
                feed = await self._table.feed(planned.owners, limit=planned.limit, before=before, **options)
            except TimeTierError as error:
                for operation in operations.values():
                    self._returned(operation, self._failed(operation, error))
                return
            places = [(key_of(item.timestamp, item.id), item.owner) for item in feed.items]
            if sorted(places, key=_feed_order, reverse=True) != places or (feed.next and not places):
                self._world.report("feeds are in order", f"{self._name}: {places}")
            last = places[-1] if feed.next and places else None
            for owner, operation in operations.items():
                items = tuple(_seen(item) for item in feed.items if item.owner == owner)
                if options and owner in feed.missing and not items:
                    self._returned(operation, Refused())
                    continue
                high, low = _bound_in(position, owner), _bound_in(last, owner)
                operation.arguments = ReadPage(high, planned.limit, low)
                self._returned(operation, Page(items, feed.next is not None))
            if feed.next is None:
                return
            before, position = feed.next, last

    async def _span(self, planned: PlannedOperation) -> None:
        """Read pages of a span, from either end."""
        owner, oldest_first = planned.owners[0], planned.oldest_first
        before: str | int | None = planned.keys[0][0] if planned.keys else None
        after: str | int | None = planned.after
        low, high = _bounds(planned)
        for _ in range(planned.pages):
            operation = self._called(owner, planned.kind, ReadPage(high, planned.limit, low))
            try:
                page = await self._table.timeline(
                    owner, limit=planned.limit, before=before, after=after, oldest_first=oldest_first
                )
            except TimeTierError as error:
                self._returned(operation, self._failed(operation, error))
                return
            self._saw(owner, page.version)
            items = [_seen(item) for item in page.items]
            end = key_of(*split_item_key(decode_token(page.next))) if page.next is not None else None
            if end is not None and oldest_first:
                operation.arguments = ReadPage(key_after(end), planned.limit, low)
                low, after = key_after(end), page.next
            elif end is not None:
                operation.arguments = ReadPage(high, planned.limit, end if items else key_after(end))
                high, before = end, page.next
            in_order = tuple(reversed(items) if oldest_first else items)
            version = page.version if low is None or high is None or low < high else None
            self._returned(operation, Page(in_order, end is not None, version))
            if end is None:
                return

    async def _count(self, planned: PlannedOperation) -> None:
        owner = planned.owners[0]
        before = planned.keys[0][0] if planned.keys else None
        operation = self._called(owner, planned.kind, Count(*_bounds(planned)))
        try:
            number = await self._table.count(owner, before=before, after=planned.after)
        except TimeTierError as error:
            self._returned(operation, self._failed(operation, error))
            return
        self._returned(operation, Counted(number))

    # ------------------------------------------------------------ taking down

    def _called(self, owner: str, kind: str, arguments: Arguments) -> Operation:
        operation = self._history.call(self._name, owner, kind, arguments)
        if isinstance(arguments, Write):
            self._horizons[operation.number] = self._world.checks.expiry.applied_horizon(_timeline(owner))
        return operation

    def _returned(self, operation: Operation, result: Result) -> None:
        self._history.returned(operation, result)
        self._world.trace.note(self._name, f"has {operation.kind} of {operation.timeline}: {result}")

    def _failed(self, operation: Operation, error: TimeTierError) -> Result:
        self.refused += 1
        self._world.checks.objects.call_failed(operation, error)
        if self._world.plan.shape.group_down:
            check_error(self._world.plan.shape, error, self._world.report)
        if not isinstance(error, Unavailable):
            self._world.report(
                "errors say what happened",
                f"{self._name}: {operation.kind} of {operation.timeline} raised {type(error).__name__}: {error}",
            )
        return Refused()

    def _saw(self, owner: str, version: int) -> None:
        versions = self._versions.setdefault(owner, [])
        if not versions or version > versions[-1]:
            versions.append(version)
            del versions[:-3]


def _seen(item: Any) -> Seen:
    return Seen(key_of(item.timestamp, item.id), text_of(item.value), item.version)


def _bounds(planned: PlannedOperation) -> tuple[Key | None, Key | None]:
    """Return the range [low, high) of a span."""
    low = None if planned.after is None else key_of(planned.after + 1)
    high = key_of(planned.keys[0][0]) if planned.keys else None
    return (min(low, high) if low is not None and high is not None else low), high


def _feed_order(place: tuple[Key, str]) -> tuple[Key, int, str]:
    """Return what items of a feed sort by; those with the same key sort by owner, the shorter first."""
    key, owner = place
    return key, len(owner), owner


def _bound_in(position: tuple[Key, str] | None, owner: str) -> Key | None:
    """Return the exclusive upper bound of the items of an owner that are below a position in a feed."""
    if position is None:
        return None
    key, last = position
    return key_after(key) if last and (len(owner), owner) < (len(last), last) else key


_DOES: dict[str, Callable[[Session, PlannedOperation], Coroutine[Any, Any, None]]] = {
    "put": Session._put,
    "put_if": Session._put,
    "put_many": Session._put_many,
    "delete": Session._delete,
    "delete_if": Session._delete,
    "wipe": Session._wipe,
    "erase": Session._erase,
    "apply": Session._apply,
    "put_new": Session._put_new,
    "pop": Session._pop,
    "get": Session._get,
    "get_many": Session._get_many,
    "page": Session._page,
    "walk": Session._walk,
    BARE_DELETION: Session._delete_bare,
    "append": Session._append,
    "append_many": Session._append_many,
    "feed": Session._feed,
    "span": Session._span,
    "count": Session._count,
}


def _timeline(owner: str) -> bytes:
    return timeline_key(TABLE.encode(), owner.encode(), BUCKETS)
