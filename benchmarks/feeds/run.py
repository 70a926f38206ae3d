"""The CPU of feeds of 200 owners in all processes, paired with another checkout. Without Ray.

    python -m benchmarks.feeds --earlier CHECKOUT [--data NAME]... [--part first|steady] [--cache-nodes 3]

Data: `sample` is that of `benchmarks.lifetime --part first`, with 12,784 owners; `sunk` is the same after the sink;
`long` has equally active owners with 100 items of 200 bytes. The earlier checkout writes it.

`first`: feeds of owners whom nothing has read, and what follows them. `steady`: 20,000 users follow owners by Zipf's
law, one call in ten is a write, and memory has room for a tenth of the pages.

Both clusters run at once, and take turns on the same calls. Each feed is compared with the sorted source.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import random
import shutil
import subprocess
import sys
import tempfile
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import nlargest
from pathlib import Path
from statistics import median
from typing import Any

import click
from timetier.jobs.commands.common import table_of

from ..harness.command import Output, Report, output_options, progress, temporary_folder
from ..harness.earlier import earlier_option, with_earlier_release
from ..harness.processes import ROOT, Spinners, WorkerError
from ..lifetime.first_reads_data import Event, Source, read_source
from ..lifetime.years_model import value
from .side import FEED, LIMIT, PAGE, PUT, Call

DATA = "sample", "sunk", "long"
_FOLLOWED, _USERS, _ZIPF = 200, 20_000, 0.6
_WARM_UP_PAGES = 600  # after which each replica has merged its links' versions
_MOST_FIRST_FEEDS = 5  # in a turn
_PAGE_BYTES, _ITEM_BYTES, _PAGE_ITEMS = 800, 100, 128  # in a cache node, besides ids and values

_Side = subprocess.Popen[bytes]
_Place = tuple[int, bytes, bytes]  # timestamp, id and owner


@dataclass(frozen=True)
class Plan:
    """`owners`: of `long`. `thin`: divides the owners of the sample, and the calls of the steady state."""

    earlier: Path
    part: str
    turns: int
    cache_nodes: int
    owners: int
    thin: int = 1


@contextlib.contextmanager
def _started(checkout: Path, job: str, folder: Path, *numbers: int) -> Iterator[_Side]:
    with with_earlier_release(checkout, Path(__file__).parent) as code:
        command = [sys.executable, "-m", "benchmarks.feeds.side", job, str(folder), *map(str, numbers)]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, cwd=code, env={**os.environ, "PYTHONPATH": str(code)}, **pipes) as side:
            try:
                yield side
            finally:
                side.communicate(pickle.dumps(None))


def _answer(side: _Side) -> Any:
    assert side.stdout is not None
    try:
        return pickle.load(side.stdout)
    except EOFError:
        raise WorkerError("a cluster has failed: see above") from None


def _copy(template: Path, work: Path) -> Path:
    folder = Path(tempfile.mkdtemp(dir=work))
    shutil.copytree(template, folder, ignore=shutil.ignore_patterns("*.s"), dirs_exist_ok=True)
    return folder


def _template(plan: Plan, name: str, kept: Path, work: Path) -> Path:
    if not (kept / name).exists():
        progress(f"writing {kept / name}")
        start = _template(plan, "sample", kept, work) if name == "sunk" else None
        folder = Path(tempfile.mkdtemp(dir=work)) if start is None else _copy(start, work)
        numbers = {"sample": (4, plan.thin), "sunk": (), "long": (plan.owners,)}[name]
        with _started(plan.earlier, name, folder, *numbers) as side:
            _answer(side)
        kept.mkdir(parents=True, exist_ok=True)
        Path(shutil.move(folder, kept / f"{name}.part")).rename(kept / name)
    return kept / name


class _Pair:
    """Makes the same calls on both clusters. `sides`: the earlier checkout, then this one."""

    def __init__(self, sides: list[_Side], source: Source) -> None:
        self.choose = random.Random(0)
        self.owners = self.choose.sample(sorted(source), len(source))
        self._sides, self._source = sides, source
        self._places: dict[str, _Place] = {}  # by page token
        self._time = max(events[-1].timestamp for events in source.values())

    def turn(self, calls: list[Call], callers: int = 1) -> tuple[list[float], list[str]]:
        """Return the ms of both, and the token of each feed. Raises WorkerError if a feed is wrong."""
        wanted = [self._expected(owners, token) for kind, owners, token in calls if kind == FEED]
        cpu_ms = [0.0, 0.0]
        for number in self.choose.sample(range(2), 2):
            side = self._sides[number]
            assert side.stdin is not None
            side.stdin.write(pickle.dumps((calls, callers)))
            side.stdin.flush()
            cpu_ms[number], feeds = _answer(side)
            if [items for items, _ in feeds] != wanted:
                raise WorkerError("a feed has other items than were written")
        self._places |= {token: items[-1][:3] for items, token in feeds if token}
        return cpu_ms, [token for _, token in feeds]

    def write(self, owners: list[bytes]) -> None:
        calls: list[Call] = []
        for owner in owners:
            self._time += 10**6
            self._source[owner].append(Event(self._time, b"", value(self._time)))
            calls.append((PUT, owner, self._time))
        self.turn(calls)

    def _expected(self, owners: list[bytes], token: str | None) -> list[tuple[int, bytes, bytes, bytes]]:
        position = self._places[token] if token else (self._time + 1, b"", b"")
        found = []
        for owner in owners:
            events = self._source[owner]
            end = bisect_left(events, (position[0] + 1,))
            found += [(at, item_id, owner, data) for at, item_id, data in events[max(0, end - LIMIT - 1) : end]]
        return nlargest(LIMIT, [item for item in found if item[:3] < position])


def _first_feeds(pair: _Pair, plan: Plan) -> Iterator[dict[str, list[float]]]:
    """Yield the figures of each turn. The first only warms up."""
    unread = iter(pair.owners)
    pair.turn([(PAGE, owner, None) for owner in itertools.islice(unread, _WARM_UP_PAGES)], 16)
    count = min(_MOST_FIRST_FEEDS, (len(pair.owners) - _WARM_UP_PAGES) // _FOLLOWED // (plan.turns + 1))
    if count < 1:
        raise WorkerError("too few owners for that many turns")
    for _ in range(plan.turns + 1):
        lists = [list(itertools.islice(unread, _FOLLOWED)) for _ in range(count)]
        feeds: list[Call] = [(FEED, owners, None) for owners in lists]
        first, tokens = pair.turn(feeds)
        cached, _ = pair.turn(feeds * 4)
        pages = [first]
        for _ in range(4):
            cpu_ms, tokens = pair.turn([(FEED, owners, token) for owners, token in zip(lists, tokens, strict=True)])
            pages.append(cpu_ms)
        pair.write([owners[0] for owners in lists])
        yield {
            "first feed": first,
            "first feed and its next four pages": list(map(sum, zip(*pages, strict=True))),
            "cached feed": cached,
            "feed after a write": pair.turn(feeds)[0],
            "then a page of one of its owners": pair.turn([(PAGE, one, None) for its in lists for one in its[1:7]])[0],
        }


def _steady_feeds(pair: _Pair, plan: Plan) -> Iterator[dict[str, list[float]]]:
    """Yield the figures of each turn. The first only warms up."""
    weights = list(itertools.accumulate(rank**-_ZIPF for rank in range(1, len(pair.owners) + 1)))

    def turn(count: int, callers: int) -> list[float]:
        count = max(10, count // plan.thin)
        pair.write(pair.choose.choices(pair.owners, cum_weights=weights, k=count // 10))
        users = [random.Random(pair.choose.randrange(_USERS)) for _ in range(count)]
        lists = [list(dict.fromkeys(user.choices(pair.owners, cum_weights=weights, k=300))) for user in users]
        return pair.turn([(FEED, owners[:_FOLLOWED], None) for owners in lists], callers)[0]

    for _ in range(6):
        turn(100, 16)
    for _ in range(plan.turns + 1):
        yield {"steady state, one caller": turn(40, 1), "steady state, 16 callers": turn(100, 16)}


def _tenth_mb(source: Source) -> int:
    """Return a tenth of the memory that the pages of all owners take."""
    items = (item for events in source.values() for item in events[-_PAGE_ITEMS:])
    size = _PAGE_BYTES * len(source) + sum(_ITEM_BYTES + 2 * len(item.id) + len(item.value) for item in items)
    return max(1, round(size / 10 / 2**20))


def _measure_data(plan: Plan, name: str, kept: Path | None) -> list[dict[str, list[float]]]:
    with temporary_folder("feeds") as work, contextlib.ExitStack() as stack:
        template = _template(plan, name, kept or work, work)
        source = read_source(template)
        numbers = plan.cache_nodes, max(1, _tenth_mb(source) // plan.cache_nodes) if plan.part == "steady" else 0
        started = [_started(checkout, "serve", _copy(template, work), *numbers) for checkout in (plan.earlier, ROOT)]
        sides = list(map(stack.enter_context, started))
        for side in sides:
            _answer(side)
        progress(name)
        stack.callback((spinners := Spinners()).stop)
        spinners.start()
        part = _steady_feeds if plan.part == "steady" else _first_feeds
        return list(part(_Pair(sides, source), plan))[1:]


def text(report: Report) -> str:
    """Format the medians of the turns, and of the ratios within them."""
    rows = []
    for name, turns in report["turns"].items():
        for title in turns[0]:
            earlier, now = zip(*[turn[title] for turn in turns], strict=True)
            ratios = sorted(ours / theirs for theirs, ours in zip(earlier, now, strict=True))
            ratio = f"{median(ratios):.2f} ({ratios[0]:.2f} - {ratios[-1]:.2f})"
            rows.append([name, title, f"{median(earlier):.2f}", f"{median(now):.2f}", ratio])
    return table_of(["data", "ms of CPU for a call", "earlier", "this checkout", "ratio"], rows)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="A smoke test with few owners and one turn; the figures mean nothing.")
@earlier_option
@click.option("--data", "names", type=click.Choice(DATA), multiple=True, default=DATA, help="Repeat it.")
@click.option("--part", type=click.Choice(["first", "steady"]), default="first", show_default=True)
@click.option("--turns", type=click.IntRange(1), default=7, show_default=True)
@click.option("--cache-nodes", type=click.IntRange(1), default=1, show_default=True)
@click.option("--owners", type=click.IntRange(1_000), default=12_000, show_default=True, help="Of `long`.")
@click.option("--template", type=click.Path(file_okay=False, resolve_path=True, path_type=Path), help="Keeps the data.")
@output_options()
def main(
    output: Output, quick: bool, earlier: Path | None, names: tuple[str, ...], template: Path | None, **sizes: Any
) -> None:
    if quick:
        names, template, sizes = ("long",), None, sizes | {"turns": 1, "owners": 1_000, "thin": 10}
    plan = Plan(earlier or ROOT, **sizes)
    output.run("feeds", lambda: {"turns": {name: _measure_data(plan, name, template) for name in names}}, text)
