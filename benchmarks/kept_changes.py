"""Measures what it costs the nodes to keep the changes of a table for a consumer group.

    python -m benchmarks.kept_changes [--pairs 3] [--quick] [--json]

One cluster has a table with a group and one without, which get the same calls in turns. Each figure is the median ratio
of the nodes' CPU time in such a pair. Writes go to busy timelines, from whose logs every entry has to be copied. The
group is away: changes are kept by time, so one that keeps up adds only its own reads (`benchmarks.consumers`).
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from statistics import median
from typing import Any

import click
from timetier import Table
from timetier.cluster.client.sync_store import Store
from timetier.cluster.config.model import Config
from timetier.jobs.commands.common import table_of

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.machine import describe_machine
from .harness.nodes import NodeProcesses, open_store, with_one_replica
from .harness.processes import cpu_seconds

OWNERS, REPLACEMENTS, PAGES = 50, 10_000, 500
_VALUE = b" " * 100
_REST_S = 0.7  # for the maintenance that a turn has caused


def _writes(owners: int) -> dict[str, Callable[[Table], object]]:
    def items(name: str, *place: int) -> list[Any]:
        return [(f"{name}-{number}", *place, _VALUE) for number in range(owners)]

    return {
        "a put that replaces an item": lambda table: table.put_many(items("state", time.time_ns() // 10**15 * 10**12)),
        "an append": lambda table: table.append_many(items("log")),
        "an append with keep_last": lambda table: table.append_many(items("short"), keep_last=10),
    }


def measure(pairs: int, *, quick: bool) -> Report:
    """Return the ratios, by the name of the call."""
    with temporary_folder("kept") as folder:
        config = Config.from_json(json.dumps({"data_dir": str(folder), "default_table": {}}))
        config, log = with_one_replica(config) if quick else config, 8 if quick else config.storage.log_keep_entries

        async def connect() -> Any:
            return open_store(folder, config)

        with NodeProcesses(folder, config, tiers=("storage", "cache")) as nodes, Store.open(connect) as store:
            tables = store.table("consumed"), store.table("plain")
            with tables[0].consume("away"):
                pass

            def cpu_s(call: Callable[[Table], object], table: Table, times: int) -> float:
                before = cpu_seconds(nodes.pids.values())
                for _ in range(times):
                    call(table)
                time.sleep(0 if quick else _REST_S)
                return cpu_seconds(nodes.pids.values()) - before

            def ratio(call: Callable[[Table], object], times: int) -> float:
                orders = [tables if number % 2 else tables[::-1] for number in range(pairs)]
                turns = [{table.name: cpu_s(call, table, times) for table in order} for order in orders]
                return median(turn["consumed"] / turn["plain"] for turn in turns)

            ratios = {}
            for name, write in _writes(2 if quick else OWNERS).items():
                progress(name)
                for table in tables:
                    cpu_s(write, table, log + 1)  # from here on, each turn trims each log once
                ratios[name] = ratio(write, log)
            progress("pages")
            now_us = time.time_ns() // 1_000
            for table in tables:
                cpu_s(lambda one: one.put("hot", now_us, _VALUE), table, 20 if quick else REPLACEMENTS)
            page = ratio(lambda table: table.timeline("hot", oldest_first=True), 20 if quick else PAGES)
            ratios[f"an uncached page of an item that was replaced {REPLACEMENTS:,} times"] = page
        return {"machine": describe_machine(folder), "ratios": ratios}


def text_of(report: Report) -> str:
    """Return the report for people."""
    return table_of(["", "with a group / without"], [[name, f"{one:.2f}"] for name, one in report["ratios"].items()])


@click.command(help=__doc__)
@click.option("--pairs", default=3, show_default=True, type=click.IntRange(1), help="For each figure.")
@click.option("--quick", is_flag=True, help="Small sizes and one replica, as a smoke test.")
@output_options()
def main(pairs: int, quick: bool, output: Output) -> None:
    output.run("kept changes", lambda: measure(1 if quick else pairs, quick=quick), text_of)


if __name__ == "__main__":
    main()
