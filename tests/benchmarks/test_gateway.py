"""`benchmarks.gateway`: a small run, and that it notices wrong answers."""

from __future__ import annotations

import contextlib
import socketserver
import threading
from pathlib import Path

import pytest
from support.benchmark_run import quick_report
from timetier.benchmarks.gateway import QUICK, VALUE, Requests, run_wrk, text

pytestmark = pytest.mark.long


@pytest.mark.soak
def test_a_small_run_measures_both_systems_streams_and_both_clients(ray_session: None, ray_folder: Path) -> None:
    report = quick_report("gateway", ray_folder=ray_folder)
    print(text(report))
    assert report["failed"] == 0
    for workload in ("reads", "writes"):
        assert [name for name, (turn,) in report[workload].items() if turn["requests"]] == ["timetier", "etcd"]
        assert f"{workload} a second, TimeTier to etcd: " in text(report)
    assert report["streams"]["with_mb"]["gateway"] > 0
    (light,), (through_ray,) = report["connecting"]["light"], report["connecting"]["ray"]
    assert not light["imports_ray"] and not through_ray["imports_ray"]
    assert (light["helpers"], through_ray["helpers"]) == (0, 1)
    assert through_ray["mb"] > 3 * light["mb"], "the helper, which has Ray, is not counted"


class Empty(socketserver.BaseRequestHandler):
    """Answers as etcd does for a missing key."""

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # wrk ends so
            while self.request.recv(4096):
                self.request.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")


def test_a_read_without_its_value_has_failed_although_its_status_is_200(tmp_path: Path) -> None:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Empty) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            found = run_wrk(Requests(server.server_address[1], "GET", "/", expected=VALUE), QUICK, 0, tmp_path)
        finally:
            server.shutdown()
    assert found["failed"] >= found["requests"] > 0
