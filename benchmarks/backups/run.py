"""Measures what a backup costs a cluster of two storage groups, each node a process, without Ray.

    python -m benchmarks.backups [--earlier CHECKOUT] [--json] [--quick]

CPU is that of the command and all six replicas: for a first backup, and for a second one after a hundredth of the
timelines has changed. The releases take turns, and a ratio is the median of those within a round.

Then four writers work beside further backups. `hold` is the time from the first request for a cut until the last
replica has said that it flushes again, which no pause exceeds. `at a cut` is the slowest write that overlaps this time,
and `without` the slowest one in as long a time shortly before the backup.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

import click
from timetier.jobs.commands.common import table_of

from ..harness.command import Output, Report, output_options, progress, temporary_folder
from ..harness.earlier import earlier_option, with_earlier_release
from ..harness.machine import describe_machine
from ..harness.processes import ROOT, WorkerError


@contextlib.contextmanager
def _side(owners: int, per_owner: int, earlier: Path | None = None) -> Iterator[subprocess.Popen[str]]:
    """Run a cluster with its command. It ends when its standard input is closed."""
    with temporary_folder("cut") as folder, contextlib.ExitStack() as stack:
        code = stack.enter_context(with_earlier_release(earlier, Path(__file__).parent)) if earlier else ROOT
        paths = ([str(code)] if earlier else []) + os.environ.get("PYTHONPATH", "").split(os.pathsep)
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
        command = [sys.executable, "-m", "benchmarks.backups.side", str(folder), str(owners), str(per_owner)]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        yield stack.enter_context(subprocess.Popen(command, cwd=code, env=environment, start_new_session=True, **pipes))


def _ask(side: subprocess.Popen[str], *order: object) -> Any:
    """Return the answer to an order; see `side.py`. Raises WorkerError."""
    assert side.stdin is not None and side.stdout is not None
    print(json.dumps(order), file=side.stdin, flush=True)
    if not (line := side.stdout.readline()):
        raise WorkerError(f"a cluster has failed at {order}")
    return json.loads(line)


def _measure(owners: int, per_owner: int, rounds: int, cuts: int, earlier: Path | None) -> Report:
    with contextlib.ExitStack() as stack:
        sides = {"now": stack.enter_context(_side(owners, per_owner))}
        if earlier is not None:
            sides["earlier"] = stack.enter_context(_side(owners, per_owner, earlier))
        found: dict[str, list[dict[str, float]]] = {name: [] for name in sides}
        for number in range(1 + rounds):
            for name in list(sides)[:: 1 if number % 2 else -1]:
                found[name].append(_ask(sides[name], "cpu_s", number))
                progress(f"{name}: {found[name][-1]}")
        pauses = _ask(sides["now"], "pauses_s", cuts)
    cpu_s: Report = {}
    for figure in found["now"][0]:
        taken = {name: [one[figure] for one in its[1:]] for name, its in found.items()}  # the first only warms up
        cpu_s[figure] = {name: median(its) for name, its in taken.items()}
        if earlier is not None:
            cpu_s[figure]["ratio"] = median(now / then for now, then in zip(*taken.values(), strict=True))
    pause_ms = {name: {"median": 1e3 * median(its), "maximum": 1e3 * max(its)} for name, its in pauses.items()}
    return {"items": owners * per_owner, "cpu_s": cpu_s, "cuts": len(pauses["hold"]), "pause_ms": pause_ms}


def text(report: Report) -> str:
    """Format the report."""
    titles = {"cpu_s": f"CPU s for {report['items']:,} items", "pause_ms": f"ms, of {report['cuts']} cuts"}
    tables = []
    for part, title in titles.items():
        rows = [[name, *(f"{figure:.2f}" for figure in its.values())] for name, its in report[part].items()]
        tables.append(table_of([title, *next(iter(report[part].values()))], rows))
    return "\n\n".join(tables)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="A smoke test with few items; the figures mean nothing.")
@click.option("--owners", type=click.IntRange(1), default=10_000, show_default=True)
@click.option("--per-owner", type=click.IntRange(1), default=10, show_default=True, help="Items of 100 bytes.")
@click.option("--rounds", type=click.IntRange(1), default=7, show_default=True, help="For the CPU.")
@click.option("--cuts", type=click.IntRange(1), default=50, show_default=True, help="Backups beside the writers.")
@earlier_option
@output_options()
def main(
    output: Output, quick: bool, owners: int, per_owner: int, rounds: int, cuts: int, earlier: Path | None
) -> None:
    def measure() -> Report:
        size = (200, 3, 1, 2) if quick else (owners, per_owner, rounds, cuts)
        return {**_measure(*size, earlier), "machine": describe_machine(Path.cwd())}

    output.run("backups", measure, text)
