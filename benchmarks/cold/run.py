"""Measures cost and benefit of the cold tier.

    python -m benchmarks.cold [--json] [--part PART ...] [--quick] [--timelines 1000000]

- `sink` (`sink.py`): real events sunk in full: items per second, bytes per item by tier, blocks, files, readers
- `beside` (`beside.py`): p99 of hot reads while a sink runs, relative to quiet periods in between
- `reads` (`reads.py`): latency of a cold read, CPU by tier, reads from files; `pread` and decoding of the block
- `scrub` (`scrub.py`): MB/s that a cold node checks, and latency of its reads meanwhile; MB/s of repairs
- `rebuild` (`rebuild.py`): MiB/s at which a lost disk is restored from its peers
- `idle` (`idle.py`): a run of the sink with nothing to do, with many timelines
- `objects` (`object_store.py`): requests to an object store for the sink, pages, feeds and a scan; needs `minio`

Each part has clusters of its own: processes, without Ray, in a temporary folder. Without `--part` all of them run.
Progress goes to stderr.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.jobs.sample import SAMPLE, SAMPLE_COLUMNS

from ..harness.command import Output, Report, output_options, progress, temporary_folder
from ..harness.machine import describe_machine
from ..harness.processes import Spinners
from . import beside, idle, object_store, reads, rebuild, scrub, sink

_SCRUB_READS_S = 3.0


@dataclass(frozen=True)
class Options:
    """Options of a run, named like those of the command line."""

    quick: bool
    blocks: int
    rows: int
    buckets: int
    turns: int
    timelines: int
    mb: int
    rate: int | None
    seed: int
    settings: SinkSettings


def _sink(folder: Path, options: Options) -> dict[str, Any]:
    return asyncio.run(sink.measure(folder, SAMPLE, SAMPLE_COLUMNS, buckets=options.buckets, quick=options.quick))


def _beside(folder: Path, options: Options) -> dict[str, Any]:
    return asyncio.run(beside.measure(folder, options.turns, quick=options.quick))


def _reads(folder: Path, options: Options) -> dict[str, Any]:
    spinners = Spinners()
    if not options.quick:  # whose figures mean little anyway
        spinners.start()
    try:
        return asyncio.run(
            reads.measure(folder, options.blocks, options.rows, options.settings, options.seed, quick=options.quick)
        )
    finally:
        spinners.stop()


def _scrub(folder: Path, options: Options) -> dict[str, Any]:
    mb, seconds = (scrub.FILE_MB, 0.5) if options.quick else (options.mb, _SCRUB_READS_S)
    return asyncio.run(scrub.measure(folder, mb, seconds, options.seed))


def _rebuild(folder: Path, options: Options) -> dict[str, Any]:
    return asyncio.run(rebuild.measure(folder, 8 if options.quick else options.mb, rate_mb_per_s=options.rate))


def _idle(folder: Path, options: Options) -> dict[str, Any]:
    return asyncio.run(idle.measure(folder, options.timelines, quick=options.quick))


def _objects(folder: Path, options: Options) -> dict[str, Any]:
    return asyncio.run(object_store.measure(folder, quick=options.quick))


@dataclass(frozen=True)
class Part:
    """A part of the benchmark: how to measure it, in a folder of its own, and how to format the result."""

    measure: Callable[[Path, Options], dict[str, Any]]
    text: Callable[[Report], str]


PARTS: dict[str, Part] = {
    "sink": Part(_sink, sink.text),
    "beside": Part(_beside, beside.text),
    "reads": Part(_reads, reads.text),
    "scrub": Part(_scrub, scrub.text),
    "rebuild": Part(_rebuild, rebuild.text),
    "idle": Part(_idle, idle.text),
    "objects": Part(_objects, object_store.text),
}


def run(parts: Sequence[str], options: Options) -> dict[str, Any]:
    """Return the figures of each part, and how long it took; ready for JSON."""
    found: dict[str, Any] = {}
    with temporary_folder("cold") as folder:
        found["machine"] = describe_machine(folder)
    for name in parts:
        progress(f"part {name}")
        began = time.perf_counter()
        with temporary_folder("cold") as folder:
            found[name] = PARTS[name].measure(folder, options)
        found[name]["took_s"] = round(time.perf_counter() - began, 1)
    return found


def text(report: Report) -> str:
    """Format the parts that a report has."""
    parts = [name for name in PARTS if name in report]
    return "\n\n".join(f"{name} ({report[name]['took_s']} s)\n{PARTS[name].text(report[name])}" for name in parts)


@click.command()
@click.option("--part", "parts", type=click.Choice(list(PARTS)), multiple=True, help="Repeatable.  [default: all]")
@click.option("--quick", is_flag=True, help="A smoke test with little data.")
@click.option("--blocks", type=click.IntRange(2, 1_024), default=60, show_default=True, help="reads: buckets.")
@click.option(
    "--rows", type=click.IntRange(16, 1_048_576), default=4_096, show_default=True, help="reads: rows of a bucket."
)
@click.option("--block-rows", type=click.IntRange(16), help="reads: rows of a block.  [default: the sink's]")
@click.option("--buckets", type=click.IntRange(64, 131_072), default=1_024, show_default=True, help="sink: buckets.")
@click.option(
    "--turns", type=click.IntRange(1, 100), default=beside.TURNS, show_default=True, help="beside: phases of each kind."
)
@click.option(
    "--timelines", type=click.IntRange(1), default=100_000, show_default=True, help="idle: number of timelines."
)
@click.option(
    "--mb", type=click.IntRange(scrub.FILE_MB), default=256, show_default=True, help="scrub, rebuild: MiB on a disk."
)
@click.option("--rate", type=click.IntRange(1, 65_536), help="rebuild: limit in MiB/s.  [default: none]")
@click.option("--seed", default=1, show_default=True, help="Seed for choosing what is read.")
@output_options()
def main(
    output: Output,
    parts: tuple[str, ...],
    quick: bool,
    blocks: int,
    rows: int,
    block_rows: int | None,
    buckets: int,
    turns: int,
    timelines: int,
    mb: int,
    rate: int | None,
    seed: int,
) -> None:
    """Measure the cold tier."""
    options = Options(
        quick=quick,
        blocks=4 if quick else blocks,
        rows=512 if quick else rows,
        buckets=64 if quick else buckets,
        turns=1 if quick else turns,
        timelines=1_000 if quick else timelines,
        mb=mb,
        rate=rate,
        seed=seed,
        settings=SinkSettings() if block_rows is None else SinkSettings(block_rows=block_rows),
    )
    output.run("cold", lambda: run(parts or list(PARTS), options), text)
