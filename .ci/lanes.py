"""Runs steps in lanes: those of a lane one after the other, the lanes side by side.

The first failure ends all of them. With `keep_going` it only leaves out the steps that need the failed one.

Each step has a process that stays the ancestor of all that the step starts, Ray's daemons too. It measures their CPU
time, and ends those that are left.
"""

from __future__ import annotations

import contextlib
import ctypes
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import IO, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path.append(str(ROOT / "tests/helpers"))

from support.cpu_time import start_cpu_clock  # noqa: E402

PASSED, FAILED, STOPPED, SKIPPED = "passed", "FAILED", "stopped", "skipped"
_CLEAN_UP_S = 30  # for a step that is interrupted
_COSTLIEST_TESTS = 15
_PR_SET_CHILD_SUBREAPER = 36
_END_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}


class Step(NamedTuple):
    """A command of bash. `niceness`: its priority, as for `nice`.

    `needs`: steps that must have passed, since they install what it uses. `after`: steps that must merely have ended.
    """

    name: str
    command: str
    needs: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    niceness: int = 0


Plan = Sequence[Sequence[Step]]


class _Running:
    """A step that has begun. Its output appears in one piece at its end, unless it `is_alone`."""

    def __init__(self, step: Step, script: str, variables: Mapping[str, str], *, is_alone: bool) -> None:
        self.step, self.began = step, time.monotonic()
        self._log = None if is_alone else tempfile.TemporaryFile()  # noqa: SIM115 (`finish` closes it)
        self.pipe, theirs = multiprocessing.Pipe(duplex=False)
        arguments = script, variables, step.niceness, self._log, theirs
        self.process = multiprocessing.get_context("fork").Process(target=_supervise, args=arguments)
        self.process.start()
        theirs.close()

    def finish(self) -> tuple[str, float]:
        """Wait for its end, and print its output. Return its result and its CPU seconds."""
        result, cpu_s = FAILED, 0.0
        with self.pipe, contextlib.suppress(EOFError):  # its process was killed
            result, cpu_s = self.pipe.recv()
        self.process.join()
        if self._log is not None:
            with self._log:
                self._log.seek(0)
                lines = self._log.read().decode(errors="replace").splitlines()
            print(f"\n== output of {self.step.name}", *lines[-20 if result == STOPPED else 0 :], sep="\n", flush=True)
        return result, cpu_s


def run_plan(plan: Plan, *, prelude: Path, variables: Mapping[str, str], keep_going: bool = False) -> int:
    """Run each step after the script `prelude`, print the times of steps and tests, and return the exit status."""
    with tempfile.NamedTemporaryFile("r", prefix="costs") as costs:
        try:
            return _run_steps(plan, prelude, {**variables, "TEST_COSTS_FILE": costs.name}, keep_going=keep_going)
        finally:
            _print_costliest_tests(costs.read())


def _print_costliest_tests(costs: str) -> None:
    """`costs`: lines of CPU seconds, a tab and a test, as `support/run_report.py` writes them."""
    rows = (line.partition("\t") for line in costs.splitlines())
    if tests := sorted(((float(cpu_s), test) for cpu_s, _, test in rows), reverse=True):
        print("\n== costliest tests; the marker `full` takes one out of the gate\n  CPU s  test")
        print(*(f"{cpu_s:7.1f}  {test}" for cpu_s, test in tests[:_COSTLIEST_TESTS]), sep="\n", flush=True)


