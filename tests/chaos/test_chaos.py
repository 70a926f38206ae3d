"""Chaos on real processes, a short run and a whole one, and that it would notice what it is there to notice."""

from __future__ import annotations

import itertools
import json
import math
import re
import resource
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from programs import next_release
from timetier import Corrupt

from ..simulation.histories.history import (
    Conflict,
    Done,
    Mutation,
    Operation,
    Page,
    ReadPage,
    Seen,
    Unknown,
    Write,
    append,
    delete,
    erase,
    put,
)
from .clients import ROOT
from .faults import Faults, Window
from .network import NoNetwork, ZoneNetwork
from .notices import Notices
from .outcomes import excusing_lost_files, is_transient
from .pace import OVERLOAD, SLOWEST, Pace, load_now
from .plan import BUSY, KINDS, Fault, each_once, plan
from .report import figures, missing_writes
from .run import Observed, Options, judge
from .system import System
from .workload import ALL, Timing

pytestmark = pytest.mark.long


def passed_run(*options: str) -> Any:
    """Return the report of a run with each of its faults once, in which nothing was wrong."""
    command = [sys.executable, "-m", "tests.chaos", "--each-once", "--seed=1", *options]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as run:
        try:
            report = json.loads(run.communicate()[0])
        finally:
            run.wait()  # after Ctrl-C too: it removes its network namespaces
    print(report)
    assert (report["told"], report["too_slow"], run.returncode) == ([], [], 0)
    assert (report["violations"], report["undecided"], report["acknowledged_missing"]) == (0, 0, 0)
    assert report["verify"]["ok"], report["verify"]
    return report


@pytest.mark.chaos
def test_histories_are_linearizable_while_a_replica_is_killed_paused_cut_off_and_wiped() -> None:
    faults = {"kill-storage", "pause-storage", "cut-zone", "wipe-storage", "kill-cache", "kill-gateway"}
    report = passed_run("--shared-only", *(f"--only={fault}" for fault in sorted(faults)))
    assert set(report["faults"]) == faults, report["left_out"]
    assert report["alarms"] == {}
    assert_calls_succeeded(report)


def assert_calls_succeeded(report: Any) -> None:
    for way in (report, report["over_http"]):
        assert way["reads"] > 100
        assert way["writes"] > 50
        assert sum(way["errors"].values()) < way["operations"] / 2, "a history of failures proves nothing"


@pytest.mark.chaos
@pytest.mark.full
@pytest.mark.minio
def test_every_call_is_right_through_each_kind_of_fault_while_jobs_run_and_buckets_move() -> None:
    report = passed_run("--object-store")
    assert set(report["faults"]) == set(KINDS), report["left_out"]
    assert any(note.endswith("rejoined by files") for note in report["faults"]["wipe-storage"]["notes"])
    assert report["faults"]["flip-bit"]["notes"][0].endswith("was met, and is healed")
    assert report["alarms"] == {}
    assert report["faults"]["upgrade"]["notes"] == [f"cluster: to {next_release.RELEASE}"]
    assert re.match(r"cluster: [1-9]\d* of \d+ lost files were put back", report["faults"]["lose-files"]["notes"][0])
    assert set(report["calls"]) == {"ray", "http"}, "a call that either has not made would be among the violations"
    for kind in ("sink", "backup", "purge"):
        assert any(outcome.startswith("succeeded") for outcome in report["jobs"][kind]), report["jobs"]
    assert_calls_succeeded(report)
    assert report["evicted_pages"] > 0, "the caches were never full"
    assert report["disk_hits"] > 0, "no page came from a disk cache"
    requests = report["over_http"]["requests"]
    assert {"lost", "broken", "silent", "retried_elsewhere"} <= set(requests), requests
    assert {"repeated", "repeated_late", "held_back"} <= set(requests), requests
    assert any("buckets are there" in move for move in report["moves"]), report["moves"]


# ---------------------------------------------------------------- the plan


def first(seed: int, count: int = 30, **options: object) -> list[Fault]:
    return list(itertools.islice(plan(seed, 180, **options), count))  # type: ignore[arg-type]


def test_a_seed_stands_for_one_plan_and_each_run_begins_with_the_kinds_that_matter_most() -> None:
    assert first(7) == first(7)
    assert first(7) != first(8)
    important = {name for name, kind in KINDS.items() if kind.first}
    for seed in range(20):
        assert {fault.kind.name for fault in first(seed, len(important))} == important
        assert {fault.kind.name for fault in first(seed, len(KINDS), objects=True)} == set(KINDS)


