"""Queue of pages to revalidate: one revalidation runs at a time, and pages that arrive meanwhile share the next one.

`ReadBatcher` (`read_batchers.py`) follows the same rule, but is a class of its own. Every cache hit passes this
batcher, so it queues whole messages. `ReadBatcher` queues single reads, and skips those whose timeline is being
fetched. One class would need both ways.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple, Protocol

import msgspec

from .pages.page import CachedPage

Unconfirmed = Mapping[CachedPage, CachedPage | None]
"""The pages that could not be revalidated, each with a later one that is revalidated in its place, if any."""

OnRevalidationDone = Callable[[Unconfirmed], None]


class _Queued(NamedTuple):
    """Pages that wait for the next revalidation."""

    pages: list[CachedPage]
    on_done: OnRevalidationDone


class Cancellable(Protocol):
    """An operation in progress."""

    def cancel(self) -> None:
        """Cancel it, without calling its callback."""


class _Revalidation(msgspec.Struct, eq=False):
    """One revalidation in progress, and its callback. `blocks_next`: the next revalidation waits for it."""

    pages: list[CachedPage]
    on_done: OnRevalidationDone
    began_s: float
    blocks_next: bool = True
    running: Cancellable | None = None


class RevalidationBatcher:
    """Merges pages to revalidate into batches of at most `batch_pages`, unless one message alone has more.

    One revalidation runs at a time. If it takes longer than `stall_s` (a replica is paused, say), it no longer delays
    the next, as long as fewer than `max_batches` are running.
    """

    def __init__(
        self,
        revalidate: Callable[[list[CachedPage], OnRevalidationDone], Cancellable],
        *,
        batch_pages: int,
        max_batches: int,
        stall_s: float,
    ) -> None:
        """`revalidate` starts one, and calls back once with the pages that it could not confirm; it raises nothing."""
        self._revalidate = revalidate
        self._batch_pages = batch_pages
        self._max_batches = max_batches
        self._stall_s = stall_s
        self._queue: deque[_Queued] = deque()
        self._running: set[_Revalidation] = set()
        self._blocking = 0  # number of those that delay the next one
        self._timer: asyncio.TimerHandle | None = None  # set while pages are queued
        self._stopped = False

    def revalidate(self, pages: list[CachedPage], on_done: OnRevalidationDone) -> None:
        """Confirm that pages are current as of this call.

        `on_done` gets the pages that could not be revalidated, which may include pages of other callers; if the batcher
        stops, it gets all of them. It may be called before this returns.
        """
        if self._stopped:
            on_done(dict.fromkeys(pages))
        elif not self._queue and self._may_start():
            self._start(pages, on_done)
        else:
            self._queue.append(_Queued(pages, on_done))
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(self._stall_s, self._skip_stalled)

    def stop(self) -> None:
        """Cancel all revalidations, and report their pages and the queued ones as not revalidated."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
        revalidations = list(self._running)
        for revalidation in revalidations:
            self._remove(revalidation)
            if revalidation.running is not None:
                revalidation.running.cancel()
        for pages, on_done in [
            *((revalidation.pages, revalidation.on_done) for revalidation in revalidations),
            *self._queue,
        ]:
            on_done(dict.fromkeys(pages))
        self._queue.clear()

    def _may_start(self) -> bool:
        return not self._blocking and len(self._running) < self._max_batches

    def _start(self, pages: list[CachedPage], on_done: OnRevalidationDone) -> None:
        revalidation = _Revalidation(pages, on_done, asyncio.get_running_loop().time())
        self._running.add(revalidation)
        self._blocking += 1
        running = self._revalidate(pages, partial(self._on_revalidation_done, revalidation))
        if revalidation in self._running:
            revalidation.running = running

    def _on_revalidation_done(self, revalidation: _Revalidation, unconfirmed: Unconfirmed) -> None:
        self._remove(revalidation)
        revalidation.running = None  # breaks a reference cycle, which would cost too much for each read
        if self._queue:
            # first, so that replicas work on the next revalidation while this result is processed
            self._start_waiting()
        revalidation.on_done(unconfirmed)

    def _remove(self, revalidation: _Revalidation) -> None:
        self._running.discard(revalidation)
        self._release(revalidation)

    def _release(self, revalidation: _Revalidation) -> None:
        if revalidation.blocks_next:
            revalidation.blocks_next = False
            self._blocking -= 1

    def _skip_stalled(self) -> None:
        """Start waiting revalidations although slow ones are still running."""
        loop = asyncio.get_running_loop()
        self._timer = None
        for revalidation in self._running:
            if loop.time() - revalidation.began_s >= self._stall_s:
                self._release(revalidation)
        self._start_waiting()
        if self._queue and not self._stopped:
            self._timer = loop.call_later(self._stall_s / 4, self._skip_stalled)

    def _start_waiting(self) -> None:
        while self._queue and self._may_start() and not self._stopped:
            batch = [self._queue.popleft()]
            size = len(batch[0].pages)
            while self._queue and size + len(self._queue[0].pages) <= self._batch_pages:
                batch.append(self._queue.popleft())
                size += len(batch[-1].pages)
            if len(batch) == 1:
                self._start(*batch[0])
            else:
                pages = list(dict.fromkeys(page for queued in batch for page in queued.pages))  # each once
                self._start(pages, partial(_call_all, [on_done for _, on_done in batch]))


def _call_all(callbacks: list[OnRevalidationDone], unconfirmed: Unconfirmed) -> None:
    for on_done in callbacks:
        on_done(unconfirmed)
