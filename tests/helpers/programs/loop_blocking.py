"""Measures for how long each public coroutine blocks the event loop on which it is awaited.

    python tests/helpers/programs/loop_blocking.py NAMESPACE [ADDRESS]

Prints one JSON object: seconds by coroutine. It is a separate program because connecting takes longest, and only a new
process has not connected before.
"""

from __future__ import annotations

import asyncio
import json
import sys
import threading
import time
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

import timetier

T = TypeVar("T")
_TICK_S = 0.005


class BlockedTimes:
    """For how long the loop was blocked, by the coroutine awaited at the time.

    A second ticker, in a thread, measures for how long the machine did not schedule this process; that time is
    subtracted.
    """

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._ends = threading.Event()
        self._gaps = [0.0, 0.0]  # longest gap of the loop, and of the thread

    async def measure(self, name: str, awaitable: Awaitable[T]) -> T:
        """Return the result of an awaitable, and record its seconds."""
        self._gaps = [0.0, 0.0]
        ticker = asyncio.create_task(self._tick())
        await asyncio.sleep(2 * _TICK_S)
        try:
            return await awaitable
        finally:
            await asyncio.sleep(2 * _TICK_S)
            ticker.cancel()
            self.seconds[name] = round(max(0.0, self._gaps[0] - self._gaps[1]), 3)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Run the second ticker."""
        thread = threading.Thread(target=self._watch)
        thread.start()
        yield
        self._ends.set()
        thread.join()

    async def _tick(self) -> None:
        last = time.monotonic()
        while True:
            await asyncio.sleep(_TICK_S)
            last = self._note(0, last)

    def _watch(self) -> None:
        last = time.monotonic()
        while not self._ends.wait(_TICK_S):
            last = self._note(1, last)

    def _note(self, which: int, last: float) -> float:
        now = time.monotonic()
        self._gaps[which] = max(self._gaps[which], now - last)
        return now


async def _all_of(table: timetier.AsyncTable) -> list[timetier.Item]:
    return [item async for item in table.iterate("ticking")]


async def main(namespace: str, address: str | None) -> dict[str, float]:
    """Measure every coroutine of `AsyncStore` and `AsyncTable`, after the one that connects."""
    held = BlockedTimes()
    with held.watching():
        store = await held.measure("connect_async", timetier.connect_async(address, namespace=namespace))
        table: Any = store.table("moments")
        calls: dict[str, tuple[Any, ...]] = {
            "put": ("ticking", 1, b"x"),
            "put_many": ([("ticking", at, b"x") for at in range(2, 9)],),
            "write": ((("ticking", at, b"x") for at in range(10, 100)),),
            "append": ("ticking", b"x"),
            "append_many": ([("ticking", b"x"), ("another", b"x")],),
            "get": ("ticking", 1),
            "get_many": ([("ticking", 1), ("ticking", 2)],),
            "timeline": ("ticking",),
            "timelines": (["ticking", "nobody"],),
            "feed": (["ticking", "nobody"],),
            "count": ("ticking",),
            "aggregate": ("ticking",),
            "owners": (),
            "changes": (),
            "explain": ("ticking", 1),
            "dataset": (),
            "ray_dataset": (),
            "cold_dataset": (),
            "cold_ray_dataset": (),
            "apply": ("ticking", timetier.Batch().put(3, b"x").append(b"x")),
            "pop": ("ticking", 3),
            "delete": ("ticking", 1),
            "delete_many": ([("ticking", 2)],),
            "delete_timeline": ("ticking",),
        }
        for name, arguments in calls.items():
            await held.measure(name, getattr(table, name)(*arguments))
        await held.measure("delete_range", table.delete_range("ticking", before=5))
        await held.measure("iterate", _all_of(table))
        await store.table("dropped").put("ticking", 1, b"x")
        await held.measure("erase_owner", store.erase_owner("another"))
        await held.measure("drop_table", store.drop_table("dropped"))
        with suppress(timetier.InvalidRequest):  # these three need a gateway
            await held.measure("issue_link", store.issue_link("dropped", "ticking", 1))
        with suppress(timetier.InvalidRequest):
            await held.measure("issue_token", store.issue_token("ann", verbs=["read"], tables=["*"], all_owners=True))
        with suppress(timetier.InvalidRequest):
            await held.measure("revoke_subject", store.revoke_subject("ann"))
        for name in ("status", "tables", "table_names", "sink_outlook", "close"):
            await held.measure(name, getattr(store, name)())
    return held.seconds


if __name__ == "__main__":
    print(json.dumps(asyncio.run(main(sys.argv[1], sys.argv[2] if len(sys.argv) > 2 else None))))
