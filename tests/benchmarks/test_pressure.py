"""`benchmarks.pressure`: what fails is counted and ends nothing, and a small run reports what it promises."""

from __future__ import annotations

import asyncio
import itertools
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support import virtual_time
from support.benchmark_run import ROOT, quick_report
from support.waiting import until
from timetier.actors.control.launch import stop_cluster
from timetier.benchmarks.harness.busy import BusyProcesses
from timetier.benchmarks.harness.plots import RED
from timetier.benchmarks.harness.processes import WorkerError, cpu_seconds
from timetier.benchmarks.harness.retries import RetryingStore
from timetier.benchmarks.pressure.recovery import full_speed_after, speed_before, speeds
from timetier.benchmarks.pressure.report import draw, markdown
from timetier.benchmarks.pressure.workloads import LARGE_ITEMS, WORKLOADS, Call, CallFactory, Tally, lost, press
from timetier.benchmarks.systems.running import RunningSystem, WorkerProcess
from timetier.benchmarks.systems.worker import NAMESPACE
from timetier.cluster.errors import InvalidRequest, OutcomeUnknown, TimeTierError, Unavailable, WriteManyError
from timetier.jobs.bench.data import Dataset
from timetier.jobs.bench.workloads import client_cpu, load

pytestmark = pytest.mark.long

READS = Dataset("r-", 40, 1_000, 10)
KNOWN = Dataset("k-", 10_000, 1_000, 10, per_owner=1)


class Shaky:
    """A store in memory. `fails`: what its next calls raise; a write of many loses every other item with it."""

    blocking = False

    def __init__(self, fails: Iterator[TimeTierError | None] | None = None, *, most_bytes: int | None = None) -> None:
        self.found: dict[tuple[str, int], bytes] = {}
        self.calls = 0
        self.sizes: list[int] = []
        self.most_bytes = most_bytes
        self._fails = fails or itertools.repeat(None)

    def key(self, owner: str, timestamp: int) -> Any:
        return owner, timestamp

    def write(self, owner: str, timestamp: int, value: bytes) -> Any:
        return owner, timestamp, value

    def values(self, answer: Any) -> list[bytes | None]:
        return answer if isinstance(answer, list) else [answer]

    def page_values(self, answer: Any) -> list[list[bytes]]:
        return [answer]

    async def get(self, key: Any) -> Any:
        await self._may_fail()
        return self.found.get(key)

    async def get_many(self, keys: list[Any]) -> Any:
        await self._may_fail()
        return [self.found.get(key) for key in keys]

    async def page(self, owner: str, limit: int) -> Any:
        await self._may_fail()
        return [self.found[key] for key in sorted(self.found, reverse=True) if key[0] == owner][:limit]

    async def pages(self, owners: list[str], limit: int) -> Any:
        return [await self.page(owner, limit) for owner in owners]

    async def put(self, write: Any) -> Any:
        await self._may_fail()
        self.found[write[:2]] = write[2]

    async def put_many(self, writes: list[Any]) -> Any:
        self.calls += 1
        self.sizes.append(len(writes))
        error = next(self._fails)
        for write in writes[:: 1 if error is None else 2]:
            self.found[write[:2]] = write[2]
        if error is not None:
            raise WriteManyError.of([error if at % 2 else 1 for at in range(len(writes))])

    async def _may_fail(self) -> None:
        self.calls += 1
        await asyncio.sleep(0)
        error = next(self._fails)
        if error is not None:
            raise error


def pressed(subject: Shaky, calls: Iterator[Call]) -> dict[str, Any]:
    """What comes of all the calls of one caller."""
    return asyncio.run(press(subject, calls, 1, seconds=300.0, longest_s=300.0, cpu=client_cpu))[0]


# ---------------------------------------------------------------- the work


