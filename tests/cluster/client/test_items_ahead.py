"""One mistyped year does not date later appends, directly and through a gateway."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta

import pytest
import timetier
from clusters.storage_cluster import POLICY
from msgspec.structs import replace
from servers.gateway import serve_gateway
from timetier import Batch, InvalidRequest, WriteManyError

pytestmark = pytest.mark.medium

NAMED = r"timestamp=4072118400000000 \(2099-01-15 00:00:00 UTC\) and id=b'typo'"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    tables = {"t": POLICY, "numbers": replace(POLICY, has_times=False)}
    with serve_gateway(tmp_path_factory.mktemp("ahead"), tables=tables) as served:
        yield served


@pytest.fixture(params=["direct", "http"])
def store(request, gateway):
    if request.param == "direct":
        yield gateway.tiers.store
    else:
        with timetier.connect(gateway.url, token=gateway.new_token(name=f"app{time.time_ns()}")) as connected:
            yield connected
    gateway.tiers.store.erase_owner("ann")


def test_appends_are_refused_until_the_item_is_deleted(store):
    table, key = store.table("t"), str(time.time_ns())
    first = table.append("ann", b"first", idempotency_key=key)
    version = table.put("ann", "2099-01-15", b"", id="typo")
    for more in ({}, {"keep_last": 1}, {"idempotency_key": key + "b"}, {"if_version": version}):
        with pytest.raises(InvalidRequest, match=NAMED):
            table.append("ann", b"", **more)
    with pytest.raises(InvalidRequest, match=NAMED):
        table.apply("ann", Batch().put(1, b"").append(b""))
    with pytest.raises(WriteManyError, match=NAMED) as partly:
        table.append_many([("ann", b""), ("bob", b"")])
    assert [type(result) for result in partly.value.results] == [InvalidRequest, timetier.Appended]
    assert table.append("ann", b"first", idempotency_key=key) == first
    assert table.timeline("ann").version == version

    table.append("ann", b"", timestamp=datetime.now(UTC) - timedelta(hours=1))
    table.delete("ann", "2099-01-15", id="typo")
    assert abs(table.append("ann", b"", idempotency_key=key + "b").timestamp / 1e6 - time.time()) < 600


def test_a_batch_is_judged_in_its_order(store):
    table = store.table("t")
    with pytest.raises(InvalidRequest, match=NAMED):
        table.apply("ann", Batch().put("2099-01-15", b"", id="typo").append(b""))
    table.apply("ann", Batch().append(b"").put("2099-01-15", b""))
    (appended,) = table.apply("ann", Batch().clear().append(b"")).appended
    assert abs(appended.timestamp / 1e6 - time.time()) < 600


@pytest.mark.filterwarnings("error")
def test_numbers_that_are_no_times_are_never_ahead(store):
    table = store.table("numbers")
    table.put("ann", 1 << 62, b"")
    assert table.append("ann", b"").timestamp == 1 << 62
