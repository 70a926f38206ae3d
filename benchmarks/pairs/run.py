"""Pairs this checkout with others: an earlier release, a copy that lacks an optimization, or itself on another Python.

    python -m benchmarks.pairs [--other CHECKOUT]... [--python PYTHON]... [--workload NAME]... [--json] [--quick]

Each runs three replicas, a cache node and a client, without Ray. They take turns in short slices of cached reads and of
writes, in random order. A ratio is this checkout's figure to the other's: the median of those within a round,
and for the p99 that of all calls. Slices are short because a shared machine changes its speed within a second.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, NamedTuple

import click
from timetier.jobs.commands.common import table_of

from ..harness.command import Output, Report, output_options, progress, temporary_folder
from ..harness.earlier import with_earlier_release
from ..harness.processes import ROOT, WorkerError
from .side import WORKLOADS

_NOW = "this checkout"
_Side = subprocess.Popen[str]


class _Build(NamedTuple):
    """The code that a side runs, and its interpreter."""

    checkout: Path = ROOT
    python: str = sys.executable


class _Slice(NamedTuple):
    """Calls a second, the CPU of all processes for one, and the `seconds` of each."""

    rate: float
    cpu_s: float
    seconds: list[float]


@contextlib.contextmanager
def _side(build: _Build, owners: int) -> Iterator[_Side]:
    """Start a cluster with its client. It ends when its standard input is closed."""
    with temporary_folder("pair") as folder, with_earlier_release(build.checkout, Path(__file__).parent) as code:
        command = [build.python, "-m", "benchmarks.pairs.side", str(folder), str(owners)]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, cwd=code, env={**os.environ, "PYTHONPATH": str(code)}, **pipes) as side:
            _answer(side)
            yield side


def _answer(side: _Side) -> str:
    assert side.stdout is not None
    if not (line := side.stdout.readline()):
        raise WorkerError("a cluster has failed")
    return line


def _slice(side: _Side, workload: str, seconds: float) -> _Slice:
    """Return the figures of one slice. Raises WorkerError."""
    print(json.dumps([workload, seconds]), file=side.stdin, flush=True)
    done = json.loads(_answer(side))
    took = done["seconds"]
    return _Slice(len(took) / done["wall_s"], done["cpu_s"] / len(took), took)


def _ratios(ours: list[_Slice], theirs: list[_Slice]) -> dict[str, float]:
    def p99(slices: list[_Slice]) -> float:
        took = sorted(seconds for done in slices for seconds in done.seconds)
        return took[int(0.99 * len(took))]

    pairs = list(zip(ours, theirs, strict=True))
    return {
        "rate": median(own.rate / other.rate for own, other in pairs),
        "cpu": median(own.cpu_s / other.cpu_s for own, other in pairs),
        "p99": p99(ours) / p99(theirs),
    }


def measure(others: dict[str, _Build], workloads: tuple[str, ...], owners: int, seconds: float, rounds: int) -> Report:
    """Return the ratios by the other side's name and by workload."""
    builds = {_NOW: _Build()} | others
    ratios: Report = {other: {} for other in others}
    random = Random(0)
    with contextlib.ExitStack() as stack:
        sides = {name: stack.enter_context(_side(build, owners)) for name, build in builds.items()}
        for workload in workloads:
            progress(workload)
            _, *done = [  # the first round only warms up
                {name: _slice(sides[name], workload, seconds) for name in random.sample(list(sides), len(sides))}
                for _ in range(1 + rounds)
            ]
            for other, found in ratios.items():
                found[workload] = _ratios([slices[_NOW] for slices in done], [slices[other] for slices in done])
    return {"ratios": ratios}


def text(report: Report) -> str:
    """Format the report."""
    return "\n\n".join(
        table_of(
            [f"relative to {other}", "rate", "CPU of a call", "p99"],
            [[workload, *(f"{ratio:.2f}" for ratio in figures.values())] for workload, figures in workloads.items()],
        )
        for other, workloads in report["ratios"].items()
    )


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="A smoke test with few owners and one round; the figures mean nothing.")
@click.option(
    "--other",
    "checkouts",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    multiple=True,
    help="A checkout with its modules compiled; repeat it [default: this one, which shows the noise].",
)
@click.option(
    "--python",
    "pythons",
    type=click.Path(exists=True, dir_okay=False, executable=True, path_type=Path),
    multiple=True,
    help="Another build of this minor version of Python, with the dependencies installed; repeat it.",
)
@click.option(
    "--workload", "workloads", type=click.Choice(WORKLOADS), multiple=True, default=list(WORKLOADS), help="Repeat it."
)
@click.option("--owners", type=click.IntRange(1_000), default=20_000, show_default=True)
@click.option("--seconds", type=click.FloatRange(0.01), default=0.05, show_default=True, help="Of a slice.")
@click.option("--rounds", type=click.IntRange(1), default=35, show_default=True)
@output_options()
def main(
    output: Output,
    quick: bool,
    checkouts: tuple[Path, ...],
    pythons: tuple[Path, ...],
    workloads: tuple[str, ...],
    **sizes: Any,
) -> None:
    if quick:
        sizes = {"owners": 1_000, "seconds": 0.05, "rounds": 1}
    others = {str(checkout): _Build(checkout) for checkout in checkouts}
    # Not resolved: the Python of a virtual environment is a link to one that lacks its packages.
    others |= {str(python): _Build(python=str(python.absolute())) for python in pythons}
    output.run("pairs", lambda: measure(others or {str(ROOT): _Build()}, workloads, **sizes), text)
