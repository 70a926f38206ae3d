"""A deletion without an id is refused if its instant has an item with an id, directly and through a gateway."""

from __future__ import annotations

from itertools import count

import pytest
import timetier
from clusters.storage_cluster import POLICY
from servers.gateway import serve_gateway
from timetier import Batch, InvalidRequest, OnceKey, VersionConflict, WriteManyError
from timetier.cluster.api.client import bare_deletions
from timetier.cluster.model.keys import MAX_TIMESTAMP, item_key

pytestmark = pytest.mark.medium

MISSES = "has items with an id"
BARE = {
    "delete": lambda table, owner, at, **more: table.delete(owner, at, **more),
    "delete_many": lambda table, owner, at, **more: table.delete_many([(owner, 1), (owner, at)], **more)[0],
    "apply": lambda table, owner, at, **more: table.apply(owner, Batch().put(2, b"").delete(at), **more).version,
}
_numbers = count()


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with serve_gateway(tmp_path_factory.mktemp("bare"), tables={"t": POLICY}) as served:
        yield served


@pytest.fixture(scope="module", params=["direct", "http"])
def table(request, gateway):
    if request.param == "direct":
        yield gateway.tiers.store.table("t")
    else:
        with timetier.connect(gateway.url, token=gateway.new_token(name="app")) as store:
            yield store.table("t")


@pytest.fixture
def owner():
    return f"owner{next(_numbers)}"


def places(table, owner):
    return [(item.timestamp, item.id) for item in table.iterate(owner)][::-1]


@pytest.mark.parametrize("call", BARE)
@pytest.mark.parametrize("at", [5, MAX_TIMESTAMP])
def test_it_is_refused_and_changes_nothing(table, owner, call, at):
    table.put_many([(owner, 1, b"x"), (owner, at, b"x"), timetier.Put(owner, at, b"x", id="post")])
    for more in ({}, {"idempotency_key": owner}, {"if_version": 1}):
        with pytest.raises(InvalidRequest, match=f"{MISSES} at timestamp={at}"):
            BARE[call](table, owner, at, **more)
    assert (table.timeline(owner).version, places(table, owner)) == (1, [(1, b""), (at, b""), (at, b"post")])


def test_an_item_an_empty_id_and_an_instant_without_items_pass(table, owner):
    table.put_many([(owner, 5, b"x"), timetier.Put(owner, 5, b"x", id="post")])
    item = table.get(owner, 5)
    for place in (item, (5, b""), 4, 6):
        table.delete(owner, place)
        table.delete_many([(owner, place)])
        table.apply(owner, Batch().put(1, b"").delete(place))
    table.delete(owner, 5, id="")
    table.delete_many([(owner, 5, b"")])
    table.apply(owner, Batch().put(1, b"").delete(5, id=b""))
    assert places(table, owner) == [(1, b""), (5, b"post")]


@pytest.mark.parametrize(
    "batch",
    [Batch().delete(5).put(5, b"", id="post"), Batch().clear().delete(5), Batch().delete_range(after=4).delete(5)],
)
def test_a_batch_that_deals_with_the_instant_passes(table, owner, batch):
    table.put(owner, 5, b"x", id="post")
    assert table.apply(owner, batch).version == 2


@pytest.mark.parametrize("call", BARE)
def test_a_repeat_gets_its_answer_although_the_instant_has_got_an_item_with_an_id(table, owner, call):
    for more in ({"idempotency_key": owner}, {"idempotency_key": OnceKey(f"once {owner}")}):
        table.delete_timeline(owner)
        first = BARE[call](table, owner, 5, **more)
        table.put(owner, 5, b"x", id="post")
        assert BARE[call](table, owner, 5, **more) == first
    version = table.delete_timeline(owner)
    BARE[call](table, owner, 5, if_version=version)
    table.put(owner, 5, b"x", id="post")
    with pytest.raises(VersionConflict):
        BARE[call](table, owner, 5, if_version=version)


def test_one_of_many_timelines_fails_alone(table, owner):
    owners = [f"{owner}/{number}" for number in range(150)]
    table.append(owners[-1], b"x", timestamp=5)
    for key in (None, owner):
        table.put_many([(one, 5, b"x") for one in owners[:-1]])
        with pytest.raises(WriteManyError, match=f"{owners[-1]}.*{MISSES}") as failed:
            table.delete_many([(one, 5) for one in owners], idempotency_key=key)
        assert [(at, one.owner, one.timestamp) for at, one in failed.value.bad_items.items()] == [(149, owners[-1], 5)]
        assert [len(page.items) for page in table.timelines(owners)] == [0] * 149 + [1]


def test_keys_far_from_any_id_are_not_read_one_by_one(table, owner, monkeypatch):
    read, misses = [], bare_deletions._has_ids
    monkeypatch.setattr(bare_deletions, "_has_ids", lambda *what: (read.append(what[2]), misses(*what))[1])  # type: ignore[func-returns-value]
    dense = [(f"{owner}/{number}", at) for number in range(5) for at in range(number + 1)]
    table.put_many([(*key, b"x") for key in dense] + [(owner, at, b"x") for at in range(100)])
    table.put_many([timetier.Put(owner, at, b"x", id="post") for at in (7, 90)])
    with pytest.raises(WriteManyError):
        table.delete_many([*dense, *[(owner, at) for at in (0, 6, 8, 50, 90, 99)]])
    assert read == [item_key(90)]
    assert len(places(table, owner)) == 102 and not places(table, dense[-1][0])


@pytest.mark.parametrize("times", [range(10), [0, 5, 9], [5, 6, 7], [3, 4, 5]])
@pytest.mark.parametrize("is_cold", [False, True])
def test_one_of_many_keys_of_a_timeline_refuses_them_all(gateway, table, owner, times, is_cold):
    table.put_many([timetier.Put(owner, at, b"x", id="post" if at == 5 else "") for at in range(10)])
    assert not is_cold or gateway.tiers.sink(before=10).rows
    with pytest.raises(InvalidRequest, match=f"{MISSES} at timestamp=5"):
        table.delete_many([(owner, at) for at in times])
    assert len(places(table, owner)) == 10


def test_the_items_may_be_cold(gateway, table, owner):
    post = table.append(owner, b"x", timestamp=5)
    assert gateway.tiers.sink(before=10).rows
    with pytest.raises(InvalidRequest, match=MISSES):
        table.delete(owner, 5)
    table.delete(owner, post)
    table.delete(owner, 5)
    assert not places(table, owner)


def test_over_http_an_empty_id_is_not_a_missing_one_and_no_right_to_read_is_needed(gateway, owner):
    gateway.tiers.table().put(owner, 5, b"x", id="secret")
    path = f"/v1/tables/t/owners/{owner}/items/5"
    assert [gateway.request("DELETE", path + query).status for query in ("", "?id=")] == [400, 200]
    with timetier.connect(gateway.url, token=gateway.new_token(name="cleaner", verbs=["delete"])) as store:
        with pytest.raises(InvalidRequest, match=MISSES) as refused:
            store.table("t").delete(owner, 5)
        assert "secret" not in refused.value.message
        assert store.table("t").delete(owner, 6) == 3
