"""A chain of writes beside a backup, across two tables, all storage groups and a consumer's positions.

    python -m tests.chaos.chain write               # until its input ends; prints the links as JSON
    python -m tests.chaos.chain read NAMESPACE      # prints the links that a cluster has

A question is written, a worker answers it, and then marks it done. Each link begins when the one before has ended, so
a backup that is no cut soon has one without an earlier one. Each has a timeline or a position of its own, which is
written once, so it is in a backup or not.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Container, Iterable
from contextlib import closing, suppress
from functools import partial
from typing import Any, NamedTuple

import timetier
from timetier import Consumer, Store

from ..simulation.histories.cuts import Instant
from .outcomes import is_transient
from .settings import SINK_BEFORE

QUESTIONS, ANSWERS, GROUP = "questions", "answers", "chain"
_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 0.5
_SLOWER_BY = 1.02  # with each question, so that a backup that waits for a fault does not fill the cluster


class Link(NamedTuple):
    """One write. `known_at`: when it was acknowledged, infinite if never."""

    name: str
    began_at: float
    known_at: float


def link_name(place: str, owner: str) -> str:
    """Return the name of the write to a table, or to the positions of `GROUP`."""
    return f"{owner} in {place}"


def narrow_by_chain(instant: Instant, links: Iterable[Link], found: Container[str]) -> None:
    """Tell `instant` which links were `found` in a backup, by their names."""
    for name, began_at, known_at in links:
        if name in found:
            instant.has(name, began_at)
        else:
            instant.lacks(name, known_at)


class Chain:
    """`links`: those of all calls of `write`."""

    def __init__(self, store: Store) -> None:
        self.links: list[Link] = []
        self._numbers = itertools.count()
        self._questions, self._answers = store.table(QUESTIONS), store.table(ANSWERS)
        self._first_done_at: dict[str, float] = {}

    def write(self, has_begun: threading.Event, has_ended: threading.Event) -> None:
        """Add links until it `has_ended`. `has_begun` is set once the first question was dealt with, or has failed."""
        worker, pause_s = None, _PAUSE_S
        try:
            while not has_ended.is_set():
                try:
                    worker = worker or self._questions.consume(GROUP, takeover_s=6, timeout_s=1.0)
                    self._ask_and_answer(worker)
                except Exception as error:
                    if not is_transient(error):
                        raise
                has_begun.set()
                has_ended.wait(pause_s := min(pause_s * _SLOWER_BY, _LONGEST_PAUSE_S))
        finally:
            has_begun.set()
            if worker is not None:
                worker.close()

    def _ask_and_answer(self, worker: Consumer[bytes]) -> None:
        newest, owner = f"owner-{next(self._numbers)}", ""
        self._link(
            link_name(QUESTIONS, newest), time.monotonic(), partial(self._questions.put, newest, SINK_BEFORE, b"?")
        )
        with suppress(TimeoutError):
            while owner != newest:  # after a fault, earlier questions come too, and may come again
                work = next(worker)
                owner = str(work.owner)
                try:
                    if owner == newest:
                        answer = partial(self._answers.put, owner, SINK_BEFORE, b"!")
                        self._link(link_name(ANSWERS, owner), time.monotonic(), answer)
                finally:
                    began_at = self._first_done_at.setdefault(owner, time.monotonic())
                    self._link(link_name(GROUP, owner), began_at, work.done)

    def _link(self, name: str, began_at: float, write: Callable[[], object]) -> None:
        known_at = math.inf
        try:
            write()
            known_at = time.monotonic()
        finally:
            self.links.append(Link(name, began_at, known_at))


def links_in(store: Store) -> list[str]:
    """Return the names of the links that a cluster has. A question is done unless a worker gets it."""
    owners: dict[str, set[str]] = {}
    for name in (QUESTIONS, ANSWERS):
        page = store.table(name).owners(limit=10_000)
        assert page.next is None, "the chain is longer than a page"
        owners[name] = {str(facts.owner) for facts in page.owners}
    owners[GROUP] = set(owners[QUESTIONS])
    with closing(store.table(QUESTIONS).consume(GROUP, takeover_s=6, drain=True)) as worker:
        for work in worker:
            owners[GROUP].discard(str(work.owner))
            work.done()
    return [link_name(place, owner) for place, its in owners.items() for owner in its]


def _write_until_input_ends(store: Store, tell: Callable[[Any], None]) -> None:
    chain, has_begun, has_ended = Chain(store), threading.Event(), threading.Event()

    def wait() -> None:
        has_begun.wait()
        tell("begun")
        sys.stdin.read()
        has_ended.set()

    threading.Thread(target=wait, daemon=True).start()
    chain.write(has_begun, has_ended)
    tell(chain.links)


if __name__ == "__main__":
    output = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # Ray prints remarks
    with timetier.connect(namespace=sys.argv[2] if sys.argv[1] == "read" else "timetier") as connected:
        if sys.argv[1] == "read":
            print(json.dumps(links_in(connected)), file=output)
        else:
            _write_until_input_ends(connected, lambda what: print(json.dumps(what), file=output))
