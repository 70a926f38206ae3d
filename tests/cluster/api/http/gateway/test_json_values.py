"""Values that are sent and read as JSON. `test_watch_events.py` has those of streams."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from servers.gateway import Reply, ServedGateway, serve_gateway

T = "/v1/tables/t"
MIB = 1 << 20
DEEPEST = b"[" * 32 + rb'"[[\\", "\"[{", ""' + b"]" * 32
VALUES: list[object] = [
    None,
    False,
    0,
    "",
    "é\n",
    10**30,
    {"value": "x", "items": [{}]},
    json.loads(DEEPEST),
    [{}] * 30_000,
]


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("cluster")) as served:
        yield served


def append(gateway: ServedGateway, owner: bytes, *values: bytes) -> Reply:
    items = b",".join([b'{"owner":"%b","value_json":%b}' % (owner, value) for value in values])
    return gateway.request("POST", f"{T}/append", b'{"items":[%b]}' % items)


@pytest.mark.parametrize("way", ["put", "append", "batch-put", "batch-append"])
@pytest.mark.medium
def test_every_write_takes_them_and_every_read_gives_them(gateway: ServedGateway, way: str) -> None:
    items = [{"timestamp": str(at), "value_json": value} for at, value in enumerate(reversed(VALUES))]
    owner, path = {"owner": way}, f"{T}/owners/{way}"
    if way.startswith("batch"):
        operations = [{"op": way.removeprefix("batch-"), **one} for one in items]
        assert gateway.request("POST", f"{path}/batch", {"operations": operations}).status == 200
    else:
        assert gateway.request("POST", f"{T}/{way}", {"items": [{**owner, **one} for one in items]}).status == 200
    plain = gateway.request("GET", f"{path}/items").json["items"]
    assert [one["value"] for one in plain] == list(map(json.dumps, VALUES))
    keys = [owner | {name: one[name] for name in ("timestamp", "id", "id_base64") if name in one} for one in plain]
    for found in (
        gateway.request("GET", f"{path}/items?values=json").json,
        gateway.request("GET", f"{T}/feed?owner={way}&values=json").json,
        gateway.request("POST", f"{T}/feed?values=json", {"owners": [owner]}).json,
        gateway.request("POST", f"{T}/get?values=json", {"keys": keys}).json,
        gateway.request("POST", f"{T}/timelines?values=json", {"owners": [owner]}).json["pages"][0],
    ):
        assert [one["value_json"] for one in found["items"] if "value" not in one] == VALUES


def test_pop_keeps_the_digits(gateway: ServedGateway) -> None:
    path = f"{T}/owners/pop/items/1"
    gateway.request("PUT", path, b"[1.10,\r\n2]")
    assert b'"value_json":[1.10,2]' in gateway.request("POST", f"{path}/pop?values=json").body
    assert gateway.request("POST", f"{path}/pop?values=json").json == {"item": None}


def test_other_values_come_as_ever(gateway: ServedGateway) -> None:
    broken = [b"", b"hi", b"NaN", b"1\n2", b'1,"owner":"b"', b'"\xff"', b'"\x00"', rb'"\ud800"']
    for value in (*broken, b"[%b]" % DEEPEST, b"[" * 100_000 + b"]" * 100_000, b'"%b"' % (b"x" * MIB)):
        gateway.request("PUT", f"{T}/owners/other/items/1", value)
        path = f"{T}/owners/other/items"
        assert gateway.request("GET", f"{path}?values=json").json == gateway.request("GET", path).json


def test_what_could_not_be_read_as_json_is_refused(gateway: ServedGateway) -> None:
    for value in (b"hi", b'"\xff"', b'1,"value":"1"', b"[%b]" % DEEPEST, b"[" * 100_000 + b"]" * 100_000):
        assert append(gateway, b"bad", b"1", value).error == (400, "invalid_request")
    assert append(gateway, b"bad", b'"%b"' % (b"x" * MIB)).json["limit"] == MIB
    assert append(gateway, b"bad", *[b"1"] * 10_001).json["limit"] == 10_000
    assert gateway.tiers.table().count("bad") == 0


@pytest.mark.medium
def test_a_long_body_is_stored_whole_or_refused(gateway: ServedGateway) -> None:
    value = b'{"value":"%b"}' % (b"x" * 1_000_000)
    assert append(gateway, b"long", *[value] * 34).json["limit"] == 32 * MIB
    assert append(gateway, b"long", *[value] * 5).status == 200
    assert [item.value == value for item in gateway.tiers.table().iterate("long")] == [True] * 5
