"""What a cluster costs as it grows old.

\b
    python -m benchmarks.lifetime                  # three years of a feed in a quarter of an hour
    python -m benchmarks.lifetime --part table     # the disks before and after a million items have sunk
    python -m benchmarks.lifetime --part bucket    # one bucket of 100,000 owners and 120 windows
    python -m benchmarks.lifetime --part years     # a million owners after 12, 36 and 120 windows, beside PostgreSQL
    python -m benchmarks.lifetime --part files     # rounds of erasure among 100,000 cold files
    python -m benchmarks.lifetime --part first     # first reads of the real sample after it has sunk, beside PostgreSQL

Exit status 1 if a call or a run of the sink has failed, or if storage or memory do not level off in a full run.
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from ..harness.command import Output, Report, output_options, temporary_folder
from . import bucket, feed, feed_report, first_reads, many_files, table, years
from .big_bucket import BigBucket
from .feed_users import Plan

_QUICK_PLAN = Plan(seconds=12.0, owners=100, writes=100, reads=20)
_QUICK_SIZE = table.Size(items=1_000, owners=100, log_keep_s=1.0, quiet_s=1.0)
_QUICK_BUCKET = BigBucket(owners=200, windows=4)
_QUICK_READS = first_reads.Plan(pairs=1, copies=2, thin=4)
_TEXTS = {"feed": feed_report.text, "table": table.text, "bucket": bucket.text}
_TEXTS |= {"years": years.text, "files": many_files.text, "first": first_reads.text}
_OPTIONS_OF = {"feed": {"seconds", "owners", "writes"}, "table": {"items", "owners"}, "bucket": {"owners", "windows"}}
_OPTIONS_OF |= {"years": {"windows", "earlier"}, "files": {"files"}}
_OPTIONS_OF["first"] = {"earlier", "earlier_files", "from_disk", "cold_disk_us", "pairs", "template"}


def _measure(part: str, given: dict[str, Any], *, quick: bool) -> Report:
    if part == "feed":
        return feed.measure(replace(_QUICK_PLAN if quick else Plan(), **given))
    if part == "years":
        windows = [given["windows"]] if "windows" in given else [14] if quick else [12, 36, 120]
        return years.measure(windows, given.get("earlier"), quick=quick)
    if part == "first":
        if given.get("earlier_files") and "earlier" not in given:
            raise click.UsageError("--earlier-files needs --earlier")
        kept = given.pop("template", None)
        return first_reads.measure(replace(_QUICK_READS if quick else first_reads.Plan(), **given), kept)
    with temporary_folder("life") as folder:
        if part == "files":
            return asyncio.run(many_files.measure(folder, given.get("files", 400 if quick else 100_000)))
        if part == "table":
            size = replace(_QUICK_SIZE if quick else table.Size(), **given)
            return asyncio.run(table.measure(folder, size))
        big = replace(_QUICK_BUCKET if quick else BigBucket(), **given)
        return asyncio.run(bucket.measure(folder, big))


@click.command(help=__doc__)
@click.option("--part", type=click.Choice(list(_TEXTS)), default="feed", show_default=True)
@click.option("--seconds", type=click.FloatRange(10), help="Feed: the time that stands for three years.")
@click.option("--writes", type=click.IntRange(1), help="Feed: items a second.")
@click.option("--owners", type=click.IntRange(100), help="Number of owners; in the feed, of those who are active.")
@click.option("--items", type=click.IntRange(1), help="Table: number of items.")
@click.option("--windows", type=click.IntRange(1), help="Bucket, years: number of windows.")
@click.option(
    "--earlier",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="Years, first: a checkout of release 0.6 or later, to be measured too.",
)
@click.option("--earlier-files", is_flag=True, default=None, help="First: read the files that --earlier writes.")
@click.option("--from-disk", type=click.FloatRange(0, 1), help="First: share of blocks that the kernel's cache lacks.")
@click.option("--cold-disk-us", type=click.IntRange(0), help="First: added to each read of a cold disk (needs cc).")
@click.option("--pairs", type=click.IntRange(1, 7), help="First: turns of each system [default: 7].")
@click.option(
    "--template",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="First: keeps the prepared data for later runs.",
)
@click.option("--files", type=click.IntRange(100), help="Files: their number.")
@click.option("--quick", is_flag=True, help="A tiny run, only to see that it works.")
@output_options(plot=True)
def main(output: Output, part: str, quick: bool, **sizes: Any) -> None:
    given = {name: value for name, value in sizes.items() if value is not None}
    if output.loaded is not None:
        part = output.loaded["part"]
    foreign = sorted(given.keys() - _OPTIONS_OF[part])
    if output.plot is not None and part != "feed":
        foreign.append("plot")
    if foreign:
        raise click.UsageError(f"--{foreign[0].replace('_', '-')} is not an option of --part {part}")
    report = output.run(
        "lifetime", lambda: {"part": part, **_measure(part, given, quick=quick)}, _TEXTS[part], feed_report.draw
    )
    if part == "feed":
        is_full = report["plan"]["seconds"] >= Plan().seconds  # in a shorter run the caches are still filling
        if feed_report.problems(report) or (is_full and not feed_report.summary(report)["levels_off"]):
            sys.exit(1)
