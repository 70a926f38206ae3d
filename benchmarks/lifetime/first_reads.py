"""What first reads cost once the real sample has sunk, beside PostgreSQL and an earlier release. Without Ray.

All systems run at once, and take turns on the same owners. No owner is read twice, all files are in the kernel's cache,
and every answer is compared with the source. `first_reads_data.py` describes the data.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from timetier.jobs.commands.common import table_of

from ..harness.command import Report, progress, temporary_folder
from ..harness.earlier import with_earlier_release
from ..harness.processes import ROOT, WorkerError
from ..systems.servers import Postgres
from .first_reads_data import SOURCE, Source, read_source
from .first_reads_side import BACK, COUNT, FEED, MANY, PAGE, PAGES_BACK
from .years import EARLIER, NOW, POSTGRES
from .years_calls import FOLLOWED
from .years_calls import PAGE as PAGE_ITEMS

UNSUNK = "nothing sunk"
_CALLS = {PAGE: 60, MANY: 448, BACK: 10, FEED: 3, COUNT: 40}  # in a turn
_WARM_UP = 1_200  # pages, after which each replica has merged its links' versions
_TIERS = "client", "cache", "storage", "cold"


@dataclass(frozen=True)
class Plan:
    """`thin`: divides owners and calls. `earlier_files`: this release reads the files that the earlier one writes.

    `from_disk`: the share of blocks that the kernel's cache is to lack. `cold_disk_us`: added to each read of one.
    """

    pairs: int = 7
    copies: int = 4
    thin: int = 1
    earlier: Path | None = None
    earlier_files: bool = False
    from_disk: float = 0.0
    cold_disk_us: int = 0


class _Side:
    """A process of `first_reads_side.py`. `first`: what it has said first."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self.first = self._answer()

    def turn(self, workload: str, owners: list[Any]) -> tuple[dict[str, float], list[Any]]:
        assert self._process.stdin is not None
        self._process.stdin.write(pickle.dumps((workload, owners)))
        self._process.stdin.flush()
        figures, answers = self._answer()
        return figures, answers

    def _answer(self) -> Any:
        assert self._process.stdout is not None
        try:
            return pickle.load(self._process.stdout)
        except EOFError:
            raise WorkerError("a system has failed: see above") from None


