"""What all watches share, whether their changes come from the nodes (`watch.py`) or from a gateway."""

from __future__ import annotations

import asyncio
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from itertools import islice
from numbers import Integral, Real
from types import TracebackType
from typing import Any, Generic, Self
from uuid import UUID

from ...access.requests.changes import Change
from ...base.support.formatting import seconds
from ...errors import InvalidRequest, TooLarge
from ...model.keys import MAX_BATCH_ITEMS, TEXT_OR_BYTES, Identifier
from ...model.timelines.packed_items import V
from . import arguments
from .watch_marks import NO_CLUSTER, WatchMark

LONGEST_TIMEOUT_S = 1e9  # a longer time-out counts as none

OwnersLike = Identifier | Iterable[Identifier]


class BaseWatch(ABC, Generic[V]):
    """An asynchronous iterator over the changes that a subclass puts into `_pending`, and the marks of its reader.

    A step that is cancelled, for example by a time-out, loses nothing: the next one returns the same change.
    """

    def __init__(
        self, timelines: Mapping[bytes, Any], starts: Mapping[bytes, WatchMark | None], timeout_s: float | None
    ) -> None:
        """`timelines`: the owner of each, as the caller wrote it. `starts`: see `watch_marks.starts_of`."""
        self.decode: Callable[[Any, Any], Any] | None = None  # set by a typed table: see `Codec.decode`
        self._owners = timelines
        self._starts = starts
        self._timeout_s = timeout_s
        self._loop: asyncio.AbstractEventLoop | None = None
        self._cluster = NO_CLUSTER  # the id of the one that issued the versions
        self._delivered: dict[bytes, int] = {}  # version up to which all changes were returned
        self._without_version: set[bytes] = set()  # timelines whose copy at the reader matches no version here
        self._pending: deque[tuple[bytes, Change[V]]] = deque()  # ready to be returned
        self._reading: asyncio.Task[None] | None = None
        self._step_lock = asyncio.Lock()
        # Among readers only: a signal handler may wait for the event loop while its thread holds this.
        self._delivery_lock = threading.RLock()

    @property
    @abstractmethod
    def is_over(self) -> bool:
        """Whether the watch, or its store, was closed."""

    @abstractmethod
    async def begin(self) -> None:
        """Start the watch; does nothing if it has started. Earlier changes are returned only if `after` asks."""

    @abstractmethod
    async def wait(self) -> bool:
        """Wait until there is a change to take; return False if the watch is over. Raises TimeoutError."""

    @abstractmethod
    async def aclose(self) -> None:
        """End the watch. A step that waits raises StopAsyncIteration."""

    @property
    def marks(self) -> dict[Any, str]:
        """For each owner, the mark up to which all changes were returned. Pass it as `after` to resume from here.

        It includes the change that was returned last, so save it once you have processed that change. It is empty until
        the watch has started.
        """
        with self._delivery_lock:
            cluster = self._cluster  # first: the versions of a former cluster must never get the id of the next
            without_version = self._without_version
            return {
                self._owners[timeline]: str(WatchMark(version, NO_CLUSTER if timeline in without_version else cluster))
                for timeline, version in self._delivered.items()
            }

    @property
    def versions(self) -> dict[Any, int]:
        """The versions in `marks`. They work as `after` too, but don't say which cluster issued them."""
        return {self._owners[timeline]: version for timeline, version in self._delivered.items()}

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change[V]:
        while (change := self.take()) is None:
            if not await self.wait():
                raise StopAsyncIteration
        return change

    def take(self) -> Change[V] | None:
        """Return the next change if one is ready, else None. Any thread may call this.

        A change counts as delivered only when it is taken, so a thread that abandons its `wait` loses nothing. One
        that raises `BadValue` counts too, and the watch goes on.
        """
        with self._delivery_lock:
            if not self._pending or self.is_over:
                return None
            delivered, without_version = self._delivered, self._without_version  # a new stream replaces them
            try:
                timeline, change = self._pending.popleft()
            except IndexError:  # the loop has just withdrawn it
                return None
            if change.is_last:
                delivered[timeline] = change.version
                without_version.discard(timeline)
            elif change.kind == "restart":
                without_version.add(timeline)
        return change if self.decode is None or change.kind != "put" else self.decode(change.owner, change)

    async def _read(self, read: Callable[[], Coroutine[Any, Any, None]], deadline: float | None) -> None:
        """Wait for the read in progress, or else start `read` and wait for it. Raises its error.

        The read continues if the wait ends first: otherwise a watch whose time-out is shorter than a read would never
        advance.
        """
        if self._reading is None:
            self._reading = asyncio.get_running_loop().create_task(read())
            self._reading.add_done_callback(lambda task: task.cancelled() or task.exception())  # maybe never awaited
        reading = self._reading
        if not reading.done():
            await self._wait_until(deadline, asyncio.wait([reading]))
        self._reading = None
        self._note_read()
        if not self.is_over:
            reading.result()

    def _note_read(self) -> None:
        """Called when a read has ended, also with an error."""

    async def _wait_until(self, deadline: float | None, waiting: Awaitable[object]) -> None:
        try:
            async with asyncio.timeout_at(deadline):
                await waiting
        except TimeoutError:
            raise TimeoutError(f"no change within {seconds(self._timeout_s or 0)}; the watch can continue") from None

    async def __aenter__(self) -> Self:
        await self.begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.aclose()


def watched_timelines(table: bytes, buckets: int, owners: OwnersLike) -> dict[bytes, Any]:
    """Return the timelines to watch, with the owner of each as it was given. Raises InvalidRequest or TooLarge."""
    many: Any = [owners] if isinstance(owners, (*TEXT_OR_BYTES, Integral, UUID)) else owners
    try:
        each = iter(many)
    except TypeError:
        raise InvalidRequest(f"owners={owners!r} is a {type(owners).__name__}: pass an owner, or a list") from None
    asked = list(islice(each, MAX_BATCH_ITEMS + 1))
    if not asked:
        raise InvalidRequest("owners is empty: pass at least one", reason="no owners")
    if len(asked) > MAX_BATCH_ITEMS:
        raise TooLarge(f"owners has more than {MAX_BATCH_ITEMS} elements: use several watches", limit=MAX_BATCH_ITEMS)
    timelines: dict[bytes, Any] = {}
    for owner in asked:
        timelines.setdefault(arguments.timeline_of(table, owner, buckets), owner)
    return timelines


def checked_timeout(timeout_s: float | None) -> float | None:
    """Return the time-out of a step in seconds, None for none. Raises InvalidRequest."""
    if timeout_s is None:
        return None
    if isinstance(timeout_s, bool) or not isinstance(timeout_s, Real) or not timeout_s >= 0:
        raise InvalidRequest(f"timeout_s={timeout_s!r}: pass seconds, 0 or more, or None to wait forever")
    return None if timeout_s > LONGEST_TIMEOUT_S else float(timeout_s)


def checked_wait(wait_s: float) -> float:
    """Return how many seconds a call may wait for a change. Raises InvalidRequest."""
    if isinstance(wait_s, bool) or not isinstance(wait_s, Real) or not wait_s >= 0:
        raise InvalidRequest(f"wait_s={wait_s!r}: pass seconds, 0 or more")
    return min(float(wait_s), LONGEST_TIMEOUT_S)