@pytest.mark.parametrize("work", WORKLOADS.values(), ids=list(WORKLOADS))
def test_every_workload_asks_for_as_much_as_it_says(work: Any) -> None:
    subject = Shaky()
    asyncio.run(load(subject, READS))
    factory = CallFactory(subject, READS, KNOWN, np.random.default_rng(1))
    some = list(itertools.islice(factory.calls(work, 0.1), 3))
    assert [sum(call.items) for call in some] == [work.per_call] * len(some)
    before = set(subject.found)
    found = pressed(subject, iter(some))
    assert (found["calls"], found["failed"], found["items"]) == (len(some), 0, len(some) * work.per_call)
    written = set(subject.found) - before
    assert len(written) == (0 if work.kind in ("read", "page") else found["items"]), "no item is written twice"
    owners = {owner for owner, _ in written}
    if work.kind == "known":
        assert owners <= set(KNOWN.names)
        assert len(owners) >= work.per_call
    if work.kind == "new":
        assert len(owners) == found["items"]
    if work.kind == "large":
        assert len(written) / len(owners) == LARGE_ITEMS
        assert sum(map(len, (subject.found[key] for key in written))) / len(owners) == 15 << 20


def test_a_store_that_takes_less_a_request_gets_the_same_items_in_several() -> None:
    subject = Shaky(most_bytes=100_000)
    factory = CallFactory(subject, READS, KNOWN, np.random.default_rng(1))
    (call,) = itertools.islice(factory.calls(WORKLOADS["known"], 0.01), 1)
    sizes = [sum(len(owner) + len(value) for owner, _, value in part) for part in call.parts]
    assert len(sizes) == 3
    assert max(sizes) <= 100_000
    assert pressed(subject, iter([call]))["items"] == 1_000 == len(subject.found)


def test_failed_calls_are_counted_by_their_texts_and_the_work_goes_on() -> None:
    errors = itertools.chain(
        (OutcomeUnknown(f"no answer within {at} s") for at in range(3)), [Unavailable("busy")], itertools.repeat(None)
    )
    subject = Shaky(errors)
    writes = (Call(subject.put, [("o", at, b"v")], [1], lambda answer: True) for at in range(20))
    found = pressed(subject, writes)
    assert (found["calls"], found["failed"], found["items"]) == (20, 4, 16)
    assert found["errors"] == [
        {"count": 3, "text": "OutcomeUnknown: no answer within 0 s"},
        {"count": 1, "text": "Unavailable: busy"},
    ]


def test_what_a_failed_call_has_written_counts_as_done() -> None:
    subject = Shaky(iter([Unavailable("no majority")]))
    found = pressed(subject, iter([Call(subject.put_many, [[("o", at, b"v") for at in range(10)]], [10], bool)]))
    assert (found["failed"], found["items"]) == (1, 5)


def test_a_read_that_finds_nothing_has_failed() -> None:
    subject = Shaky()
    factory = CallFactory(subject, READS, KNOWN, np.random.default_rng(1))
    found = pressed(subject, itertools.islice(factory.calls(WORKLOADS["reads"], 0.1), 5))
    assert (found["calls"], found["failed"], found["items"]) == (5, 5, 0)


def test_calls_without_an_answer_are_given_up_in_time() -> None:
    async def never(_: Any) -> None:
        await asyncio.Event().wait()

    async def main() -> dict[str, Any]:
        calls = itertools.repeat(Call(never, [None], [1], bool))
        found, _ = await press(Shaky(), calls, 7, seconds=10.0, longest_s=40.0, cpu=client_cpu)
        assert asyncio.get_running_loop().time() == pytest.approx(40.0, abs=0.1)
        return found

    found = virtual_time.run(main())
    assert (found["calls"], found["failed"]) == (7, 7)
    assert "no answer" in found["errors"][0]["text"]


# ---------------------------------------------------------------- loading, commands, busy processes


