"""The stored form of LangGraph's threads. A thread is one timeline, so that it is deleted, and expires, as a whole.

    timestamp                 id                                value
    of the checkpoint's id    "CHECKPOINT NAMESPACE "           `Saved`
    the same                  "CHECKPOINT NAMESPACE UNIQUE"     `Writes`, one for each call
    the same                  "!RANDOM"                         a piece of these values, or of later ones
    0                         "NAMESPACE"                       none: the namespace of a subgraph has checkpoints

NAMESPACE is a hash, and empty for the root. `shared_items.py` writes the items, and cuts all but short values.
"""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import AsyncIterator, Collection, Sequence
from typing import NamedTuple
from uuid import UUID

import msgspec

from .. import AsyncTable, InvalidRequest, Item
from .common import owner_of
from .pieces import Key
from .shared_items import BATCH_BYTES, BATCH_ITEMS, PAGE, Reader, Row, SharedItems, is_piece, key_of

Typed = tuple[str, bytes]  # what LangGraph's serializers make

_NAMESPACES = 0  # timestamp
_OTHER_IDS = 1  # timestamp of checkpoints whose id has no time in it
_UUID_EPOCH = 122_192_928_000_000_000  # 1970, in steps of 100 ns since 1582
_CHUNKED_BYTES = 1 << 20  # a longer value may have been stored in chunks


class Saved(msgspec.Struct):
    """A self-contained checkpoint: it has all its values, so deleting other checkpoints does not affect it."""

    thread: str
    namespace: str
    id: str
    parent: str | None
    metadata: Typed
    checkpoint: Typed


class Writes(msgspec.Struct):
    """`values`: index, channel and value. Errors, interrupts and the like have negative indices."""

    task: str
    path: str
    values: list[tuple[int, str, Typed]]


class Entry(NamedTuple):
    """A checkpoint, its writes in the order of their arrival, and the keys of all these items."""

    saved: Saved
    writes: list[Writes]
    keys: list[Key]


class _Stored(NamedTuple):
    """The items of an `Entry`, and the version at which the checkpoint was read."""

    checkpoint: Item
    writes: list[Item]
    version: int


