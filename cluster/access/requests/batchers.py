"""Request merging: calls that arrive while a batch is in flight form the next one.

A single call on an idle batcher is sent at once, so merging costs no latency; under load the batches grow automatically
to what arrives in one round trip, and all requests of a message share its cost. A fixed time window would
only add waiting: it measured no better.

Each storage group has its own batcher, so a group with problems delays only its own calls. Its buckets that are being
handed over have further ones. Within a batcher a batch may be slow too (it reads from the cold tier, or a node hangs),
so a call waits for the batch before it no longer than `patience_s`.
Big calls gain nothing from merging: a few of them are sent in parallel.

The amount in flight follows the throughput of the store (`congestion_window.py`). Larger calls are sent in pieces,
in turns with all others, so that a slow store keeps completing work and a small call never waits for a whole large one.

A slow store is not a failed one: as long as the store works on what this batcher has sent, queued calls don't time out.
Only `max_wait_s` without any progress ends a call.

A small blocking call that is alone has nothing to be merged with. It passes by the batchers, in its caller's thread.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence, Sized
from dataclasses import dataclass
from typing import Any, Generic, Protocol, TypeVar

import msgspec

from ...base.support.adaptive_timeout import AdaptiveTimeout
from ...base.support.admission import RETRY_AFTER_S
from ...base.support.callers import Callers
from ...base.support.formatting import seconds
from ...base.support.task_runner import TaskRunner
from ...errors import InvalidRequest, OutcomeUnknown, TimeTierError, Unavailable
from ...infra.scripting.drive import OnPingReply
from ...model.config import defaults
from .batch import MAX_TIMEOUT_FACTOR
from .congestion_window import CongestionWindow, cost_of


class Sliceable(Sized, Protocol):
    """Results in the order of their requests, as a list or in columns."""

    def __getitem__(self, part: slice, /) -> Any:
        """Return a part of them, of the same type."""


Q = TypeVar("Q", bound=Sized)
R = TypeVar("R", bound=Sliceable)


class BatchShape(Protocol[Q, R]):
    """Operations to merge the requests of calls, and to split results: `Q` holds requests, `R` results."""

    def merged(self, calls: Sequence[Q]) -> Q:
        """Merge the requests of several calls."""

    def taken(self, requests: Q, indices: Sequence[int]) -> Q:
        """Return the requests at these indices."""

    def gathered(self, count: int, parts: Iterable[tuple[Sequence[int], R]]) -> R:
        """Combine partial results to `count` results. Each part has the indices of its results."""

    def failed(self, count: int, error: TimeTierError) -> R:
        """Return the same error for all requests."""

    def errors(self, results: R) -> Sequence[TimeTierError]:
        """Return the errors among results."""


class ListShape:
    """Requests and results as plain lists."""

    def merged(self, calls: Sequence[list[Any]]) -> list[Any]:
        return [one for call in calls for one in call]

    def taken(self, requests: list[Any], indices: Sequence[int]) -> list[Any]:
        return [requests[index] for index in indices]

    def gathered(self, count: int, parts: Iterable[tuple[Sequence[int], list[Any]]]) -> list[Any]:
        results: list[Any] = [None] * count
        for indices, part in parts:
            for index, result in zip(indices, part, strict=True):
                results[index] = result
        return results

    def failed(self, count: int, error: TimeTierError) -> list[Any]:
        return [error] * count

    def errors(self, results: list[Any]) -> list[TimeTierError]:
        return [result for result in results if isinstance(result, TimeTierError)]


ROWS = ListShape()
_SMALL_PIECE = 500
_LONE_BYTES = 32 << 10


@dataclass(frozen=True, slots=True)
class BatcherLimits:
    """Limits of one batcher.

    `batch_items`, `batch_bytes`: calls are merged up to this many requests and bytes. `piece_items`: a call with more
    requests is sent in pieces. `big_items`: from this many queued requests on, up to `big_batches` batches are sent in
    parallel. `max_batches`: limit on all batches in flight. `patience_s`: a batch that takes longer no longer delays
    the next one. `window_low`, `window_high`, `target_s`: see `CongestionWindow`.
    `queued_items`, `queued_bytes`: limits of the queue. `max_wait_s`: how long a call waits while the store makes no
    progress.
    """

    batch_items: int = defaults.CLIENT_BATCH_REQUESTS
    batch_bytes: int = defaults.CLIENT_BATCH_MB << 20
    piece_items: int = 2_500
    big_items: int = 256
    big_batches: int = 4
    max_batches: int = defaults.CLIENT_MAX_BATCHES
    patience_s: float = defaults.CLIENT_PATIENCE_MS / 1_000
    window_low: int = 1_000
    window_high: int = 10_000
    target_s: float = 0.5
    queued_items: int = defaults.CLIENT_MAX_QUEUED_REQUESTS
    queued_bytes: int = defaults.CLIENT_MAX_QUEUED_MB << 20
    max_wait_s: float = defaults.CLIENT_TIMEOUT_S


class _QueuedCall(msgspec.Struct, Generic[Q, R], eq=False):
    """A queued call with `count` requests. `since`: when it was queued, or a piece of it was last sent.

    `sent`: number of requests sent, in order; `completed`: number of requests with results; `parts`: these results.
    """

    requests: Q
    count: int
    size_bytes: int
    since: float
    answer: asyncio.Future[R]
    sent: int = 0
    completed: int = 0
    parts: list[tuple[Sequence[int], R]] = []

    @property
    def rest(self) -> int:
        """Number of requests not yet sent."""
        return self.count - self.sent

    @property
    def rest_bytes(self) -> int:
        """Estimated bytes of the requests not yet sent, as if all had the same size."""
        return self.size_bytes * self.rest // max(1, self.count)


class _Piece(msgspec.Struct, eq=False):
    """Requests `low` to `high` of a call."""

    call: _QueuedCall[Any, Any]
    low: int
    high: int


class Batcher(Generic[Q, R]):
    """Merges calls into batches.

    `run_batch` takes requests and their time-out in seconds, and returns their results in the same order; `shape`
    merges requests and splits results.
    """

    def __init__(
        self,
        run_batch: Callable[[Q, float, OnPingReply], Awaitable[R]],
        limits: BatcherLimits | None = None,
        *,
        shape: BatchShape[Any, Any] = ROWS,
    ) -> None:
        self._shape = shape
        self.limits = limits or BatcherLimits()
        self.window = CongestionWindow(self.limits.window_low, self.limits.window_high, self.limits.target_s)
        self.queued_items = 0
        self.queued_bytes = 0
        self.in_flight = 0
        self._cost_in_flight = 0
        self._alive_at = float("-inf")  # when the store last made progress, or answered a ping
        self._pace = AdaptiveTimeout()  # response times of pings
        self._failing = False  # the last batch failed: then answered pings don't count as progress
        self._run_batch = run_batch
        self._queue: deque[_QueuedCall[Q, R]] = deque()
        self._tasks = TaskRunner("client")
        self._timer: asyncio.TimerHandle | None = None
        self._idle = asyncio.Event()  # set when the last batch of a closed batcher has ended
        self._closed = False
        self._gathering = False

    async def submit(self, requests: Q, size_bytes: int = 0) -> R:
        """Send requests and return their results. Raises Unavailable, with nothing sent, if the queue is full.

        Cancelling the call withdraws requests that were not yet sent; of those that were, only the results are dropped.
        """
        if self._closed:
            raise InvalidRequest("the store is closed: connect again")
        count = len(requests)
        if (
            not self._queue
            and not self._gathering
            and count <= self.limits.piece_items
            and (not self.in_flight or self._may_start(count, size_bytes))
        ):
            cost = cost_of(count, size_bytes)
            self._batch_started(cost)
            try:
                return await self._run(requests, cost, self._max_wait_s())
            finally:
                self._batch_ended(cost)
                if self._queue:
                    self._start_waiting()
        limits = self.limits
        items = self.queued_items + count
        if items > limits.queued_items or self.queued_bytes + size_bytes > limits.queued_bytes:
            raise Unavailable(
                f"the client's queue is full ({self.queued_items} requests, {self.queued_bytes} bytes): "
                "make fewer concurrent calls, or wait for earlier ones",
                retry_after_s=RETRY_AFTER_S,
            )
        loop = asyncio.get_running_loop()
        waiting: _QueuedCall[Q, R] = _QueuedCall(requests, count, size_bytes, loop.time(), loop.create_future())
        self._queue.append(waiting)
        self.queued_items, self.queued_bytes = items, self.queued_bytes + size_bytes
        if count >= limits.big_items and not self._gathering:
            self._start_waiting()
        if self._queue and self._timer is None:
            self._timer = loop.call_later(limits.patience_s, self._tick)
        return await waiting.answer

    async def close(self, grace_s: float = 1.0) -> None:
        """Fail queued calls, give batches in flight `grace_s` seconds to complete, and cancel the rest."""
        self._closed = True
        while self._queue:
            self._refuse(self._queue.popleft(), "the store was closed")
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self.in_flight:
            return
        try:
            await asyncio.wait_for(self._idle.wait(), grace_s)
        except TimeoutError:
            await self._tasks.stop()

    # ------------------------------------------------------------ admission

    def _may_start(self, items: int, size_bytes: int) -> bool:
        if self.in_flight == 0:
            return True
        limits = self.limits
        return items >= limits.big_items and self.in_flight < limits.big_batches and self._has_room(items, size_bytes)

    def _has_room(self, items: int, size_bytes: int) -> bool:
        """Return whether the window has room for this much, or at least for a typical piece of it."""
        least = min(cost_of(items, size_bytes), self._piece_cost())
        return self._cost_in_flight + least <= self.window.size

    def _piece_cost(self) -> int:
        """Return the cost limit of one batch.

        It allows a few in parallel, unless they would be too small to be worth a message to each replica.
        """
        return max(int(self.window.size) // self.limits.big_batches, min(_SMALL_PIECE, self.limits.window_low))

    def _batch_started(self, cost: int) -> None:
        self.in_flight += 1
        self._cost_in_flight += cost

    def _batch_ended(self, cost: int) -> None:
        self.in_flight -= 1
        self._cost_in_flight -= cost
        if self._closed and not self.in_flight:
            self._idle.set()

    def _gather(self, finished: int) -> None:
        """Start the next batch after one with `finished` calls, at once or at the end of this turn of the loop.

        Callers of the last batch may issue new calls in this same turn. If fewer calls than that are queued, wait for
        these first: otherwise they would just miss the batch, and wait for a round trip.
        """
        if len(self._queue) >= finished:
            self._start_waiting()
        elif not self._gathering:
            self._gathering = True
            asyncio.get_running_loop().call_soon(self._gathered)

    def _gathered(self) -> None:
        self._gathering = False
        self._start_waiting()

    def _start_waiting(self) -> None:
        while self._queue and self._may_start(self.queued_items, self.queued_bytes):
            self._start_next()

    def _tick(self) -> None:
        """Start a batch for calls that have waited for `patience_s`, without waiting for the batches in flight."""
        self._timer = None
        limits = self.limits
        loop = asyncio.get_running_loop()
        now = loop.time()
        max_wait_s = self._max_wait_s()
        while self._queue and now - max(self._queue[0].since, self._alive_at) > max_wait_s:
            self._refuse(self._queue.popleft(), f"the store made no progress for {seconds(max_wait_s)}")
        if not self._queue:
            return
        if (
            now - self._queue[0].since >= limits.patience_s
            and self.in_flight < limits.max_batches
            and self._has_room(self.queued_items, self.queued_bytes)
        ):
            self._start_next()
        if self._queue:
            rest_s = limits.patience_s - (now - self._queue[0].since)
            self._timer = loop.call_later(max(rest_s, limits.patience_s / 4), self._tick)

    # ------------------------------------------------------------ batches

    def _start_next(self) -> None:
        """Form the next batch from the oldest queued calls. The rest of a large call goes back to the queue."""
        limits = self.limits
        now = asyncio.get_running_loop().time()
        pieces, items, size = self._take_whole()
        since = pieces[0].call.since if pieces else now
        while self._queue and items < limits.batch_items:
            waiting = self._queue[0]
            if waiting.answer.done():  # its caller was cancelled
                self._subtract(self._queue.popleft(), waiting.rest)
                continue
            count = self._count_that_fits(waiting, items, size)
            if not count:
                break
            self._queue.popleft()
            low, size_bytes = waiting.sent, waiting.rest_bytes
            since = min(since, waiting.since)
            self._subtract(waiting, count)
            waiting.sent += count
            pieces.append(_Piece(waiting, low, low + count))
            items += count
            size += size_bytes - waiting.rest_bytes
            if waiting.rest:
                waiting.since = now
                self._queue.append(waiting)
                break
        if pieces:
            cost = cost_of(items, size)
            timeout_s = max(0.0, self._max_wait_s() - (now - max(since, self._alive_at)))
            self._batch_started(cost)
            self._tasks.spawn("batch", self._send(pieces, cost, timeout_s))

    def _take_whole(self) -> tuple[list[_Piece], int, int]:
        """Take the oldest calls while they fit whole; return them, their requests and their bytes.

        This is what `_start_next` would do with them, in a fraction of the time: most calls are single requests.
        """
        queue, limits, most = self._queue, self.limits, self._piece_cost()
        most_items = min(limits.batch_items, limits.piece_items)
        pieces: list[_Piece] = []
        items = size = 0
        while queue:
            call = queue[0]
            more, larger = items + call.count, size + call.size_bytes
            if more > most_items or larger > limits.batch_bytes or cost_of(more, larger) > most:
                break
            if call.sent or call.answer.done():
                break
            call.sent = call.count
            pieces.append(_Piece(queue.popleft(), 0, call.count))
            items, size = more, larger
        self.queued_items -= items
        self.queued_bytes = self.queued_bytes - size if self.queued_items else 0
        return pieces, items, size

    def _count_that_fits(self, waiting: _QueuedCall[Q, R], items: int, size: int) -> int:
        """Return how many requests of a call may join a batch that already has `items` of them, of `size` bytes."""
        limits, rest, rest_bytes = self.limits, waiting.rest, waiting.rest_bytes
        most = self._piece_cost()
        if rest <= limits.piece_items and (items + rest <= limits.batch_items or not items):
            cost = cost_of(items + rest, size + rest_bytes)
            if (cost <= most and size + rest_bytes <= limits.batch_bytes) or (rest == 1 and not items):
                return rest
        if items:
            return 0  # it will be the first of the next batch
        a_request = max(1.0, cost_of(rest, rest_bytes) / rest)
        return max(1, min(rest, limits.piece_items, int(most / a_request)))

    def _subtract(self, waiting: _QueuedCall[Q, R], count: int) -> None:
        """Subtract requests of a call from the queue's totals."""
        self.queued_items -= count
        self.queued_bytes -= waiting.size_bytes * count // max(1, waiting.count)
        if not self.queued_items:
            self.queued_bytes = 0  # remove rounding errors

    def _refuse(self, waiting: _QueuedCall[Q, R], reason: str) -> None:
        """Fail the requests of a call that were not yet sent."""
        rest = waiting.rest
        self._subtract(waiting, rest)
        error = Unavailable(f"not sent: {reason}", retry_after_s=RETRY_AFTER_S)
        if waiting.sent:
            low, waiting.sent = waiting.sent, waiting.count
            self._complete(_Piece(waiting, low, low + rest), self._shape.failed(rest, error))
        elif not waiting.answer.done():
            waiting.answer.set_exception(error)

    async def _run(self, requests: Q, cost: int, timeout_s: float) -> R:
        """Run one batch, and update window and progress from its results."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        results = await self._run_batch(requests, timeout_s, self._on_ping_reply)
        now = loop.time()
        errors = self._shape.errors(results)
        silent = sum(isinstance(error, Unavailable | OutcomeUnknown) for error in errors) if errors else 0
        served = silent < len(results)
        self._failing = not served
        if served:
            self._alive_at = now
        self.window.record(now, now - began, cost, served=served)
        return results

    def _on_ping_reply(self, took_s: float) -> None:
        now = asyncio.get_running_loop().time()
        self._pace.note(now, took_s)
        if not self._failing:
            self._alive_at = now

    def _max_wait_s(self) -> float:
        """Return the limit, or more while answers to pings are slow."""
        limit_s = self.limits.max_wait_s
        return self._pace.max_wait_s(asyncio.get_running_loop().time(), limit_s, MAX_TIMEOUT_FACTOR * limit_s)

    async def _send(self, pieces: list[_Piece], cost: int, timeout_s: float) -> None:
        parts = [self._part(piece) for piece in pieces]
        try:
            results = await self._run(parts[0] if len(parts) == 1 else self._shape.merged(parts), cost, timeout_s)
        except asyncio.CancelledError:
            for piece in pieces:
                piece.call.answer.cancel()
            raise
        except Exception as error:  # raised in each caller
            for piece in pieces:
                if not piece.call.answer.done():
                    piece.call.answer.set_exception(error)
        else:
            low = 0
            for piece in pieces:
                high = low + piece.high - piece.low
                self._complete(piece, results[low:high])
                low = high
        finally:
            self._batch_ended(cost)
            self._gather(len(pieces))

    def _part(self, piece: _Piece) -> Q:
        requests: Q = piece.call.requests
        if piece.high - piece.low == piece.call.count:
            return requests
        part: Q = self._shape.taken(requests, range(piece.low, piece.high))
        return part

    def _complete(self, piece: _Piece, results: R) -> None:
        """Store the results of a piece; the last piece completes its call."""
        call = piece.call
        if call.answer.done():
            return
        if piece.high - piece.low == call.count:
            call.answer.set_result(results)
            return
        call.parts.append((range(piece.low, piece.high), results))
        call.completed += len(results)
        if call.completed == call.count:
            call.answer.set_result(self._shape.gathered(call.completed, call.parts))


BatcherKey = int | tuple[int, ...]
"""A storage group, or the groups of one of `Routing.handovers`."""


class _Bypass(msgspec.Struct, Generic[Q, R], eq=False):
    """Stands for a batcher in the thread of a blocking caller."""

    batchers: Batchers[Q, R]
    group: BatcherKey

    def submit(self, requests: Q, size_bytes: int = 0) -> Awaitable[R]:
        """Run a lone call's batch at once. Other calls move to the loop, and into the batcher."""
        batchers = self.batchers
        if size_bytes <= _LONE_BYTES and batchers._callers.is_lone() and len(requests) < batchers._limits.big_items:
            return batchers._run_batch(requests, batchers._limits.max_wait_s, _ignore)
        return self._submit_on_loop(requests, size_bytes)

    async def _submit_on_loop(self, requests: Q, size_bytes: int) -> R:
        await self.batchers._callers.to_loop()
        return await self.batchers.batcher(self.group).submit(requests, size_bytes)


