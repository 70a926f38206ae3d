"""Queue of pages to prove: one proof runs at a time, and pages that arrive meanwhile share the next one.

`ReadLane` (`read_lanes.py`) follows the same rule, but is a class of its own. Every cache hit passes this lane, so it
queues whole messages. `ReadLane` queues single reads, and skips those whose timeline is being fetched. One class would
need both ways.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple, Protocol

import msgspec

from .pages.page import CachedPage

Unproven = Mapping[CachedPage, CachedPage | None]
"""The pages that could not be proven current, each with a later one that is proven in its place, if any."""

OnProofDone = Callable[[Unproven], None]


class _Queued(NamedTuple):
    """Pages that wait for the next proof."""

    pages: list[CachedPage]
    on_done: OnProofDone


class Cancellable(Protocol):
    """An operation in progress."""

    def cancel(self) -> None:
        """Cancel it, without calling its callback."""


class _Proof(msgspec.Struct, eq=False):
    """One proof in progress, and its callback. `blocks_next`: the next proof waits for it."""

    pages: list[CachedPage]
    on_done: OnProofDone
    began_s: float
    blocks_next: bool = True
    running: Cancellable | None = None


class ProofLane:
    """Merges pages to prove into batches of at most `batch_pages`, unless one message alone has more.

    `parallel` proofs run at a time. One that takes longer than `stall_s` (a replica is paused, say) no longer
    delays the next, as long as fewer than `max_batches` are running.
    """

    def __init__(
        self,
        prove: Callable[[list[CachedPage], OnProofDone], Cancellable],
        *,
        parallel: int,
        batch_pages: int,
        max_batches: int,
        stall_s: float,
    ) -> None:
        """`prove` starts a proof, and calls back once with the pages that are not proven; it raises nothing."""
        self._prove = prove
        self._parallel = parallel
        self._batch_pages = batch_pages
        self._max_batches = max_batches
        self._stall_s = stall_s
        self._queue: deque[_Queued] = deque()
        self._running: set[_Proof] = set()
        self._blocking = 0  # number of those that delay the next one
        self._timer: asyncio.TimerHandle | None = None  # set while pages are queued
        self._stopped = False

    def prove(self, pages: list[CachedPage], on_done: OnProofDone) -> None:
        """Prove that pages are current as of this call.

        `on_done` gets the pages that could not be proven, which may include pages of other callers; if the lane stops,
        it gets all of them. It may be called before this returns.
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
        """Cancel all proofs, and report their pages and the queued ones as not proven."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
        proofs = list(self._running)
        for proof in proofs:
            self._remove(proof)
            if proof.running is not None:
                proof.running.cancel()
        for pages, on_done in [*((proof.pages, proof.on_done) for proof in proofs), *self._queue]:
            on_done(dict.fromkeys(pages))
        self._queue.clear()

    def _may_start(self) -> bool:
        return self._blocking < self._parallel and len(self._running) < self._max_batches

    def _start(self, pages: list[CachedPage], on_done: OnProofDone) -> None:
        proof = _Proof(pages, on_done, asyncio.get_running_loop().time())
        self._running.add(proof)
        self._blocking += 1
        running = self._prove(pages, partial(self._on_proof_done, proof))
        if proof in self._running:
            proof.running = running

    def _on_proof_done(self, proof: _Proof, unproven: Unproven) -> None:
        self._remove(proof)
        proof.running = None  # breaks a reference cycle, which would cost too much for each read
        if self._queue:
            self._start_waiting()  # first, so that replicas work on the next proof while this result is processed
        proof.on_done(unproven)

    def _remove(self, proof: _Proof) -> None:
        self._running.discard(proof)
        self._release(proof)

    def _release(self, proof: _Proof) -> None:
        if proof.blocks_next:
            proof.blocks_next = False
            self._blocking -= 1

    def _skip_stalled(self) -> None:
        """Start waiting proofs although slow ones are still running."""
        loop = asyncio.get_running_loop()
        self._timer = None
        for proof in self._running:
            if loop.time() - proof.began_s >= self._stall_s:
                self._release(proof)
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


def _call_all(callbacks: list[OnProofDone], unproven: Unproven) -> None:
    for on_done in callbacks:
        on_done(unproven)