class Threads:
    """The threads in one table. A `namespace` of None means all."""

    def __init__(self, table: AsyncTable) -> None:
        self.table = table
        self._items = SharedItems(table)
        if table.policy.retention or table.policy.keep_last:
            raise InvalidRequest(
                f"table {table.name!r} has a retention or keep_last, which would delete parts of threads: "
                "use idle_after, or prune"
            )

    async def put(self, saved: Saved) -> None:
        rows = [(self._key(saved.id, saved.namespace), msgspec.msgpack.encode(saved))]
        if saved.namespace:
            rows.append(((_NAMESPACES, _hashed(saved.namespace)), b""))
        await self._items.write(owner_of(saved.thread), rows)

    async def put_writes(self, thread: str, namespace: str, checkpoint: str, writes: Writes) -> None:
        timestamp, start = self._key(checkpoint, namespace)
        unique = f"{time.time_ns():016x}{secrets.token_hex(4)}".encode()
        row = (timestamp, start + unique), msgspec.msgpack.encode(writes)
        await self._items.write(owner_of(thread), [row], linger=True)  # for the checkpoint that ends the step

    async def entries(
        self, owner: str, namespace: str | None = None, *, only: str | None = None, before: str | None = None
    ) -> AsyncIterator[Entry]:
        """Iterate over checkpoints, newest first. `only`, `before`: ids of checkpoints."""
        reader = self._items.reader(owner)
        async for stored in self._stored(owner, namespace, (only, before), reader, set()):
            if found := await _entry(stored, reader):
                yield found[0]

    async def one(self, owner: str, namespace: str, checkpoint: str | None) -> Entry | None:
        """Return a checkpoint; None for the newest. If that is pruned during the read, there is a newer one to read."""
        reader = self._items.reader(owner)
        while True:
            versions: set[int] = set()
            stored = await anext(self._stored(owner, namespace, (checkpoint, None), reader, versions), None)
            if stored is None:
                if checkpoint or len(versions) < 2 or not await self._has_checkpoint(owner, namespace):
                    return None
            elif found := await _entry(stored, reader):
                self._items.learn(owner, stored.version, key_of(stored.checkpoint), found[1])
                return found[0]

    async def ancestors(self, saved: Saved) -> AsyncIterator[Entry]:
        """Iterate over the parent of a checkpoint, its parent, and so on."""
        owner, parent = owner_of(saved.thread), saved.parent
        older = self.entries(owner, saved.namespace, before=saved.id)
        while parent:
            entry = await anext(older, None)
            while entry is not None and entry.saved.id > parent:  # of another branch
                entry = await anext(older, None)
            if entry is None or entry.saved.id != parent:  # deleted, or written by a clock that was ahead
                if (entry := await self.one(owner, saved.namespace, parent)) is None:
                    return
                older = self.entries(owner, saved.namespace, before=parent)
            yield entry
            parent = entry.saved.parent

    async def owners(self) -> AsyncIterator[str]:
        after = None
        while True:
            page = await self.table.owners(after=after)
            for facts in page.owners:
                yield str(facts.owner)
            if (after := page.next) is None:
                return

    async def delete_thread(self, owner: str) -> None:
        self._items.forget(owner)
        await self.table.delete_timeline(owner)

    async def delete(self, owner: str, checkpoints: Sequence[list[Key]], namespaces: Collection[str] = ()) -> None:
        """Delete checkpoints, given by their keys, each together with its writes; then the pieces that only they had.

        `namespaces`: those that have ended. The oldest go first, so a reader never takes one of them for the newest.
        """
        marks = [[(_NAMESPACES, _hashed(namespace))] for namespace in namespaces]
        await self._items.delete(owner, sorted([*marks, *checkpoints]))
        await self._items.sweep(owner)

    async def stray_writes(self, owner: str, newest: Collection[Saved]) -> list[Key]:
        """Return the writes that came after their checkpoint was deleted. `newest`: of each namespace.

        Those above the newest checkpoint may still get theirs; in a namespace without any, those above the root's.
        """
        ends = {_hashed(saved.namespace): self._key(saved.id, saved.namespace) for saved in newest}
        strays, checkpoint = list[Key](), None
        async for item in self.table.iterate(owner, after=_NAMESPACES, oldest_first=True):
            if _is_checkpoint(item):
                checkpoint = item
            elif not is_piece(item) and not (checkpoint and _belongs(item, checkpoint)):
                end = ends.get(item.id.split(b" ")[-2]) or ends.get(b"")
                strays += [key_of(item)] if end and key_of(item) < end else []
        return strays

    async def copy(self, source: str, target: str) -> None:
        """Copy a thread, oldest first: a part of the copy is the thread as it once was."""
        reader, rows, size = self._items.reader(owner_of(source)), list[Row](), 0
        async for item in self.table.iterate(owner_of(source), limit_per_page=PAGE, oldest_first=True):
            reader.take([item])
            if is_piece(item) or (whole := await reader.whole(item)) is None:
                continue
            if len(rows) >= BATCH_ITEMS or size >= BATCH_BYTES:
                await self._items.write(owner_of(target), rows)
                rows, size = [], 0
            value = whole[0]
            if _is_checkpoint(item):
                saved = msgspec.msgpack.decode(value, type=Saved)
                value = msgspec.msgpack.encode(msgspec.structs.replace(saved, thread=target))
            rows.append((key_of(item), value))
            size += len(value)
        if rows:
            await self._items.write(owner_of(target), rows)

    async def _stored(
        self, owner: str, namespace: str | None, ids: tuple[str | None, str | None], reader: Reader, versions: set[int]
    ) -> AsyncIterator[_Stored]:
        """See `entries`, whose `only` and `before` are the `ids`. `versions` gets those of the pages."""
        (only, before), after = ids, None
        end: Key | str | None = None if before is None else self._key(before, None)
        size = 1  # mostly the newest item is all that is wanted, and the others may be large
        if only:
            if before is not None and only >= before:
                return
            timestamp, start = self._key(only, namespace)
            after, end, size = (timestamp, start[:-1]), (timestamp, start + b"~"), PAGE
        elif namespace and await self.table.get(owner, _NAMESPACES, id=_hashed(namespace)) is None:
            return  # each call of a subgraph asks for a new namespace, and must not read the whole thread for that
        later: list[Item] = []  # some may be writes of a checkpoint that has not arrived yet
        while True:
            page = await self.table.timeline(owner, limit=size, before=end, after=after)
            versions.add(page.version)
            reader.take(page.items)
            for item in page.items:
                if item.timestamp == _NAMESPACES:
                    return
                if _is_checkpoint(item):
                    if _is_checkpoint(item, namespace):
                        yield _Stored(item, [one for one in later if _belongs(one, item)], page.version)
                    later = []
                elif not is_piece(item):
                    later.append(item)
            if page.next is None:
                return
            end, size = page.next, min(4 * size, PAGE)

    async def _has_checkpoint(self, owner: str, namespace: str) -> bool:
        """Read from the oldest on: that way, what replaces a pruned checkpoint lies ahead."""
        async for item in self.table.iterate(owner, limit_per_page=PAGE, oldest_first=True):
            if _is_checkpoint(item, namespace):
                return True
        return False

    def _key(self, checkpoint: str, namespace: str | None) -> Key:
        """Return the key of a checkpoint; without a namespace, the start that is common to all."""
        start = checkpoint.encode() + b" " + (b"" if namespace is None else _hashed(namespace) + b" ")
        try:
            uuid = UUID(checkpoint)
        except ValueError:
            return _OTHER_IDS, start
        steps = (uuid.int >> 80 << 12 | uuid.int >> 64 & 0xFFF) - _UUID_EPOCH if uuid.version == 6 else 0
        return max(steps * self.table.policy.per_second // 10_000_000, _OTHER_IDS), start


def _hashed(namespace: str) -> bytes:
    return hashlib.sha256(namespace.encode()).hexdigest()[:32].encode() if namespace else b""


def _is_checkpoint(item: Item, namespace: str | None = None) -> bool:
    return item.id.endswith(b" " if namespace is None else b" %s " % _hashed(namespace))


def _belongs(writes: Item, checkpoint: Item) -> bool:
    return writes.timestamp == checkpoint.timestamp and writes.id.startswith(checkpoint.id)


async def _entry(stored: _Stored, reader: Reader) -> tuple[Entry, dict[Key, bytes]] | None:
    """Return an entry and the pieces of its checkpoint; None if it has been deleted meanwhile."""
    # A value in chunks gets a new version when it is converted. Then only the writers' clocks tell the order.
    by_clock = any(len(one.value) > _CHUNKED_BYTES for one in stored.writes)
    items = [stored.checkpoint, *sorted(stored.writes, key=lambda one: (0 if by_clock else one.version, one.id))]
    found = [whole for item in items if (whole := await reader.whole(item))]
    if len(found) < len(items):
        return None
    writes = [msgspec.msgpack.decode(value, type=Writes) for value, _ in found[1:]]
    value, pieces = found[0]
    return Entry(msgspec.msgpack.decode(value, type=Saved), writes, [*map(key_of, items)]), pieces