def _run_steps(plan: Plan, prelude: Path, variables: Mapping[str, str], *, keep_going: bool) -> int:
    began, waiting = time.monotonic(), [list(lane) for lane in plan]
    running: dict[int, _Running] = {}
    results: dict[str, str] = {}  # by step
    rows: list[tuple[str, float]] = []

    def finish(lane: int) -> bool:
        one = running.pop(lane)
        result, cpu_s = one.finish()
        wall_s = time.monotonic() - one.began
        rows.append(
            (f"{result:7} {lane + 1:4} {one.began - began:7.0f} {wall_s:7.0f} {cpu_s:7.0f}  {one.step.name}", cpu_s)
        )
        print(f"== {one.step.name}: {result} after {wall_s:.0f} s, {cpu_s:.0f} s of CPU", flush=True)
        results[one.step.name] = result
        return result == PASSED

    def next_lane() -> int | None:
        """Return an idle lane whose next step has nothing to wait for."""
        for lane, steps in enumerate(waiting):
            if lane not in running and steps and results.keys() >= {*steps[0].needs, *steps[0].after}:
                return lane
        return None

    def begin_or_skip(lane: int) -> None:
        step, at_s = waiting[lane].pop(0), time.monotonic() - began
        if missing := [name for name in step.needs if results[name] != PASSED]:
            print(f"== {step.name}: {SKIPPED}, since it needs {', '.join(missing)}", flush=True)
            results[step.name] = SKIPPED
            rows.append((f"{SKIPPED:7} {lane + 1:4} {at_s:7.0f} {0:7} {0:7}  {step.name}", 0.0))
        else:
            print(f"== {step.name}: begins at {at_s:.0f} s", flush=True)
            running[lane] = _Running(step, f"{prelude.read_text()}\n{step.command}", variables, is_alone=len(plan) == 1)

    for number in _END_SIGNALS:
        signal.signal(number, signal.default_int_handler)
    try:
        while running or any(waiting):
            if (idle := next_lane()) is not None:
                begin_or_skip(idle)
                continue
            if not running:
                raise ValueError(f"these steps wait for ever: {[steps[0].name for steps in waiting if steps]}")
            ready = wait([one.pipe for one in running.values()])
            has_passed = finish(next(lane for lane, one in running.items() if one.pipe in ready))
            if not has_passed and not keep_going:
                return 1
        return 0 if all(result == PASSED for result in results.values()) else 1
    except KeyboardInterrupt:
        return 130
    finally:
        for one in running.values():
            one.process.terminate()
        for lane in list(running):
            finish(lane)
        print(
            f"\n== times on {_processor()}\nresult  lane   began  wall s   CPU s  step",
            *(row for row, _ in rows),
            sep="\n",
        )
        print(f"{'':20} {time.monotonic() - began:7.0f} {sum(cpu_s for _, cpu_s in rows):7.0f}  in all", flush=True)


def _processor() -> str:
    named = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return f"{len(os.sched_getaffinity(0))} cores of {named[1] if named else os.uname().machine}"


def _supervise(
    script: str, variables: Mapping[str, str], niceness: int, log: IO[bytes] | None, pipe: Connection
) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    cpu_s = start_cpu_clock()
    shell = subprocess.Popen(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=ROOT,
        env={**os.environ, **variables},
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,
    )
    # Linux may share the processors among sessions first (autogroup), and then ignores the priority of processes.
    # Only that of the session is set: tests check the priority of the processes that they start.
    with contextlib.suppress(OSError):
        Path(f"/proc/{shell.pid}/autogroup").write_text(str(niceness))
    is_stopped = False

    def stop(*_: object) -> None:
        """Interrupt the step as Ctrl-C does, so that it removes its files and network namespaces."""
        nonlocal is_stopped
        if not is_stopped:
            is_stopped = True
            signal.alarm(_CLEAN_UP_S)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGINT)

    signal.signal(signal.SIGALRM, lambda *_: _kill_children())
    for number in _END_SIGNALS:
        signal.signal(number, stop)
    while (ended := os.wait())[0] != shell.pid:
        continue  # an orphan
    with contextlib.suppress(ChildProcessError):  # none is left
        while True:
            _kill_children()  # whose children then become those of this process
            os.wait()
    pipe.send((STOPPED if is_stopped else FAILED if ended[1] else PASSED, cpu_s()))


def _kill_children() -> None:
    for pid in filter(str.isdigit, (path.name for path in Path("/proc").iterdir())):
        with contextlib.suppress(OSError):  # it has just ended
            if int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                os.kill(int(pid), signal.SIGKILL)
