"""A plugin of pytest for long runs: it names a failed or very slow test at once, and tells where the time went."""

from __future__ import annotations

from collections import defaultdict

import pytest

_VERY_SLOW_S = 100


class RunReport:
    """`files`: how many of the slowest files are listed at the end; with 0 no times are shown."""

    def __init__(self, terminal: pytest.TerminalReporter, files: int) -> None:
        self._terminal = terminal
        self._files = files
        self._seconds: dict[tuple[str, str], float] = defaultdict(float)  # by process and file

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[getattr(report, "worker_id", "main"), report.fspath] += report.duration
        if self._files and report.duration > _VERY_SLOW_S:  # a run that is ended for its time prints no summary
            self._terminal.write(f"\n{report.duration:.0f} s in {report.when}: {report.nodeid}\n", flush=True)
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            reason = str(crash or report.longrepr).partition("\n")[0]
            self._terminal.write(f"\nFAILED in {report.when}: {report.nodeid}\n  {reason[:300]}\n", flush=True)

    def pytest_terminal_summary(self) -> None:
        if not self._files:
            return
        self._terminal.section("slowest files, with their fixtures")
        for (process, file), seconds in sorted(self._seconds.items(), key=lambda entry: -entry[1])[: self._files]:
            self._terminal.line(f"{seconds:7.1f}s {process} {file}")
        # If one process takes much longer than the others, only its tests can shorten the run.
        for process in sorted({process for process, _ in self._seconds}):
            total = sum(seconds for (other, _), seconds in self._seconds.items() if other == process)
            self._terminal.line(f"{total:7.1f}s {process} in all")
