"""A reminder or a mistyped year neither stops appends nor dates them, directly and through a gateway."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta

import pytest
import timetier
from clusters.storage_cluster import POLICY
from msgspec.structs import replace
from servers.gateway import serve_gateway
from timetier import Batch
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import IN_THE_WAY
from timetier.cluster.nodes.replica.paxos.entry_values import EntryValues

pytestmark = [pytest.mark.medium, pytest.mark.filterwarnings("error::UserWarning")]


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


def values(table):
    return [item.value for item in table.iterate("ann", oldest_first=True)]


def test_every_kind_of_append_passes_over_a_mistyped_year(store):
    table, key = store.table("t"), str(time.time_ns())
    first = table.append("ann", b"1", idempotency_key=key)
    version = table.put("ann", "2099-01-15", b"typo")
    table.append("ann", b"2", if_version=version)
    table.append_many([("ann", b"3"), ("ann", b"4")])
    (last,) = table.apply("ann", Batch().put("2098-01-15", b"another").append(b"5")).appended
    assert table.append("ann", b"1", idempotency_key=key) == first
    assert values(table) == [b"1", b"2", b"3", b"4", b"5", b"another", b"typo"]
    assert abs(last.timestamp / 1e6 - time.time()) < 60


def test_keep_last_neither_counts_nor_deletes_reminders(store):
    table, now = store.table("t"), datetime.now(UTC)
    table.append_many([("ann", b"%d" % number) for number in range(4)])
    for days in (1, 2, 3):
        table.append("ann", b"reminder", timestamp=now + timedelta(days=days), keep_last=3)
    assert values(table) == [b"1", b"2", b"3", *[b"reminder"] * 3]
    table.delete_range("ann", keep_last=2)
    assert values(table) == [b"2", b"3", *[b"reminder"] * 3]
    table.append("ann", b"4", keep_last=1)
    table.delete_range("ann", after=now + timedelta(hours=1), keep_last=1)
    assert values(table) == [b"4", *[b"reminder"] * 3]


def test_paging_by_timestamps_finds_every_appended_item(store):
    table = store.table("t")
    table.append_many([("ann", b"")] * 200)
    seen, before = 0, None
    while items := table.timeline("ann", before=before).items:
        seen, before = seen + len(items), items[-1].timestamp
    assert seen == 200


def test_the_refusal_of_a_node_of_the_previous_release_is_explained(store, monkeypatch):
    def refuse(self, timeline, _ballot, _now):
        for waiter in list(timeline.waiting.values()):
            for job, index in waiter.jobs:
                job.appended[index] = [item_key(4_072_118_400_000_000, b"typo")]
            self.answers.drop(timeline, waiter, IN_THE_WAY, timeline.chosen)

    with monkeypatch.context() as patch, pytest.raises(timetier.InvalidRequest, match=r"2099-01-15 .* id=b'typo'"):
        patch.setattr(EntryValues, "form", refuse)
        store.table("t").append("ann", b"", keep_last=1_000)  # which leaves it to the proposer


def test_numbers_that_are_no_times_are_never_ahead(store):
    table = store.table("numbers")
    table.put("ann", 1 << 62, b"first")
    assert table.append("ann", b"second", keep_last=1).timestamp == (1 << 62) + 1
    assert values(table) == [b"second"]
