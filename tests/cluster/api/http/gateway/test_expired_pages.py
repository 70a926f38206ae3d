"""A page of which items have expired gets no 304."""

from __future__ import annotations

from pathlib import Path

import pytest
from clusters.three_tiers import POLICY
from msgspec.structs import replace
from servers.gateway import serve_gateway
from timetier.cluster.access.requests.single_calls import write_one
from timetier.cluster.access.requests.write_requests import WriteRequest
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.blocks.link import encode_horizon, horizon_key
from timetier.cluster.model.keys import bucket_of, system_timeline, timeline_key
from timetier.cluster.model.messages import PUT

pytestmark = pytest.mark.medium

PAGE = "/v1/tables/t/owners/ann/items"


def test_the_horizon_of_a_removed_retention_rules_out_304(tmp_path: Path) -> None:
    with serve_gateway(tmp_path, tables={"t": replace(POLICY, retention=0)}) as gateway:
        store, known = gateway.store, {"If-None-Match": '"2"'}
        for timestamp in (1, 2):
            gateway.request("PUT", f"{PAGE}/{timestamp}", b"value")
        assert gateway.request("GET", PAGE, headers=known).status == 304
        system = system_timeline(bucket_of(timeline_key(b"t", b"ann", store.buckets)))
        horizon = WriteRequest(system, bytes((PUT,)), [horizon_key(b"t")], [encode_horizon(2)])
        gateway.run(drive(write_one(store.view, horizon, 60), store.transport))
        page = gateway.request("GET", PAGE, headers=known)
        assert (page.status, page.json["version"], len(page.json["items"])) == (200, 2, 1)
