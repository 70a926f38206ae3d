"""On every route that writes items, mistaken times are refused."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import count
from typing import Any

import msgspec
import pytest
import timetier
from servers.gateway import Reply, ServedGateway, serve_gateway
from timetier.cluster.api.http.gateway.openapi import document
from timetier.cluster.api.http.gateway.rights import Rights
from timetier.cluster.api.http.gateway.routes import ROUTES
from timetier.cluster.model.config.tables import TableConfig
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP

pytestmark = pytest.mark.filterwarnings("error::UserWarning")  # the gateway's own process gives none

DAY_US = 86_400_000_000
NOW_US = time.time_ns() // 1_000
NOW_MS = NOW_US // 1_000
TABLES: dict[str, dict[str, str]] = {
    "t": {},
    "expiring": {"retention": "90d"},
    "bounded": {"max_ahead": "2d", "max_behind": "4d"},
}
BOUNDS = ("since", "after", "before")
APPENDS = ["appendItem", "appendMany", "applyBatch append"]
WRITES = [*APPENDS, "putItem", "putItem if absent", "putItem if unchanged", "putMany", "applyBatch put"]
_numbers = count()


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    tables = {name: TableConfig.model_validate(fields).policy() for name, fields in TABLES.items()}
    with serve_gateway(tmp_path_factory.mktemp("times"), tables=tables) as served:
        yield served


class Writer:
    """Writes single items of a new owner, in one of the ways of `WRITES`."""

    def __init__(self, gateway: ServedGateway, way: str, table: str, token: str | None = None) -> None:
        self.gateway, self.way, self.table, self.token = gateway, way, table, token
        self.owner = f"owner{next(_numbers)}"

    def write(self, at: int | str | None, query: str = "") -> Reply:
        item = {"value": "v"} if at is None else {"value": "v", "timestamp": str(at)}
        own, many = f"owners/{self.owner}", {"items": [{"owner": self.owner, **item}]}
        ways: dict[str, tuple[str, str, Any]] = {
            "appendItem": ("POST", f"{own}/items?" + ("" if at is None else f"timestamp={at}"), b"v"),
            "appendMany": ("POST", "append?", many),
            "applyBatch append": ("POST", f"{own}/batch?", {"operations": [{"op": "append", **item}]}),
            "putItem": ("PUT", f"{own}/items/{at}?", b"v"),
            "putItem if absent": ("PUT", f"{own}/items/{at}?", b"v"),
            "putItem if unchanged": ("PUT", f"{own}/items/{at}?unchanged_since={self.version()}", b"v"),
            "putMany": ("POST", "put?", many),
            "applyBatch put": ("POST", f"{own}/batch?", {"operations": [{"op": "put", **item}]}),
        }
        method, rest, body = ways[self.way]
        path, headers = (
            f"/v1/tables/{self.table}/{rest}&{query}",
            {"If-None-Match": "*"} if "absent" in self.way else {},
        )
        return self.gateway.request(method, path, body, token=self.token, headers=headers)

    def version(self) -> int:
        return self.gateway.tiers.table(self.table).timeline(self.owner).version


def warnings_in(reply: Reply, status: int = 200) -> list[str]:
    assert reply.status == status, reply.body
    return [warning["code"] for warning in reply.json.get("warnings", [])]


def test_every_route_that_writes_is_tested_here_and_documents_the_checks() -> None:
    routes = [route for route in ROUTES if route.writes and route.verb in ("write", "append")]
    found = document(ROUTES)
    assert {route.name for route in routes} == {way.split()[0] for way in WRITES}
    for route in routes:
        operation = found["paths"][f"/v1{route.path}"][route.method.lower()]
        assert "any_unit" in [parameter["name"] for parameter in operation["parameters"]]
        assert "warnings" in found["components"]["schemas"][route.result.__name__]["properties"]


@pytest.mark.parametrize("way", WRITES)
def test_another_unit_is_refused_unless_it_is_meant(gateway: ServedGateway, way: str) -> None:
    writer = Writer(gateway, way, "t")
    for at, words in ((NOW_MS, "in milliseconds"), (NOW_US * 1_000, "in nanoseconds"), ("2024-01-01T09:30", "zone")):
        reply = writer.write(at)
        assert reply.error == (400, "invalid_request") and words in reply.json["message"]
    assert writer.version() == 0
    assert warnings_in(writer.write(NOW_MS, "any_unit=true")) == warnings_in(writer.write("1970-01-21")) == []
    assert writer.version() == 2


def test_reads_and_deletions_refuse_another_unit_but_not_an_item(gateway: ServedGateway) -> None:
    own, key = "/v1/tables/t/owners/stored", {"owner": "stored", "timestamp": str(NOW_MS)}
    gateway.tiers.table("t").put_many([("stored", (NOW_MS + number, b""), b"") for number in range(3)])
    refused: list[tuple[str, str, Any]] = [
        *[("GET", f"{own}/{read}?{name}={NOW_MS}", None) for read in ("items", "count") for name in BOUNDS],
        *[("DELETE", f"{own}/items?{name}={NOW_MS}{dry}", None) for name in BOUNDS for dry in ("", "&dry_run=true")],
        ("DELETE", f"{own}/items?after=1970-01-01", None),
        ("GET", f"/v1/tables/t/feed?owner=stored&since={NOW_MS}", None),
        ("POST", "/v1/tables/t/timelines", {"owners": [{"owner": "stored", "before": str(NOW_MS)}]}),
        ("DELETE", f"{own}/items/{NOW_MS}", None),
        ("DELETE", f"{own}/items/{NOW_MS}?unchanged_since=1", None),
        ("POST", f"{own}/items/{NOW_MS}/pop", None),
        ("POST", "/v1/tables/t/delete", {"keys": [key]}),
        ("POST", f"{own}/batch", {"operations": [{"op": "delete_range", "since": str(NOW_MS)}]}),
    ]
    for method, path, body in refused:
        assert gateway.request(method, path, *filter(None, [body])).error == (400, "invalid_request"), path
    assert gateway.request("GET", f"{own}/count?since={NOW_MS + 1}&since_id=").json == {"count": 2}
    assert gateway.request("GET", f"{own}/items/{NOW_MS}").status == 200
    assert gateway.request("POST", "/v1/tables/t/delete", {"keys": [key | {"id": ""}]}).status == 200
    assert gateway.request("DELETE", f"{own}/items/{NOW_MS + 1}?id=").status == 200
    assert gateway.request("DELETE", f"{own}/items?since=1970-01-01").json == {"version": 4}
    assert gateway.tiers.table("t").count("stored") == 0


def test_one_such_item_among_others_fails_its_timeline_and_is_named(gateway: ServedGateway) -> None:
    places = [("fleet", NOW_US), ("odd", NOW_US), ("odd", NOW_MS), ("early", NOW_US + DAY_US)]
    items = [{"owner": owner, "timestamp": str(at), "id": "x", "value": ""} for owner, at in places]
    reply = gateway.request("POST", "/v1/tables/t/put", {"items": items}, token=gateway.new_token(max_ahead_s=3_600.0))
    assert reply.error == (500, "write_many") and reply.json["results"][0] == {"version": 1}
    errors = [result["error"] for result in reply.json["results"][1:]]
    odd, early = ({"owner": places[at][0], "timestamp": str(places[at][1]), "id": "x", "index": at} for at in (2, 3))
    assert [(one["code"], one["item"]) for one in errors] == [*[("invalid_request", odd)] * 2, ("forbidden", early)]
    assert "any_unit=true" in errors[0]["message"] and "as bytes" not in reply.body.decode()
    assert [item.owner for item in gateway.tiers.table("t").feed(dict(places)).items] == ["fleet"]


def test_an_invalid_time_is_named_by_its_place(gateway: ServedGateway) -> None:
    items = [{"owner": "invalid", "timestamp": at, "value": ""} for at in ("1", "soon")]
    message = gateway.request("POST", "/v1/tables/t/put", {"items": items}).json["message"]
    assert message.startswith("item 1: timestamp='soon' is not a time")


@pytest.mark.parametrize("clock_s", [0.0, 5e9])
def test_a_wrong_clock_of_the_gateway_loses_no_item(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch, clock_s: float
) -> None:
    monkeypatch.setattr(gateway.store.view, "wall_s", lambda: clock_s)
    writer = Writer(gateway, "putItem", "expiring")
    assert (writer.write(NOW_MS).status, writer.write(NOW_US).status) == (400, 200)
    writer = Writer(gateway, "appendItem", "bounded", gateway.new_token(max_ahead_s=60.0, max_behind_s=60.0))
    assert "the gateway's clock shows" in writer.write(NOW_US).json["message"]
    assert writer.write(None).status == 200


@pytest.mark.parametrize("way", APPENDS)
def test_an_append_passes_over_an_item_in_the_future(gateway: ServedGateway, way: str) -> None:
    writer = Writer(gateway, way, "t")
    assert warnings_in(writer.write(NOW_US + 30 * DAY_US)) == warnings_in(writer.write(None)) == []
    assert gateway.tiers.table("t").count(writer.owner, before=NOW_US + DAY_US) == 1


@pytest.mark.parametrize("way", WRITES)
@pytest.mark.medium
def test_tokens_and_tables_bound_the_times(gateway: ServedGateway, way: str) -> None:
    by_token = Writer(gateway, way, "t", gateway.new_token(max_ahead_s=2 * 86_400.0, max_behind_s=4 * 86_400.0))
    by_table = Writer(gateway, way, "bounded")
    for at in (MAX_TIMESTAMP, NOW_US + 3 * DAY_US, "2999-01-01", NOW_US - 5 * DAY_US, MIN_TIMESTAMP):
        assert by_token.write(at, "any_unit=true").error == (403, "forbidden")
        reply = by_table.write(at, "any_unit=true")
        assert reply.error == ((500, "write_many") if "Many" in way else (400, "invalid_request"))
        assert "a timestamp is too far" in reply.json["message"]
    for writer in (by_token, by_table):
        assert [writer.write(NOW_US + days * DAY_US).status for days in (-3, 1)] == [200, 200]
        assert writer.version() == 2


def test_a_token_shows_its_bounds_and_deletes_beyond_them(gateway: ServedGateway) -> None:
    token = gateway.new_token(max_ahead_s=60.0)
    facts = gateway.request("GET", "/v1/token", token=token).json
    assert (facts["max_ahead_s"], facts["max_behind_s"]) == (60, None)
    assert gateway.request("DELETE", f"/v1/tables/t/owners/ann/items/{MAX_TIMESTAMP}", token=token).status == 200


def test_a_token_without_bounds_is_stored_as_earlier_releases_read_it() -> None:
    assert b"max_" not in msgspec.json.encode(Rights(name="web", tables=("t",), verbs=("write",)))


def test_the_light_client_raises_the_refusals_of_tokens_and_tables(gateway: ServedGateway) -> None:
    with timetier.connect(gateway.url, token=gateway.new_token(max_ahead_s=60.0)) as store:
        table = store.table("bounded")
        assert table.policy == gateway.tiers.table("bounded").policy
        with pytest.raises(timetier.Forbidden, match="more than 1 minute in the future"):
            table.append("room", b"", timestamp=MAX_TIMESTAMP)
        with pytest.raises(timetier.InvalidRequest, match="max_behind"):
            table.put("room", 1, b"")
