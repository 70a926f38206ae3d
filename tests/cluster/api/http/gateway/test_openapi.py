"""The served OpenAPI document describes every route, and the gateway does what it says."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from clusters.storage_cluster import POLICY
from servers.gateway import serve_gateway
from timetier.cluster.api.http.gateway.openapi import document
from timetier.cluster.api.http.gateway.rights import VERBS
from timetier.cluster.api.http.gateway.routes import ROUTES

# What a schema can't say: which strings are times or page tokens, that `owner` excludes `owner_base64`, lengths in
# bytes. So valid data may get 400. A deleted timeline is an empty one, not a missing one. A conflict of a key
# marked `;retry` is an unknown outcome, 504; one that comes from an exception shows in the log.
SETTINGS = """
[checks]
not_a_server_error.expected-statuses = ["2xx", 304, "4xx", 504]
positive_data_acceptance.enabled = false
use_after_free.enabled = false
negative_data_rejection.expected-statuses = [400, 401, 404, 405, 413]

[parameters]
"path.table" = "t"

[[operations]]
include-operation-id = "getItem"
parameters = { "path.table" = "v", "path.owner" = "-", "path.timestamp" = "1", "query.owner" = "o", "query.id" = "i" }

[[operations]]
include-operation-id = "issueToken"
parameters = { "body.all_owners" = true, "body.tables" = ["t"] }

[[operations]]
include-operation-id = "getLink"
parameters = { "path.link" = "LINK" }

[[operations]]
include-operation-id = "issueLink"
parameters = { "body.table" = "v", "body.owner" = "o", "body.timestamp" = "1" }

[[operations]]
include-operation-id = "dropTable"
parameters = { "path.table" = "u" }

[[operations]]
include-operation-id = "deleteRange"
parameters = { "path.owner" = "-", "query.after" = "0", "query.before" = "9" }

[[operations]]
include-operation-id = ["putItem", "appendItem", "deleteItem", "deleteTimeline", "countItems"]
parameters = { "path.owner" = "-" }

[[operations]]
include-operation-id = "applyBatch"
parameters = { "path.owner" = "-", "query.owner" = "batch", "header.Units-Per-Second" = "1000000" }

[[operations]]
include-operation-id = "eraseOwner"
parameters = { "path.owner" = "-", "query.owner" = "nobody" }
"""
# Runs schemathesis, and ends it before it turns to any other address than the gateway's.
PROGRAM = """
import os, sys
def check(event, arguments):
    if event in ("socket.connect", "socket.sendto", "socket.getaddrinfo"):
        address = arguments if event == "socket.getaddrinfo" else arguments[1]
        if tuple(address[:2]) != ("127.0.0.1", {port}):
            print(event, address, flush=True)
            os._exit(3)
sys.addaudithook(check)
from schemathesis.cli import schemathesis
schemathesis()
"""


def test_every_route_is_an_operation_with_its_errors() -> None:
    found = document(ROUTES)
    operations = {one["operationId"]: one for methods in found["paths"].values() for one in methods.values()}
    assert sorted(operations) == sorted(route.name for route in ROUTES)
    for route in ROUTES:
        operation = operations[route.name]
        assert operation["summary"]
        assert {"200", "400", "401", "403", "429", "503"} <= set(operation["responses"])
        assert ("504" in operation["responses"]) == (route.changes_data or route.verb == "consume")
    assert set(re.findall(r'"#/components/schemas/(\w+)"', json.dumps(found))) == set(found["components"]["schemas"])
    assert document(ROUTES) == found


@pytest.mark.full
def test_schemathesis_finds_nothing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with serve_gateway(tmp_path / "cluster", tables=dict.fromkeys("tuv", POLICY)) as gateway:
        gateway.tiers.table("v").put("o", 1, b"\xff", id="i")
        token = gateway.new_token(verbs=(*VERBS, "consume", "issue"))
        item = {"table": "v", "owner": "o", "timestamp": "1", "id": "i", "expires_in_s": 3_600}
        link = gateway.request("POST", "/v1/links", item, token=token).json["path"].rpartition("/")[2]
        (tmp_path / "schemathesis.toml").write_text(SETTINGS.replace("LINK", link))
        command = [sys.executable, "-c", PROGRAM.format(port=gateway.port), "run", f"{gateway.url}/v1/openapi.json"]
        command += ["--header", f"Authorization: Bearer {token}", "--seed=1", "--max-examples=10"]
        command += ["--phases=coverage,fuzzing", "--generation-database=none", "--suppress-health-check=all"]
        command += ["--max-redirects=0", "--request-timeout=300", "--no-shrink", "--no-color"]
        command += [f"--exclude-operation-id={route.name}" for route in ROUTES if route.stream]  # they never end
        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=900)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        requests = gateway.server.figures()["requests"]
        served = {name for name, statuses in requests.items() if {"200", "412"} & statuses.keys()}  # by the store
    assert [one.getMessage() for one in caplog.records if one.exc_info and one.name.startswith("timetier")] == []
    assert served >= {route.name for route in ROUTES if not route.stream}, ran.stdout
