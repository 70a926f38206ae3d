"""The limit on the number of tables, and what other tables cost a listing."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import POLICY
from clusters.sync_tiers import BlockingTiers, tiers_in_thread
from servers.gateway import ServedGateway, gateway_of
from support.waiting import until
from timetier.cluster.api.http.gateway import table_limit
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.keys import bucket_of, timeline_key
from timetier.cluster.model.messages import AskAges, AskOwners, AskTables
from timetier.cluster.model.timelines.internal import INTERNAL_TABLE


@pytest.fixture
def tiers(tmp_path: Path) -> Iterator[BlockingTiers]:
    with tiers_in_thread(tmp_path, default_table=POLICY) as found:
        yield found


def write(gateway: ServedGateway, table: str) -> int:
    return gateway.request("POST", f"/v1/tables/{table}/owners/a/items", b"v").status


def stored(tiers: BlockingTiers, *only: bytes) -> list[set[bytes]]:
    """Return the tables that each replica names, but for the internal one."""
    storage, found = tiers.tiers.storage, []
    for node in tiers.tiers.view.routing.storage_nodes(0):
        names, bucket = set(), 0
        while bucket >= 0:
            answer: Any = tiers.thread.run(storage.client.call(node, AskTables(bucket, list(only)), 300))
            names.update(answer.names)
            bucket = answer.next_bucket
        found.append(names - {INTERNAL_TABLE})
    return found


def fill(tiers: BlockingTiers, *names: str) -> None:
    for name in names:
        tiers.table(name).put_many([(f"owner-{n}", 1, b"v") for n in range(100)])
    until(lambda: all(len(its) == len(names) for its in stored(tiers)))


@pytest.mark.medium
def test_gateways_that_race_create_no_more_than_the_limit(tiers: BlockingTiers) -> None:
    with gateway_of(tiers, max_tables=5) as a, gateway_of(tiers, max_tables=5) as b, ThreadPoolExecutor(16) as pool:
        names = [f"new-{n}" for n in range(16)]
        statuses = list(pool.map(write, [a, b] * 8, names))
        assert sorted(statuses) == [200] * 5 + [413] * 11
        assert list(map(write, [b, a] * 8, names)) == statuses
        refusal = a.request("DELETE", "/v1/tables/more/owners/a/items/1").json
        assert refusal["limit"] == 5 and "gateway.max_tables" in refusal["message"]
        assert a.request("GET", "/v1/tables/more/owners/a/items").json["items"] == []
        assert write(a, "t") == 200
    assert len(set[bytes]().union(*stored(tiers))) == 6


def test_a_cluster_that_has_more_keeps_them_all(tiers: BlockingTiers) -> None:
    fill(tiers, "a", "b", "c")
    with gateway_of(tiers, max_tables=2) as gateway:
        assert [write(gateway, name) for name in "dabcd"] == [413, 200, 200, 200, 413]


def test_a_dropped_table_makes_room(tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_limit, "RESERVATION_GRACE_S", 1e6)
    with gateway_of(tiers, max_tables=1) as gateway:
        assert write(gateway, "old") == 200
        until(lambda: all(stored(tiers)))
        assert gateway.request("DELETE", "/v1/tables/old").status == 200
        assert write(gateway, "new") == 413
        with monkeypatch.context() as patch:
            patch.setattr(table_limit, "RESERVATION_GRACE_S", 0.0)
            assert write(gateway, "new") == 200
        assert write(gateway, "old") == 413


def test_without_a_listing_the_reservations_decide(tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(view: object) -> None:
        raise Unavailable("another storage group does not answer")

    monkeypatch.setattr(table_limit, "table_names", fail)
    with gateway_of(tiers, max_tables=1) as gateway:
        assert [write(gateway, name) for name in "aba"] == [200, 503, 200]


def test_reservations_lie_in_the_bucket_of_the_tokens() -> None:
    owners = b"tables-" + table_limit.SUFFIX, b"tokens"
    assert len({bucket_of(timeline_key(INTERNAL_TABLE, owner, 131_072)) for owner in owners}) == 1


def test_a_listing_asks_only_about_its_own_tables(tiers: BlockingTiers, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(tiers, "a", "b", "c", "aa", "ab", "ac", "long")
    assert stored(tiers, b"ab", b"b", b"none") == [{b"ab", b"b"}] * 3
    with gateway_of(tiers) as gateway:
        token, asked, begin = gateway.new_token(tables=("ab", "b", "none")), set(), gateway.store.transport.begin

        def noting(node: str, message: Any, *more: Any, **named: Any) -> Any:
            if isinstance(message, AskOwners | AskAges):
                asked.add(message.table)
            return begin(node, message, *more, **named)

        monkeypatch.setattr(gateway.store.transport, "begin", noting)
        tables = gateway.request("GET", "/v1/tables", token=token).json["tables"]
    assert [(one["name"], one["items"]) for one in tables] == [("ab", 100), ("b", 100)]
    assert asked == {b"ab", b"b"}
