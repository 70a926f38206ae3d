"""How long a thread has waited for a processor."""

from __future__ import annotations

import errno
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from timetier.cluster.base.support.process_usage import cpu_wait_s


def test_each_thread_has_its_own_figure_also_after_a_passing_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    def by_the_kernel() -> float:
        path = Path("/proc/thread-self/schedstat")
        return int(path.read_text().split()[1]) / 1e9 if path.exists() else 0.0

    def check() -> None:
        assert by_the_kernel() <= cpu_wait_s() <= by_the_kernel()

    check()
    with ThreadPoolExecutor(1) as thread:
        with monkeypatch.context() as patch:
            patch.setattr(os, "open", refuse)
            assert thread.submit(cpu_wait_s).result() == 0
        thread.submit(check).result()
