"""Calls within the cluster pass no proxy, and Ray's dashboard is started without its usage reports.

`tests/test_real_cluster.py` shows both on a whole cluster.
"""

from __future__ import annotations

import pytest
from servers.recording_proxy import PROXY_VARIABLES, recording
from timetier.actors.router.sink_jobs import _Job
from timetier.actors.runtime.proxies import proxy_exceptions
from timetier.actors.runtime.ray_internals import without_reports

LOOPBACK = "localhost,127.0.0.1,::1"


@pytest.mark.parametrize("variable", ["http_proxy", "HTTP_PROXY", "all_proxy"])
def test_a_sink_is_submitted_past_the_proxy(variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (*PROXY_VARIABLES, "no_proxy", "NO_PROXY", "RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    token = {"Authorization": "Bearer dummy"}
    monkeypatch.setattr("ray.dashboard.modules.dashboard_sdk.get_auth_headers_if_auth_enabled", lambda _: token)
    answers = {"GET": b'{"ray_version": "2.55.0"}', "POST": b'{"job_id": "sink-1", "submission_id": "sink-1"}'}
    with recording(answers) as jobs, recording() as proxy:
        monkeypatch.setenv(variable, proxy.url)
        _Job("sink-1").submit(jobs.url, ["true"], "timetier")
    assert jobs.requests[-1] == "POST /api/jobs/"
    assert proxy.requests == []


def test_without_a_proxy_nothing_is_set() -> None:
    assert proxy_exceptions({"no_proxy": "a", "http_proxy": ""}, "b") == {}


def test_this_machine_joins_the_exceptions_that_there_are() -> None:
    found = proxy_exceptions({"HTTPS_PROXY": "p", "NO_PROXY": ".corp, localhost"}, "node")
    assert found == dict.fromkeys(("no_proxy", "NO_PROXY", "no_grpc_proxy"), f".corp,{LOOPBACK},node")
    assert proxy_exceptions({"grpc_proxy": "p", **found}, "node") == found


def test_an_exception_for_all_hosts_stays_one() -> None:
    found = proxy_exceptions({"http_proxy": "p", "no_proxy": "*", "no_grpc_proxy": "a"})
    assert found == {"no_proxy": "*", "NO_PROXY": "*", "no_grpc_proxy": f"a,{LOOPBACK}"}


def test_only_the_dashboard_is_started_another_way() -> None:
    dashboard = ["python", "/lib/ray/dashboard/dashboard.py", "--port=1"]
    assert without_reports(dashboard) == ["python", "-P", "-m", "timetier.actors.runtime.ray_dashboard", *dashboard[1:]]
    for other in (
        ["python", "/lib/ray/dashboard/agent.py"],
        ["raylet", "--command=python /ray/dashboard/dashboard.py"],
    ):
        assert without_reports(other) == other
