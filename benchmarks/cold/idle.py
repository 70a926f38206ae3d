"""Measures the cost of a sink run with nothing to do, with many timelines.

The timelines are written directly into the engine of each storage node (`harness/prefill.py`), with items of today, so
nothing is old enough to sink. The first run has to scan everything; later runs can use what it found.
"""

from __future__ import annotations

import statistics
import time
from pathlib import Path
from typing import Any

from timetier.cluster.model.config.model import load_config
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.jobs.bench.data import Dataset

from ..harness.command import progress
from ..harness.nodes import NodeProcesses, open_store, topology_in, with_one_replica
from ..harness.prefill import fill
from ..harness.processes import cpu_by_part
from ..harness.sink_runs import run_sink, until_it_answers

TABLE = "idle"
RUNS = 5
SETTINGS = SinkSettings(call_timeout_s=120.0)  # the first run scans everything, on a machine that may be busy
_STEP_US = 1_000


async def measure(folder: Path, timelines: int, *, quick: bool = False) -> dict[str, Any]:
    """Return the seconds of the first run and of later ones, and the CPU of all processes for one of each."""
    config, runs = load_config(None, data_dir=folder), RUNS
    if quick:
        config, runs = with_one_replica(config), 2
    data = Dataset("idle-", timelines, time.time_ns() // 1_000 - 60_000_000, _STEP_US, 1)
    progress(f"writing {timelines:,} timelines")
    fill(folder, topology_in(folder, config), config, TABLE, data, replicas=config.storage.replicas)
    with NodeProcesses(folder, config) as nodes:
        store = open_store(folder, config)
        pids = {"nodes": list(nodes.pids.values())}
        await until_it_answers(store, TABLE)
        seconds, cpu = [], []
        for number in range(runs + 1):
            progress(f"idle run {number + 1} of {runs + 1}")
            began, own, used = time.perf_counter(), time.process_time(), cpu_by_part(pids)["nodes"]
            report = await run_sink(store, TABLE, before=None, settings=SETTINGS, run=f"idle-{number}")
            seconds.append(time.perf_counter() - began)
            cpu.append(time.process_time() - own + cpu_by_part(pids)["nodes"] - used)
            if report.rows or report.files:
                raise RuntimeError(f"an idle run moved {report.rows} rows")
        await store.close()
    return {
        "timelines": timelines,
        "first_s": round(seconds[0], 3),
        "idle_s": {
            "median": round(statistics.median(seconds[1:]), 4),
            "min": round(min(seconds[1:]), 4),
            "max": round(max(seconds[1:]), 4),
        },
        "idle_cpu_s": round(statistics.median(cpu[1:]), 4),
        "first_cpu_s": round(cpu[0], 3),
    }


def text(report: dict[str, Any]) -> str:
    """Format the figures of `measure`."""
    idle = report["idle_s"]
    return (
        f"a sink with nothing to do, {report['timelines']:,} timelines: {idle['median']} s "
        f"({idle['min']} to {idle['max']}), {report['idle_cpu_s']} s of CPU in all; the first one {report['first_s']} s"
    )
