"""`timetier.to_json`: what a real FastAPI application sends, and how it compares with the gateway's JSON."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date
from itertools import islice
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

import msgspec
import pydantic
import pytest
import timetier
from timetier import Batch, InvalidRequest, LocalStore, to_json

pytestmark = pytest.mark.medium

NOW_NS = 1_700_000_000_000_000_001  # JavaScript would round it
Send = Callable[[object], Any]


@dataclass
class Plain:
    timestamp: int
    day: date


class Model(pydantic.BaseModel):
    timestamp: int
    day: date


class Record(msgspec.Struct):
    timestamp: int
    day: date


@pytest.fixture(scope="module")
def store() -> Iterator[LocalStore]:
    with timetier.local(config={"buckets": 64, "default_table": {"timestamp_unit": "ns"}}) as opened:
        yield opened


@pytest.fixture(scope="module")
def sent() -> Iterator[Send]:
    """Returns what a browser gets from a route that returns `to_json(result)`."""
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    app, results = FastAPI(), list[object]()
    app.get("/")(lambda: to_json(results.pop()))

    def send(result: object) -> Any:
        results.append(result)
        found = client.get("/").json()
        assert found == json.loads(json.dumps(to_json(result), allow_nan=False))  # as Flask and Django encode it
        return found

    with TestClient(app) as client:
        yield send


def test_results_with_any_bytes_have_the_form_of_the_gateway(store: LocalStore, sent: Send) -> None:
    table, (url, token) = store.table("raw"), store.gateway()
    table.put_many([("a", NOW_NS, b"\xff", b"\xfe"), ("a", NOW_NS + 1, "é".encode()), (b"\xfd", NOW_NS, b"")])

    def served(path: str) -> Any:
        request = Request(f"{url}/v1/tables{path}", headers={"Authorization": f"Bearer {token}"})
        with build_opener(ProxyHandler({})).open(request) as response:
            return json.load(response)

    page = sent(table.timeline("a"))
    assert page == served("/raw/owners/a/items")
    text, binary = page["items"]
    assert (text["value"], binary["value_base64"], binary["timestamp"]) == ("é", "/w==", str(NOW_NS))
    assert sent(table.get_many([("a", NOW_NS + 1), ("b", NOW_NS)])) == [text, None]
    assert sent({"pages": table.timelines(["a"])}) == {"pages": [page]}
    assert sent(table.timeline("a", before=sent(table.timeline("a", limit=1))["next"]))["items"] == [binary]
    assert sent(table.feed(["a"])) == {"items": [one | {"owner": "a"} for one in page["items"]], "next": None}
    assert sent(table.owners()) == served("/raw/owners")
    assert sent(store.tables())[0]["policy"] == served("")["tables"][0]["policy"]
    assert {"owner_base64": "/Q==", "version": 1} in sent(table.changes())["changed"]
    assert sent(table.explain("a"))["version"] == page["version"]
    assert sent(store.drop_table("raw")) == {"timelines": 2, "expired_before": None}


@pytest.mark.parametrize("kind", [Plain, Model, Record])
def test_a_typed_value_is_an_object_and_a_bad_one_spoils_no_page(store: LocalStore, sent: Send, kind: Any) -> None:
    table, owner = store.table("typed", values=kind, bad_values="return"), kind.__name__
    table.append(owner, kind(timestamp=1, day=date(2024, 3, 14)))
    store.table("typed").append(owner, b"\xff")
    bad, good = sent(table.timeline(owner))["items"]
    assert good["value"] == {"timestamp": 1, "day": "2024-03-14"}
    assert "value" not in bad and "is not JSON" in bad["value_error"]


def test_writes_and_their_changes(store: LocalStore, sent: Send) -> None:
    table = store.table("changed", values="json")
    (place,) = sent(table.apply("a", Batch[Any]().append(None)))["appended"]
    item_id = place.get("id") or base64.b64decode(place["id_base64"])
    table.delete("a", int(place["timestamp"]), id=item_id)
    assert table.count("a") == 0
    with table.watch("a") as watch:
        table.put("a", NOW_NS, None)
        table.delete_range("a", before=NOW_NS + 2)
        put, cleared = sent(list(islice(watch, 2)))
    assert (put["kind"], put["owner"], put["value"]) == ("put", "a", None)
    assert (cleared["end_timestamp"], cleared["end_id"], "value" in cleared) == (str(NOW_NS + 2), "", False)
    assert sent([3, timetier.TooLarge("why")]) == [3, {"error": "TooLarge", "message": "why"}]


@pytest.mark.parametrize("wrong", [b"x", iter([]), {b"a": 1}, timetier.Item(0, object(), b"", 1, 0)])
def test_what_is_no_result_is_refused(wrong: object) -> None:
    with pytest.raises(InvalidRequest, match="can't convert"):
        to_json(wrong)