def _ignore(_: float) -> None:
    """No other calls wait behind a lone one."""


class Batchers(Generic[Q, R]):
    """The batchers of a client.

    `down`: the groups whose batches fail at once, at present. `callers`: in whose threads `run_batch` may begin.
    """

    def __init__(
        self,
        run_batch: Callable[[Q, float, OnPingReply], Awaitable[R]],
        size_bytes: Callable[[Q], int],
        limits: BatcherLimits | None = None,
        *,
        shape: BatchShape[Any, Any] = ROWS,
        down: Collection[int] = (),
        callers: Callers | None = None,
    ) -> None:
        self._callers = callers or Callers()
        self._down = down
        self._run_batch = run_batch
        self._size_bytes = size_bytes
        self._shape = shape
        self._limits = limits or BatcherLimits()
        self._batchers: dict[BatcherKey, Batcher[Q, R]] = {}

    async def submit(self, groups: Sequence[BatcherKey], requests: Q) -> R:
        """Send requests and return their results. `groups[i]` is the group of the request at index i.

        A full queue is an error in the results of its group only: writes to other groups may have succeeded.
        """
        first = groups[0]
        if groups.count(first) == len(groups):
            return await self._submit_part(first, requests)
        parts: dict[BatcherKey, list[int]] = {}
        for index, group in enumerate(groups):
            parts.setdefault(group, []).append(index)
        shape = self._shape
        await self._callers.to_loop()
        answers = await asyncio.gather(
            *[self._submit_part(group, shape.taken(requests, indices)) for group, indices in parts.items()]
        )
        results: R = shape.gathered(len(requests), zip(parts.values(), answers, strict=True))
        return results

    def batcher(self, group: BatcherKey) -> Batcher[Q, R] | _Bypass[Q, R]:
        """Return the batcher of one group, for callers with requests of that group only."""
        if self._callers.threads and self._callers.is_caller():
            return _Bypass(self, group)
        # A refusal must not wait behind batches that hang.
        if self._down and (group if isinstance(group, int) else group[0]) in self._down:
            return Batcher(self._run_batch, self._limits, shape=self._shape)
        batcher = self._batchers.get(group)
        if batcher is None:
            batcher = self._batchers[group] = Batcher(self._run_batch, self._limits, shape=self._shape)
        return batcher

    async def _submit_part(self, group: BatcherKey, requests: Q) -> R:
        try:
            return await self.batcher(group).submit(requests, self._size_bytes(requests))
        except Unavailable as error:
            results: R = self._shape.failed(len(requests), error)
            return results

    def figures(self) -> dict[str, int]:
        """Return the number of queued requests and of batches in flight, over all groups."""
        batchers = list(self._batchers.values())  # copied in one step, since other threads may call this
        return {
            "queued_items": sum(batcher.queued_items for batcher in batchers),
            "batches_in_flight": sum(batcher.in_flight for batcher in batchers),
        }

    async def close(self, grace_s: float = 1.0) -> None:
        await asyncio.gather(*[batcher.close(grace_s) for batcher in self._batchers.values()])
