"""Items that share pieces (`pieces.py`) with older items of their timeline, beside any other writers and deletions.

A piece is an item with a random id, and never changes. It is written in one batch with the first item that needs it,
and sorts below that. Two rules keep every item whole:

1. A write uses a stored piece only on condition of a version at which an item with that piece, its *holder*, existed.
   So a piece that no item has is never used again. A writer that others overtake brings all its pieces itself.
2. The holder sorts below the new item. So `sweep`, which reads from the oldest item on, meets an item with each piece
   that is still in use: if one was deleted before the sweep came, those that took the piece over lie further ahead.

The writes of one process to a timeline go in one batch after the other, so they don't overtake each other.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from .. import AsyncTable, BadValue, Batch, Expired, InvalidRequest, Item, TooLarge, VersionConflict
from .common import VALUE_BYTES
from .pieces import WHOLE_BYTES, Key, cut, is_cut, join

Row = tuple[Key, bytes]

PAGE = 64
BATCH_ITEMS, BATCH_BYTES = 1_000, 4 << 20
_NEW_PIECES = 5_000  # in one batch; the next item with the same bytes makes pieces of the rest
_PIECES_A_READ = 1_000
_CACHE_BYTES = 128 << 20
_ENTRY_BYTES = 400  # memory for knowing of a piece or an item
_CONDITIONAL_WRITES = 3
_HOLDERS_READ = 8
_LINGER_S = 0.002
_PIECE = b"!"  # begins the id of a piece, which has no space; other ids that begin so must have one


def is_piece(item: Item) -> bool:
    return item.id.startswith(_PIECE) and b" " not in item.id


def key_of(item: Item) -> Key:
    return item.timestamp, item.id


@dataclass
class _Known:
    """Pieces that a timeline has at `version`. `places`: by content, the key of each and that of its lowest holder."""

    version: int | None
    pieces: dict[Key, bytes] = field(default_factory=dict)
    places: dict[bytes, tuple[Key, Key]] = field(default_factory=dict)
    holders: set[Key] = field(default_factory=set)
    size: int = _ENTRY_BYTES

    def add(self, key: Key, piece: bytes, holder: Key) -> None:
        if key not in self.pieces:
            self.pieces[key] = piece
            self.size += len(piece) + _ENTRY_BYTES
        if piece not in self.places or holder < self.places[piece][1]:
            self.places[piece] = key, holder
            self.holders.add(holder)

    def batch(self, rows: Sequence[Row]) -> Batch:
        """Return the batch that writes `rows`. From then on this object is right only if that is applied."""
        batch = Batch()

        def keep(item: Key, piece: bytes) -> Key | None:
            if (place := self.places.get(piece)) and place[1] <= item:
                return place[0]
            if len(batch) >= _NEW_PIECES:
                return None
            key = item[0], _PIECE + secrets.token_urlsafe(12).encode()
            batch.put(key, piece)
            self.add(key, piece, item)
            return key

        if any(key in self.holders for key, _ in rows):  # an item that is replaced holds nothing any more
            self.places.clear()
            self.holders.clear()
        for key, value in sorted(dict(rows).items()):
            batch.put(key, cut(value, partial(keep, key)) if _is_for_cutting(key, value) else value)
        return batch


def _is_for_cutting(key: Key, value: bytes) -> bool:
    """A value that is too large stays whole, for the table to refuse it."""
    return WHOLE_BYTES <= len(value) <= VALUE_BYTES and key[1][:1] > _PIECE


class Reader:
    """Joins items of one timeline, and keeps their pieces for the next ones."""

    def __init__(self, table: AsyncTable, owner: str, known: _Known | None) -> None:
        self._table = table
        self._owner = owner
        self._pieces = dict(known.pieces) if known else {}
        self._size = 0

    def take(self, items: Iterable[Item]) -> None:
        """Keep the pieces among the items of a page."""
        if self._size > _CACHE_BYTES:
            self._pieces, self._size = {}, 0
        for item in filter(is_piece, items):
            self._add(item)

    async def whole(self, item: Item) -> tuple[bytes, dict[Key, bytes]] | None:
        """Return the value of an item and its pieces; None if they are gone as it was deleted since it was read."""
        if not is_cut(item.value):
            return item.value, {}
        while True:  # once for each level of lists
            value, keys = join(item.value, self._pieces)
            if value is not None:
                return value, {key: self._pieces[key] for key in keys}
            missing = [(self._owner, *key) for key in sorted(keys) if key not in self._pieces]
            for start in range(0, len(missing), _PIECES_A_READ):
                for piece in await self._table.get_many(missing[start : start + _PIECES_A_READ]):
                    if piece is None:
                        await self._check_is_gone(item)
                        return None
                    self._add(piece)

    def _add(self, piece: Item) -> None:
        self._pieces[key_of(piece)] = piece.value
        self._size += len(piece.value) + _ENTRY_BYTES

    async def _check_is_gone(self, item: Item) -> None:
        now = await self._table.get(self._owner, item.timestamp, id=item.id)
        if now is not None and now.value == item.value:
            raise BadValue(
                f"thread {self._owner!r} of table {self._table.name!r} lacks a part of its state, which "
                "retention, keep_last or a call of the table has deleted: restore the thread, or delete it",
                owner=self._owner,
                timestamp=item.timestamp,
                id=item.id,
                value=item.value,
            )


class _Call(NamedTuple):
    rows: Sequence[Row]
    done: asyncio.Future[None]


class _Queue:
    """The calls that wait to write one timeline. `hurry`: one of them must not linger."""

    task: asyncio.Task[None]

    def __init__(self) -> None:
        self.calls: deque[_Call] = deque()
        self.hurry = asyncio.Event()

    def next_batch(self) -> list[_Call]:
        calls: list[_Call] = []
        items = size = 0
        while self.calls:
            items += len(self.calls[0].rows)
            size += sum(len(value) for _, value in self.calls[0].rows)
            if calls and (items > BATCH_ITEMS or size > BATCH_BYTES):
                return calls
            if not (call := self.calls.popleft()).done.cancelled():
                calls.append(call)
        self.hurry.clear()
        return calls


class SharedItems:
    """The timelines of one table, for the calls of one event loop."""

    def __init__(self, table: AsyncTable) -> None:
        self._table = table
        self._queues: dict[str, _Queue] = {}
        self._known: OrderedDict[str, _Known] = OrderedDict()  # the least recently used first
        self._size = 0

    def reader(self, owner: str) -> Reader:
        return Reader(self._table, owner, self._known.get(owner))

    def learn(self, owner: str, version: int, holder: Key, pieces: dict[Key, bytes]) -> None:
        """Let the next writes use the pieces of an item that was read at `version`."""
        known = self.forget(owner)
        if known is None or (known.version or 0) < version:
            known = _Known(version)
        if known.version == version:
            for key, piece in pieces.items():
                known.add(key, piece, holder)
        self._remember(owner, known)

    def forget(self, owner: str) -> _Known | None:
        known = self._known.pop(owner, None)
        self._size -= known.size if known else 0
        return known

    async def write(self, owner: str, rows: Sequence[Row], *, linger: bool = False) -> None:
        """Put items, all or none. `linger`: another write is likely to follow at once; wait a moment to go with it."""
        if (queue := self._queues.get(owner)) is None:
            queue = self._queues[owner] = _Queue()
            queue.task = asyncio.create_task(self._drain(owner, queue))
        call = _Call(rows, asyncio.get_running_loop().create_future())
        queue.calls.append(call)
        if not linger:
            queue.hurry.set()
        await call.done

    async def delete(self, owner: str, groups: Sequence[Sequence[Key]]) -> None:
        """Delete groups of items in their order, each atomically. Their pieces stay until `sweep`."""
        batch = Batch()
        for number, keys in enumerate(groups, 1):
            for timestamp, id in keys:
                batch.delete(timestamp, id=id)
            if len(batch) >= BATCH_ITEMS or number == len(groups):
                self.forget(owner)
                await self._table.apply(owner, batch)
                batch = Batch()

    async def sweep(self, owner: str) -> None:
        """Delete the pieces that no item has."""
        reader, unused = self.reader(owner), set[Key]()
        after: Key | str | None = None
        while True:
            page = await self._table.timeline(owner, limit=PAGE, after=after, oldest_first=True)
            reader.take(page.items)
            after = page.next
            for item in page.items:
                if is_piece(item):
                    unused.add(key_of(item))
                elif whole := await reader.whole(item):
                    unused.difference_update(whole[1])
                else:  # the rest of this page may lack the items that took its pieces over
                    after = key_of(item)
                    break
            if after is None:
                return await self.delete(owner, [[key] for key in sorted(unused)])

    def _remember(self, owner: str, known: _Known) -> None:
        self.forget(owner)
        if known.places:
            self._known[owner] = known
            self._size += known.size
        while self._size > _CACHE_BYTES:
            self.forget(next(iter(self._known)))

    async def _drain(self, owner: str, queue: _Queue) -> None:
        calls: list[_Call] = []
        try:
            while queue.calls:
                timer = asyncio.get_running_loop().call_later(_LINGER_S, queue.hurry.set)
                await queue.hurry.wait()
                timer.cancel()
                if calls := queue.next_batch():
                    await self._answer(owner, calls)
        finally:
            del self._queues[owner]
            for call in (*calls, *queue.calls):  # those without an answer, if the event loop ends
                call.done.cancel()

    async def _answer(self, owner: str, calls: list[_Call]) -> None:
        try:
            await self._write(owner, [row for call in calls for row in call.rows])
        except Exception as error:
            for call in calls:
                if len(calls) > 1 and isinstance(error, Expired | InvalidRequest | TooLarge):  # maybe another's mistake
                    await self._answer(owner, [call])
                elif not call.done.done():
                    call.done.set_exception(error)
        else:
            for call in calls:
                if not call.done.done():
                    call.done.set_result(None)

    async def _write(self, owner: str, rows: Sequence[Row]) -> None:
        table, large = self._table, [key for key, value in rows if _is_for_cutting(key, value)]
        for _ in range(_CONDITIONAL_WRITES):
            known = self.forget(owner) or (await self._read_holders(owner, min(large)) if large else None)
            if known is None:
                break
            with suppress(VersionConflict):
                known.version = (await table.apply(owner, known.batch(rows), if_version=known.version)).version
                self._remember(owner, known)
                return
        # Its pieces are not remembered: a write without a condition may share its version with a deletion after it.
        await table.apply(owner, _Known(None).batch(rows))

    async def _read_holders(self, owner: str, before: Key) -> _Known:
        page = await self._table.timeline(owner, limit=PAGE, before=before)
        known, reader = _Known(page.version), self.reader(owner)
        reader.take(page.items)
        for item in [item for item in page.items if not is_piece(item) and is_cut(item.value)][:_HOLDERS_READ]:
            if whole := await reader.whole(item):
                for key, piece in whole[1].items():
                    known.add(key, piece, key_of(item))
        return known
