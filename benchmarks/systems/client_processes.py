"""Divides the callers of a workload among several processes, for a client that would be limited by one interpreter."""

from __future__ import annotations

import asyncio
import gc
import itertools
import multiprocessing
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.synchronize import Barrier
from typing import Any

from timetier.jobs.bench.workloads import Call, CountedCalls, CpuClock, Timing, Workload, client_cpu, time_calls

_CALLS_AHEAD_PER_S = 40_000  # a slice ends when its calls are used up
_MOST_PROCESSES = 4  # some workloads have no more callers
_READY_S = 120.0

OpenApis = Callable[[], Mapping[str, Any]]
"""Opens a client, and returns its subjects by name. It can be pickled."""


class ClientProcesses:
    """A process for each core, up to four, each with a client of its own. They start with their first slice."""

    def __init__(self, open_apis: OpenApis) -> None:
        self.count = min(_MOST_PROCESSES, max(2, len(os.sched_getaffinity(0))))
        context = multiprocessing.get_context("spawn")
        self._ready = context.Barrier(self.count + 1, timeout=_READY_S)
        self._pool = ProcessPoolExecutor(self.count, context, _Child.start, (open_apis, self._ready))

    def time_calls(self, api: str, calls: list[Call], workload: Workload, seconds: float, cpu: CpuClock) -> Timing:
        """Run a slice in all processes at once. Its percentiles are those of the slowest process."""
        count = self.count
        named = [(method.__name__, arguments) for method, arguments in calls]
        each = workload._replace(callers=workload.callers // count)
        running = [self._pool.submit(_Child.run, api, named[at::count], each, seconds) for at in range(count)]
        self._ready.wait()
        before = cpu()
        parts = [one.result() for one in running]
        used = {part: after - before[part] for part, after in cpu().items()}
        used["client"] += sum(part.cpu_s["client"] for part in parts)
        made = sum(part.calls for part in parts)
        latency_us = {rank: max(part.latency_us[rank] for part in parts) for rank in parts[0].latency_us}
        return Timing(made, made * workload.per_call, max(part.seconds for part in parts), latency_us, used)

    def close(self) -> None:
        self._pool.shutdown()


class InProcesses:
    """A subject whose timed calls are made by `processes`, with their `api`. Other calls are made by `local`."""

    def __init__(self, processes: ClientProcesses, api: str, local: Any) -> None:
        self.processes, self.api, self._local = processes, api, local

    def __getattr__(self, name: str) -> Any:
        return getattr(self._local, name)


async def time_calls_anywhere(
    subject: Any, calls: CountedCalls[Call], workload: Workload, seconds: float, cpu: CpuClock
) -> Timing:
    """`time_calls`, also for a subject in several processes."""
    if not isinstance(subject, InProcesses):
        return await time_calls(subject, calls, workload, seconds, cpu)
    ahead = list(itertools.islice(calls, int(seconds * _CALLS_AHEAD_PER_S) + workload.callers))
    timing = subject.processes.time_calls(subject.api, ahead, workload, seconds, cpu)
    calls.taken -= len(ahead) - timing.calls
    return timing


class _Child:
    """The state of one of the processes."""

    runner: asyncio.Runner
    apis: Mapping[str, Any]
    ready: Barrier

    @classmethod
    def start(cls, open_apis: OpenApis, ready: Barrier) -> None:
        threading.Thread(target=_end_with_parent, daemon=True).start()
        cls.runner, cls.apis, cls.ready = asyncio.Runner(), open_apis(), ready

    @classmethod
    def run(cls, api: str, named: list[tuple[str, Any]], workload: Workload, seconds: float) -> Timing:
        subject = cls.apis[api]
        calls: Iterator[Call] = iter([(getattr(subject, name), arguments) for name, arguments in named])
        gc.collect()  # else `time_calls` would take long for that, and the processes would not begin together
        gc.freeze()
        cls.ready.wait()
        return cls.runner.run(time_calls(subject, CountedCalls(calls), workload, seconds, client_cpu))


def _end_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None, "this is a child"
    parent.join()
    os._exit(1)
