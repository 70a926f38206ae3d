"""On every route that writes items, a timestamp that would lose the item is refused. Other odd ones get warnings."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import count
from typing import Any

import msgspec
import pytest
import timetier
from servers.gateway import Reply, ServedGateway, serve_gateway
from support.waiting import until
from timetier.cluster.config.tables import TableConfig
from timetier.cluster.http.gateway.openapi import document
from timetier.cluster.http.gateway.rights import Rights
from timetier.cluster.http.gateway.routes import ROUTES
from timetier.cluster.keys import MAX_TIMESTAMP, MIN_TIMESTAMP

pytestmark = pytest.mark.filterwarnings("error::UserWarning")  # the gateway's own process gives none

DAY_US = 86_400_000_000
NOW_US = time.time_ns() // 1_000
NOW_MS = NOW_US // 1_000
TABLES: dict[str, dict[str, str]] = {
    "t": {},
    "expiring": {"retention": "90d"},
    "sunk": {"retention": "90d"},
    "bounded": {"max_ahead": "2d", "max_behind": "4d"},
}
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
def test_another_unit_that_would_expire_is_refused_unless_it_is_meant(gateway: ServedGateway, way: str) -> None:
    writer = Writer(gateway, way, "expiring")
    for at, remedy in ((NOW_MS, "* 1_000."), (NOW_MS // 1_000, "* 1_000_000.")):
        reply = writer.write(at)
        assert reply.error == (400, "invalid_request")
        assert remedy in reply.json["message"] and "any_unit=true" in reply.json["message"]
    assert writer.version() == 0
    assert warnings_in(writer.write(NOW_MS, "any_unit=true")) == ["expired"]
    assert writer.version() == 1


def test_one_such_item_among_others_refuses_the_whole_request(gateway: ServedGateway) -> None:
    items = [{"owner": f"of{at}", "timestamp": str(at), "value": ""} for at in (1, NOW_US * 1_000, NOW_MS, NOW_US)]
    assert gateway.request("POST", "/v1/tables/expiring/put", {"items": items}).status == 400
    assert gateway.tiers.table("expiring").feed([item["owner"] for item in items]).items == []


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


def test_the_refusal_outlasts_a_retention_that_has_expired_such_times(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, table = Writer(gateway, "putItem", "sunk"), gateway.tiers.table("sunk")
    table.put_many([(writer.owner, 1, b""), (writer.owner, NOW_US, b"")])
    gateway.tiers.sink("sunk", now_us=NOW_US)
    assert table.count(writer.owner) == 1
    monkeypatch.setitem(gateway.store.view.routing.topology.tables, "sunk", TableConfig().policy())
    assert gateway.store.table("sunk").policy.retention == 0
    until(lambda: writer.write(NOW_MS).status == 400, "the replicas know the horizon")


@pytest.mark.parametrize("way", WRITES)
@pytest.mark.medium
def test_other_doubts_are_warnings_in_every_response(gateway: ServedGateway, way: str) -> None:
    writer = Writer(gateway, way, "t")
    assert warnings_in(writer.write(NOW_MS)) == warnings_in(writer.write(NOW_MS + 1)) == ["other_unit"]
    assert warnings_in(writer.write(NOW_MS + 2, "any_unit=true")) == warnings_in(writer.write("1970-01-21")) == []
    writer = Writer(gateway, way, "expiring")
    assert "warnings" not in writer.write(NOW_US).json
    assert warnings_in(writer.write(NOW_US - 91 * DAY_US)) == warnings_in(writer.write("1970-01-21")) == ["expired"]
    assert warnings_in(writer.write(NOW_US * 1_000)) == ["other_unit"]


@pytest.mark.parametrize("way", APPENDS)
def test_an_append_that_lands_in_the_future_has_a_warning(gateway: ServedGateway, way: str) -> None:
    writer = Writer(gateway, way, "t")
    assert warnings_in(writer.write(None)) == warnings_in(writer.write(NOW_US + 3 * DAY_US)) == []
    assert warnings_in(writer.write(None)) == warnings_in(writer.write(None)) == ["future_append"]


def test_a_request_that_is_written_in_part_has_its_warnings(gateway: ServedGateway) -> None:
    items = [{"owner": "ann", "value": ""}, {"owner": "bob", "value": "", "timestamp": str(NOW_MS)}]
    reply = gateway.request("POST", "/v1/tables/bounded/append", {"items": items})
    assert warnings_in(reply, 500) == ["other_unit"]
    assert [list(result) for result in reply.json["results"]] == [["appended"], ["error"]]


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


@pytest.mark.parametrize("call", ["put", "if_absent", "append", "apply"])
def test_the_light_client_writes_as_through_ray_and_passes_warnings_on_once(gateway: ServedGateway, call: str) -> None:
    with timetier.connect(gateway.url, token=gateway.token) as store, pytest.warns(UserWarning) as caught:
        table = store.table("expiring")
        for at in (NOW_MS, NOW_MS + 1):
            if call == "append":
                table.append(call, b"", timestamp=at)
            elif call == "apply":
                table.apply(call, timetier.Batch().delete(1).put(at, b""))
            else:
                table.put(call, at, b"", if_absent=call == "if_absent")
        assert table.delete(call, NOW_MS) == 3
    of_unit, of_expiry = [str(warning.message) for warning in caught if warning.category is UserWarning]
    assert "If it is in milliseconds" in of_unit and "expires at once" in of_expiry


def test_the_light_client_raises_the_refusals_of_tokens_and_tables(gateway: ServedGateway) -> None:
    with timetier.connect(gateway.url, token=gateway.new_token(max_ahead_s=60.0)) as store:
        table = store.table("bounded")
        assert table.policy == gateway.tiers.table("bounded").policy
        with pytest.raises(timetier.Forbidden, match="more than 1 minute in the future"):
            table.append("room", b"", timestamp=MAX_TIMESTAMP)
        with pytest.raises(timetier.InvalidRequest, match="max_behind"):
            table.put("room", 1, b"")
