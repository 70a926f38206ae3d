"""What all clients of a chaos run do on shared timelines: a mix of writes and reads, each recorded in the history.

Timelines come in generations: while one is young it is written and read a lot (a few *hot* timelines take much of it,
so that writers of different processes meet), later it is read now and then, also where the sink has been. So each
timeline's history stays small enough to be checked, however long the run.

In the *large* timelines half of the values look like heads. So they are stored in parts, and meet readers, other
writers and the collector as large values do, while the history stays small.
"""

from __future__ import annotations

import asyncio
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from random import Random
from typing import Any, cast

from msgspec.structs import replace
from timetier import (
    Appended,
    AsyncTable,
    Batch,
    FeedItem,
    ItemExists,
    Rejected,
    Unavailable,
    VersionConflict,
    WriteManyError,
)
from timetier import Item as StoredItem
from timetier import Page as StoredPage
from timetier.cluster.model.timelines.heads import HEAD_BYTES, MARKER

from ..simulation.histories.history import (
    Arguments,
    Conflict,
    Count,
    Counted,
    Done,
    Get,
    Item,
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
from .follower import Follower
from .outcomes import describe, is_transient
from .settings import SINK_BEFORE, TIMESTAMPS
from .twice import SometimesTwice

GENERATION_S = 12.0
_TIMELINES = {"hot": 2, "mild": 16, "large": 2}  # of a generation
_SHARES = (0.45, 0.35, 0.2)  # of the operations
IDS = (b"", b"x")
PAGE = 15
ALL = 10_000  # items of a page that is a whole timeline
_WATCH_S = 1.0

READ, WRITE = "read", "write"
_WRITES = {
    "put": 12,
    "put_many": 6,
    "put_if": 4,
    "put_new": 2,
    "write": 1,
    "append": 4,
    "append_many": 1,
    "apply": 2,
    "pop": 2,
    "delete": 2,
    "delete_many": 1,
    "delete_range": 1,
    "keep_last": 0.5,
    "wipe": 0.3,
}
_READS = {"get": 16, "get_many": 3, "page": 18, "older": 8, "forward": 6, "pages": 3, "feed": 3, "count": 3}
_LONG_READS = {"watch": 1.5, "owners": 0.2, "dataset": 0.2}  # they wait or scan, so they are left out of the latencies


@dataclass(slots=True)
class Timing:
    """When a call of the client began and ended (monotonic seconds), and how: "ok" or the name of the error.

    `is_conflict`: the answer was `VersionConflict`, which counts as "ok".
    """

    kind: str
    access: str
    called_at: float
    ended_at: float
    outcome: str
    is_conflict: bool = False


class Workload:
    """Operations of one client process on a table. `started_at`: of the run, for all processes (monotonic).

    `unfinished`: the kinds of operation that have not succeeded yet. `wrong`: by kind, an error that no fault explains.
    """

    def __init__(
        self,
        table: AsyncTable,
        recorder: Recorder,
        client: str,
        random: Random,
        started_at: float,
        done: Callable[[Timing], None],
        over_http: bool,
    ) -> None:
        """`done` is called for each call that has ended."""
        self._mix = {**_WRITES, **_READS, **_LONG_READS}
        if over_http:
            del self._mix["dataset"]
        self.unfinished = set(self._mix)
        self.wrong: dict[str, str] = {}
        self._table = cast(AsyncTable, SometimesTwice(table, random, has_gaps))
        self._over_http = over_http
        self._recorder = recorder
        self._client = client
        self._random = random
        self._started_at = started_at
        self._done = done
        self._written = 0
        self._versions: dict[str, int] = {}
        self._followers: dict[str, Follower] = {}

    async def one(self) -> None:
        """Execute one random operation. Rare kinds are preferred until they have succeeded once."""
        weights = [max(weight, 5) if kind in self.unfinished else weight for kind, weight in self._mix.items()]
        (kind,) = self._random.choices(list(self._mix), weights)
        await self._timed(kind, getattr(self, f"_{kind}")())

    async def read_all(self, owners: Sequence[str]) -> None:
        """Read timelines from end to end."""
        for owner in owners:
            await self._timed("page", self._page_of(owner, None, ALL))

    async def _timed(self, kind: str, call: Awaitable[None]) -> None:
        began, outcome, is_conflict = time.monotonic(), "ok", False
        try:
            await call
        except VersionConflict:  # a right answer, which is in the history
            is_conflict = True
        except Exception as error:  # whatever it is: it is reported, and the run goes on
            outcome = type(error).__name__
            if not is_transient(error):
                traceback.print_exc()
                self.wrong.setdefault(kind, describe(error))
        if outcome == "ok" or kind in self.wrong:
            self.unfinished.discard(kind)
        if kind not in _LONG_READS:
            self._done(Timing(kind, WRITE if kind in _WRITES else READ, began, time.monotonic(), outcome, is_conflict))

    # ------------------------------------------------------------ writes

    async def _put(self) -> None:
        owner, (timestamp, item_id), value = self._item()
        with self._recorded("put", (owner, Write((put(timestamp, value, item_id),)))) as (operation,):
            self._wrote(operation, await self._table.put(owner, timestamp, value, id=item_id))

    async def _put_if(self) -> None:
        owner, (timestamp, item_id), value = self._item()
        version = self._versions.get(owner, 0)
        with self._recorded("put_if", (owner, Write((put(timestamp, value, item_id),), version))) as (operation,):
            self._wrote(operation, await self._table.put(owner, timestamp, value, id=item_id, if_version=version))

    async def _put_new(self) -> None:
        owner, (timestamp, item_id), value = self._item(gaps=self._over_http)
        write = Write((put(timestamp, value, item_id),), if_exists=False)
        with self._recorded("put_new", (owner, write)) as (operation,):
            try:
                self._wrote(operation, await self._table.put(owner, timestamp, value, id=item_id, if_absent=True))
            except ItemExists:
                key = key_of(timestamp, item_id)
                operation.arguments = Count(key, key_after(key))
                self._recorder.returned(operation, Counted(1))

    async def _write(self) -> None:
        """Write one row only: several would not be atomic."""
        owner, (timestamp, item_id), value = self._item()
        with self._recorded("write", (owner, Write((put(timestamp, value, item_id),)))) as (operation,):
            rows = await self._table.write([{"owner": owner, "timestamp": timestamp, "id": item_id, "value": value}])
            assert rows == 1, f"write of one row returns {rows}"
            self._recorder.returned(operation, Done())

    async def _append(self) -> None:
        owner = self._owner(appends=True)
        value = self._value(owner)
        # An append is ordered only among the items that have not sunk.
        timestamp = self._random.choice((None, self._random.randrange(SINK_BEFORE, TIMESTAMPS)))
        with self._recorded("append", (owner, Write((append(value),)))) as (operation,):
            place = await self._table.append(owner, value, timestamp=timestamp)
            self._wrote(operation, place.version, [place])

    async def _apply(self) -> None:
        owner, (low, high) = self._owner(appends=True), self._span()
        first, second = self._value(owner), self._value(owner)
        batch = Batch().delete_range(since=low, before=high).put(low, first).delete(high, id=b"").append(second)
        write = Write((erase(key_of(low), key_of(high)), put(low, first), delete(high), append(second)))
        with self._recorded("apply", (owner, write)) as (operation,):
            applied = await self._table.apply(owner, batch)
            self._wrote(operation, applied.version, applied.appended)

    async def _pop(self) -> None:
        owner, (timestamp, item_id) = self._owner(gaps=self._over_http), self._key()
        write = Write((delete(timestamp, item_id),), if_exists=True)
        with self._recorded("pop", (owner, write)) as (operation,):
            item = await self._table.pop(owner, timestamp, id=item_id)
            if item is None:
                operation.arguments = Get(key_of(timestamp, item_id))
            else:
                operation.arguments = replace(write, replaced=text_of(item.value))
            self._recorder.returned(operation, Item(None) if item is None else Done())

    async def _delete(self) -> None:
        owner, (timestamp, item_id) = self._owner(), self._key()
        with self._recorded("delete", (owner, Write((delete(timestamp, item_id),)))) as (operation,):
            self._wrote(operation, await self._table.delete(owner, timestamp, id=item_id))

    async def _delete_range(self) -> None:
        owner, (low, high) = self._owner(), self._span()
        with self._recorded("delete_range", (owner, Write((erase(key_of(low), key_of(high)),)))) as (operation,):
            self._wrote(operation, await self._table.delete_range(owner, after=low - 1, before=high))

    async def _keep_last(self) -> None:
        owner, number = self._owner(appends=False), self._random.randint(3, PAGE)
        with self._recorded("keep_last", (owner, Write((erase(key_of(0), None),), keep_last=number))) as (operation,):
            self._wrote(operation, await self._table.delete_range(owner, keep_last=number))

    async def _wipe(self) -> None:
        owner = self._owner()
        with self._recorded("wipe", (owner, Write((wipe(),)))) as (operation,):
            self._wrote(operation, await self._table.delete_timeline(owner))

    async def _put_many(self) -> None:
        rows = [(owner, timestamp, self._value(owner), item_id) for owner, timestamp, item_id in self._addresses()]
        await self._write_many("put_many", [(row[0], put(*row[1:])) for row in rows], self._table.put_many(rows))

    async def _append_many(self) -> None:
        owners = [self._owner(appends=True) for _ in range(3)]
        rows = [(owner, self._value(owner)) for owner in owners]
        mutations = [(owner, append(value)) for owner, value in rows]
        await self._write_many("append_many", mutations, self._table.append_many(rows))

    async def _delete_many(self) -> None:
        keys = self._addresses()
        mutations = [(owner, delete(timestamp, item_id)) for owner, timestamp, item_id in keys]
        await self._write_many("delete_many", mutations, self._table.delete_many(keys))

    async def _write_many(self, kind: str, rows: list[tuple[str, Mutation]], call: Awaitable[Sequence[Any]]) -> None:
        """Record a call for several timelines. The rows of one timeline are written together."""
        places: dict[str, list[int]] = {}
        for place, (owner, _) in enumerate(rows):
            places.setdefault(owner, []).append(place)
        writes = [(owner, Write(tuple(rows[place][1] for place in its))) for owner, its in places.items()]
        with self._recorded(kind, *writes) as operations:
            try:
                results = await call
            except WriteManyError as error:
                results = error.results
            for operation in operations:
                found = [results[place] for place in places[operation.timeline]]
                if isinstance(found[0], Exception):
                    self._failed(operation, found[0])
                elif isinstance(found[0], Appended):
                    self._wrote(operation, found[0].version, found)
                else:
                    self._wrote(operation, found[0])
        if errors := [result for result in results if isinstance(result, Exception)]:
            raise min(errors, key=is_transient)

    # ------------------------------------------------------------ reads

    async def _get(self) -> None:
        owner, (timestamp, item_id) = self._owner(), self._key()
        with self._recorded("get", (owner, Get(key_of(timestamp, item_id)))) as (operation,):
            item = await self._table.get(owner, timestamp, id=item_id)
            self._recorder.returned(operation, Item(None if item is None else _seen(item)))

    async def _get_many(self) -> None:
        keys = self._addresses()
        with self._recorded("get_many", *((key[0], Get(key_of(*key[1:]))) for key in keys)) as operations:
            for operation, item in zip(operations, await self._table.get_many(keys), strict=True):
                self._recorder.returned(operation, Item(None if item is None else _seen(item)))

    async def _page(self) -> None:
        await self._page_of(self._owner(), None, PAGE)

    async def _older(self) -> None:
        await self._page_of(self._owner(), self._random.randrange(5, TIMESTAMPS), PAGE)

    async def _page_of(self, owner: str, before: int | None, limit: int) -> None:
        asked = ReadPage(None if before is None else key_of(before), limit)
        with self._recorded("page" if before is None else "older", (owner, asked)) as (operation,):
            self._read_page(operation, await self._table.timeline(owner, limit=limit, before=before))

    async def _forward(self) -> None:
        """Read oldest first. The history has the page as one, newest first, of exactly the span that it covers."""
        owner, low = self._owner(), self._random.randrange(SINK_BEFORE)
        with self._recorded("forward", (owner, ReadPage(None, PAGE, key_of(low)))) as (operation,):
            page = await self._table.timeline(owner, limit=PAGE, since=low, oldest_first=True)
            if page.next is not None:
                end = key_after(_seen(page.items[-1]).key) if page.items else key_of(low)
                operation.arguments = ReadPage(end, PAGE, key_of(low))
            self._read_page(operation, page._replace(items=list(reversed(page.items))))

    async def _pages(self) -> None:
        """Read the newest pages of several timelines by one call; each is of its own instant."""
        owners = sorted({self._owner() for _ in range(3)})
        with self._recorded("pages", *((owner, ReadPage(None, PAGE)) for owner in owners)) as operations:
            for operation, page in zip(operations, await self._table.timelines(owners, limit=PAGE), strict=True):
                self._read_page(operation, page)

    async def _feed(self) -> None:
        """Read a feed. The part of each timeline must be complete above the feed's last key."""
        owners = sorted({self._owner() for _ in range(3)})
        with self._recorded("feed", *((owner, ReadPage(None, PAGE)) for owner in owners)) as operations:
            feed = await self._table.feed(owners, limit=PAGE)
            keys = [_seen(item).key for item in feed.items]
            assert keys == sorted(keys, reverse=True), f"a feed is out of order: {feed}"
            for operation in operations:
                items = tuple(_seen(item) for item in feed.items if item.owner == operation.timeline)
                if feed.next is not None and keys:
                    has_last = any(item.key == keys[-1] for item in items)
                    operation.arguments = ReadPage(None, PAGE, keys[-1] if has_last else key_after(keys[-1]))
                self._recorder.returned(operation, Page(items, feed.next is not None))

    async def _count(self) -> None:
        owner, low = self._owner(), self._random.randrange(TIMESTAMPS)
        with self._recorded("count", (owner, Count(key_of(low)))) as (operation,):
            self._recorder.returned(operation, Counted(await self._table.count(owner, since=low)))

    async def _owners(self) -> None:
        owner = self._owner()
        with self._recorded("owners", (owner, Count())) as (operation,):
            page = await self._table.owners(prefix=owner)
            counts = [facts.items for facts in page.owners if facts.owner == owner and facts.exact]
            self._recorder.returned(operation, Counted(counts[0]) if counts else Refused())

    async def _dataset(self) -> None:
        """Scan a timeline. Beside the sink it need not be of one instant, so some items are checked one by one."""
        owner, keys = self._owner(), [key_of(*self._key()) for _ in range(10)]

        def scan(dataset: Any) -> Any:
            import pyarrow.compute

            return dataset.to_table(filter=pyarrow.compute.field("owner") == owner).to_pylist()

        with self._recorded("dataset", *((owner, Get(key)) for key in keys)) as operations:
            rows = await asyncio.to_thread(scan, await self._table.dataset(text=True))
            items = [Seen(key_of(row["timestamp"], row["id"]), text_of(row["value"]), row["version"]) for row in rows]
            found = {item.key: item for item in items}
            assert len(found) == len(items), f"a dataset has items of {owner} twice: {items}"
            for operation, key in zip(operations, keys, strict=True):
                self._recorder.returned(operation, Item(found.get(key)))

    async def _watch(self) -> None:
        """Follow a timeline for a moment, from where this client has left it.

        Once the copy has reached a version that was read during the call, it is a read of the whole timeline.
        """
        owner = self._owner()
        follower = self._followers.pop(owner, None) or Follower(gaps=True)
        with self._recorded("watch", (owner, ReadPage(None, ALL))) as (operation,):
            version = (await self._table.timeline(owner, limit=1)).version
            async with self._table.watch(owner, after=self._table.mark(follower.resume()), timeout_s=_WATCH_S) as watch:
                with suppress(TimeoutError):
                    while follower.version < version + 3:
                        follower.take(await anext(watch))
            self._followers[owner] = follower
            if follower.version < version:
                raise Unavailable(f"the watch of {owner} has not caught up yet")
            items = [Seen(key_of(*key), text_of(value)) for key, value in sorted(follower.items.items(), reverse=True)]
            self._recorder.returned(operation, Page(tuple(items), False, follower.version))

    # ------------------------------------------------------------ the history

    @contextmanager
    def _recorded(self, kind: str, *parts: tuple[str, Arguments]) -> Iterator[list[Operation]]:
        """Record a call as an operation for each owner. The block records their results, unless it raises."""
        operations = [self._recorder.call(self._client, owner, kind, arguments) for owner, arguments in parts]
        try:
            yield operations
        except Exception as error:
            for operation in operations:
                if operation.result is None:
                    self._failed(operation, error)
            raise

    def _failed(self, operation: Operation, error: Exception) -> None:
        result: Result = Refused()
        if isinstance(operation.arguments, Write):
            if isinstance(error, VersionConflict):
                self._saw(operation.timeline, error.version)
                # Its version is one that the timeline has reached, not always the present one: a replica that is behind
                # can determine that a condition is older still. The one that was wanted makes no sense.
                result = Conflict(error.version if error.version == operation.arguments.if_version else None)
            elif not isinstance(error, Unavailable | Rejected):
                result = Unknown()
        self._recorder.returned(operation, result)

    def _wrote(self, operation: Operation, version: int, appended: Sequence[Appended] = ()) -> None:
        write = operation.arguments
        assert isinstance(write, Write)
        keys = (key_of(place.timestamp, place.id) for place in appended)
        placed = [append(one.value, next(keys)) if one.action == "append" else one for one in write.mutations]
        operation.arguments = replace(write, mutations=tuple(placed))
        self._saw(operation.timeline, version)
        self._recorder.returned(operation, Done(version))

    def _read_page(self, operation: Operation, page: StoredPage) -> None:
        self._saw(operation.timeline, page.version)
        self._recorder.returned(operation, Page(tuple(map(_seen, page.items)), page.next is not None, page.version))

    def _saw(self, owner: str, version: int) -> None:
        self._versions[owner] = max(version, self._versions.get(owner, 0))

    # ------------------------------------------------------------ chances

    def _owner(self, appends: bool | None = None, *, gaps: bool = False) -> str:
        """Return an owner, mostly of this generation; one of ten of an earlier one.

        `appends`: whether it is one of those that get appends. They get no `keep_last`: the checker can't tell what
        that leaves after an append whose key nobody has seen. `gaps`: one that `has_gaps`.
        """
        generation = int((time.monotonic() - self._started_at) / GENERATION_S)
        if generation and self._random.random() < 0.1:
            generation = self._random.randrange(generation)
        ((heat, count),) = self._random.choices(list(_TIMELINES.items()), (0, 0, 1) if gaps else _SHARES)
        number = self._random.randrange(count) if appends is None else self._random.randrange(int(appends), count, 2)
        return f"{heat}-{generation}-{number}"

    def _key(self) -> tuple[int, bytes]:
        return self._random.randrange(TIMESTAMPS), self._random.choice(IDS)

    def _item(self, *, gaps: bool = False) -> tuple[str, tuple[int, bytes], bytes]:
        owner = self._owner(gaps=gaps)
        return owner, self._key(), self._value(owner)

    def _addresses(self) -> list[tuple[str, int, bytes]]:
        """Return a few different keys in one or two timelines."""
        owners = self._owner(), self._owner()
        return sorted({(owner, *self._key()) for owner in owners for _ in range(self._random.randint(1, 4))})

    def _span(self) -> tuple[int, int]:
        """Return the first timestamp of a short span, and the one after its last."""
        low = self._random.randrange(TIMESTAMPS)
        return low, low + self._random.randint(1, 5)

    def _value(self, owner: str) -> bytes:
        """Return a unique value."""
        self._written += 1
        value = f"{self._client}:{self._written}".encode()
        return (MARKER + value).ljust(HEAD_BYTES) if has_gaps(owner) and self._random.random() < 0.5 else value


def has_gaps(owner: str) -> bool:
    """Return whether a timeline may have versions that change nothing, and that no caller is told of.

    The collector takes one to stop an upload. So does the late copy of a keyed `pop` or `put(if_absent=True)` whose
    condition the log can no longer judge.
    """
    return owner.startswith("large-")


def _seen(item: StoredItem | FeedItem) -> Seen:
    return Seen(key_of(item.timestamp, item.id), text_of(item.value), item.version)
