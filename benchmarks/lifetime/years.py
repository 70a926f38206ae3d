"""What reads, links, erasure and backups cost after years, beside an earlier release and PostgreSQL.

Three scale models stand for a million owners in 1,024 buckets (`years_model.py`):

- *Reads*: 8 buckets, three replicas, and a 128th of the default caches, or 1 MiB.
- *Links*: owners who all write in every month, in as many buckets as have 4 MiB of links before any is merged.
- *Erasure*: its cost depends on how many buckets share a file. So this has all 36 buckets of one turn of 256, with a
  16th of the owners, and blocks and files of a 16th of the size.

The earlier release writes the templates, so both start from the folders of an existing cluster.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from math import ceil
from pathlib import Path

from ..harness.command import Report, progress, temporary_folder
from ..harness.earlier import with_earlier_release
from ..harness.processes import ROOT, WorkerError
from ..systems.servers import Postgres
from .years_calls import Figures
from .years_model import Model

NOW, EARLIER, POSTGRES = "this release", "earlier", "PostgreSQL"
_WINDOWS_IN_4_MIB = 144  # of all buckets together
_ROWS = {
    "links_a_bucket": "windows of a bucket",
    "page_blocks": "blocks read for a first page",
    "page_cpu_ms": "first page, ms of CPU",
    "count_cpu_ms": "first count, ms of CPU",
    "slow_page_ms": "first page on slow disks, ms",
    "slow_feed_ms": "first feed of 200 on slow disks, ms",
    "store_page_ms": "first page in an object store, ms",
    "store_count_ms": "count of 100 items there, ms",
    "link_mb": "links of a million monthly writers, MiB",
    "unmerged_link_mb": "unmerged links for the next rows, MiB",
    "small_cache_cpu_ms": "a replica's ms of CPU for a page, cache of 1 MiB",
    "small_cache_look_ups": "links that it looks up on disk for that",
    "large_cache_cpu_ms": "its ms of CPU with all links in memory",
    "tiers_a_month_1": "cold tiers written a month",
    "backup_percent_1": "% of the tier that a backup copies after 4 days",
    "tiers_a_month_10": "cold tiers a month, with ten times the deletions",
    "backup_percent_10": "% that a backup copies then",
    "files_1": "cold files",
}


def _job(tree: Path, name: str, folder: Path, model: Model, *arguments: int) -> Figures:
    """Run a job with the package in `tree`. Raises WorkerError."""
    with with_earlier_release(tree, Path(__file__).parent) as code:
        job = [name, str(folder), json.dumps(asdict(model)), *map(str, arguments)]
        done = subprocess.run(
            [sys.executable, "-m", "benchmarks.lifetime.years_job", *job],
            cwd=code,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, [str(code), os.environ.get("PYTHONPATH")]))},
            capture_output=True,
            text=True,
            check=False,
        )
    if done.returncode:
        raise WorkerError(f"{name} has failed in {tree}: {done.stderr[-2_000:]}")
    figures: Figures = json.loads(done.stdout) or {}
    return figures


def _on_copy(template: Path, tree: Path, name: str, model: Model, *arguments: int) -> Figures:
    with temporary_folder("years") as folder:
        shutil.copytree(template, folder, ignore=shutil.ignore_patterns("*-0-?.s"), dirs_exist_ok=True)
        return _job(tree, name, folder, model, *arguments)


def _measure(windows: int, trees: dict[str, Path], *, quick: bool) -> dict[str, Figures]:
    thin = 50 if quick else 1
    reads = Model(windows, used=8, thin=thin, replicas=1 if quick else 3)
    monthly = Model(windows, used=min(9, ceil(_WINDOWS_IN_4_MIB / windows)), thin=thin, monthly=True)
    erased = Model(windows, used=4 if quick else 36, buckets=256, thin=16)
    found: dict[str, Figures] = {name: {} for name in trees}
    with temporary_folder("years") as folder, ThreadPoolExecutor(2) as pool:  # two at once where no time is measured
        templates = {model: folder / str(number) for number, model in enumerate((reads, monthly, erased))}
        for path in templates.values():
            path.mkdir()
        progress(f"{windows} windows: writing the templates")
        list(pool.map(lambda model: _job(trees.get(EARLIER, ROOT), "template", templates[model], model), templates))
        progress(f"{windows} windows: erasure")
        jobs = [
            (name, pool.submit(_on_copy, templates[erased], tree, "erasure", erased, deletions, 1 if quick else 4))
            for name, tree in trees.items()
            for deletions in ((10,) if quick else (1, 10))
        ]
        for name, job in jobs:
            found[name] |= job.result()
        progress(f"{windows} windows: reads and links")
        for job_name, model in (("calls", reads), ("links", monthly)):
            for name, tree in trees.items():
                found[name] |= _on_copy(templates[model], tree, job_name, model)
    if reason := Postgres().why_missing():
        progress(f"PostgreSQL is left out: {reason}")
        return found
    with temporary_folder("years") as folder:
        return found | {POSTGRES: _job(ROOT, "postgres", folder, reads)}


def measure(all_windows: Sequence[int], earlier: Path | None, *, quick: bool) -> Report:
    """Return the figures by the number of windows, and by system."""
    trees = ({} if earlier is None else {EARLIER: earlier}) | {NOW: ROOT}
    return {"windows": {str(windows): _measure(windows, trees, quick=quick) for windows in all_windows}}


def text(report: Report) -> str:
    """Format a table for each number of windows."""
    lines = []
    for windows, systems in report["windows"].items():
        lines.append(f"{f'after {windows} windows':50}" + "".join(f"{name:>14}" for name in systems))
        for key, label in _ROWS.items():
            cells = [figures.get(key) for figures in systems.values()]
            shown = ["" if cell is None else f"{cell:,.{0 if cell >= 20 else 2}f}" for cell in cells]
            lines.append(f"{label:50}" + "".join(f"{cell:>14}" for cell in shown))
        lines.append("")
    return "\n".join(lines).rstrip()
