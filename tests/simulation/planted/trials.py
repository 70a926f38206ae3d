"""One run of a seed or of a directed schedule, with or without a bug: which check has failed, if any?

A crash or an interrupted run proves nothing, since an outdated patch causes the same. Nor does what follows them.
"""

from __future__ import annotations

import importlib.util
import inspect
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest

from ..checks.unforeseen import assertion_at
from ..plan import Plan
from ..runner import run_plan
from .planting import Bug

HANG_S = 60.0  # of processor time, per run; a healthy one takes about a second
TESTS = Path(__file__).parents[2]
SCRIPT = "messages and outputs of the script"


@dataclass(frozen=True)
class Trial:
    """`check`: the first check that has failed. `how`: its message, or without a check that of a crash or a hang."""

    check: str = ""
    how: str = ""

    @property
    def passed(self) -> bool:
        """Whether the run has ended as it should."""
        return not (self.check or self.how)


class _Hangs(BaseException):
    """A run does not end."""


def try_plan(plan: Plan, bug: Bug | None = None, *, only_check: str = "") -> Trial:
    """Run a plan until its first violation. `only_check`: ignore all other checks."""

    def run() -> Trial:
        violations = run_plan(plan, first_only=True, only_check=only_check).violations
        return Trial(violations[0].check, str(violations[0])) if violations else Trial()

    return _guarded(run, bug)


def try_schedule(schedule: str, bug: Bug | None = None) -> Trial:
    """Play a directed schedule (see `Bug`). Raises LookupError if there is none of that name."""
    return _guarded(player(schedule), bug)


def _guarded(run: Callable[[], Trial], bug: Bug | None) -> Trial:
    planted: AbstractContextManager[list[str]] = bug.planted() if bug else nullcontext([])
    with planted as slips, _watchdog() as interruptions:
        try:
            trial = run()
        except (Exception, _Hangs) as error:
            trial = Trial(how=f"crash: {error!r}")
    if interruptions:
        return Trial(how=f"interrupted after {HANG_S:g} s")
    return Trial(how=f"crash in the edited code: {slips[0]}") if slips else trial


@contextmanager
def _watchdog() -> Iterator[list[int]]:
    """Interrupt a block that does not end, and list the interruptions: a task may swallow the exception."""
    interruptions: list[int] = []

    def stop(number: int, frame: Any) -> None:
        interruptions.append(number)
        raise _Hangs

    before = signal.signal(signal.SIGPROF, stop)
    signal.setitimer(signal.ITIMER_PROF, HANG_S, HANG_S)
    try:
        yield interruptions
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


# ---------------------------------------------------------------- directed schedules


@cache
def player(schedule: str) -> Callable[[], Trial]:
    """Return a function that plays a directed schedule. Raises LookupError if there is none of that name."""
    if schedule.startswith("test_"):
        path = _only(schedule, [path for path, text in _test_files().items() if f"def {schedule}(" in text])
        return partial(_play_test, getattr(_imported(path), schedule))
    path = _only(schedule, list(TESTS.glob(f"cluster/**/testdata/[0-9]*_{schedule}.txt")))
    return partial(_play_script, _imported(path.parents[1] / "test_interactions.py"), path.read_text())


def _play_test(test: Callable[..., object]) -> Trial:
    """Run a test that needs no fixture, or only `tmp_path`."""
    try:
        with tempfile.TemporaryDirectory() as folder:
            test(*[Path(folder)] * ("tmp_path" in inspect.signature(test).parameters))
    except (AssertionError, pytest.fail.Exception) as error:
        return _failed_assertion(error)
    return Trial()


def _play_script(interactions: Any, script: str) -> Trial:
    """Play an interaction script. It states the messages that it delivers, as well as its outputs."""
    try:
        played = interactions.play(script)
    except interactions.ScriptError as error:
        return Trial(SCRIPT, str(error))
    except AssertionError as error:
        return _failed_assertion(error)
    return Trial() if played == script else Trial(SCRIPT, "its output differs")


def _failed_assertion(error: BaseException) -> Trial:
    place = [one for one in traceback.extract_tb(error.__traceback__) if "_pytest" not in Path(one.filename).parts][-1]
    return Trial(assertion_at(place), f"{place.line} {error}")


def _only(schedule: str, paths: list[Path]) -> Path:
    if len(paths) != 1:
        raise LookupError(f"{len(paths)} directed schedules in tests/cluster are called {schedule}")
    return paths[0]


@cache
def _test_files() -> dict[Path, str]:
    return {path: path.read_text() for path in TESTS.glob("cluster/**/test_*.py")}


@cache
def _imported(path: Path) -> Any:
    """Return a module of tests, which imports the test helpers by their short names."""
    if str(TESTS / "helpers") not in sys.path:
        sys.path.append(str(TESTS / "helpers"))
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
