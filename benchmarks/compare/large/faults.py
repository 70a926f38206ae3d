"""The rate of reads before and after a storage node gets a signal."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Iterator
from typing import Any

from timetier.cluster.errors import TimeTierError
from timetier.jobs.bench.workloads import Call

STEP_S = 0.25
_HEALTHY_STEPS = 4


async def reads_around(calls: Iterator[Call], callers: int, pid: int, sent: int, seconds: float) -> dict[str, Any]:
    """Make calls without end, and send a signal to a process after a second. A stopped one continues at the end.

    Returns `healthy_per_s`; `relative` to it, the rate in each step of the `seconds` after the signal; `failed` calls.
    """
    done = failed = 0

    async def caller() -> None:
        nonlocal done, failed
        for method, arguments in calls:
            try:
                await method(*arguments)
                done += 1
            except TimeTierError:
                failed += 1
                await asyncio.sleep(0)  # a call may fail without ever yielding

    async def rate(duration_s: float) -> float:
        before, began = done, time.perf_counter()
        await asyncio.sleep(duration_s)
        return (done - before) / (time.perf_counter() - began)

    tasks = [asyncio.ensure_future(caller()) for _ in range(callers)]
    try:
        await rate(STEP_S)
        while not (healthy := await rate(_HEALTHY_STEPS * STEP_S)):
            if failed or any(task.done() for task in tasks):
                raise RuntimeError("reads fail before the signal")
        os.kill(pid, sent)
        try:
            rates = [await rate(STEP_S) for _ in range(max(1, round(seconds / STEP_S)))]
        finally:
            if sent == signal.SIGSTOP:
                os.kill(pid, signal.SIGCONT)
    finally:
        for task in tasks:
            task.cancel()
        ends = await asyncio.gather(*tasks, return_exceptions=True)
    for end in ends:
        if isinstance(end, Exception):
            raise end
    return {"healthy_per_s": round(healthy), "relative": [round(one / healthy, 3) for one in rates], "failed": failed}
