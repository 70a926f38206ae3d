"""An object store that is slow and unreliable, as real ones are.

A request takes effect at some moment after it was sent, also if its sender has crashed or given up since. A GET sees
every change that has taken effect; a listing may not.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from timetier.cluster.infra.object_stores.store import (
    LIST_PAGE,
    NoSuchKey,
    ObjectInfo,
    ObjectPart,
    Trouble,
    store_error,
)

from ..plan import BASE_US
from ..trace import Trace
from .loop import WORLD, Boot, SimLoop

TIMEOUT_S = 0.3  # of the store's client
REFUSALS: tuple[Trouble, ...] = ("away", "throttled", "denied", "failed", "no bucket", "credentials", "slow")


@dataclass(frozen=True)
class StoreConditions:
    """Unreliability of the store. Shares are of all requests.

    `refused`: they fail with `trouble`, without effect. `unanswered`: they take effect, but time out. `late`: PUTs and
    removals time out, and take effect up to `late_s` afterwards. `dropped`: PUTs of files are acknowledged without
    effect. `stale_s`: greatest age of a listing. `more_s`: greatest additional delay.
    """

    refused: float = 0.0
    trouble: Trouble = "failed"
    unanswered: float = 0.0
    late: float = 0.0
    late_s: float = 0.0
    dropped: float = 0.0
    stale_s: float = 0.0
    more_s: float = 0.0


RELIABLE = StoreConditions()


@dataclass
class Request:
    """One request. `kind`: "get", "put", "list" or "remove". `path`: the URL of its object or folder."""

    cluster: str
    boot: Boot
    kind: str
    path: str


@dataclass
class Stored:
    """An object. `since_s`: when it was stored. `unseen_s`: when it was last missing, also from a listing."""

    data: bytes
    since_s: float
    unseen_s: float


class SimObjectStore:
    """All objects of all clusters, by URL. `conditions` may be changed at any time.

    `on_request` is called when a request is sent, `on_change` right after a PUT or a removal has changed something.
    """

    def __init__(self, loop: SimLoop, random: Random, trace: Trace) -> None:
        self.conditions = RELIABLE
        self.objects: dict[str, Stored] = {}
        self.in_flight = 0
        self.counters: Counter[str] = Counter()
        self.on_request: Callable[[Request], None] = lambda _: None
        self.on_change: Callable[[Request], None] = lambda _: None
        self._loop = loop
        self._random = random
        self._trace = trace
        self._past: dict[str, list[tuple[float, Stored | None]]] = {}

    def client(self, cluster: str, boot: Boot, url: str) -> SimObjectClient:
        """Return the client of one process for a prefix."""
        return SimObjectClient(self, cluster, boot, url)

    # ------------------------------------------------------------ the course of a request

    async def ask(self, request: Request, effect: Callable[[], Any]) -> Any:
        """Send a request, and return what `effect` returns. Raises Unavailable."""
        conditions, random = self.conditions, self._random
        self.on_request(request)
        answer: asyncio.Future[Any] = self._loop.create_future()
        there_s, back_s = (random.uniform(0.001, 0.008) + random.random() * conditions.more_s / 2 for _ in range(2))
        fate = self._fate(request)
        self.counters[f"{request.kind}s"] += 1
        self.counters[fate] += 1
        self._trace.note(request.boot.name, f"of {request.cluster} sends {request.kind} {request.path}: {fate}")
        if fate == "late":
            there_s = TIMEOUT_S + random.random() * conditions.late_s
        if fate == "refused":
            self._fail(answer, conditions.trouble, TIMEOUT_S if conditions.trouble == "slow" else there_s + back_s)
        elif fate == "dropped":
            self._later(there_s + back_s, _resolve, answer, None)
        else:
            self.in_flight += 1
            self._later(there_s, self._arrive, effect, answer, back_s if fate == "served" else None)
            if fate != "served":
                self._fail(answer, "slow", TIMEOUT_S)
        return await answer

    def _fate(self, request: Request) -> str:
        conditions = self.conditions
        is_file = request.path.endswith(".arrow")  # a marker is late less often, or few runs would get to their files
        shares = {
            "refused": conditions.refused,
            "unanswered": conditions.unanswered,
            "late": conditions.late * (request.kind in ("put", "remove")) * (1.0 if is_file else 0.2),
            "dropped": conditions.dropped * (request.kind == "put" and is_file),
        }
        return next((fate for fate, share in shares.items() if self._random.random() < share), "served")

    def _arrive(self, effect: Callable[[], Any], answer: asyncio.Future[Any], back_s: float | None) -> None:
        self.in_flight -= 1
        result = effect()
        if back_s is not None:
            self._later(back_s, _resolve, answer, result)

    def _fail(self, answer: asyncio.Future[Any], trouble: Trouble, after_s: float) -> None:
        self._later(after_s, _resolve, answer, store_error(trouble, f"the object store is in trouble: {trouble}"))

    def _later(self, delay_s: float, work: Callable[..., None], *arguments: Any) -> None:
        self._loop.call_later(delay_s, work, *arguments, context=WORLD)

    # ------------------------------------------------------------ effects

    def change(self, request: Request, data: bytes | None) -> None:
        """Create or replace an object; remove it if `data` is None."""
        path, now = request.path, self._loop.now
        before = self.objects.pop(path, None)
        if data is not None:
            self.objects[path] = Stored(data, now, before.unseen_s if before else now)
        elif before is None:
            return
        self._past.setdefault(path, []).append((now, self.objects.get(path)))
        self._trace.note("objects", f"{request.kind} {path} of {request.cluster} takes effect")
        self.on_change(request)

    def listing(self, folder: str, after: str, limit: int) -> list[ObjectInfo]:
        """Return a page of a folder's objects, as they were a while ago."""
        start, at_s = f"{folder}/", self._loop.now - self._random.random() * self.conditions.stale_s
        found = []
        for path, past in sorted(self._past.items()):
            if path.startswith(start) and path > start + after:
                then = next((one for since_s, one in reversed(past) if since_s <= at_s), None)
                self.counters["stale entries"] += (then is None) != (path not in self.objects)
                if then is not None:
                    found.append(ObjectInfo(path.removeprefix(start), len(then.data), BASE_US / 1e6 + then.since_s))
                elif path in self.objects:
                    self.objects[path].unseen_s = self._loop.now
        return found[:limit]


