"""The users of a feed: owners who come, write, delete and go, and their readers.

All act at fixed rates, however slow the answers are, so latency counts from when a call was due.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import accumulate
from random import Random

from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.errors import TimeTierError

from ..harness.posts import post

YEARS = 3
_TICK_S = 0.04
_MOST_CALLS = 2_000  # in flight; beyond that calls wait, and their latency shows it
_ZIPF = 0.99
_OLD_PAGES = 0.05  # share of the reads that begin at a random time
_DELETED_OWNERS = 0.05  # share of those who leave
_DELETED_ITEMS = 0.002  # share of all items
_CHECKED_OWNERS = 100


@dataclass(frozen=True)
class Plan:
    """`seconds`: for three years. `owners`: active at a time, each for a year on average. Rates are per second."""

    seconds: float = 900.0
    owners: int = 1_000
    writes: int = 250
    reads: int = 50
    value_bytes: int = 400

    def days(self, days: float) -> float:
        """Return the seconds that stand for `days` days."""
        return days * self.seconds / (365 * YEARS)


def now_us() -> int:
    return time.time_ns() // 1_000


class Users:
    """The load, and what the table should have after it.

    `written`: timestamps of the items of every owner so far, without deleted ones. `read_s`, `write_s`:
    latencies, which the caller clears. `errors`: number of failed calls by their message.
    """

    def __init__(self, table: AsyncTable, plan: Plan) -> None:
        self.written: dict[str, list[int]] = {}
        self.read_s: list[float] = []
        self.write_s: list[float] = []
        self.done: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self._table = table
        self._plan = plan
        self._random = Random(1)
        self._active = [self._new_owner() for _ in range(plan.owners)]  # the most read first
        self._popularity = list(accumulate(1 / rank**_ZIPF for rank in range(1, plan.owners + 1)))
        self._writing: Counter[str] = Counter()
        self._in_doubt: set[str] = set()
        self._calls: set[asyncio.Task[None]] = set()
        self._began_us = self._last_us = now_us()

    async def run(self) -> None:
        """Act for the time of the plan."""
        plan, began = self._plan, time.monotonic()
        rates = {
            "writes": plan.writes,
            "reads": plan.reads,
            "departures": plan.owners / plan.days(365),
            "deleted_items": plan.writes * _DELETED_ITEMS,
        }
        for tick in range(1, int(plan.seconds / _TICK_S) + 1):
            due_at = began + tick * _TICK_S
            await asyncio.sleep(due_at - time.monotonic())
            while len(self._calls) >= _MOST_CALLS:
                await asyncio.wait(self._calls, return_when=asyncio.FIRST_COMPLETED)
            if time.monotonic() > began + plan.seconds:
                break  # the machine is too slow for these rates, which `done` shows
            due = {name: int(rate * tick * _TICK_S) - self.done[name] for name, rate in rates.items()}
            self.done.update(due)
            self._write(due["writes"], due_at)
            for _ in range(due["reads"]):
                self._read(due_at)
            for _ in range(due["departures"]):
                self._replace_owner(due_at)
            for _ in range(due["deleted_items"]):
                self._delete_item(due_at)
        await asyncio.gather(*self._calls)

    def live_items(self, since_us: int) -> int:
        """Return the number of items that were not deleted, from a timestamp on."""
        return sum(len(times) - bisect_left(times, since_us) for times in list(self.written.values()))

    def value(self, timestamp: int) -> bytes:
        return post(timestamp, self._plan.value_bytes)

    async def wrong_owners(self, retention_us: int) -> list[str]:
        """Check a sample of owners; return those whose unexpired items differ from what was written."""
        sure = sorted(self.written.keys() - self._in_doubt)
        wrong = []
        for owner in self._random.sample(sure, min(len(sure), _CHECKED_OWNERS)):
            items = [item async for item in self._table.iterate(owner)]
            since_us = now_us() - retention_us
            found = [(item.timestamp, item.value) for item in reversed(items) if item.timestamp >= since_us]
            if found != [(at, self.value(at)) for at in self.written[owner] if at >= since_us]:
                wrong.append(owner)
        return wrong

    def _new_owner(self) -> str:
        owner = f"user-{len(self.written):08d}"
        self.written[owner] = []
        return owner

    def _write(self, count: int, due_at: float) -> None:
        """Write items of different owners, so that each is a log entry of its own."""
        owners = self._random.sample(self._active, min(count, len(self._active)))
        first = max(now_us(), self._last_us)
        self._last_us = first + len(owners)
        items = [(owner, at, self.value(at)) for at, owner in enumerate(owners, first)]
        for owner, at, _ in items:
            self.written[owner].append(at)
        if items:
            self._call(lambda: self._table.put_many(items), owners, due_at)

    def _read(self, due_at: float) -> None:
        (owner,) = self._random.choices(self._active, cum_weights=self._popularity)
        before = self._random.randint(self._began_us, self._last_us) if self._random.random() < _OLD_PAGES else None
        self._call(lambda: self._table.timeline(owner, before=before), [], due_at)

    def _replace_owner(self, due_at: float) -> None:
        rank = self._random.randrange(len(self._active))
        owner, self._active[rank] = self._active[rank], self._new_owner()
        if self._random.random() < _DELETED_OWNERS and not self._writing[owner]:
            self.written[owner].clear()
            self.done["deleted_owners"] += 1
            self._call(lambda: self._table.delete_timeline(owner), [owner], due_at)

    def _delete_item(self, due_at: float) -> None:
        """Delete an item of any age."""
        owner = self._random.choice(self._active)
        times = self.written[owner]
        if times and not self._writing[owner]:  # else the deletion might overtake the item
            at = times.pop(self._random.randrange(len(times)))
            self._call(lambda: self._table.delete(owner, at), [owner], due_at)

    def _call(self, call: Callable[[], Awaitable[object]], changed: list[str], due_at: float) -> None:
        async def timed() -> None:
            try:
                await call()
            except TimeTierError as error:
                self.errors[f"{type(error).__name__}: {error.message[:200]}"] += 1
                self._in_doubt.update(changed)
            self._writing.subtract(changed)
            (self.write_s if changed else self.read_s).append(time.monotonic() - due_at)

        self._writing.update(changed)
        task = asyncio.create_task(timed())
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