def test_loading_sends_again_what_was_not_written_and_nothing_else() -> None:
    subject = Shaky(itertools.chain([Unavailable("busy"), OutcomeUnknown("late")], itertools.repeat(None)))
    retrying = RetryingStore(subject)
    asyncio.run(load(retrying, READS, per_call=250, in_flight=1))
    assert subject.found == {READS.key(at): READS.value(*READS.key(at)) for at in range(len(READS))}
    assert subject.sizes == [250, 125, 62, 124, 126, 250, 250], "halves after a failure, twice as many after a success"
    assert retrying.repeated == 2
    assert "busy" in retrying.error


def test_loading_does_not_repeat_what_the_store_will_never_take() -> None:
    subject = Shaky(iter([InvalidRequest("no such table")]))
    with pytest.raises(InvalidRequest):
        asyncio.run(load(RetryingStore(subject), READS, in_flight=1))
    assert subject.calls == 1


def test_an_answer_that_comes_too_late_is_not_taken_for_the_next_one(tmp_path: Path) -> None:
    worker = WorkerProcess("x", {}, {}, 1, tmp_path, module="tests.benchmarks.late_client")
    try:
        assert worker.call("first") == "first"
        with pytest.raises(WorkerError, match="no answer in time"):
            worker.call("second", late=True, timeout_s=0.1)
        assert worker.call("third") == "third"
    finally:
        worker.close()


def test_busy_processes_compute_at_normal_priority_and_are_gone_afterwards() -> None:
    with BusyProcesses(3) as busy:
        pids = busy.pids
        assert len(pids) == 3
        assert cpu_seconds(pids) > 0
        assert {os.getpriority(os.PRIO_PROCESS, pid) for pid in pids} == {os.getpriority(os.PRIO_PROCESS, 0)}
    assert not any(Path(f"/proc/{pid}").exists() for pid in pids)


def test_busy_processes_end_with_whoever_started_them_even_by_kill(tmp_path: Path) -> None:
    program = (
        "import os, signal\nfrom benchmarks.harness.busy import BusyProcesses\n"
        "busy = BusyProcesses(2)\nbusy.__enter__()\n"
        "print(*busy.pids, flush=True)\nos.kill(os.getpid(), signal.SIGKILL)"
    )
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=60)
    pids = done.stdout.split()
    assert len(pids) == 2, done.stderr
    until(lambda: not any(running(pid) for pid in pids), "the busy processes to end")