class SimObjectClient:
    """Implements `ObjectStore` for one boot."""

    def __init__(self, store: SimObjectStore, cluster: str, boot: Boot, url: str) -> None:
        self._store = store
        self._cluster = cluster
        self._boot = boot
        self._url = url

    async def get(self, key: str, offset: int = 0, length: int | None = None) -> ObjectPart:
        request = self._request("get", key)
        found: Stored | None = await self._store.ask(request, lambda: self._store.objects.get(request.path))
        if found is None:
            raise NoSuchKey(key)
        return ObjectPart(found.data[offset : None if length is None else offset + length], len(found.data))

    async def put(self, key: str, data: bytes | memoryview) -> None:
        request, sent = self._request("put", key), bytes(data)
        await self._store.ask(request, lambda: self._store.change(request, sent))

    async def remove(self, key: str) -> None:
        request = self._request("remove", key)
        await self._store.ask(request, lambda: self._store.change(request, None))

    async def list(self, folder: str, after: str = "", limit: int = LIST_PAGE) -> list[ObjectInfo]:
        request = self._request("list", folder)
        found: list[ObjectInfo] = await self._store.ask(
            request, lambda: self._store.listing(request.path, after, limit)
        )
        return found

    def _request(self, kind: str, key: str) -> Request:
        return Request(self._cluster, self._boot, kind, f"{self._url}/{key}".removesuffix("/"))


def _resolve(answer: asyncio.Future[Any], result: Any) -> None:
    if answer.done():
        return
    if isinstance(result, Exception):
        answer.set_exception(result)
    else:
        answer.set_result(result)
