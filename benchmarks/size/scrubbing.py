"""What scrubbing of the storage tier costs the mix, on nodes without Ray that have the default configuration.

The same processes run slices of the mix in turn: without scrubbing, and while all three replicas scrub at each pace.
The cost depends on the pace, not on the size of a replica, so the replicas are small. Their items have 100 bytes and
fit into the caches, so the mix is limited by CPU.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import statistics
import time
from pathlib import Path

import numpy as np
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.config.model import load_config
from timetier.cluster.model.messages import ScrubNow
from timetier.jobs.bench.mix import Mix
from timetier.jobs.bench.run import TimeTierSubject
from timetier.jobs.bench.workloads import WORKLOADS, CountedCalls, step_call, time_calls
from timetier.jobs.commands.common import table_of

from ..harness.command import Report, progress, temporary_folder
from ..harness.nodes import NodeProcesses, open_store, topology_in
from ..harness.prefill import fill
from ..harness.processes import cpu_by_part
from ..harness.rejoins import node_statuses
from ..harness.sink_runs import until_it_answers
from .phases import PER_OWNER, TABLE, VALUE_BYTES, Posts
from .rejoin import until_idle

# MiB/s. A round is paced to take 3.5 days by default, so 250 GB need 0.8 MiB/s.
_PACES = (0, 1, 2)
_OWNERS, _ROUNDS, _SLICE_S, _WARM_SLICES = 4_000, 30, 1.0, 6
_BASE_US, _STEP_US = 1_700_000_000_000_000, 1_000_000
_CALL_S = 30.0
_MOST_CALLS_PER_S = 60_000  # that are prepared; a slice ends when they are used up


class _ScrubbedMix:
    """The mix on a running cluster. `seconds`: of a slice."""

    def __init__(self, nodes: NodeProcesses, store: AsyncStore, data: Posts, seconds: float) -> None:
        self._store, self._seconds = store, seconds
        self._subject, self._mix = TimeTierSubject(store.table(TABLE)), Mix(data, np.random.default_rng(0))
        self._replicas = {name: pid for name, pid in nodes.pids.items() if name.startswith("storage")}
        self._pids = {"all": [*nodes.pids.values(), os.getpid()], "storage": list(self._replicas.values())}
        self._next_time = data.base + data.per_owner * data.step

    async def slice(self, pace: float) -> dict[str, float]:
        """Return the figures of one slice. `read_mib_per_s` is that of the slowest replica."""
        steps = self._mix.steps(round(self._seconds * _MOST_CALLS_PER_S), self._next_time)
        self._next_time += len(steps)
        calls = CountedCalls(iter([step_call(self._subject, step) for step in steps]))
        for name in self._replicas:
            await self._store.transport.call(name, ScrubNow(pace), _CALL_S)
        before, began = await self._bytes_read(), time.monotonic()
        timing = await time_calls(
            self._subject, calls, WORKLOADS["mix64"], self._seconds, lambda: cpu_by_part(self._pids)
        )
        read = min(now - then for now, then in zip(await self._bytes_read(), before, strict=True))
        self._mix.did(steps[: calls.taken])
        return {
            "read_mib_per_s": read / 2**20 / (time.monotonic() - began),
            "calls_per_s": timing.items_per_s,
            "cpu_us": 1e6 * timing.cpu_s["all"] / timing.calls,
            "storage_cpu_us": 1e6 * timing.cpu_s["storage"] / timing.calls,
            "p99_ms": timing.latency_us["p99"] / 1e3,
        }

    async def _bytes_read(self) -> list[int]:
        nodes = await node_statuses(self._store)
        return [nodes[name]["counters"].get("storage_scrub_bytes", 0) for name in self._replicas]


async def _slices(folder: Path, owners: int, rounds: int, seconds: float) -> dict[int, list[dict[str, float]]]:
    data, config = Posts("owner-", owners, _BASE_US, _STEP_US, PER_OWNER, VALUE_BYTES), load_config(None)
    fill(folder, topology_in(folder, config), config, TABLE, data, replicas=config.storage.replicas)
    found: dict[int, list[dict[str, float]]] = {pace: [] for pace in _PACES}
    with NodeProcesses(folder, config, tiers=("storage", "cache")) as nodes:
        async with open_store(folder, config) as store:
            await until_it_answers(store, TABLE)
            await until_idle(nodes.pids.values())
            mix = _ScrubbedMix(nodes, store, data, seconds)
            for _ in range(_WARM_SLICES):
                await mix.slice(0)
            for order in itertools.islice(itertools.cycle(itertools.permutations(_PACES)), rounds):
                for pace in order:
                    found[pace].append(await mix.slice(pace))
                progress(", ".join(f"{pace} MiB/s: {found[pace][-1]['calls_per_s']:,.0f} calls/s" for pace in _PACES))
    return found


def measure(quick: bool) -> list[Report]:
    """Return for each pace the medians of its figures, and quartiles of their ratios to no scrubbing within a round."""
    with temporary_folder("size") as folder:
        found = asyncio.run(_slices(folder, *((200, 2, 0.2) if quick else (_OWNERS, _ROUNDS, _SLICE_S))))
    sides: list[Report] = []
    for pace, slices in found.items():
        medians = {name: statistics.median(one[name] for one in slices) for name in slices[0]}
        ratios = {
            name: statistics.quantiles([on[name] / off[name] for on, off in zip(slices, found[0], strict=True)])
            for name in ("calls_per_s", "cpu_us")
        }
        sides.append({"pace_mib_per_s": pace, **medians, "ratios": ratios})
    return sides


def text(sides: list[Report]) -> str:
    """Format the result of `measure`."""
    rows = [[name, *(f"{side[name]:,.2f}" for side in sides)] for name in sides[0] if name != "ratios"]
    for name in sides[0]["ratios"]:
        cells = ("{1:.3f} ({0:.3f} to {2:.3f})".format(*side["ratios"][name]) for side in sides[1:])
        rows.append([f"{name} to none (quartiles)", "-", *cells])
    return table_of(rows[0], rows[1:])
