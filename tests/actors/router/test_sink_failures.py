"""The alarm of a failed run has neither JSON nor lines of Ray."""

from __future__ import annotations

import pytest
from timetier.actors.router.sink_failures import job_server_problem, with_reason

RAY = "2026-01-01 10:00:00,000\tINFO worker.py:1 -- Connected to Ray cluster.\nRunning entrypoint for job sink-1: exec"
NONE = "its process ended without giving a reason"


@pytest.mark.parametrize(
    ("printed", "reason"),
    [
        ("", NONE),
        (RAY, NONE),
        (f'{RAY}\n{{"run": "a", "errors": []}}', NONE),
        ('": 5, "errors": []}', NONE),
        ("Traceback\nray.exceptions.RaySystemError: System error: RPC failed", NONE),
        ('RuntimeError: {"code": 14}', NONE),
        (f'{{"run": "a", "errors": ["the disk is full"]}}\n{RAY}', "the disk is full"),
        (f"timetier sink: no cluster is running\n{RAY}", "no cluster is running"),
        ('timetier sink: access is denied {"code": 403}', "access is denied"),
        ("Traceback\n  line\nMemoryError: too much", "MemoryError: too much"),
    ],
)
def test_the_last_line_is_the_reason_and_the_log_is_kept(printed: str, reason: str) -> None:
    told = with_reason(printed)
    assert told.splitlines()[-1] == reason
    assert told.startswith(printed)


@pytest.mark.parametrize(
    ("error", "problem"),
    [
        (
            RuntimeError('Request failed with status code 500: {"msg": "Traceback"}.'),
            "it responded with HTTP status 500",
        ),
        (ConnectionError("HTTPConnectionPool(host='127.0.0.1'): Max retries exceeded"), "it does not respond"),
        (ValueError("Expecting value: line 1 column 1"), "its response was not understood"),
    ],
)
def test_errors_of_the_job_server_are_worded(error: Exception, problem: str) -> None:
    assert job_server_problem(error) == problem
