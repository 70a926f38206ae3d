"""The header `Idempotency-Key`, through two gateways on one cluster, and `idempotency_key=` of the light client."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest
import timetier
from servers.gateway import ServedGateway, gateway_of, serve_gateway
from support.seeds import new_name
from timetier.cluster.api.http.gateway.routes import ROUTES
from timetier.cluster.api.http.gateway.tokens import revoke_token

pytestmark = pytest.mark.long

KEY = {"Idempotency-Key": "k"}


@pytest.fixture(scope="module")
def a(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("once")) as served:
        yield served


def test_each_writing_route_is_applied_once_through_two_gateways(a: ServedGateway) -> None:
    alice, item = "/v1/tables/t/owners/alice", {"owner": "alice", "timestamp": "2"}
    requests: dict[tuple[str, str], Any] = {
        ("PUT", f"{alice}/items/1"): b"x",
        ("POST", f"{alice}/items?keep_last=5"): b"x",
        ("POST", "/v1/tables/t/put"): {"items": [item | {"value": "x"}]},
        ("POST", "/v1/tables/t/append"): {"items": [{"owner": "alice", "value": "x"}]},
        ("POST", "/v1/tables/t/delete"): {"keys": [item]},
        ("POST", f"{alice}/batch"): {"operations": [{"op": "delete", "timestamp": "2"}, {"op": "append", "value": ""}]},
        ("DELETE", f"{alice}/items/1"): None,
        ("DELETE", f"{alice}/items?keep_last=1"): None,
        ("DELETE", alice): None,
    }
    assert len(requests) == sum(route.writes for route in ROUTES)
    with gateway_of(a.tiers) as b:
        for version, ((method, path), body) in enumerate(requests.items()):
            headers = {"Idempotency-Key": new_name()} | ({"If-Match": f'"{version}"'} if version % 2 == 0 else {})
            first, again = (one.request(method, path, body, token=a.token, headers=headers) for one in (a, b))
            assert (first.status, again.status, again.json) == (200, 200, first.json)
            assert b.request("GET", f"{alice}/items").json["version"] == version + 1
        assert b.request(method, path, headers=headers).status == 412, "the key of another token"
        assert b.request(method, path, headers={"Idempotency-Key": "a b"}).status == 400


def test_a_key_that_returns_with_other_content_gets_422(a: ServedGateway) -> None:
    path, item = "/v1/tables/t/owners/reused/items", {"owner": "reused", "value": "other"}
    first = a.request("POST", path, b"x", headers=KEY | {"If-Match": '"0"'})
    assert a.request("POST", path, b"x", headers=KEY | {"If-Match": '"1"'}).json == first.json
    for method, its_path, body in (
        ("POST", path, b"other"),
        ("POST", "/v1/tables/t/append", {"items": [item]}),
        ("POST", f"{path}/1/pop", None),
        ("DELETE", "/v1/tables/t/owners/reused", None),
    ):
        reply = a.request(method, its_path, body, headers=KEY)
        assert (reply.error, reply.json["version"]) == ((422, "key_reused"), 1)
    assert a.request("GET", path).json["version"] == 1


def test_a_key_outlasts_the_renewal_of_its_token(a: ServedGateway) -> None:
    path = "/v1/tables/t/owners/renewed/items"
    first = a.request("POST", path, b"x", token=a.new_token(name="app"), headers=KEY)
    a.run(revoke_token(a.store, "app"))
    again = a.request("POST", path, b"x", token=a.new_token(name="app"), headers=KEY)
    assert (again.status, again.json) == (200, first.json)


def test_neither_the_marks_of_a_key_nor_a_time_in_it_matter(a: ServedGateway) -> None:
    for version, time_ms in enumerate(("00000000-0001", "ffffffff-ffff"), 1):
        key = f"{time_ms}-7000-8000-000000000000"
        for header in (f"{key};retry", f"{key};first", key, f'"{key}"'):
            reply = a.request("POST", "/v1/tables/t/owners/marks/items", b"x", headers={"Idempotency-Key": header})
            assert reply.json["version"] == version


@pytest.mark.parametrize("key", ["", "a b", "k;second", ";retry", "é", "k" * 256])
def test_a_bad_key_is_refused(a: ServedGateway, key: str) -> None:
    reply = a.request("DELETE", "/v1/tables/t/owners/bad", headers={"Idempotency-Key": key})
    assert reply.status == 400 and "Idempotency-Key" in reply.json["message"]


def test_a_retry_gets_its_answer_when_its_token_no_longer_allows_its_time(
    a: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, now_s = a.new_token(max_behind_s=3_600), int(time.time())
    item, at = f"/v1/tables/t/owners/late/items/{now_s}000000", f"{now_s}000000"
    requests: list[tuple[str, str, Any, dict[str, str]]] = [
        ("PUT", item, b"x", {"If-None-Match": "*"}),
        ("PUT", item, b"x", {}),
        ("POST", "/v1/tables/t/put", {"items": [{"owner": "late", "timestamp": at, "value": "y"}]}, {}),
    ]

    def replies(key: str) -> list[Any]:
        keys = [{"Idempotency-Key": f"{key}{number}"} for number in range(len(requests))]
        return [a.request(*one[:3], token=token, headers=one[3] | its) for one, its in zip(requests, keys, strict=True)]

    firsts = [reply.json for reply in replies("k")]
    monkeypatch.setattr(a.store.view, "wall_s", lambda: now_s + 7_200)
    assert [reply.json for reply in replies("k")] == firsts
    assert [reply.error for reply in replies("new")] == [(403, "forbidden")] * 3
    assert a.tiers.table().timeline("late").version == 3


@pytest.mark.parametrize("key", ["plain", "any text; é" * 40])
def test_a_job_that_is_run_again_by_the_light_client_writes_once(a: ServedGateway, key: str) -> None:
    owner = key[:5]

    def job() -> list[Any]:
        keys = (dict[str, Any](idempotency_key=f"{key}{step}") for step in range(99))
        with timetier.connect(a.url, token=a.token) as store:
            table = store.table("t", values="text")
            answers: list[Any] = [
                table.pop(owner, 2, **next(keys)),
                table.put(owner, 1, "a", if_absent=True, **next(keys)),
            ]
            with pytest.raises(timetier.ItemExists):
                table.put(owner, 1, "b", if_absent=True, **next(keys))
            return [
                *answers,
                table.pop(owner, 1, **next(keys)),
                table.append(owner, "c", **next(keys)),
                table.append_many([(owner, "d")], **next(keys)),
                table.apply(owner, timetier.Batch[str]().clear().append("e"), **next(keys)),
                table.write([(owner, 3, "f")], **next(keys)),
                table.delete(owner, 3, **next(keys)),
                table.delete_many([(owner, 4)], **next(keys)),
                table.delete_range(owner, keep_last=1, **next(keys)),
                table.delete_timeline(owner, **next(keys)),
                table.put_many([(owner, 2, "g")], **next(keys)),
                table.timeline(owner),
            ]

    answers = job()
    assert (answers[0], answers[2].value, answers[-1].version) == (None, "a", 13)
    assert job() == answers


def test_without_a_key_the_light_client_takes_no_version_for_nothing(a: ServedGateway) -> None:
    with timetier.connect(a.url, token=a.token) as store:
        table = store.table("t")
        assert table.delete_range("short", keep_last=2) == 0
        table.put_many([("short", 1, b"a"), ("short", 2, b"b")])
        assert table.pop("short", 3) is None and table.delete_range("short", keep_last=2, if_version=1) == 1
        with pytest.raises(timetier.VersionConflict):
            table.delete_range("short", keep_last=2, if_version=0)
        assert a.request("DELETE", "/v1/tables/t/owners/short/items?keep_last=1&dry_run=true").status == 412
        assert table.count("short") == 2
    with timetier.connect(a.url, token=a.new_token(verbs=("delete",))) as store:
        assert store.table("t").delete_range("short", keep_last=1) == 2
