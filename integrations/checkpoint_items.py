"""The stored form of LangGraph's threads. A thread is one timeline, so that it is deleted, and expires, as a whole.

    timestamp                 id                                value
    of the checkpoint's id    "CHECKPOINT NAMESPACE "           `Saved`
    the same                  "CHECKPOINT NAMESPACE UNIQUE"     `Writes`, one for each call
    0                         "NAMESPACE"                       none: the namespace of a subgraph has checkpoints

NAMESPACE is a hash, and empty for the root. No write needs a read or a condition, so writers never conflict.
"""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple
from uuid import UUID

import msgspec

from .. import AsyncLargeValues, Batch, InvalidRequest, Item
from .common import owner_of

Typed = tuple[str, bytes]  # what LangGraph's serializers make
Key = tuple[int, bytes]

_NAMESPACES = 0  # timestamp
_OTHER_IDS = 1  # timestamp of checkpoints whose id has no time in it
_UUID_EPOCH = 122_192_928_000_000_000  # 1970, in steps of 100 ns since 1582
_PAGE = 64
_BATCH_ITEMS, _BATCH_BYTES = 1_000, 4 << 20


class Saved(msgspec.Struct):
    """A checkpoint with all its values: it needs no other item, and no other needs it to stay."""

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


class Threads:
    """The threads in one table. A `namespace` of None means all."""

    def __init__(self, values: AsyncLargeValues) -> None:
        self._values = values
        self._policy = values.table.policy
        if self._policy.retention or self._policy.keep_last:
            raise InvalidRequest(
                f"table {values.table.name!r} has a retention or keep_last, which would delete parts of threads: "
                "use idle_after, or prune"
            )

    async def put(self, saved: Saved) -> None:
        timestamp, start = self._key(saved.id, saved.namespace)
        batch = Batch().put(timestamp, msgspec.msgpack.encode(saved), id=start)
        if saved.namespace:
            batch.put(_NAMESPACES, b"", id=_hashed(saved.namespace))
        await self._values.apply(owner_of(saved.thread), batch)

    async def put_writes(self, thread: str, namespace: str, checkpoint: str, writes: Writes) -> None:
        timestamp, start = self._key(checkpoint, namespace)
        unique = f"{time.time_ns():016x}{secrets.token_hex(4)}".encode()
        await self._values.put(owner_of(thread), timestamp, msgspec.msgpack.encode(writes), id=start + unique)

    async def entries(
        self, owner: str, namespace: str | None = None, *, only: str | None = None, before: str | None = None
    ) -> AsyncIterator[Entry]:
        """Iterate over checkpoints, newest first. `only`, `before`: ids of checkpoints."""
        after = None
        end: Key | str | None = None if before is None else self._key(before, None)
        size = 1  # mostly the newest item is all that is wanted, and the others may be large
        if only:
            if before is not None and only >= before:
                return
            timestamp, start = self._key(only, namespace)
            after, end, size = (timestamp, start[:-1]), (timestamp, start + b"~"), _PAGE
        elif namespace and await self._values.get(owner, _NAMESPACES, id=_hashed(namespace)) is None:
            return  # each call of a subgraph asks for a new namespace, and must not read the whole thread for that
        later: list[Item] = []
        while True:
            page = await self._values.timeline(owner, limit=size, before=end, after=after)
            for item in page.items:
                if item.timestamp == _NAMESPACES:
                    return
                later.append(item)
                if item.id.endswith(b" "):
                    saved = msgspec.msgpack.decode(item.value, type=Saved)
                    if namespace in (None, saved.namespace):
                        yield _entry(saved, item, later[:-1])
                    later = []
            if page.next is None:
                return
            end, size = page.next, min(4 * size, _PAGE)

    async def one(self, owner: str, namespace: str, checkpoint: str | None) -> Entry | None:
        """Return a checkpoint; None for the newest."""
        return await anext(self.entries(owner, namespace, only=checkpoint), None)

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
            page = await self._values.table.owners(after=after)
            for facts in page.owners:
                yield str(facts.owner)
            if (after := page.next) is None:
                return

    async def delete(self, owner: str, checkpoints: Sequence[list[Key]]) -> None:
        """Delete checkpoints, given by their keys; each together with its writes."""
        keys: list[Key] = []
        for number, more in enumerate(checkpoints, 1):
            keys += more
            if len(keys) >= _BATCH_ITEMS or number == len(checkpoints):
                batch = Batch()
                for timestamp, id in keys:
                    batch.delete(timestamp, id=id)
                await self._values.apply(owner, batch)
                keys = []

    async def copy(self, source: str, target: str) -> None:
        """Copy a thread, oldest first: a part of the copy is the thread as it once was."""
        batch, items, size = Batch(), 0, 0
        async for item in self._values.iterate(owner_of(source), limit_per_page=_PAGE, oldest_first=True):
            if items >= _BATCH_ITEMS or size >= _BATCH_BYTES:
                await self._values.apply(owner_of(target), batch)
                batch, items, size = Batch(), 0, 0
            value = item.value
            if item.id.endswith(b" "):
                saved = msgspec.msgpack.decode(value, type=Saved)
                value = msgspec.msgpack.encode(msgspec.structs.replace(saved, thread=target))
            batch.put(item.timestamp, value, id=item.id)
            items, size = items + 1, size + len(value)
        if items:
            await self._values.apply(owner_of(target), batch)

    def _key(self, checkpoint: str, namespace: str | None) -> Key:
        """Return the key of a checkpoint; without a namespace, the start that is common to all."""
        start = checkpoint.encode() + b" " + (b"" if namespace is None else _hashed(namespace) + b" ")
        try:
            uuid = UUID(checkpoint)
        except ValueError:
            return _OTHER_IDS, start
        steps = (uuid.int >> 80 << 12 | uuid.int >> 64 & 0xFFF) - _UUID_EPOCH if uuid.version == 6 else 0
        return max(steps * self._policy.per_second // 10_000_000, _OTHER_IDS), start


def _hashed(namespace: str) -> bytes:
    return hashlib.sha256(namespace.encode()).hexdigest()[:32].encode() if namespace else b""


def _entry(saved: Saved, item: Item, later: list[Item]) -> Entry:
    """`later`: the writes that follow it. Some may be of a checkpoint that has not arrived yet."""
    own = [one for one in later if one.timestamp == item.timestamp and one.id.startswith(item.id)]
    own.sort(key=lambda one: (one.version, one.id))
    writes = [msgspec.msgpack.decode(one.value, type=Writes) for one in own]
    return Entry(saved, writes, [(one.timestamp, one.id) for one in (item, *own)])