def test_busy_processes_are_among_the_first_faults_and_take_the_processor_until_the_fault_ends(tmp_path: Path) -> None:
    (fault,) = [fault for fault in first(3, 9) if fault.kind.name == "busy"]
    assert 5 <= fault.hold_s <= 10
    assert str(BUSY[fault.target]) in fault.describe()
    faults = Faults(System(tmp_path, "nobody", {}), lambda: None, lambda text: None)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    window = faults.inflict(replace(fault, hold_s=0.5))
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    assert window.kind == "busy"
    assert window.target == f"{BUSY[fault.target]} processes"
    assert window.removed - window.began >= 0.5
    assert after.ru_utime - before.ru_utime > 0.1, "they computed, and have ended"


def test_with_each_kind_once_a_bit_flips_right_after_the_wipe() -> None:
    for seed in range(20):
        names = [fault.kind.name for fault in each_once(plan(seed, 0, objects=True))]
        assert sorted(names) == sorted(KINDS)
        assert names[names.index("wipe-storage") + 1] == "flip-bit"


def test_a_machine_that_cuts_no_network_gets_all_other_faults() -> None:
    kinds = {fault.kind.name for fault in first(1, cuts=False)}
    assert kinds == {name for name, kind in KINDS.items() if not (kind.cuts or kind.objects)}
    with pytest.raises(ValueError, match="can't cut"):
        plan(1, 180, only=["cut-zone"], cuts=False)
    with pytest.raises(ValueError, match="needs --object-store"):
        plan(1, 180, only=["lose-files"])
    with pytest.raises(ValueError, match="pause-storage"):
        plan(1, 180, only=["earthquake"])


def test_a_flap_lasts_a_minute_at_most_and_everything_else_ten_seconds() -> None:
    for fault in first(5, 200):
        assert fault.hold_s <= (60.0 if fault.kind.name.startswith("flap") else 10.0)


def test_only_a_file_that_a_fault_has_taken_may_be_missed_and_only_until_it_is_back(tmp_path: Path) -> None:
    notices = Notices(tmp_path)
    notices.post_loss("lost", math.inf)
    notices.post_loss("back", time.monotonic())
    errors = [Corrupt("no good copy", file=file) for file in ("lost", "back", "other", "")]
    with excusing_lost_files(notices):
        assert list(map(is_transient, errors)) == [True, False, False, False]
    assert not any(map(is_transient, errors))


# ---------------------------------------------------------------- a slow machine


def test_clients_ease_off_under_overload_and_only_a_lasting_one_makes_the_machine_too_slow() -> None:
    pace = Pace()

    def after(seconds: int, load: float) -> tuple[float, bool]:
        for _ in range(seconds):
            pace.step(load)
        return pace.share, pace.is_too_slow

    assert after(60, OVERLOAD) == (1, False)
    assert after(10, 2 * OVERLOAD) == (SLOWEST, False)
    assert after(30, 2 * OVERLOAD) == (SLOWEST, True)
    assert after(60, 1) == (1, False)
    assert load_now() >= 0


@pytest.mark.parametrize(
    ("wrong", "late", "was_too_slow", "verdict", "violations"),
    [
        ([], [], True, "passed", 0),
        ([], ["no healing"], True, "too slow to judge", 0),
        ([], ["no healing"], False, "failed", 1),
        (["a wrong result"], ["no healing"], True, "failed", 1),
    ],
)
def test_a_slow_machine_excuses_a_missed_deadline_and_nothing_else(wrong, late, was_too_slow, verdict, violations):
    timings = [Timing(kind, kind, 1.0, 2.0, "ok") for kind in ("read", "write")]
    report = judge(Options(seconds=9, seed=4), Observed([], [], timings, [], wrong, {}, late, was_too_slow))
    assert (report["verdict"], report["violations"], report["ok"]) == (verdict, violations, verdict == "passed")
    assert report["too_slow"] == (late if was_too_slow else [])


# ---------------------------------------------------------------- acknowledged writes


def written(version: int | None, *mutations: Mutation, timeline: str = "t") -> Operation:
    result = Unknown() if version is None else Done(version)
    return Operation("c", timeline, "put", Write(mutations), result, 1.0, None if version is None else 2.0)


