"""Measures what an idempotency key adds to a write.

    python -m benchmarks.keyed_writes [--pairs 15] [--quick] [--json]

One client and three storage nodes, each a process, with fsync. Short rounds with and without keys take turns on the
same timelines. Printed: microseconds of CPU per item in all four processes, and the medians of the pairs' ratios.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.model.config.model import Config

from .harness.nodes import NodeProcesses, open_store, with_one_replica
from .harness.processes import cpu_seconds

OWNERS = [f"owner-{number}" for number in range(1_000)]
VALUE = b"v" * 200
AT_US = 1_700_000_000_000_000


class Workload(NamedTuple):
    """`call`: takes the table, a new number and the key. In a round, all `writers` make `calls` of `items`."""

    call: Callable[[AsyncTable, int, str | None], Awaitable[Any]]
    calls: int
    writers: int = 1
    items: int = 1


def _put(table: AsyncTable, number: int, key: str | None) -> Awaitable[Any]:
    return table.put(OWNERS[number % len(OWNERS)], AT_US + number, VALUE, idempotency_key=key)


def _append(table: AsyncTable, _: int, key: str | None) -> Awaitable[Any]:
    return table.append("room", VALUE, idempotency_key=key)


def _put_many_of_one(table: AsyncTable, number: int, key: str | None) -> Awaitable[Any]:
    items = [(OWNERS[number % len(OWNERS)], AT_US + 100 * number + at, VALUE) for at in range(100)]
    return table.put_many(items, idempotency_key=key)


def _put_many_of_all(table: AsyncTable, number: int, key: str | None) -> Awaitable[Any]:
    return table.put_many([(owner, AT_US + number, VALUE) for owner in OWNERS], idempotency_key=key)


WORKLOADS = {
    "put_many, 1,000 timelines": Workload(_put_many_of_all, calls=4, items=len(OWNERS)),
    "put": Workload(_put, calls=80),
    "append": Workload(_append, calls=80),
    "put, 32 at a time": Workload(_put, calls=20, writers=32),
    "put_many, 100 items of a timeline": Workload(_put_many_of_one, calls=30, items=100),
}
_numbers = itertools.count()


async def run_round(table: AsyncTable, workload: Workload, pids: list[int], *, has_keys: bool) -> tuple[float, float]:
    """Return the CPU time and the wall time of a round, in microseconds per item."""

    async def writer() -> None:
        for number in itertools.islice(_numbers, workload.calls):
            await workload.call(table, number, f"key-{number}" if has_keys else None)

    cpu_s, began = cpu_seconds(pids), time.perf_counter()
    await asyncio.gather(*[writer() for _ in range(workload.writers)])
    wall_s = time.perf_counter() - began
    await asyncio.sleep(0.05)  # peers apply the last entries
    scale = 1e6 / (workload.calls * workload.writers * workload.items)
    return (cpu_seconds(pids) - cpu_s) * scale, wall_s * scale


async def measure(nodes: NodeProcesses, pairs: int) -> dict[str, dict[str, float]]:
    """Return the figures of each workload."""
    report, pids = {}, [os.getpid(), *nodes.pids.values()]
    async with open_store(nodes.folder, nodes.config) as store:
        table = store.table("t")
        for name, workload in WORKLOADS.items():
            await run_round(table, workload, pids, has_keys=True)  # warms up
            rounds: dict[bool, list[tuple[float, float]]] = {False: [], True: []}
            for pair in range(pairs):
                for has_keys in (False, True) if pair % 2 else (True, False):
                    rounds[has_keys].append(await run_round(table, workload, pids, has_keys=has_keys))
            paired = list(zip(rounds[False], rounds[True], strict=True))
            report[name] = {
                "plain_us": median(cpu for cpu, _ in rounds[False]),
                "keyed_us": median(cpu for cpu, _ in rounds[True]),
                "cpu_ratio": median(keyed[0] / plain[0] for plain, keyed in paired),
                "time_ratio": median(keyed[1] / plain[1] for plain, keyed in paired),
            }
    return report


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--pairs", type=int, default=15, help="pairs of rounds of each workload (default: 15)")
    parser.add_argument("--quick", action="store_true", help="one pair and one replica, as a smoke test")
    parser.add_argument("--json", action="store_true", help="print one line of JSON")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="timetier-keys-") as folder:
        config = Config.from_json(json.dumps({"data_dir": folder, "tables": {"t": {}}}))
        with NodeProcesses(
            Path(folder), with_one_replica(config) if arguments.quick else config, tiers=["storage"]
        ) as nodes:
            report = asyncio.run(measure(nodes, 1 if arguments.quick else max(1, arguments.pairs)))
    if arguments.json:
        print(json.dumps({"workloads": report}))
        return
    print(f"{'':36}{'no key':>10}{'key':>10}{'CPU ratio':>12}{'time ratio':>12}")
    for name, figures in report.items():
        print(f"{name:36}" + "{plain_us:10.1f}{keyed_us:10.1f}{cpu_ratio:12.2f}{time_ratio:12.2f}".format(**figures))


if __name__ == "__main__":
    main()
