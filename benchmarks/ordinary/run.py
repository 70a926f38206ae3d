"""Measures what an ordinary program gets: blocking callers, one call at a time, JSON values, scrolling back.

    python -m benchmarks.ordinary [--group NAME]... [--earlier CHECKOUT] [--no-sql] [--json] [--quick]

`cluster` has three replicas and a cache node, without Ray, beside PostgreSQL with two synchronous standbys. `local` has
`timetier.local()` beside SQLite. Three groups run only if named: the cluster over `tls` (needs `openssl`), its store
`unpickled`, and the local store in a `forked` child.

The systems of a group take turns in short rounds of the same calls, and a ratio is the median of those within a round.
The chat has eight processes. Two workloads have 64 callers in one process, for comparison; all others have one.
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
from ..systems.servers import Postgres
from .workloads import WORKLOADS

_PEERS = {"cluster": "postgres", "local": "sqlite"}
_GROUPS = (*_PEERS, "tls", "unpickled", "forked")
_NOW, _EARLIER = "timetier", "earlier"

Round = dict[str, Any]
"""What `side.py` prints."""


@contextlib.contextmanager
def _side(kind: str, rounds: int, earlier: Path | None = None) -> Iterator[subprocess.Popen[str]]:
    """Run a system with its callers. It ends when its standard input is closed."""
    with temporary_folder("ord") as folder, contextlib.ExitStack() as stack:
        code = stack.enter_context(with_earlier_release(earlier, Path(__file__).parent)) if earlier else ROOT
        paths = ([str(code)] if earlier else []) + os.environ.get("PYTHONPATH", "").split(os.pathsep)
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
        command = [sys.executable, "-m", "benchmarks.ordinary.side", kind, str(folder), str(rounds)]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        yield stack.enter_context(subprocess.Popen(command, cwd=code, env=environment, start_new_session=True, **pipes))


def _ask(side: subprocess.Popen[str], workload: str, round_number: int) -> Round:
    """Run one round. Raises WorkerError."""
    assert side.stdin is not None and side.stdout is not None
    print(json.dumps([workload, round_number]), file=side.stdin, flush=True)
    if not (line := side.stdout.readline()):
        raise WorkerError(f"a system has failed in the workload {workload}")
    figures: Round = json.loads(line)
    return figures


def _summary(rounds: list[Round], ours: list[Round]) -> dict[str, float]:
    """Return the figures of one system. `ours`: the rounds of this release, whose CPU is compared with its."""
    seconds = sorted(took for done in rounds for took in done["seconds"])
    return {
        "cpu_us": median(1e6 * done["cpu_s"] / len(done["seconds"]) for done in rounds),
        "per_s": median(len(done["seconds"]) / done["wall_s"] for done in rounds),
        "p50_ms": 1e3 * median(seconds),
        "p99_ms": 1e3 * seconds[int(0.99 * len(seconds))],
        "our_cpu": median(own["cpu_s"] / done["cpu_s"] for own, done in zip(ours, rounds, strict=True)),
    }


def _measure(group: str, workloads: tuple[str, ...], rounds: int, earlier: Path | None, sql: bool) -> Report:
    """Return the figures by workload and system."""
    peer = _PEERS.get(group) if sql else None
    missing = Postgres().why_missing({"psycopg": "psycopg[binary]"}) if peer == "postgres" else None
    report: Report = {}
    with contextlib.ExitStack() as stack:
        sides = {_NOW: stack.enter_context(_side(group, 1 + rounds))}
        if earlier is not None:
            sides[_EARLIER] = stack.enter_context(_side(group, 1 + rounds, earlier))
        if missing is not None:
            progress(f"without PostgreSQL: {missing}")
        elif peer is not None:
            sides[peer] = stack.enter_context(_side(peer, 1 + rounds))
        for workload in workloads:
            progress(f"{group}: {workload}")
            found: dict[str, list[Round]] = {name: [] for name in sides if name != peer or WORKLOADS[workload].has_sql}
            for number in range(1 + rounds):
                for name in list(found)[:: 1 if number % 2 else -1]:
                    found[name].append(_ask(sides[name], workload, number))
            # The first round only warms up.
            report[workload] = {name: _summary(done[1:], found[_NOW][1:]) for name, done in found.items()}
    return report


def text(report: Report) -> str:
    """Format the report."""
    tables = []
    for group, workloads in report["groups"].items():
        forms = {"cpu_us": ",.0f", "per_s": ",.0f", "p50_ms": ".2f", "p99_ms": ".2f", "our_cpu": ".2f"}
        rows = [
            [workload, name, *(format(figures[field], form) for field, form in forms.items())]
            for workload, systems in workloads.items()
            for name, figures in systems.items()
        ]
        headings = [group, "system", "CPU us", "a second", "p50 ms", "p99 ms", "TimeTier's CPU to it"]
        tables.append(table_of(headings, rows))
    return "\n\n".join(tables)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="A smoke test with one round; the figures mean nothing.")
@click.option("--group", "groups", type=click.Choice(_GROUPS), multiple=True, default=list(_PEERS), help="Repeat it.")
@click.option(
    "--workload", "workloads", type=click.Choice(WORKLOADS), multiple=True, default=list(WORKLOADS), help="Repeat it."
)
@click.option("--rounds", type=click.IntRange(1), default=11, show_default=True)
@click.option("--sql/--no-sql", default=True, help="Whether PostgreSQL and SQLite run beside it.")
@earlier_option
@output_options()
def main(
    output: Output,
    quick: bool,
    groups: tuple[str, ...],
    workloads: tuple[str, ...],
    rounds: int,
    sql: bool,
    earlier: Path | None,
) -> None:
    def measure() -> Report:
        found = {group: _measure(group, workloads, 1 if quick else rounds, earlier, sql) for group in groups}
        return {"groups": found, "machine": describe_machine(Path.cwd())}

    output.run("ordinary", measure, text)
