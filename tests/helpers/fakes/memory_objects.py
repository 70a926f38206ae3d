"""An object store in memory, with faults."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from timetier.cluster.infra.object_stores.store import (
    LIST_PAGE,
    NoSuchKey,
    ObjectInfo,
    ObjectPart,
    Trouble,
    store_error,
)

Hook = Callable[[str, str], Awaitable[None]]  # gets the kind of the request and its key


class MemoryObjects:
    """Implements `ObjectStore`. The kinds of request are "get", "put", "list" and "remove".

    `objects`, `modified_s`: by key. `asked`: kind and key of each request. `trouble`: all requests fail with it.
    `failing`: the same by kind. `delay_s`: of each request. `before`, `after`: awaited before and after a request takes
    effect; they may wait, or raise (`after`: a lost answer).
    """

    def __init__(self, wall_s: Callable[[], float] = time.time) -> None:
        self.objects: dict[str, bytes] = {}
        self.modified_s: dict[str, float] = {}
        self.asked: list[tuple[str, str]] = []
        self.trouble: Trouble | None = None
        self.failing: dict[str, Trouble] = {}
        self.delay_s = 0.0
        self.before: Hook | None = None
        self.after: Hook | None = None
        self._wall_s = wall_s

    def count(self, kind: str, folder: str = "") -> int:
        """Return the number of requests of a kind whose keys begin with `folder`."""
        return sum(asked == kind and key.startswith(folder) for asked, key in self.asked)

    async def get(self, key: str, offset: int = 0, length: int | None = None) -> ObjectPart:
        await self._begin("get", key)
        data = self.objects.get(key)
        await self._end("get", key)
        if data is None:
            raise NoSuchKey(key)
        return ObjectPart(data[offset : None if length is None else offset + length], len(data))

    async def put(self, key: str, data: bytes | memoryview) -> None:
        await self._begin("put", key)
        self.objects[key], self.modified_s[key] = bytes(data), self._wall_s()
        await self._end("put", key)

    async def list(self, folder: str, after: str = "", limit: int = LIST_PAGE) -> list[ObjectInfo]:
        await self._begin("list", folder)
        start = f"{folder}/" if folder else ""
        keys = sorted(key for key in self.objects if key.startswith(start) and key > start + after)[:limit]
        found = [ObjectInfo(key[len(start) :], len(self.objects[key]), self.modified_s.get(key, 0.0)) for key in keys]
        await self._end("list", folder)
        return found

    async def remove(self, key: str) -> None:
        await self._begin("remove", key)
        self.objects.pop(key, None)
        self.modified_s.pop(key, None)
        await self._end("remove", key)

    async def _begin(self, kind: str, key: str) -> None:
        self.asked.append((kind, key))
        await asyncio.sleep(self.delay_s)
        if self.before is not None:
            await self.before(kind, key)
        if trouble := self.trouble or self.failing.get(kind):
            raise store_error(trouble, f"the object store of the test is in trouble: {trouble}")

    async def _end(self, kind: str, key: str) -> None:
        if self.after is not None:
            await self.after(kind, key)
