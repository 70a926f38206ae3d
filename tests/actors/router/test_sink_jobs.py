"""Ray's own job client against a job server whose agent is late, or never comes."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import ray
from timetier.actors.router import sink_jobs
from timetier.cluster.errors import Unavailable

pytestmark = pytest.mark.long

NO_AGENT = (500, "No available agent to submit job, please try again later.")
ACCEPTED = (200, json.dumps({"job_id": "sink-1", "submission_id": "sink-1"}))


@contextlib.contextmanager
def job_server(monkeypatch: pytest.MonkeyPatch, *answers: tuple[int, str]) -> Iterator[list[str]]:
    """Yield the ids that are submitted. The last answer repeats."""
    submitted: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.answer(200, json.dumps({"version": "4", "ray_version": ray.__version__}))

        def do_POST(self) -> None:
            submitted.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["submission_id"])
            self.answer(*answers[min(len(submitted), len(answers)) - 1])

        def answer(self, status: int, text: str) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(text.encode())

    for name in ("RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):  # Ray's client would prefer them
        monkeypatch.delenv(name, raising=False)
    # Ray reads its token once in a process, and that of the tests' shared Ray may not exist yet.
    monkeypatch.setattr("ray.dashboard.modules.dashboard_sdk.get_auth_headers_if_auth_enabled", lambda headers: {})
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        monkeypatch.setattr(sink_jobs, "dashboard_url", lambda: f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield submitted
        finally:
            server.shutdown()


def test_a_run_waits_for_an_agent_that_starts_slowly(monkeypatch: pytest.MonkeyPatch) -> None:
    with job_server(monkeypatch, NO_AGENT, NO_AGENT, ACCEPTED) as submitted:
        assert sink_jobs.start_program(["true"], "test", "sink-1").kind == "job"
    assert submitted == ["sink-1"] * 3


def test_an_agent_that_never_comes_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sink_jobs, "_AGENT_S", 0.2)
    with job_server(monkeypatch, NO_AGENT), pytest.raises(Unavailable, match=r"the backup: .* dashboard_agent\.log"):
        sink_jobs.start_program(["true"], "test", "backup-1")


def test_after_another_error_the_run_may_have_begun_and_is_not_submitted_again(monkeypatch: pytest.MonkeyPatch) -> None:
    with job_server(monkeypatch, (500, "Traceback"), ACCEPTED) as submitted, pytest.raises(Unavailable, match="500"):
        sink_jobs.start_program(["true"], "test", "sink-1")
    assert submitted == ["sink-1"]
