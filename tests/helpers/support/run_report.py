"""Plugins of pytest for long runs: they name a failed or very slow test at once, and tell where the time went."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

from .cpu_time import start_cpu_clock

_VERY_SLOW_S = 100


class CpuMeter:
    """In a process that runs tests: adds to each report the CPU time since the last one, a shared Ray's included."""

    def __init__(self) -> None:
        self._clock = start_cpu_clock()
        self._reported_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._reported_s = self._clock()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        before_s, self._reported_s = self._reported_s, self._clock()
        vars(report)["cpu_s"] = self._reported_s - before_s
        return report


class RunReport:
    """`most`: how many of the costliest files and tests are listed at the end; with 0 no times are shown.

    These tests are also added to the file that `TEST_COSTS_FILE` names, for the summary of `.ci/run`.
    """

    def __init__(self, terminal: pytest.TerminalReporter, most: int) -> None:
        self._terminal = terminal
        self._most = most
        self._wall_s: dict[str, float] = defaultdict(float)  # by file, and by test
        self._file_cpu_s: dict[str, float] = defaultdict(float)
        self._test_cpu_s: dict[str, float] = defaultdict(float)
        self._costs_file = os.environ.pop("TEST_COSTS_FILE", "")  # not for a pytest that a test starts

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        for name, cpu_s in ((report.fspath, self._file_cpu_s), (report.nodeid, self._test_cpu_s)):
            self._wall_s[name] += report.duration
            cpu_s[name] += getattr(report, "cpu_s", 0.0)
        if self._most and report.duration > _VERY_SLOW_S:  # a run that is ended for its time prints no summary
            self._terminal.write(f"\n{report.duration:.0f} s in {report.when}: {report.nodeid}\n", flush=True)
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            reason = str(crash or report.longrepr).partition("\n")[0]
            self._terminal.write(f"\nFAILED in {report.when}: {report.nodeid}\n  {reason[:300]}\n", flush=True)

    def pytest_terminal_summary(self) -> None:
        if not self._most:
            return
        self._list("files", self._file_cpu_s)
        wall_s = sum(self._wall_s[file] for file in self._file_cpu_s)
        self._terminal.line(f"{wall_s:7.1f} {sum(self._file_cpu_s.values()):7.1f}  in all")
        tests = self._list("tests", self._test_cpu_s)
        if self._costs_file:
            with Path(self._costs_file).open("a") as costs:
                costs.writelines(f"{cpu_s}\t{test}\n" for test, cpu_s in tests)

    def _list(self, what: str, costs: dict[str, float]) -> list[tuple[str, float]]:
        """Print the costliest, and return them."""
        costliest = sorted(costs.items(), key=lambda entry: -entry[1])[: self._most]
        self._terminal.section(f"costliest {what}, with their fixtures and processes")
        self._terminal.line(" wall s   CPU s")
        for name, cpu_s in costliest:
            self._terminal.line(f"{self._wall_s[name]:7.1f} {cpu_s:7.1f}  {name}")
        return costliest
