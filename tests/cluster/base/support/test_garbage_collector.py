"""The garbage collector of a node runs seldom, and still finds what only it can free; requests leave it nothing."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest
from clusters.sync_tiers import open_tiers
from support import virtual_time
from timetier.cluster.base.support.garbage_collector import YOUNG_OBJECTS, collect_rarely


class Knot:
    """Refers to itself, so reference counts alone never free it."""

    def __init__(self) -> None:
        self.me = self


@pytest.fixture(autouse=True)
def _collector_as_before() -> Iterator[None]:
    before = gc.get_threshold()
    yield
    gc.set_threshold(*before)
    gc.unfreeze()


def test_cycles_are_freed_within_so_many_new_objects() -> None:
    collect_rarely()
    knot = weakref.ref(Knot())
    some = [[] for _ in range(YOUNG_OBJECTS // 2)]  # type: ignore[var-annotated]
    assert knot() is not None, "the collector ran too soon"
    more = [[] for _ in range(YOUNG_OBJECTS)]  # type: ignore[var-annotated]
    assert knot() is None, f"the collector did not run within {len(some) + len(more)} objects"


def test_a_gateway_gets_the_usual_thresholds_back() -> None:
    code = f"""
import gc, {collect_rarely.__module__} as collector
usual = gc.get_threshold()
collector.raise_thresholds()
assert gc.get_threshold() > usual
collector.restore_thresholds()
assert gc.get_threshold() == usual
"""
    subprocess.run([sys.executable, "-Ic", code], check=True)  # the tests' processes have thresholds of their own


@pytest.mark.long
def test_requests_leave_nothing_to_the_collector(tmp_path: Path) -> None:
    """Cycles are found after some thousand reads, all at once: tens of milliseconds in which a node stands still."""
    rounds = 50
    gc.freeze()  # it takes seconds to look through what a whole suite has in memory

    async def body() -> None:
        async with open_tiers(tmp_path) as tiers:
            table = tiers.client.table("t")
            await table.put_many([("alice", at, b"old") for at in range(rounds)])
            await tiers.sink(before=rounds)
            calls: dict[str, Callable[[int], Awaitable[object]]] = {
                "put": lambda at: table.put("bob", at, b"new"),
                "get": lambda at: table.get("bob", at),
                "get_many": lambda at: table.get_many([("bob", at), ("alice", at)]),
                "timeline": lambda at: table.timeline("bob", limit=5),
                "cold get": lambda at: table.get("alice", at),
            }
            for name, call in calls.items():
                for at in range(rounds):  # so that what is made once is there
                    await call(at)
                await asyncio.sleep(0.05)
                while gc.collect():  # what was left before may take several rounds
                    pass
                gc.disable()
                try:
                    for at in range(rounds):
                        await call(at)
                    await asyncio.sleep(0.05)
                    gc.set_debug(gc.DEBUG_SAVEALL)
                    found = gc.collect()
                    kinds = Counter(type(one).__name__ for one in gc.garbage).most_common(8)
                finally:
                    gc.set_debug(0)
                    gc.garbage.clear()
                    gc.enable()
                assert found < 4 * rounds, f"{name} leaves {found / rounds:.0f} objects a call in cycles: {kinds}"

    virtual_time.run(body())