@contextlib.contextmanager
def _started(tree: Path, job: str, folder: Path, *numbers: float) -> Iterator[_Side]:
    """Run a job with the package in `tree`."""
    with with_earlier_release(tree, Path(__file__).parent) as code:
        command = [sys.executable, "-m", f"{__package__}.first_reads_side", job, str(folder), *map(str, numbers)]
        variables = os.environ | {
            "PYTHONPATH": os.pathsep.join(filter(None, [str(code), os.environ.get("PYTHONPATH")]))
        }
        with subprocess.Popen(
            command, cwd=code, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as process:
            try:
                yield _Side(process)
            finally:
                process.communicate(pickle.dumps(None))


def _copy(template: Path, work: Path) -> Path:
    folder = Path(tempfile.mkdtemp(dir=work))
    shutil.copytree(template, folder, ignore=shutil.ignore_patterns("*.s"), dirs_exist_ok=True)
    return folder


def measure(plan: Plan, kept: Path | None) -> Report:
    """Return the figures of each turn, by workload and system. `kept`: keeps the prepared data for later runs."""
    trees = ({} if plan.earlier is None else {EARLIER: plan.earlier}) | {NOW: ROOT}
    with temporary_folder("first") as work, contextlib.ExitStack() as running:

        def template(name: str, tree: Path, job: str, start: Path | None, *numbers: int) -> Path:
            if not (path := (kept or work) / name.replace(" ", "-")).exists():
                progress(f"writing {path}")
                folder = Path(tempfile.mkdtemp(dir=work)) if start is None else _copy(start, work)
                with _started(tree, job, folder, *numbers) as side:
                    (folder / "facts.pickle").write_bytes(pickle.dumps(side.first))
                path.parent.mkdir(parents=True, exist_ok=True)
                Path(shutil.move(folder, path.with_suffix(".part"))).rename(path)
            return path

        def start(tree: Path, data: Path) -> _Side:
            folder = _copy(data, work)
            return running.enter_context(_started(tree, "timetier", folder, plan.from_disk, plan.cold_disk_us))

        loaded = template("loaded", plan.earlier or ROOT, "load", None, plan.copies, plan.thin)
        writers = {name: EARLIER if plan.earlier_files else name for name in trees}
        sunk = {name: template(f"sunk by {by}", trees[by], "sink", loaded) for name, by in writers.items()}
        sides = {name: start(tree, sunk[name]) for name, tree in trees.items()} | {UNSUNK: start(ROOT, loaded)}
        if reason := Postgres().why_missing():
            progress(f"PostgreSQL is left out: {reason}")
        else:
            folder = running.enter_context(temporary_folder("first"))
            shutil.copy(loaded / SOURCE, folder)
            sides[POSTGRES] = running.enter_context(_started(ROOT, "postgres", folder))
        os.sync()  # else the disk would write the copies during the turns
        facts = {name: pickle.loads((path / "facts.pickle").read_bytes()) for name, path in sunk.items()}
        turns = _turns(plan, sides, read_source(loaded))
    return {"plan": asdict(plan) | {"earlier": plan.earlier is not None}, "facts": facts, "turns": turns}


def _turns(plan: Plan, sides: dict[str, _Side], source: Source) -> dict[str, dict[str, list[dict[str, float]]]]:
    choose = random.Random(0)
    owners = choose.sample(sorted(source), len(source))
    spare = len(owners) // 10
    long = (owner for owner in owners[:spare] if len(source[owner]) > PAGE_ITEMS * PAGES_BACK)
    unread = iter(owners[spare:])

    def take(some: Iterator[bytes], count: int) -> list[bytes]:
        wanted = max(1, count // plan.thin)
        if len(taken := list(itertools.islice(some, wanted))) < wanted:
            raise WorkerError("no unread owners are left")
        return taken

    first = take(unread, _WARM_UP)
    for side in sides.values():
        side.turn(MANY, first)
    found: dict[str, dict[str, list[dict[str, float]]]] = {}
    for workload, calls in _CALLS.items():
        progress(workload)
        turns = found[workload] = {name: [] for name in sides}
        for number in range(-1, plan.pairs):  # the first only warms up
            chosen: list[Any] = [take(unread, FOLLOWED) for _ in range(calls)] if workload == FEED else []
            chosen = chosen or take(long if workload == BACK else unread, calls)
            for name in choose.sample(list(sides), len(sides)):
                figures, answers = sides[name].turn(workload, chosen)
                if answers != [_expected(source, workload, owner) for owner in chosen]:
                    raise WorkerError(f"{name} has returned other items than were written, for: {workload}")
                turns[name] += [figures] if number >= 0 else []
    return found


def _expected(source: Source, workload: str, owner: Any) -> Any:
    if workload == COUNT:
        return len(source[owner])
    if workload == FEED:
        times = (event.timestamp for one in owner for event in source[one][-PAGE_ITEMS:])
        return sorted(times, reverse=True)[:PAGE_ITEMS]
    newest = source[owner][-PAGE_ITEMS * (PAGES_BACK if workload == BACK else 1) :]
    return [(event.timestamp, event.value) for event in reversed(newest)]


def text(report: Report) -> str:
    """Format the medians of the turns, and of this release's ratios within them."""
    rows = []
    for workload, systems in report["turns"].items():
        for name, turns in systems.items():
            medians = [_median(turns, key) for key in ("cpu", *_TIERS, "clock")]
            ratios = [_ratio(systems[NOW], turns, key) if name != NOW else "" for key in ("cpu", "clock")]
            rows.append([workload, name, *medians, *ratios])
    header = ["ms for a first", "system", "CPU", *_TIERS, "by the clock", "this release to it: CPU", "by the clock"]
    facts = [[name, f"{its['sink_cpu_s']:.2f}", f"{its['bytes_a_row']:.2f}"] for name, its in report["facts"].items()]
    return table_of(header, rows) + "\n\n" + table_of(["files for", "the sink's s of CPU", "cold bytes a row"], facts)


def _median(turns: list[dict[str, float]], key: str) -> str:
    return f"{statistics.median(turn[key] for turn in turns):.3f}" if key in turns[0] else ""


def _ratio(turns: list[dict[str, float]], others: list[dict[str, float]], key: str) -> str:
    ratios = sorted(turn[key] / other[key] for turn, other in zip(turns, others, strict=True))
    return f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} - {ratios[-1]:.2f})"
