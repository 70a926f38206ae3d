"""The client process of a system with many owners; see `systems/worker.py`."""

from __future__ import annotations

import asyncio
import gc
import itertools
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from typing import Any

from timetier.cluster.base.status.actors import SERVING_STATES
from timetier.jobs.bench.mix import Mix
from timetier.jobs.bench.report import merging
from timetier.jobs.bench.workloads import (
    PAGE,
    Call,
    CountedCalls,
    Subject,
    Timing,
    Workload,
    done,
    page_call,
    step_call,
    time_calls,
)

from ...harness.retries import RetryingStore
from ...systems.worker import Client, TimeTierClient, Worker, main
from .faults import reads_around
from .shape import EMPTY, FAULTS, IN_MEMORY, LARGE, ON_DISK, UNCACHED, WARM, LongTail, reads_pages

_CACHE, _REPLICA = "cache-0-0", "storage-0-0"
_CHECKED = 10  # owners with many items, and as many with one
_HOT = 8_000  # timelines that are written in memory, or read while a replica is away
_PAGES_A_CALL = 250
_PROTECTED_SHARE = 0.8  # of a cache node's memory: for pages that were read again
_STEPS_AHEAD_PER_S = 100_000  # a slice ends when its calls are used up
_WRITES_AHEAD_PER_S = 100_000
_MOST_AHEAD = 1_000_000
_SETTLE_S = 0.5
_TRIAL_S = 0.2
_POLL_S = 0.2
_RESTART_S = 300.0


