"""Replays the record of each planted bug: the check that must fail, and the seed or directed schedule that makes it.

A finding counts only if the same run passes without the bug. These controls are the simulation's fixed seeds, so one
that fails is not replaced by another seed. Any change of the product may change what a seed does, so a seed that no
longer finds its bug is merely stale: the seeds from 0 are then searched for the same check.

A bug that has lost its seed would lose the next one too, so it gets a directed test instead of a new record. Only the
last bug of a check keeps getting seeds: nothing else shows that this check can fail.
"""

from __future__ import annotations

import json
import multiprocessing
import multiprocessing.connection
import time
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa

from ..biased_plans import PLANS
from .bugs import BUGS
from .planting import Bug, NotPlanted
from .trials import player, try_plan, try_schedule

MAX_SEEDS = 200
RECORDS = Path(__file__).with_name("records.json")


class Record(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The check that finds a bug, either with a `seed` of its `plans` or in a directed `schedule`.

    A seed beside a schedule is the bug's former one. It stays a fixed seed: `test_planted.py` runs it without a bug.
    """

    check: str
    plans: str = ""
    seed: int | None = None
    schedule: str = ""


@dataclass
class Finding:
    """The result of a search. `how`: the check's message; without a `record`, the last thing that went wrong."""

    bug: str
    record: Record | None = None
    how: str = ""
    runs: int = 0
    seconds: float = 0.0


def find(bug: Bug, seeds: Sequence[int] = range(MAX_SEEDS), *, check: str = "", clean: Container[int] = ()) -> Finding:
    """Look for a bug with its directed schedule, or else with these seeds.

    `check`: the one that must fail; "" for any. `clean`: seeds of its plans that are known to pass without a bug.
    """
    began = time.process_time()
    finding = _by_schedule(bug, check) if bug.schedule else _by_seeds(bug, seeds, check, clean)
    finding.seconds = time.process_time() - began
    return finding


def _by_schedule(bug: Bug, check: str) -> Finding:
    trial = try_schedule(bug.schedule, bug)
    if not trial.check or check not in ("", trial.check):
        return Finding(bug.name, how=f"{trial.check} {trial.how}".strip() or "its schedule passes", runs=1)
    if not (without := try_schedule(bug.schedule)).passed:
        return Finding(bug.name, how=f"its schedule fails without the bug: {without.how}", runs=1)
    return Finding(bug.name, Record(trial.check, schedule=bug.schedule), trial.how, runs=1)


def _by_seeds(bug: Bug, seeds: Sequence[int], check: str, clean: Container[int]) -> Finding:
    finding = Finding(bug.name)
    for seed in seeds:
        finding.runs += 1
        plan = PLANS[bug.plans](seed)
        trial = try_plan(plan, bug, only_check=check)
        finding.how = trial.how or finding.how
        if not trial.check:
            continue
        if seed in clean or (without := try_plan(plan)).passed:
            finding.record = Record(trial.check, bug.plans, seed)
        else:
            finding.how = f"seed {seed} of the plans {bug.plans!r} fails without a bug: {without.how}"
        break
    return finding


def read_records() -> dict[str, Record]:
    """Return the records by the name of their bug."""
    return msgspec.json.decode(RECORDS.read_bytes(), type=dict[str, Record])


def _write_records(records: Mapping[str, Record]) -> None:
    """Write a line for each bug that exists, in the order of the tables."""
    names = [bug.name for bug in BUGS if bug.name in records]
    lines = [f"  {json.dumps(name)}: {json.dumps(msgspec.to_builtins(records[name]))}" for name in names]
    RECORDS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def run_planted(
    names: Sequence[str],
    *,
    max_seeds: int = MAX_SEEDS,
    base_seed: int | None = None,
    jobs: int = 1,
    record: bool = False,
    any_check: bool = False,
    reseed: bool = False,
) -> int:
    """Find the bugs whose names contain one of `names` (default: all). Print a table and finally JSON.

    `base_seed`: None for the recorded seed first, then seeds from 0. `record`: save the findings. `any_check`: accept
    another check than the recorded one. `reseed`: replace lost seeds too. Return the exit status: 1 if a bug is
    outdated, not found, or left without a record, or if `record` meets one that needs a directed test.
    """
    bugs = [bug for bug in BUGS if not names or any(name in bug.name for name in names)]
    records = read_records()
    clean: defaultdict[str, set[int]] = defaultdict(set)  # by kind of plans: seeds that have passed without a bug

    def search(bug: Bug) -> Finding:
        known = records.get(bug.name, Record(""))
        first = [known.seed] if base_seed is None and known.seed is not None else []
        seeds = list(dict.fromkeys([*first, *range(base_seed or 0, (base_seed or 0) + max_seeds)]))
        finding = find(bug, seeds, check="" if any_check else known.check, clean=clean[bug.plans])
        if bug.schedule and finding.record is not None:
            finding.record = msgspec.structs.replace(finding.record, plans=known.plans, seed=known.seed)
        return finding

    outdated = [bug.name for bug in bugs if not _fits(bug)]
    missed: list[str] = []
    stale: list[str] = []
    unrecorded: list[str] = []
    undirected: list[str] = []
    width = max((len(bug.name) for bug in bugs), default=0)
    print(f"{'bug':{width}}  {'runs':>4}  {'s':>5}  found by", flush=True)
    for one in _in_processes(search, [bug for bug in bugs if bug.name not in outdated], jobs):
        known = records.get(one.bug)
        print(f"{one.bug:{width}}  {one.runs:4}  {one.seconds:5.1f}  {_described(one, known)}", flush=True)
        if one.record is None:
            missed.append(one.bug)
            continue
        if one.record.seed is not None and not one.record.schedule:
            clean[one.record.plans].add(one.record.seed)
        if one.record != known:
            (stale if known else unrecorded).append(one.bug)
        if base_seed is None and not reseed and _needs_directed_test(one.bug, one.record, records, undirected):
            undirected.append(one.bug)
        elif record:  # at once, so that an interrupted search is not lost
            records[one.bug] = one.record
            _write_records(records)
    for name in undirected:
        print(f"LOST ITS SEED: give {name!r} a test as its `schedule`, then --record --any-check --only {name!r}")
    if ({*stale} - {*undirected} or unrecorded or missed) and not record and base_seed is None:
        print("Renew the records: python -m tests.simulation --planted --record")
    found = [bug for bug in bugs if bug.name not in (*outdated, *missed)]
    counts = {"planted": len(bugs), "found": len(found), "directed": sum(bool(bug.schedule) for bug in found)}
    print(json.dumps({**counts, "outdated": outdated, "missed": missed, "stale": stale, "unrecorded": unrecorded}))
    return 1 if outdated or missed or (undirected if record else unrecorded) or not bugs else 0


def _needs_directed_test(bug: str, found: Record, records: Mapping[str, Record], undirected: Container[str]) -> bool:
    """Return whether a bug has lost its seed, while another one keeps a seed for the same check."""
    known = records.get(bug)
    if known is None or found.schedule or found.seed == known.seed:
        return False
    others = [record for name, record in records.items() if name != bug and name not in undirected]
    return any(other.check == known.check and not other.schedule for other in others)


def _fits(bug: Bug) -> bool:
    """Return whether a bug can be planted and its schedule exists. Forked processes inherit the imports of this."""
    try:
        with bug.planted():
            pass
        if bug.schedule:
            player(bug.schedule)
    except (NotPlanted, LookupError) as error:
        print(f"OUTDATED {bug.name}: {error}", flush=True)
        return False
    return True


def _described(finding: Finding, known: Record | None) -> str:
    record = finding.record
    if record is None:
        return _one_line(f"NOT FOUND by {repr(known.check) if known else 'any check'}: {finding.how or 'all pass'}")
    note = "" if record == known else "NO RECORD; " if known is None else "STALE RECORD; "
    if known is not None and known.check != record.check:
        note += f"was {known.check!r}; "
    return f"{note}{record.check} ({record.schedule or f'{record.plans}, seed {record.seed}'})"


def _one_line(text: str) -> str:
    return " ".join(text.split())[:400]


def _in_processes(search: Callable[[Bug], Finding], bugs: Sequence[Bug], jobs: int) -> Iterator[Finding]:
    """Yield the findings as they finish; each bug runs in its own process, up to `jobs` at a time."""
    context = multiprocessing.get_context("fork")
    pa.array([0])  # imports pandas, which else each process does that reads a dataset
    waiting = list(bugs)
    running: dict[Connection, tuple[Bug, Any]] = {}

    def send(pipe: Connection, bug: Bug) -> None:
        pipe.send(search(bug))

    while waiting or running:
        while waiting and len(running) < jobs:
            bug = waiting.pop(0)
            ours, theirs = context.Pipe(duplex=False)
            process = context.Process(target=send, args=(theirs, bug))
            process.start()
            theirs.close()
            running[ours] = bug, process
        ready = multiprocessing.connection.wait(list(running))
        for ours in [pipe for pipe in running if pipe in ready]:
            bug, process = running.pop(ours)
            try:
                finding: Finding = ours.recv()
            except EOFError:
                finding = Finding(bug.name, how="its process died")
            process.join()
            ours.close()
            yield finding
