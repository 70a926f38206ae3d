"""`benchmarks.hosts`: a small run shows fewer bytes with compression, and leaves the machine's network alone."""

from __future__ import annotations

import ctypes
import errno
import socket
from types import SimpleNamespace

import pytest
from support.benchmark_run import quick_report
from timetier.benchmarks.harness.processes import StartError
from timetier.benchmarks.hosts import network
from timetier.benchmarks.hosts.__main__ import text

pytestmark = pytest.mark.long


@pytest.mark.soak
def test_a_small_run_sends_fewer_bytes_with_compression() -> None:
    try:
        with network.Hosts(1.0, 1_000):
            assert "wire" not in dict(socket.if_nameindex()).values()
    except StartError as error:
        pytest.skip(str(error))
    report = quick_report("hosts")
    workloads = report["figures"]["sample"].values()
    plain, compressed = (sum(figures[mode]["kb"] for figures in workloads) for mode in ("plain", "compressed"))
    assert 0 < compressed < plain, "about 0.4 of it, but a slow machine sends some messages twice"
    assert "| move of half the buckets | sample |" in text(report)


def test_without_root_there_is_one_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: int) -> int:
        ctypes.set_errno(errno.EPERM)
        return -1

    monkeypatch.setattr(network, "_libc", SimpleNamespace(unshare=refuse, setns=refuse))
    with pytest.raises(StartError, match="need root"), network.Hosts(1.0, 1_000):
        pass
