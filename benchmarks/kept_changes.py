"""Measures what it costs the nodes to keep the changes of a table for a consumer group.

    python -m benchmarks.kept_changes [--part busy|quiet|page] [--pairs 5] [--quick] [--json]

One cluster has a table with a group and one without, which get the same calls in turns. Each figure is the median ratio
of the nodes' CPU time in such a pair. Every entry has to be copied: from a log that is too long, or by its age. The
group is away: changes are kept by time, so one that keeps up adds only its own reads (`benchmarks.consumers`).
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import Any

import click
from timetier import Table
from timetier.cluster.api.client.sync_store import Store
from timetier.cluster.model.config import defaults
from timetier.cluster.model.config.model import Config
from timetier.jobs.commands.common import table_of

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.machine import describe_machine
from .harness.nodes import NodeProcesses, open_store, with_one_replica
from .harness.processes import cpu_seconds

OWNERS, QUIET_OWNERS, REPLACEMENTS, PAGES = 20, 200, 10_000, 200
_VALUE = b" " * 100
_REST_S = 0.7  # for the maintenance that a turn has caused
_AGING_S = 3.0  # the same, until its entries have left the logs by age


def _writes(owners: int, now_us: int) -> dict[str, Callable[[Table], object]]:
    def items(name: str, *place: int) -> list[Any]:
        return [(f"{name}-{number}", *place, _VALUE) for number in range(owners)]

    return {
        "a put that replaces an item": lambda table: table.put_many(items("state", now_us)),
        "an append": lambda table: table.append_many(items("log")),
        "an append with keep_last": lambda table: table.append_many(items("short")[:2], keep_last=10),  # dear
    }


class _Pairs:
    """Gives a table with a group and one without the same calls. `rest_s`: for the maintenance after a turn."""

    def __init__(self, tables: tuple[Table, Table], pids: list[int], pairs: int, rest_s: float) -> None:
        self._tables, self._pids, self._pairs, self._rest_s = tables, pids, pairs, rest_s

    def prepare(self, call: Callable[[Table], object], times: int) -> None:
        for table in self._tables:
            self._cpu_s(call, table, times)

    def ratio(self, call: Callable[[Table], object], times: int) -> float:
        orders = [self._tables if number % 2 else self._tables[::-1] for number in range(self._pairs)]
        turns = [{table.name: self._cpu_s(call, table, times) for table in order} for order in orders]
        ratios = [turn["consumed"] / turn["plain"] for turn in turns]
        progress("pairs: " + ", ".join(f"{ratio:.2f}" for ratio in ratios))
        return median(ratios)

    def _cpu_s(self, call: Callable[[Table], object], table: Table, times: int) -> float:
        before = cpu_seconds(self._pids)
        for _ in range(times):
            call(table)
        time.sleep(self._rest_s)
        return cpu_seconds(self._pids) - before


@contextmanager
def _cluster(folder: Path, storage: dict[str, Any], pairs: int, rest_s: float, *, quick: bool) -> Iterator[_Pairs]:
    folder.mkdir()
    config = Config.from_json(json.dumps({"data_dir": str(folder), "default_table": {}}))
    config = config.model_copy(update={"storage": config.storage.model_copy(update=storage)})
    config = with_one_replica(config) if quick else config

    async def connect() -> Any:
        return open_store(folder, config)

    with NodeProcesses(folder, config, tiers=("storage", "cache")) as nodes, Store.open(connect) as store:
        tables = store.table("consumed"), store.table("plain")
        with tables[0].consume("away"):
            pass
        yield _Pairs(tables, list(nodes.pids.values()), pairs, 0 if quick else rest_s)


def _busy(folder: Path, pairs: int, *, quick: bool) -> Iterator[tuple[str, float]]:
    log = 8 if quick else defaults.STORAGE_LOG_KEEP_ENTRIES
    with _cluster(folder, {}, pairs, _REST_S, quick=quick) as cluster:
        for name, write in _writes(2 if quick else OWNERS, time.time_ns() // 1_000).items():
            cluster.prepare(write, log + 1)  # from here on, each turn trims each log once
            yield name, cluster.ratio(write, log)


def _quiet(folder: Path, pairs: int, *, quick: bool) -> Iterator[tuple[str, float]]:
    count, now_us = 2 if quick else QUIET_OWNERS, time.time_ns() // 1_000
    owners = cycle([f"order-{number}" for number in range(count)])

    def put(table: Table) -> None:
        table.put(next(owners), now_us, _VALUE)

    with _cluster(folder, {"log_keep_for": 1.0}, pairs, _AGING_S, quick=quick) as cluster:
        cluster.prepare(put, count)
        yield "a put that replaces the item of a quiet timeline", cluster.ratio(put, count)


def _page(folder: Path, pairs: int, *, quick: bool) -> Iterator[tuple[str, float]]:
    now_us = time.time_ns() // 1_000
    with _cluster(folder, {"replicas": 1}, pairs, 0.0, quick=quick) as cluster:  # the writes take long enough with one
        cluster.prepare(lambda table: table.put("hot", now_us, _VALUE), 20 if quick else REPLACEMENTS)
        ratio = cluster.ratio(lambda table: table.timeline("hot", oldest_first=True), 20 if quick else PAGES)
        yield f"an uncached page of an item that was replaced {REPLACEMENTS:,} times", ratio


PARTS = {"busy": _busy, "quiet": _quiet, "page": _page}


def measure(parts: Iterable[str], pairs: int, *, quick: bool) -> Report:
    """Return the ratios, by the name of the call."""
    with temporary_folder("kept") as folder:
        ratios = dict(row for part in parts for row in PARTS[part](folder / part, pairs, quick=quick))
        return {"machine": describe_machine(folder), "ratios": ratios}


def text_of(report: Report) -> str:
    """Return the report for people."""
    return table_of(["", "with a group / without"], [[name, f"{one:.2f}"] for name, one in report["ratios"].items()])


@click.command(help=__doc__)
@click.option("--part", "parts", multiple=True, type=click.Choice(list(PARTS)), help="Only these; by default all.")
@click.option("--pairs", default=5, show_default=True, type=click.IntRange(1), help="For each figure.")
@click.option("--quick", is_flag=True, help="Small sizes and one replica, as a smoke test.")
@output_options()
def main(parts: tuple[str, ...], pairs: int, quick: bool, output: Output) -> None:
    output.run("kept changes", lambda: measure(parts or PARTS, 1 if quick else pairs, quick=quick), text_of)


if __name__ == "__main__":
    main()
