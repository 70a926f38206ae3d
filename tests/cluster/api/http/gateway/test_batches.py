"""`apply`, `put(if_absent=True)` and `pop`: directly, by the light client, and as plain HTTP."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import islice
from threading import Event
from typing import Any

import pytest
import timetier
from servers.gateway import ServedGateway, serve_gateway
from support.seeds import new_name
from timetier import Batch, InvalidRequest, ItemExists, Table, TooLarge, VersionConflict

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("batches")) as served:
        yield served


@pytest.fixture(scope="module", params=["direct", "http"])
def table(gateway: ServedGateway, request: pytest.FixtureRequest) -> Iterator[Table]:
    direct = gateway.tiers.table()
    with closing(timetier.connect(gateway.url, token=gateway.token)) as store:
        yield direct if request.param == "direct" else store.table(direct.name)


@pytest.fixture
def owner() -> str:
    return new_name()


def values(table: Table, owner: str) -> list[bytes]:
    return [item.value for item in table.iterate(owner, oldest_first=True)]


def test_a_batch_is_one_version_and_applied_in_its_order(table: Table, owner: str) -> None:
    table.put_many([(owner, at, b"old %d" % at) for at in range(1, 6)])
    assert len(values(table, owner)) == len(table.timeline(owner).items) == 5  # now a cache has the page
    batch = Batch().put(2, b"gone").append(b"gone", timestamp=3).delete_range(after=1, before=5).put(4, b"a", id="~z")
    batch.append(b"b", timestamp=4).delete(5).append(b"c").delete(1).put(1, b"again")
    with pytest.raises(VersionConflict):
        table.apply(owner, batch, if_version=0)
    with table.watch(owner, timeout_s=30) as watch:
        version, appended = table.apply(owner, batch, if_version=1)
        changes = list(islice(watch, 7))
    page = table.timeline(owner)
    assert [item.value for item in page.items] == [b"c", b"b", b"a", b"again"]
    assert version == page.version == 2
    assert [table.get(owner, one.timestamp, id=one.id) for one in appended] == [None, page.items[1], page.items[0]]
    assert [one.kind for one in changes] == ["clear_range", "put", "put", "delete", "put", "put", "delete"]
    assert [(one.version, one.is_last) for one in changes] == [(2, False)] * 6 + [(2, True)]


def test_appends_follow_the_puts_of_their_batch_and_begin_anew_after_clear(table: Table, owner: str) -> None:
    soon = time.time_ns() // 1_000 + 240_000_000  # not so far that appends pass over it
    batch = Batch().put(soon, b"a", id="~z").append(b"b").clear().append(b"c")
    (_, (late, now)) = table.apply(owner, batch)
    assert late.timestamp == soon + 1 and now.timestamp < soon
    assert table.apply(owner, Batch().append(b"d").put(soon, b"e")).appended[0].timestamp < soon
    assert table.append(owner, b"f").timestamp == soon + 1
    assert values(table, owner) == [b"c", b"d", b"e", b"f"]


def test_batches_of_one_kind_and_of_nothing(table: Table, owner: str) -> None:
    assert table.apply(owner, Batch().put(1, b"a").put(1, b"b").put(2, b"c")) == (1, [])
    assert table.apply(owner, Batch()) == table.apply(owner, Batch().delete_range(after=2**63 - 1)) == (1, [])
    with pytest.raises(VersionConflict):
        table.apply(owner, Batch(), if_version=0)
    assert values(table, owner) == [b"b", b"c"]
    table.apply(owner, Batch().delete_range(after=-(2**63)).append(b"d"))
    assert values(table, owner) == [b"d"]


@pytest.mark.parametrize(
    ("add", "error", "text"),
    [
        (lambda batch: batch.put(None, b""), InvalidRequest, "operation 1: timestamp"),
        (lambda batch: batch.append(7), InvalidRequest, "operation 1: value"),
        (lambda batch: batch.delete_range(), InvalidRequest, "pass since, after or before"),
        (lambda batch: batch.delete_range(after=2, before=2), InvalidRequest, "nothing between"),
        (lambda batch: [batch.delete_range(before=9) for _ in range(33)], TooLarge, "32 spans"),
        (lambda batch: [batch.delete(at) for at in range(10_000)], TooLarge, "10000 operations"),
        (lambda batch: [batch.append(value) for value in [bytes(1 << 20)] * 257], TooLarge, "bytes"),
    ],
)
def test_a_bad_batch_writes_nothing(
    table: Table, owner: str, add: Callable[[Batch], Any], error: type[Exception], text: str
) -> None:
    add(batch := Batch().put(1, b"a"))
    with pytest.raises(error, match=text):
        table.apply(owner, batch)
    assert table.timeline(owner).version == 0


def test_one_client_wins_each_item_while_others_keep_the_timeline_busy(table: Table, owner: str) -> None:
    stop = Event()

    def disturb() -> None:
        while not stop.is_set():
            table.append(owner, b"noise")

    def claim(client: int) -> list[int]:
        won = []
        for at in range(5):
            with suppress(ItemExists):
                table.put(owner, at, b"%d" % client, id=b"\xff/", if_absent=True)
                won.append(at)
        return won

    with ThreadPoolExecutor(8) as pool:
        noise = [pool.submit(disturb) for _ in range(4)]
        try:
            winners = sorted((at, b"%d" % i) for i, won in enumerate(pool.map(claim, range(4))) for at in won)
            items = table.get_many([(owner, at, b"\xff/") for at in range(5)])
            popped = list(pool.map(lambda n: table.pop(owner, n // 4, id=b"\xff/"), range(20)))
        finally:
            stop.set()
        assert [one.result() for one in noise] == [None] * 4
    assert winners == [(item.timestamp, item.value) for item in items if item] and len(winners) == 5
    assert [item for item in popped if item] == items
    assert set(values(table, owner)) == {b"noise"}


def test_conditions_on_an_item_over_http(gateway: ServedGateway, owner: str) -> None:
    table, absent, key = gateway.tiers.table(), {"If-None-Match": "*"}, {"Idempotency-Key": "k"}
    item = f"/v1/tables/{table.name}/owners/{owner}/items/1"
    writer = gateway.new_token(verbs=("write",))
    assert gateway.request("PUT", item, b"a", headers=absent, token=writer).status == 403
    assert gateway.request("PUT", item, b"a", headers=absent | {"If-Match": "0"}).status == 400
    assert gateway.request("POST", item + "/pop", headers={"If-Match": "0"}).status == 400
    assert gateway.request("DELETE", item, headers=absent).status == 400
    assert gateway.request("PUT", item, b"a", headers=absent).json == {"version": 1}
    reply = gateway.request("PUT", item, b"b", headers=absent)
    assert (reply.status, reply.json["code"], reply.json["version"]) == (412, "item_exists", 1)

    table.put(owner, 2, b"other")
    for _ in range(2):
        assert gateway.request("PUT", item + "?unchanged_since=1", b"c", headers=key).json == {"version": 3}
    assert gateway.request("DELETE", item + "?unchanged_since=2").status == 412
    assert gateway.request("POST", item + "/pop").json["item"]["value"] == "c"
    assert gateway.request("POST", item + "/pop").json == {"item": None}
    assert table.timeline(owner).version == 4


def test_a_batch_over_http_is_applied_once_and_refuses_a_span_in_another_unit(
    gateway: ServedGateway, owner: str
) -> None:
    table = gateway.tiers.table()
    path, append = f"/v1/tables/{table.name}/owners/{owner}/batch", {"op": "append", "value": "a"}
    body = {"operations": [append, {"op": "clear"}, {"op": "put", "timestamp": "1", "value": "b"}, append]}
    first, again = [gateway.request("POST", path, body, headers={"Idempotency-Key": "k"}) for _ in range(2)]
    assert first.json == again.json and len(first.json["appended"]) == 2 and first.headers["ETag"] == '"1"'
    for operations in ([], [{"op": "delete_range", "after": "1700000000000"}], [{"op": "clear", "before": "1"}]):
        assert gateway.request("POST", path, {"operations": operations}).status == 400
    assert values(table, owner) == [b"b", b"a"]
