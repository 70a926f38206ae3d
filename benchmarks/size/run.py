"""Measures what grows with the size of a storage group.

    python -m benchmarks.size [--part NAME]... [--earlier CHECKOUT] [--json] [--quick]

`phases` takes whole clusters on Ray through a load, the mix, a sink, a rejoin and a restart. `real` runs each job on
gigabytes that are not in the kernel's cache. `large` wipes a large replica while clients call. `scrub` runs the mix
with and without scrubbing. `groups` runs the daily jobs on 1, 4 and 16 groups. The other parts measure one cost each.
`--earlier` pairs them, and one group, with another release.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import click
from timetier.jobs.commands.common import table_of

from ..harness.command import Output, Report, output_options, progress, temporary_folder
from ..harness.earlier import earlier_option, with_earlier_release
from ..harness.processes import ROOT, WorkerError
from . import group_jobs, phases, scrubbing


class _Part(NamedTuple):
    """A function that takes a folder and a size, and returns figures."""

    module: str
    function: str
    size: Any
    quick_size: Any


_BULK_ITEMS = 1_000_000
_ITEMS_WITH_SLOW_LINKS = 60_000
_COSTS = {
    "rejoin": _Part("rejoin", "measure", 8_000, 100),
    "bad-block": _Part("rejoin", "measure_bad_block", 16_000, 100),
    "sink": _Part("daily_sink", "measure", 8_750, 100),
    "move": _Part("move", "measure", 4_000, 100),
    "files": _Part("many_files", "bytes_for_a_get", 100, 1),
    "backups": _Part("backups", "measure", 8_000, 200),
    "restores": _Part("backups", "measure_by_item", _BULK_ITEMS, 300),
    "loads": _Part("loads", "measure", _BULK_ITEMS, 600),
    "exports": _Part("exports", "measure", _BULK_ITEMS, 300),
    "postgres": _Part("postgres_copies", "measure", _BULK_ITEMS, 20_000),
}
_BULK = "restores", "loads", "exports", "postgres"
_UNPAIRED = "bad-block", "postgres"  # an earlier release rejoins after a bad block
_PARTS = (*_COSTS, "large", "killed", "real", "scrub", "groups", "phases")


def _figures(part: _Part, quick: bool, earlier: Path | None = None) -> dict[str, float]:
    """Run a part. Raises WorkerError."""
    with temporary_folder("size") as folder, contextlib.ExitStack() as stack:
        code = stack.enter_context(with_earlier_release(earlier, Path(__file__).parent)) if earlier else ROOT
        size = json.dumps(part.quick_size if quick else part.size)
        command = [sys.executable, "-m", "benchmarks.size.part", part.module, part.function, str(folder), size]
        environment = {**os.environ, "PYTHONPATH": str(code)} if earlier else None
        ended = subprocess.run(command, cwd=code, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if ended.returncode:
        raise WorkerError(f"{part.module} has failed")
    line = ended.stdout.splitlines()[-1]
    progress(f"{'earlier: ' if earlier else ''}{line}")
    figures: dict[str, float] = json.loads(line)
    return figures


def _costs(part: _Part, quick: bool, earlier: Path | None, rounds: int) -> dict[str, dict[str, float]]:
    """Return the medians of each figure: of this release, of the earlier one, and of their ratio in a round."""
    pairs = [(_figures(part, quick), _figures(part, quick, earlier) if earlier else {}) for _ in range(rounds)]
    found = {name: {"now": statistics.median(now[name] for now, _ in pairs)} for name in pairs[0][0]}
    for name in found.keys() & pairs[0][1].keys():
        found[name]["earlier"] = statistics.median(then[name] for _, then in pairs)
        found[name]["ratio"] = statistics.median(now[name] / then[name] for now, then in pairs)
    return found


def _group_runs(
    counts: Sequence[int], items: int, quick: bool, earlier: Path | None, rounds: int
) -> dict[str, dict[str, float]]:
    """Return the figures of `group_jobs.py` by cluster. With one group or slow links, the medians of some rounds."""

    def figures(groups: int, delay_s: float = 0.0, release: Path | None = None) -> dict[str, float]:
        # With slow links, the cores must not be the limit.
        size = {"groups": groups, "items": min(items, _ITEMS_WITH_SLOW_LINKS) if delay_s else items, "delay_s": delay_s}
        return _figures(_Part("group_jobs", "measure", size, size | {"items": 2_000}), quick, release)

    repeated = {"1": partial(figures, 1)}
    if earlier:
        repeated["1, earlier"] = partial(figures, 1, release=earlier)
    if not quick:
        repeated |= {f"{groups}, slow": partial(figures, groups, group_jobs.DELAY_S) for groups in (1, 4)}
    taken = [{name: measure() for name, measure in repeated.items()} for _ in range(rounds)]
    runs = {name: {of: statistics.median(one[name][of] for one in taken) for of in taken[0][name]} for name in repeated}
    return runs | {str(groups): figures(groups) for groups in ((2,) if quick else counts) if groups > 1}


def text(report: Report) -> str:
    """Format the report."""
    tables = []
    if costs := report.get("costs"):
        columns = ["now", "earlier", "ratio"]
        rows = [[name, *(f"{one[of]:,.2f}" if of in one else "-" for of in columns)] for name, one in costs.items()]
        tables.append(table_of(["CPU of all processes, or bytes", *columns], rows))
    for runs in filter(None, (report.get("large"), report.get("killed"), report.get("real"))):
        header, *rows = ([name, *(f"{run[name]:,.1f}" for run in runs)] for name in runs[0])
        tables.append(table_of(header, rows))
    if scrub := report.get("scrub"):
        tables.append(scrubbing.text(scrub))
    if groups := report.get("groups"):
        tables.append(group_jobs.text(groups))
    if report["runs"]:
        tables.append(phases.text(report["runs"]))
    return "\n\n".join(tables)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="A smoke test with few items.")
@click.option("--part", "parts", type=click.Choice(_PARTS), multiple=True, default=_PARTS, help="Only this; repeat it.")
@click.option("--rounds", type=click.IntRange(1), default=1, show_default=True, help="Of each cost.")
@earlier_option
@click.option(
    "--gb",
    type=click.FloatRange(0.01),
    multiple=True,
    default=(1, 10),
    show_default=True,
    help="Of a replica in `large`; repeat it. The temporary folder needs three times as much.",
)
@click.option(
    "--bulk-items",
    type=click.IntRange(1_000),
    default=_BULK_ITEMS,
    show_default=True,
    help=f"In {', '.join(_BULK)}.",
)
@click.option(
    "--killed-gb",
    type=click.FloatRange(0.05),
    multiple=True,
    default=(0.2, 2),
    show_default=True,
    help="Of a replica in `killed`; repeat it. The temporary folder needs eight times as much.",
)
@click.option(
    "--real-gb",
    type=click.FloatRange(0.005),
    multiple=True,
    default=(0.5, 5),
    show_default=True,
    help="Of a replica in `real`; repeat it. The temporary folder needs eight times as much.",
)
@click.option("--value-bytes", type=click.IntRange(16, 100_000), default=2_000, show_default=True, help="In `real`.")
@click.option(
    "--items",
    type=click.IntRange(phases.PER_OWNER),
    multiple=True,
    default=(5_000_000, 50_000_000),
    show_default=True,
    help="Of a cluster in `phases`; repeat it. A million need about 0.5 GB in the temporary folder.",
)
@click.option(
    "--groups",
    type=click.IntRange(1, 20),
    multiple=True,
    default=(4, 16),
    show_default=True,
    help="In `groups`, beside 1.",
)
@click.option("--group-items", type=click.IntRange(1_000), default=1_000_000, show_default=True, help="Of each.")
@output_options()
def main(output: Output, quick: bool, parts: tuple[str, ...], rounds: int, earlier: Path | None, **sizes: Any) -> None:
    def measure() -> Report:
        report: Report = {"costs": {}, "large": [], "runs": []}
        for name in parts:
            if name == "phases":
                report["runs"] = [phases.measure(items, quick) for items in ((2_000,) if quick else sizes["items"])]
            elif name == "large":
                large = [_Part("rejoin", "measure_beside_clients", gb, 0.01) for gb in sizes["gb"]]
                report["large"] = [_figures(part, quick) for part in (large[:1] if quick else large)]
            elif name == "killed":
                runs = [_Part("commands_on_ray", "measure", gb, 0.05) for gb in sizes["killed_gb"]]
                report[name] = [_figures(part, quick) for part in (runs[:1] if quick else runs)]
            elif name == "real":
                shape = {"value_bytes": sizes["value_bytes"], "waits": not quick, "gb": 0.005}
                runs = [_Part("real_size", "measure", shape | {"gb": gb}, shape) for gb in sizes["real_gb"]]
                report[name] = [_figures(part, quick) for part in (runs[:1] if quick else runs)]
            elif name == "groups":
                report["groups"] = _group_runs(sizes["groups"], sizes["group_items"], quick, earlier, rounds)
            elif name == "scrub":
                report["scrub"] = scrubbing.measure(quick)
            else:
                paired = None if name in _UNPAIRED else earlier
                part = _COSTS[name]._replace(size=sizes["bulk_items"]) if name in _BULK else _COSTS[name]
                report["costs"] |= _costs(part, quick, paired, rounds)
        return report

    output.run("size", measure, text)
