"""The data and the calls of the benchmark, its trials, and its report."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import click
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.config.model import Config
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.jobs.commands.common import table_of

from ..harness.command import Output, Report, output_options, progress, temporary_folder
from ..harness.nodes import open_store
from ..harness.sink_runs import run_sink, until_evicted, until_it_answers
from ..harness.traced_disk import slow_flushes
from ..systems.servers import Etcd
from .faults import FAULTS, SLOW_FLUSH_S, FaultyCluster, faulty_cluster

CALLERS, ACTIVE_OWNERS = 4, 200
VALUE = b"v" * 200
STORED_BYTES = 2_000
LONGEST_RETURN_S = 120.0
_PHASES = ("before", "onset", "during", "after")
_SECTIONS = {  # the least caches, so that reads of stored and of sunk items reach the disks
    "buckets": 64,
    "storage": {"engine_cache_mb": 8, "engine_write_buffer_mb": 4},
    "cache": {"budget_mb": 1, "block_cache_mb": 0},
    "cold": {"block_cache_mb": 0, "disk_timeout_s": 600},
    "tables": {"new": {}, "stored": {}, "sunk": {}},
}

Round = Callable[[], Awaitable[object]]
"""The calls that a caller makes one after another; they count and are timed as one."""


class Sizes(NamedTuple):
    """`phase_s`: of each measurement. `settle_s`: of a fault before it is measured. `stored`: items of a table."""

    phase_s: float = 4.0
    settle_s: float = 10.0
    stored: int = 16_000


# ---------------------------------------------------------------- a trial


async def _phase(one_round: Round, seconds: float) -> dict[str, float]:
    """Return the rounds a second of all callers, their percentiles, and how many have failed."""
    times_s: list[float] = []
    failed, began = 0, time.monotonic()

    async def caller() -> None:
        nonlocal failed
        while (started := time.monotonic()) < began + seconds:
            try:
                await one_round()
            except Exception:  # each system has its own
                failed += 1
            times_s.append(time.monotonic() - started)

    await asyncio.gather(*[caller() for _ in range(CALLERS)])
    times_s.sort()
    quantiles = {f"p{at}_ms": 1_000 * times_s[len(times_s) * at // 100] for at in (50, 99)}
    quantiles["max_ms"] = 1_000 * times_s[-1]
    return {"rate": (len(times_s) - failed) / (time.monotonic() - began), **quantiles, "failed": failed}


async def _trial(
    one_round: Round, fault: Coroutine[Any, Any, None], sizes: Sizes, is_avoided: Callable[[], bool] = lambda: False
) -> dict[str, Any]:
    """Measure before a fault, at its onset, during the rest of it, and when the callers have returned to the node."""
    await _phase(one_round, sizes.phase_s / 4)
    phases = {"before": await _phase(one_round, sizes.phase_s)}
    inflicting = asyncio.create_task(fault)
    try:
        phases["onset"] = await _phase(one_round, sizes.settle_s)
        phases["during"] = await _phase(one_round, max(sizes.phase_s, sizes.settle_s / 2))
    finally:
        inflicting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await inflicting
    ended, failed = time.monotonic(), 0.0
    while is_avoided() and time.monotonic() < ended + LONGEST_RETURN_S:
        failed += (await _phase(one_round, 0.5))["failed"]
    back_s = time.monotonic() - ended
    phases["after"] = await _phase(one_round, sizes.phase_s)
    return {**phases, "back_s": back_s, "failed": failed + sum(phase["failed"] for phase in phases.values())}


# ---------------------------------------------------------------- TimeTier


def _rounds(store: AsyncStore, stored: int) -> dict[str, Round]:
    """Return a round for each table: a write and a read of it; a read of a stored item; a read of a sunk one."""
    random, numbers = Random(0), itertools.count(time.time_ns() // 1_000)
    tables = {name: store.table(name) for name in ("new", "stored", "sunk")}

    async def write_and_read() -> None:
        owner = f"o{random.randrange(ACTIVE_OWNERS)}"
        await tables["new"].put(owner, next(numbers), VALUE)
        await tables["new"].timeline(owner, limit=1)

    async def read(table: str) -> None:
        if await tables[table].get(f"o{random.randrange(stored)}", 1) is None:
            raise LookupError("an item is missing")

    return {"new": write_and_read, "stored": lambda: read("stored"), "sunk": lambda: read("sunk")}


async def _fill(store: AsyncStore, table: str, items: int) -> None:
    random = Random(1)
    for start in range(0, items, 500):
        owners = range(start, min(start + 500, items))
        await store.table(table).put_many([(f"o{owner}", 1, random.randbytes(STORED_BYTES)) for owner in owners])
    if table == "sunk":
        await asyncio.sleep(1.0)  # until all replicas know that the last entries are chosen
        await run_sink(store, table, before=2, settings=SinkSettings(min_block_bytes=0), run="run")
        await until_evicted(store)


async def _timetier(cluster: FaultyCluster, trials: Sequence[tuple[str, int]], sizes: Sizes) -> list[dict[str, Any]]:
    rows = []
    async with open_store(cluster.nodes.folder, cluster.nodes.config) as store:
        await until_it_answers(store, "new")
        for table in sorted({FAULTS[name].calls for name, _ in trials} - {"new"}):
            await _fill(store, table, sizes.stored)
        rounds = _rounds(store, sizes.stored)
        for name, replica in trials:
            fault = FAULTS[name]
            node = f"{fault.tier}-0-{replica}"
            progress(f"{name} of {node}")
            whole_cycles = sizes._replace(settle_s=max(sizes.settle_s, 2 * fault.cycle_s))
            figures = await _trial(
                rounds[fault.calls], fault.inflict(cluster, node), whole_cycles, partial(store.view.is_suspect, node)
            )
            rows.append({"system": "TimeTier", "fault": name, "node": node, **figures})
    return rows


def _trials(names: Sequence[str], *, each_replica: bool) -> list[tuple[str, int]]:
    """Return faults with their replicas. These take turns in any case, since callers return later after a relapse."""
    turns = itertools.cycle(range(3))
    trials = []
    for name in names:
        is_cache = FAULTS[name].tier == "cache"
        trials += [(name, 0)] if is_cache else [(name, next(turns)) for _ in range(3 if each_replica else 1)]
    return trials


# ---------------------------------------------------------------- etcd


async def _etcd(etcd: Etcd, sizes: Sizes) -> list[dict[str, Any]]:
    from ..systems.etcd_client import AsyncEtcd

    client, random, numbers = AsyncEtcd(etcd.client["port"]), Random(0), itertools.count()

    async def write_and_read() -> None:
        owner = f"o{random.randrange(ACTIVE_OWNERS)}"
        await client.put(client.write(owner, next(numbers), VALUE))
        await client.page(owner, 1)

    async def slow_down(member: int) -> None:
        with slow_flushes(etcd.data_pids({})[member], SLOW_FLUSH_S):
            await asyncio.Event().wait()

    rows = []
    try:
        for role, member in (("a follower", (etcd.leader + 1) % 3), ("the leader", etcd.leader)):
            progress(f"slow-flush of {role} of etcd")
            figures = await _trial(write_and_read, slow_down(member), sizes)
            rows.append({"system": "etcd", "fault": "slow-flush", "node": role, **figures})
    finally:
        await client.close()
    return rows


# ---------------------------------------------------------------- the command


def measure(names: Sequence[str], sizes: Sizes, parent: Path | None, *, each_replica: bool, with_etcd: bool) -> Report:
    """Run the trials."""
    rows = []
    with temporary_folder("bad", parent) as folder:
        for with_links in (False, True):
            if some := [name for name in names if FAULTS[name].needs_link == with_links]:
                home = folder / str(int(with_links))
                config = Config.model_validate({"data_dir": home, **_SECTIONS})
                with faulty_cluster(home, config, with_links=with_links) as cluster:
                    rows += asyncio.run(_timetier(cluster, _trials(some, each_replica=each_replica), sizes))
        etcd = Etcd()
        if with_etcd and (why := etcd.why_missing()):
            progress(f"etcd is left out: it needs {why}")
        elif with_etcd:
            try:
                etcd.start(folder)
                rows += asyncio.run(_etcd(etcd, sizes))
            finally:
                etcd.stop()
    return {"sizes": sizes._asdict(), "trials": rows}


def text(report: Report) -> str:
    """Return the report as a table."""
    rows = [["rounds a second, p50 and p99 in ms", *_PHASES, "rate", "p99", "slowest", "back", "failed"]]
    for trial in report["trials"]:
        before, during = trial["before"], trial["during"]
        rows.append(
            [
                f"{trial['system']}, {trial['node']}: {FAULTS[trial['fault']].what}",
                *("{rate:,.0f}  {p50_ms:.1f}  {p99_ms:,.0f}".format(**trial[phase]) for phase in _PHASES),
                f"{during['rate'] / before['rate']:.2f}",
                f"{during['p99_ms'] / before['p99_ms']:.1f}",
                f"{max(trial[phase]['max_ms'] for phase in _PHASES):,.0f} ms",
                f"{trial['back_s']:.0f} s",
                f"{trial['failed']:.0f}",
            ]
        )
    legend = "rate, p99: during the fault, to before it. back: until the client stops avoiding the node, if it does."
    return f"{table_of(rows[0], rows[1:])}\n\n{legend}"


@click.command()
@click.option(
    "--fault", "names", multiple=True, type=click.Choice(list(FAULTS)), help="Only this one; may be repeated."
)
@click.option("--one-replica", is_flag=True, help="Try each fault on one replica, not on each in turn.")
@click.option("--no-etcd", is_flag=True, help="Leave etcd out.")
@click.option("--folder", type=click.Path(file_okay=False, path_type=Path), help="Where the data go; chooses the disk.")
@click.option("--quick", is_flag=True, help="Only check that it works.")
@output_options()
def main(
    output: Output, names: Sequence[str], one_replica: bool, no_etcd: bool, folder: Path | None, quick: bool
) -> None:
    """Measure calls while one node is slow or hangs. All faults on all replicas take twenty minutes."""
    sizes = Sizes(0.5, 2.0, 500) if quick else Sizes()
    names = names or (("slow-flush", "slow-link", "slow-cold") if quick else tuple(FAULTS))
    options = {"each_replica": not (one_replica or quick), "with_etcd": "slow-flush" in names and not no_etcd}
    output.run("bad_disk", lambda: measure(names, sizes, folder, **options), text)
