"""What nodes and the cluster export, without Ray: `test_tiers.py` has a real Prometheus."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from support.statuses import alarm_about, status_with
from timetier.actors.monitoring.cluster_metrics import ClusterMetrics
from timetier.actors.runtime.metric_texts import METRICS, describe
from timetier.actors.runtime.metrics import LatencyExporter
from timetier.cluster.base.support.latencies import Latencies
from timetier.cluster.infra.transports.tls import certificate_ends_at
from timetier.cluster.model.config.model import NetworkConfig
from timetier.cluster.model.timelines.ages import BINS
from timetier.cluster.operations.admin.tiers import Survey, TableTiers

ROOT = Path(__file__).parents[3]
AUTHORITY_PEM = """\
-----BEGIN CERTIFICATE-----
MIIBmjCCAT+gAwIBAgIUKoCG+SYvrmP8dn5EXrIdWWzrlCMwCgYIKoZIzj0EAwIw
IjEgMB4GA1UEAwwXdGltZXRpZXIgdGVzdCBhdXRob3JpdHkwHhcNMjYxMjIwMDUx
NzM4WhcNMzcxMjAyMDUxNzM4WjAiMSAwHgYDVQQDDBd0aW1ldGllciB0ZXN0IGF1
dGhvcml0eTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABDS1OfRN21AcCWPcfNb/
4v2VzRbDCOye5a1ZiDIxRRI8jCqLyhHMVYOATbQBW9Sh9+JtE3OIACupSa3rSsfd
z/WjUzBRMB0GA1UdDgQWBBT574odcSwWjMcXnagxbtoUlB319DAfBgNVHSMEGDAW
gBT574odcSwWjMcXnagxbtoUlB319DAPBgNVHRMBAf8EBTADAQH/MAoGCCqGSM49
BAMCA0kAMEYCIQDpqFfyvWaOGnWMbCODZHvJ6Ski8RZrGmDg1tarH++wUAIhAPDU
pKjvleIlSiYxKvil7OGHX4YQeE4Fz7yMshTLaGPu
-----END CERTIFICATE-----
"""
AUTHORITY_ENDS_AT = 2_143_343_858
NODE_PEM = """\
-----BEGIN CERTIFICATE-----
MIIBkzCCATmgAwIBAgIUT7xug50B1M1pG/7m1Ez4b5hPedkwCgYIKoZIzj0EAwIw
IjEgMB4GA1UEAwwXdGltZXRpZXIgdGVzdCBhdXRob3JpdHkwIBcNMjYxMjIwMDUx
NzM4WhgPMjA1OTEwMjgwNTE3MzhaMB0xGzAZBgNVBAMMEnRpbWV0aWVyIHRlc3Qg
bm9kZTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABOA5cd95+vg8IRJOjgYWfSM3
isJlcQrpVuUPBIAbZoFansqFik8nJbdkA19jdsWsGuUnt9ST697IkNnw3YNKO9qj
UDBOMB0GA1UdDgQWBBSvGfdsc5/8Xf+NyXp9EmA9M+YyQDAfBgNVHSMEGDAWgBT5
74odcSwWjMcXnagxbtoUlB319DAMBgNVHRMBAf8EAjAAMAoGCCqGSM49BAMCA0gA
MEUCIQDmPAC/o0SYTkLUQn2zmhbUHNwwdO/Pv6ifm49eaT4R4QIgEjwcwaD0sA2u
nNPYdb4FXLsJntPeJsUOMZHVr4WZShU=
-----END CERTIFICATE-----
"""  # signed by the authority, which ends first
NODE_ENDS_AT = 2_834_543_858
COUNTED = re.compile(r'counters\.(?:add|set)\(\s*"(\w+)"')


def test_every_metric_is_described() -> None:
    sources = [path for folder in ("cluster", "actors") for path in (ROOT / folder).rglob("*.py")]
    names = {name for path in sources for name in COUNTED.findall(path.read_text())}
    assert len(names) > 100
    assert sorted(names - METRICS.keys()) == []
    assert describe("server_calls") == "requests over direct connections (as a server)"


def test_calls_are_counted_by_duration_like_in_a_histogram() -> None:
    latencies = Latencies({int: "reads"})
    export = LatencyExporter("cache", "cache-0-0", latencies)
    export.update()
    assert {value for _, value in export.values["call_seconds_bucket"]} == {0}, "else the first calls were no growth"
    for seconds in (0.0002, 0.0002, 0.01, 60.0):
        latencies.add("reads", seconds, failed=seconds > 1)
    export.update()
    buckets = {tags["le"]: value for tags, value in export.values["call_seconds_bucket"]}
    assert buckets["0.000127"] == 0
    assert buckets["0.000255"] == buckets["0.008191"] == 2
    assert buckets["0.016383"] == buckets["8.38861"] == 3
    assert buckets["+Inf"] == 4
    assert export.values["failed_calls_total"] == [({"tier": "cache", "node": "cache-0-0", "kind": "reads"}, 1)]


@pytest.mark.parametrize(
    ("certificate", "authority", "ends_at"),
    [
        (NODE_PEM, AUTHORITY_PEM, AUTHORITY_ENDS_AT),
        (NODE_PEM, NODE_PEM, NODE_ENDS_AT),  # a list that lacks the authority
        ("Some text\n" + AUTHORITY_PEM, NODE_PEM + AUTHORITY_PEM, AUTHORITY_ENDS_AT),
        ("not a certificate", AUTHORITY_PEM, None),
        (NODE_PEM.replace("MII", "AAA"), AUTHORITY_PEM, None),
    ],
)
def test_the_end_of_a_certificate_or_its_authority_is_known(
    tmp_path: Path, certificate: str, authority: str, ends_at: int | None
) -> None:
    own, others = tmp_path / "node.pem", tmp_path / "ca.pem"
    own.write_text(certificate)
    others.write_text(authority)
    assert certificate_ends_at(NetworkConfig(tls_cert=own, tls_key=own, tls_ca=others)) == ends_at
    assert certificate_ends_at(NetworkConfig()) is None


def test_the_state_of_the_cluster_is_exported_and_forgotten_when_it_is_unknown() -> None:
    nodes = [{"node": "storage-0-0", "state": "voting"}, {"node": "cold-0-1", "state": "unreachable"}]
    alarms = [alarm_about("a", "x", kind) for kind in ("node", "storage group", "storage group", "sink")]
    found = status_with(nodes=nodes, alarms=alarms)
    found["outages"] = [{"fails": "cold reads", "actors": ["cold group 0", "cold group 2"], "everywhere": False}]
    metrics = ClusterMetrics()

    def exported(name: str, tag: str) -> dict[str, float]:
        return {tags[tag]: value for tags, value in metrics.values.get(name, []) if value}

    metrics.set_status(
        found, {"state": "moving", "buckets": 9, "buckets_moved": 2}, {"state": "moving", "buckets_left": 4}
    )
    assert exported("serves", "node") == {"router": 1, "storage-0-0": 1}
    assert exported("alarms", "kind") == {"storage group": 2, "sink": 1, "node": 1}
    assert exported("outages", "fails") == {"cold reads": 2}
    assert exported("buckets_to_move", "tier") == {"storage": 7, "cold": 4}
    metrics.set_status(found, {"state": "starting"}, {"state": "done"})
    assert [tags["tier"] for tags, _ in metrics.values["buckets_to_move"]] == ["cold"]
    metrics.drop_status()
    assert metrics.values == {}


def test_the_sizes_of_tiers_are_added_up_over_tables_and_ages() -> None:
    table: Any = TableTiers("t", 1, 1)
    table.storage_bytes = [1] * BINS
    metrics = ClusterMetrics()
    metrics.set_survey(Survey(0, True, [table, table]))
    values = {(tags["tier"], tags["le"]): value for tags, value in metrics.values["tier_bytes_bucket"]}
    assert (values["storage", "3600"], values["storage", "86400"], values["storage", "+Inf"]) == (2, 4, 2 * BINS)
    assert values["cold", "+Inf"] == 0