def final(*items: Seen, timeline: str = "t") -> Operation:
    return Operation("f", timeline, "page", ReadPage(None, ALL), Page(items, False, 9), 8.0, 9.0)


def test_an_acknowledged_write_that_is_not_there_is_missed() -> None:
    assert len(missing_writes([written(1, put(5, "a"))], [final()])) == 1
    assert len(missing_writes([written(2, put(5, "b"))], [final(Seen((5, ""), "a", 1))])) == 1
    assert len(missing_writes([written(1, put(5, "a"), put(6, "a"))], [final(Seen((5, ""), "a", 1))])) == 1
    assert len(missing_writes([written(1, put(5, "a"))], [final(timeline="other")])) == 1, "it can't be read"


def test_a_write_may_be_gone_for_a_later_one_and_for_a_delete_that_may_be_later() -> None:
    one = written(1, put(5, "a"))
    assert missing_writes([one], [final(Seen((5, ""), "a", 1))]) == []
    assert missing_writes([one], [final(Seen((5, ""), "c", 3))]) == []
    assert missing_writes([one, written(2, delete(5))], [final()]) == []
    assert missing_writes([one, written(None, delete(5))], [final()]) == []
    assert missing_writes([one, written(4, Mutation("wipe"))], [final()]) == []
    assert missing_writes([one, written(None, Mutation("wipe"))], [final()]) == []
    later = written(3, put(5, "c"))
    assert len(missing_writes([one, written(2, delete(5)), later], [final()])) == 1, "that delete came before"
    refused = Operation("c", "t", "delete", Write((delete(5),), 7), Conflict(1), 1.0, 2.0)
    assert len(missing_writes([one, refused], [final()])) == 1, "a delete that met a conflict has deleted nothing"


def test_an_appended_item_may_be_gone_only_with_a_span_that_has_it() -> None:
    one = written(1, append("a", (5, "id")))
    assert missing_writes([one, written(2, erase((5, ""), (6, "")))], [final()]) == []
    assert len(missing_writes([one, written(2, erase((6, ""), None))], [final()])) == 1
    assert len(missing_writes([one, written(None, append("b"))], [final()])) == 1


# ---------------------------------------------------------------- figures


def test_figures_tell_the_healthy_from_the_first_second_and_the_rest_of_a_fault() -> None:
    window = Window("pause-storage", "storage-0-1", began=10.0, removed=15.0, healed=16.0)
    timings = [Timing("get", "read", at / 10, at / 10 + 0.01, "ok") for at in range(200) if not 112 <= at < 134]
    timings.append(Timing("put", "write", 10.5, 12.5, "Unavailable"))
    timings.append(Timing("put", "write", 12.0, 12.1, "ok"))
    timings.sort(key=lambda timing: timing.called_at)
    found = figures(timings, [window])
    its = found["faults"]["pause-storage"]
    assert its["read"]["longest_gap_s"] == pytest.approx(2.3)
    assert (found["healthy"]["read"]["count"], found["between"]["read"]["count"]) == (100, 40)
    assert (its["read"]["first_second"]["count"], its["read"]["healing"]["count"]) == (10, 10)
    assert its["write"]["first_second"] == {"count": 1, "failed": 1, "p50_ms": 2000.0, "p99_ms": 2000.0, "over_1s": 1}
    assert its["write"]["slowest_s"] == 2.0
    assert not its["write"]["aim_longest_wait"]
    assert its["read"]["aim_p99"]
    assert found["errors"] == {"write Unavailable": 1}
    assert found["slowest"]["took_s"] == 2.0


def test_of_a_busy_machine_is_told_whether_any_call_failed() -> None:
    window = Window("busy", "8 processes", began=10.0, removed=15.0, healed=16.0)
    timings = [Timing(kind, kind, 12.0, 14.0, "ok") for kind in ("read", "write")]
    its = figures([*timings, Timing("put", "write", 12.5, 14.5, "OutcomeUnknown")], [window])["faults"]["busy"]
    assert its["read"]["aim_none_failed"]
    assert not its["write"]["aim_none_failed"]
    assert "aim_longest_wait" not in its["read"], "slow is what it may be"


def test_a_machine_without_namespaces_says_so_and_keeps_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(NoNetwork, match="iproute2"):
        ZoneNetwork(["a"], tmp_path)
