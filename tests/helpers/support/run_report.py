"""Plugins of pytest for long runs: they name a failed or very slow test at once, and tell where the time went."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator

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
    """`files`: how many of the costliest files are listed at the end; with 0 no times are shown."""

    def __init__(self, terminal: pytest.TerminalReporter, files: int) -> None:
        self._terminal = terminal
        self._files = files
        self._wall_s: dict[str, float] = defaultdict(float)  # by file
        self._cpu_s: dict[str, float] = defaultdict(float)

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._wall_s[report.fspath] += report.duration
        self._cpu_s[report.fspath] += getattr(report, "cpu_s", 0.0)
        if self._files and report.duration > _VERY_SLOW_S:  # a run that is ended for its time prints no summary
            self._terminal.write(f"\n{report.duration:.0f} s in {report.when}: {report.nodeid}\n", flush=True)
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            reason = str(crash or report.longrepr).partition("\n")[0]
            self._terminal.write(f"\nFAILED in {report.when}: {report.nodeid}\n  {reason[:300]}\n", flush=True)

    def pytest_terminal_summary(self) -> None:
        if not self._files:
            return
        self._terminal.section("costliest files, with their fixtures and processes")
        self._terminal.line(" wall s   CPU s")
        for file, cpu_s in sorted(self._cpu_s.items(), key=lambda entry: -entry[1])[: self._files]:
            self._terminal.line(f"{self._wall_s[file]:7.1f} {cpu_s:7.1f}  {file}")
        self._terminal.line(f"{sum(self._wall_s.values()):7.1f} {sum(self._cpu_s.values()):7.1f}  in all")