class LargeWorker(Worker):
    """The commands for many owners. Redis only runs the mixes."""

    def __init__(self, client: Client, spec: dict[str, Any]) -> None:
        super().__init__(client, spec)
        self._all = data = LongTail.of(self._data["large"].owners)
        self._mixes = {pages: Mix(data, self._rng) for pages in (False, True)}  # Redis keeps their writes apart
        self._times = itertools.count(data.base + data.per_owner * data.step, _MOST_AHEAD)
        self._api = next(iter(client.apis))
        tail = self._rng.permutation(range(data.full + _CHECKED, data.owners)).tolist()
        hot = min(_HOT, len(tail) // 10)
        self._in_memory, self._unwritten = tail[:hot], tail[hot:]
        self._unread = self._rng.permutation(range(_CHECKED, data.full)).tolist()

    async def do_load_dump(self) -> None:
        client: Any = self._client  # of Redis, whose package may be missing where this module runs
        client.load_dump()

    async def do_check(self) -> int:
        """Return how many of some items and pages are wrong."""
        data, subject, wrong = self._all, RetryingStore(self._first), 0
        for number in (*range(_CHECKED), *range(data.full, data.full + _CHECKED)):
            owner, times = data.names[number], data.times(number)[::-1]
            values = [data.value(owner, time) for time in times]
            wrong += subject.values(await subject.get_many([subject.key(owner, time) for time in times])) != values
            wrong += subject.page_values(await subject.page(owner, PAGE)) != [values[:PAGE]]
        return wrong

    async def do_choose_api(self) -> str:
        """Find the fastest API for the mixes, use it from then on, and return its name."""
        rates = {}
        for api in self._client.apis:
            self._api = api
            await self._mix(WARM[0], 0.0)  # opens its connections
            rates[api] = (await self._mix(WARM[0], _TRIAL_S)).items_per_s
        self._api = max(rates, key=lambda name: rates[name])
        return self._api

    async def do_slice(self, workload: str, seconds: float, left: int) -> dict[str, Any]:
        """Run a slice. `left`: this and the later ones of the workload, which share the timelines not used yet."""
        chosen = LARGE[workload]
        if not isinstance(self._client, TimeTierClient):
            return {"timing": asdict(await self._mix(chosen, seconds))}
        if chosen in EMPTY:
            await self._restart_cache()
        before = await self._nodes()
        if chosen in UNCACHED:
            timing = await self._uncached(chosen, seconds, left)
        else:
            timing = await (self._mix(chosen, seconds) if chosen.kind == "mix" else self._writes(chosen, seconds, left))
        after = await self._nodes()
        old, new = (nodes[_CACHE]["figures"] for nodes in (before, after))
        counts = {"pages_before": old["entries"], "cache_mb": new["bytes"] / 2**20}
        if chosen.kind != "put":
            hits, reads = (new.get(name, 0) - old.get(name, 0) for name in ("hits", "items"))
            counts["hit_rate"] = hits / max(1, reads)
        if chosen.kind != "page":
            old, new = ({n: node["figures"] for n, node in nodes.items() if n != _CACHE} for nodes in (before, after))
            counts |= merging(old, new, replicas=len(new))
        return {"timing": asdict(timing), "counts": counts}

    # ------------------------------------------------------------ the workloads

    async def _mix(self, workload: Workload, seconds: float) -> Timing:
        pages = reads_pages(workload)
        mix, subject = self._mixes[pages], self._client.apis[self._api]
        count = min(_MOST_AHEAD, int(seconds * _STEPS_AHEAD_PER_S) + workload.callers)
        made: list[Call]
        gc.disable()  # it would scan the steps again and again while they are made
        try:
            steps = mix.steps(count, next(self._times))
            if pages:
                append = getattr(subject, "append", subject.put)  # Redis has other keys for pages than for items
                made = [(append, (write,)) if key is None else page_call(subject, [key[0]]) for key, write in steps]
            else:
                made = [step_call(subject, step) for step in steps]
        finally:
            gc.enable()
        calls = CountedCalls(iter(made))
        try:
            return await time_calls(subject, calls, workload, seconds, self._cpu)
        finally:
            mix.did(steps[: calls.taken])

    async def _uncached(self, workload: Workload, seconds: float, left: int) -> Timing:
        """Read full pages that nothing has read before."""
        size, names = workload.per_call, self._all.names
        count = _calls_for(self._unread, size, len(UNCACHED) * left)
        made = [[names[number] for number in self._unread[at * size : (at + 1) * size]] for at in range(count)]
        calls = CountedCalls(iter([page_call(self._first, owners) for owners in made]))
        try:
            return await time_calls(self._first, calls, workload, seconds, self._cpu)
        finally:
            del self._unread[: calls.taken * size]

    async def _writes(self, workload: Workload, seconds: float, left: int) -> Timing:
        """Write to timelines that nothing has used before, or to those of `do_load_timelines`."""
        size = workload.per_call
        count = min(_MOST_AHEAD, int(seconds * _WRITES_AHEAD_PER_S)) // size + 1
        if workload == ON_DISK:
            count = min(count, _calls_for(self._unwritten, size, left))
            owners = [self._unwritten[at * size : (at + 1) * size] for at in range(count)]
        else:
            owners = [self._rng.choice(self._in_memory, size, replace=False).tolist() for _ in range(count)]
        first = next(self._times)
        made = [(self._first.put_many, (self._items(numbers, first + at),)) for at, numbers in enumerate(owners)]
        calls = CountedCalls(iter(made))
        try:
            return await time_calls(self._first, calls, workload, seconds, self._cpu)
        finally:
            if workload == ON_DISK:
                del self._unwritten[: calls.taken * size]

    def _items(self, numbers: list[int], timestamp: int) -> list[Any]:
        return [self._all.write(self._all.names[number], timestamp) for number in numbers]

    async def do_fault(self, workload: str, seconds: float, from_empty: bool) -> dict[str, Any]:
        """Read cached items while a storage node is away. `from_empty`: first restart the cache node."""
        data, subject = self._all, self._first
        if from_empty:
            await self._restart_cache()
        hot = data.names[: min(_HOT, data.full)]
        for first in range(0, len(hot), _PAGES_A_CALL):
            await RetryingStore(subject).pages(hot[first : first + _PAGES_A_CALL], PAGE)
        newest = data.times(0)[-1]
        calls: Iterator[Call] = itertools.cycle(
            [(subject.get, ((hot[at], newest),)) for at in self._rng.integers(len(hot), size=10 * len(hot)).tolist()]
        )
        pid, sent = (await self._nodes())[_REPLICA]["pid"], FAULTS[workload]
        gc.collect()
        found = await reads_around(calls, LARGE[workload].callers, pid, sent, seconds)
        await self._until(lambda nodes: sent != signal.SIGKILL or nodes[_REPLICA]["pid"] != pid)
        return {**found, "owners": len(hot)}

    # ------------------------------------------------------------ the state of the cluster

    async def do_load_timelines(self) -> None:
        """Bring the timelines of `put-in-memory` into the memory of the storage nodes."""
        size = IN_MEMORY.per_call
        for first in range(0, len(self._in_memory), size):
            items = self._items(self._in_memory[first : first + size], next(self._times))
            await RetryingStore(self._first).put_many(items)

    async def do_fill_cache(self, cache_mb: int) -> None:
        """Bring the cache close to where a long mix leaves it: full, with the hottest pages read again."""
        subject: Subject = RetryingStore(self._first)
        names, used = self._all.names, 0.0
        await self._restart_cache()
        for first in range(0, len(names), _PAGES_A_CALL):
            for _ in range(2 if used < _PROTECTED_SHARE * (cache_mb << 20) else 1):
                await done(subject.pages(names[first : first + _PAGES_A_CALL], PAGE), subject)
            figures = (await self._nodes(_CACHE))[_CACHE]["figures"]
            used = figures["bytes"]
            if figures["evictions"]:
                break
        await self._mix(WARM[1], _SETTLE_S)

    async def _restart_cache(self) -> None:
        """Kill the cache node, and wait until the one that Ray starts gets this client's reads."""
        pid = (await self._nodes(_CACHE))[_CACHE]["pid"]
        os.kill(pid, signal.SIGKILL)
        await self._until(lambda nodes: nodes[_CACHE]["pid"] != pid)
        deadline, served = time.monotonic() + _RESTART_S, 0
        for probe in itertools.count():  # each owner is read once, which leaves no page
            await RetryingStore(self._first).get((f"probe-{probe}", 0))
            before, served = served, (await self._nodes(_CACHE))[_CACHE]["figures"].get("items", 0)
            if served > before > 0:
                return
            if time.monotonic() > deadline:
                raise TimeoutError("the restarted cache node gets no reads")
            await asyncio.sleep(_POLL_S / 4)

    async def _until(self, holds: Callable[[Mapping[str, Any]], bool]) -> None:
        """Wait until all nodes serve and a condition on their status holds; then measure the CPU of their processes."""
        deadline = time.monotonic() + _RESTART_S
        while True:
            nodes = await self._nodes()
            if all(node["state"] in SERVING_STATES for node in nodes.values()) and holds(nodes):
                break
            if time.monotonic() > deadline:
                raise TimeoutError(f"not all nodes serve: { {name: node['state'] for name, node in nodes.items()} }")
            await asyncio.sleep(_POLL_S)
        for tier in ("storage", "cache"):
            self._parts[tier] = [node["pid"] for name, node in nodes.items() if name.startswith(tier)]
        pids = {node["pid"] for node in nodes.values()}  # Ray may have used one of its idle workers
        self._parts["ray"] = [pid for pid in self._parts["ray"] if pid not in pids]

    async def _nodes(self, *names: str) -> dict[str, Any]:
        """Return the status of some nodes by name; by default of the cache node and the storage nodes."""
        assert isinstance(self._client, TimeTierClient), "only TimeTier has nodes"
        every = [name for name in self._client.info["nodes"] if not name.startswith("cold")]
        return await self._client.statuses(names or every)


def _calls_for(unused: list[int], size: int, slices: int) -> int:
    """Return the calls of `size` owners that one of `slices` may make."""
    if len(unused) < size:
        raise ValueError("all timelines have been used: pass more --owners or fewer --repeats")
    return max(1, len(unused) // slices // size)


if __name__ == "__main__":
    main(LargeWorker)