def running(pid: str) -> bool:
    """Whether a process computes; one that nobody has waited for is over."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


# ---------------------------------------------------------------- figures


def test_the_quiet_speed_is_that_right_before_the_pressure() -> None:
    slots = [(-6.0, 7), (-5.5, 500), (-5.0, 500), (-3.0, 10), (-1.0, 10), (0.5, 9_000)]
    assert speed_before(slots, -4.0) == 1_000
    assert speed_before(slots, -5.7) is None


def test_full_speed_begins_with_the_first_half_second_at_nine_tenths_of_the_quiet_speed() -> None:
    slots = [(at / 20, 1 if at < 24 else 5) for at in range(-20, 100)]
    assert full_speed_after(slots, 100) == pytest.approx(1.15, abs=0.051)
    assert full_speed_after(slots, 200) is None
    assert full_speed_after([], 100) is None
    curve = dict(speeds(slots, 100))
    assert curve[-0.125] == pytest.approx(0.2)
    assert curve[2.125] == pytest.approx(1.0)


def cell(system: str, busy: int, per_s: float, share: float, failed: int = 0) -> dict[str, Any]:
    tally = Tally(calls=10, failed=failed, items=round(per_s))
    return {
        "system": system,
        "workload": "known",
        "busy": busy,
        "processor_share": share,
        "others_share": 0.01,
        **tally.report(1.0),
        "in_flight": 1,
        "errors": [{"count": failed, "text": "late"}] if failed else [],
    }


def made_report(*cells: dict[str, Any]) -> dict[str, Any]:
    recovery = {"system": "timetier", "workload": "known", "busy": 8, "failed": 0, "errors": []}
    recoveries = [{**recovery, "full_speed_s": 0.5, "curve": [(-0.1, 0.2), (0.1, 1.0)]}]
    report: dict[str, Any] = {"cells": list(cells), "recoveries": recoveries, "missing": {}, "loading": {}}
    report["machine"] = {"cores": 2, "cpu": "x", "file_system": "ext4", "load_before": 0.1}
    report |= {"options": {"seconds": 2.0}, "run_s": 500}
    return report


def test_speed_and_cpu_time_are_relative_to_the_quiet_cell_of_the_same_system() -> None:
    etcd = cell("etcd", 0, 500, 0.8), cell("etcd", 8, 100, 0.2)
    shown = markdown(made_report(cell("timetier", 0, 1_000, 0.8), cell("timetier", 8, 300, 0.2), *etcd))
    assert "| 8 | 300 | 0.30 | 0.25 | 0 | 100 | 0.20 | 0.25 | 0 |" in shown
    assert "- TimeTier, speed to time: median 1.20, worst 1.20" in shown
    assert "- etcd, speed to time: median 0.80, worst 0.80" in shown


def test_a_store_that_did_nothing_on_the_quiet_machine_is_shown_all_the_same(tmp_path: Path) -> None:
    report = made_report(cell("timetier", 0, 0, 0.8, failed=10), cell("timetier", 8, 0, 0.2, failed=10))
    shown = markdown(report)
    assert "| known owners, 1,000 writes a call | 8 | 0 |  | 0.25 | 10 of 10 |" in shown
    assert "10 calls: late" in shown
    draw(report, tmp_path / "plot.svg")
    crosses = [line for line in (tmp_path / "plot.svg").read_text().splitlines() if "<use " in line and RED in line]
    assert len(crosses) == 3, "two cells and the legend"


def test_a_client_that_ended_is_a_failed_call_and_is_replaced(tmp_path: Path) -> None:
    running = RunningSystem(Nothing(), {}, 1, tmp_path, module="tests.benchmarks.late_client")
    try:
        with pytest.raises(WorkerError, match="the client ended"):
            running.worker.call("die")
        running.worker.close()
        assert not running.worker.is_alive()
        running.open()
        assert running.worker.call("go on") == "go on"
    finally:
        running.worker.close()
    place = {"system": "etcd", "workload": "known", "busy": 0, "processor_share": 0.0, "others_share": 0.0}
    shown = markdown(made_report({**place, **lost("the client ended")}))
    assert "| 1 of 1 |" in shown
    assert "1 calls: the client ended" in shown


class Nothing:
    """A system that has a client and nothing else."""

    name = title = "nothing"

    def __init__(self) -> None:
        self.client: dict[str, Any] = {}

    def why_missing(self) -> None: ...

    def start(self, folder: Path) -> None: ...

    def parts(self, info: Any) -> dict[str, list[int]]:
        return {}

    def data_pids(self, info: Any) -> list[int]:
        return []

    def stop(self) -> None: ...


@pytest.mark.full  # no soak test, since promises.md cites this benchmark
def test_a_small_run_measures_workloads_beside_nothing_and_beside_busy_processes(
    ray_session: None, ray_folder: Path, tmp_path: Path
) -> None:
    plot = tmp_path / "pressure.svg"
    options = ["--systems", "timetier", "--seconds", "0.1", "--folder", str(tmp_path), "--plot", str(plot)]
    works = ["known", "large", "reads"]  # one of each kind of call, and one whose return to full speed is measured
    try:
        chosen = [option for work in works for option in ("--workload", work)]
        report = quick_report("pressure", *options, *chosen, ray_folder=ray_folder)
    finally:
        stop_cluster(NAMESPACE)
    assert [(one["busy"], one["workload"]) for one in report["cells"]] == [(n, work) for work in works for n in (0, 2)]
    assert [one["workload"] for one in report["recoveries"]] == ["known"]
    assert all(one["calls"] > 0 for one in report["cells"])
    assert all(0 < one["processor_share"] <= 1.05 for one in report["cells"])
    assert sum(one["items"] for one in report["cells"]) > 0
    assert "<svg" in plot.read_text()
