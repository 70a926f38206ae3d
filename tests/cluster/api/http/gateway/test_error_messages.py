"""Errors name headers and parameters for HTTP clients, and Python arguments for the light client."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import timetier
from servers.gateway import ServedGateway, serve_gateway

ITEMS = "owners/a/items"
SEVEN = {"If-Match": '"7"'}
PYTHON = re.compile(r"if_version|if_absent|delete_timeline|datetime|mapping|\b(or None|str|int)\b")


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("cluster")) as served:
        yield served


@pytest.mark.parametrize(
    ("line", "headers", "body", "wanted"),
    [
        (f"PUT {ITEMS}/1", SEVEN, b"", 'has version 0, not If-Match: "7"'),
        (f"PUT {ITEMS}/1", SEVEN | {"If-None-Match": "*"}, b"", "If-None-Match with If-Match"),
        (f"PUT {ITEMS}/1", {"If-Match": "9" * 19}, b"", "If-Match"),
        (f"PUT {ITEMS}/1?unchanged_since={'9' * 19}", {}, b"", "unchanged_since"),
        ("POST append", SEVEN, {"items": [{"owner": one, "value": ""} for one in "ab"]}, "If-Match"),
        ("POST append", SEVEN, {"items": [{"owner": "a", "value": ""}]}, "If-Match"),
        (
            "POST put",
            {},
            {"items": [{"owner": "a", "timestamp": "soon", "value": ""}]},
            "item 0: timestamp='soon' is not a time",
        ),
        (f"DELETE {ITEMS}", {}, None, "DELETE of the path without /items"),
        (f"GET {ITEMS}/soon", {}, None, "is not a time: pass an integer in the table's unit"),
        (f"GET {ITEMS}?before=soon!", {}, None, "of a page, an integer"),
        (f"GET {ITEMS}?limit=0", {}, None, "an integer from 1"),
        ("GET watch?owner=a&after=soon", {}, None, "a mark, a version, or nothing"),
        ("GET watch", {}, None, "`owner`"),
    ],
)
def test_over_http(gateway: ServedGateway, line: str, headers: dict[str, str], body: Any, wanted: str) -> None:
    method, path = line.split()
    reply = gateway.request(method, f"/v1/tables/t/{path}", body, headers=headers)
    assert wanted in reply.json["message"]
    assert not PYTHON.search(reply.body.decode())


def test_a_conflict_of_one_item_names_its_parameter(gateway: ServedGateway) -> None:
    path = "/v1/tables/t/owners/changed/items/1"
    assert [gateway.request("PUT", path, b"").status for _ in range(2)] == [200, 200]
    assert "unchanged_since=1" in gateway.request("PUT", f"{path}?unchanged_since=1", b"").json["message"]


def test_what_a_client_has_sent_is_quoted_as_it_is(gateway: ServedGateway) -> None:
    reply = gateway.request("GET", f"/v1/tables/t/{ITEMS}/if_version=3")
    assert reply.json["message"].startswith("timestamp='if_version=3' is not a time")
    assert reply.json.keys() == {"code", "message"}


def test_in_python(gateway: ServedGateway) -> None:
    with (
        timetier.connect(gateway.url, token=gateway.token) as store,
        pytest.raises(timetier.VersionConflict, match="not if_version=7"),
    ):
        store.table("t").put("a", 1, b"", if_version=7)
