"""The routes of a real gateway, as a client in any language sees them."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import quote

import pytest
from servers.gateway import ServedGateway, serve_gateway
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.api.http.gateway import handlers
from timetier.cluster.api.http.gateway.limits import MAX_SCANS_PER_TOKEN
from timetier.cluster.errors import Corrupt, OutcomeUnknown, ProtocolError, Unavailable
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP
from timetier.cluster.model.placement.topology import TablePolicy

T = "/v1/tables/t"
INVALID = (400, "invalid_request")


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    policy = TablePolicy(per_second=1_000_000, cold_after=10**12, window=10**12)
    with serve_gateway(tmp_path_factory.mktemp("api"), tables={"t": policy, "u": policy}) as served:
        yield served


@pytest.fixture
def owner(request: pytest.FixtureRequest, gateway: ServedGateway) -> str:
    """An owner of this test alone, with the items 1, 2 and 3 at version 1."""
    name = base64.urlsafe_b64encode(request.node.name.encode()[-150:]).decode()
    gateway.tiers.table().put_many([(name, n, b"v%d" % n) for n in (1, 2, 3)])
    return name


def stamps(result: Any) -> list[int]:
    return [int(item["timestamp"]) for item in result["items"]]


def field(found: dict[str, Any], name: str) -> bytes:
    assert (name in found) != (f"{name}_base64" in found)
    return found[name].encode() if name in found else base64.b64decode(found[f"{name}_base64"])


def failing(error: Exception) -> Callable[..., Any]:
    async def fail(*arguments: Any, **named: Any) -> None:
        raise error

    return fail


def test_a_form_is_stored_as_it_is_and_appears_in_the_feed(gateway: ServedGateway) -> None:
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    first = gateway.request("POST", f"{T}/owners/alice/items", b"good morning+%41", headers=form)
    assert (first.status, first.headers["ETag"], first.json["version"]) == (200, '"1"', 1)
    feed = gateway.request("GET", f"{T}/feed?owner=alice&owner=bob&limit=20").json
    assert [(item["owner"], item["value"]) for item in feed["items"]] == [("alice", "good morning+%41")]
    assert feed["items"][0]["timestamp"] == first.json["timestamp"]
    gateway.request("POST", f"{T}/append", {"items": [{"owner": "bob", "value": "hi"}]}, headers=form)
    owners = [{"owner": "alice"}, {"owner": "bob"}]
    newer = gateway.request("POST", f"{T}/feed", {"owners": owners, "after": feed["newest"]}).json
    assert [item["value"] for item in newer["items"]] == ["hi"]


NAMES = [b"a/b", b"%", b"%2F", b"a+b", b"a b", b".", b"..", b"-", b"\0", b"\xff\xfe", b"\xff" * 255, b"?&=#;", b"items"]


@pytest.mark.parametrize("name", [*NAMES, "é".encode(), b"\xed\xa0\x80"], ids=lambda name: repr(name[:8]))
@pytest.mark.medium
def test_any_bytes_are_an_owner_an_id_and_a_value(gateway: ServedGateway, name: bytes) -> None:
    quoted = quote(name, safe="")
    assert gateway.request("PUT", f"{T}/owners/{quoted}/items/5?id={quoted}", name).json == {"version": 1}
    assert [(item.id, item.value) for item in gateway.tiers.table().iterate(name)] == [(name, name)]
    assert gateway.request("GET", f"{T}/owners/-/items/5?owner={quoted}&id={quoted}").body == name
    (item,) = gateway.request("GET", f"{T}/feed?owner={quoted}").json["items"]
    assert [field(item, part) for part in ("owner", "id", "value")] == [name] * 3
    key = {part: text for part, text in item.items() if part.startswith(("owner", "id", "timestamp"))}
    assert field(gateway.request("POST", f"{T}/get", {"keys": [key]}).json["items"][0], "value") == name
    assert gateway.request("POST", f"{T}/delete", {"keys": [key]}).json == {"versions": [2]}
    assert gateway.tiers.table().count(name) == 0


def test_a_plus_is_a_space_only_in_the_query(gateway: ServedGateway) -> None:
    gateway.request("PUT", f"{T}/owners/c+d/items/1?id=e+f", b"v")
    assert gateway.tiers.table().get("c+d", 1, id="e f") is not None


@pytest.mark.parametrize("timestamp", [MIN_TIMESTAMP, -1, 0, 2**53 + 1, MAX_TIMESTAMP])
def test_timestamps_keep_all_64_bits(gateway: ServedGateway, timestamp: int) -> None:
    items = f"{T}/owners/at{timestamp}/items"
    gateway.request("PUT", f"{items}/{timestamp}", b"")
    assert [item["timestamp"] for item in gateway.request("GET", items).json["items"]] == [str(timestamp)]
    reply = gateway.request("GET", f"{items}/{timestamp}")
    assert (reply.status, reply.body) == (200, b"")


def test_pages_spans_and_counts(gateway: ServedGateway, owner: str) -> None:
    def get(rest: str) -> Any:
        return gateway.request("GET", f"{T}/owners/{owner}/{rest}").json

    first = get("items?limit=2")
    rest = get(f"items?before={first['next']}")
    assert (stamps(first), stamps(rest), rest["next"], rest["version"]) == ([3, 2], [1], None, 1)
    assert stamps(get("items?after=1&oldest_first=true")) == [2, 3]
    assert stamps(get("items?before=1970-01-01T00:00:00.000003Z")) == [2, 1]
    assert stamps(get("items?before=2&before_id=a")) == [2, 1]
    assert (get("count"), get("count?after=1&after_id=")) == ({"count": 3}, {"count": 2})
    asked = {"owners": [{"owner": owner, "before": "3"}, {"owner": "nobody"}], "limit": 1}
    found = gateway.request("POST", f"{T}/timelines", asked).json
    assert ([stamps(page) for page in found["pages"]], found["more"]) == ([[2], []], False)


def test_deletions(gateway: ServedGateway, owner: str) -> None:
    path, left = f"{T}/owners/{owner}", []
    gateway.request("POST", f"{T}/put", {"items": [{"owner": owner, "timestamp": n, "value": ""} for n in "45"]})
    for rest in ("/items/4", "/items?before=2", "/items?keep_last=2", ""):
        assert gateway.request("DELETE", path + rest).status == 200
        left.append(stamps(gateway.request("GET", f"{path}/items").json))
    assert left == [[5, 3, 2, 1], [5, 3, 2], [5, 3], []]
    missing = gateway.request("GET", f"{path}/items/1")
    assert (missing.error, missing.json["version"]) == ((404, "no_item"), 6)


@pytest.mark.parametrize(
    "rest",
    [
        *("?before=2", "?owner=other", "/items", "/items?befor=2&after=0", "/items?before=&after=0"),
        *("/items?before=2&before=9", "/items?before=9&keep_last=null", "/items?before=9&keep_last=0"),
        *("/items?after=0&before_id=a", "/items?before=soon", "/items/", "/items/1.0", "/items/1_0", "%/items/1"),
        *(f"/items/{MAX_TIMESTAMP + 1}", "/items/" + "9" * 5_000, "/items/1?id=%f"),
        *("/items?before=1700000000000000000", "/items?after=1970-01-01", "/items?before=2100-01-01T00:00"),
    ],
    ids=lambda rest: rest[:40],
)
def test_a_mistaken_deletion_deletes_nothing(gateway: ServedGateway, owner: str, rest: str) -> None:
    assert gateway.request("DELETE", f"{T}/owners/{owner}{rest}").error == INVALID
    assert gateway.tiers.table().count(owner) == 3


def test_a_bound_in_another_unit_deletes_only_if_that_is_meant(gateway: ServedGateway, owner: str) -> None:
    gateway.tiers.table().put(owner, 1_700_000_000_000_000, b"")
    path = f"{T}/owners/{owner}/items?after=1700000000000"
    assert "pass 1700000000000000, or a date" in gateway.request("DELETE", path).json["message"]
    assert gateway.tiers.table().count(owner) == 4
    assert gateway.request("DELETE", f"{path}&any_unit=true").status == 200
    assert gateway.tiers.table().count(owner) == 3


@pytest.mark.long
def test_the_slow_reads_of_one_token_leave_room_for_others(
    gateway: ServedGateway, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    count, go_on, began = AsyncTable.count, asyncio.Event(), list[bytes]()

    async def slow_count(table: AsyncTable, name: bytes, **bounds: Any) -> int:
        if name == b"slow":
            began.append(name)
            await go_on.wait()
        return await count(table, name, **bounds)

    async def release() -> None:
        go_on.set()

    monkeypatch.setattr(AsyncTable, "count", slow_count)
    calls, other = MAX_SCANS_PER_TOKEN + 4, gateway.new_token()
    with ThreadPoolExecutor(calls) as threads:
        replies = [threads.submit(gateway.request, "GET", f"{T}/owners/slow/count") for _ in range(calls)]
        try:
            gateway.tiers.wait_for(lambda: gateway.server.figures()["in_flight"] == calls, "all calls")
            assert gateway.request("GET", f"{T}/owners/{owner}/count", token=other).json == {"count": 3}
            assert len(began) == MAX_SCANS_PER_TOKEN
        finally:
            gateway.run(release())
    assert {reply.result().status for reply in replies} == {200}


def test_parameters_in_the_wrong_place_delete_nothing(gateway: ServedGateway, owner: str) -> None:
    assert gateway.request("DELETE", f"{T}/owners/{owner}", b"before=2").error == INVALID
    assert gateway.request("DELETE", T, headers={"If-Match": '"1"'}).error == INVALID
    for folded in (f"{T}/", f"{T}/items"):  # what curl and browsers make of the owner ".."
        assert gateway.request("DELETE", folded).status in (400, 404)
    assert gateway.tiers.table().count(owner) == 3


@pytest.mark.parametrize(
    ("header", "text", "status"),
    [
        *[("If-Match", text, 200) for text in ('"1"', "1", 'W/"1"')],
        ("If-Match", '"0"', 412),
        *[("If-Match", text, 400) for text in ("*", "", '"1", "2"', '"-1"', '"1', f'"{2**63}"')],
        ("If-None-Match", "*", 200),
        ("If-None-Match", '"1"', 400),
    ],
)
def test_conditions(gateway: ServedGateway, owner: str, header: str, text: str, status: int) -> None:
    reply = gateway.request("PUT", f"{T}/owners/{owner}/items/9", b"v", headers={header: text})
    assert (reply.status, gateway.tiers.table().count(owner)) == (status, 3 + (status == 200))
    assert status != 412 or (reply.json["code"], reply.json["version"]) == ("version_conflict", 1)


@pytest.mark.long
def test_every_write_heeds_if_match(gateway: ServedGateway, owner: str) -> None:
    path, key = f"/owners/{owner}", {"owner": owner, "timestamp": "1"}
    writes = [
        *[("DELETE", path + rest, None) for rest in ("", "/items?before=9", "/items/1")],
        ("POST", f"{path}/items", b"v"),
        *[("POST", batch, {"items": [{**key, "value": "v"}]}) for batch in ("/put", "/append")],
        ("POST", "/delete", {"keys": [key]}),
        ("POST", f"{path}/batch", {"operations": [{"op": "clear"}]}),
    ]
    for method, rest, body in writes:
        assert gateway.request(method, T + rest, body, headers={"If-Match": '"7"'}).status == 412, rest


def test_an_item_has_the_timelines_etag_and_no_browser_runs_it(gateway: ServedGateway, owner: str) -> None:
    items = f"{T}/owners/{owner}/items"
    gateway.request("PUT", f"{items}/4", b"<script>alert(1)</script>", headers={"Content-Type": "text/html"})
    gateway.request("PUT", f"{items}/5", b"later")
    for method, body in (("GET", b"<script>alert(1)</script>"), ("HEAD", b"")):
        reply = gateway.request(method, f"{items}/4", headers={"Accept": "text/html"})
        assert reply.body == body
        wanted = {"ETag": '"3"', "Item-Version": "2", "Content-Length": "25", "Cache-Control": "no-store"}
        wanted |= {"Content-Type": "application/octet-stream", "X-Content-Type-Options": "nosniff"}
        wanted |= {"Content-Disposition": "attachment", "Content-Security-Policy": "sandbox"}
        assert {name: reply.headers[name] for name in wanted} == wanted
    page = gateway.request("GET", items).headers
    assert (page["ETag"], page["Content-Type"], page["X-Content-Type-Options"]) == (
        '"3"',
        "application/json",
        "nosniff",
    )


@pytest.mark.parametrize(
    "body",
    [
        *(b"", b"{", b"[]", b'{"items": [{"owner": "\xff"}]}', b'{"items": [{"owner": "\\ud800"}]}'),
        {"items": [], "if_version": 1},
        *[
            {"items": [{"owner": "o", "timestamp": "1", **more}]}
            for more in ({}, {"value": "", "value_base64": ""}, {"value_base64": "!"}, {"value": "", "timestamp": 1})
        ],
    ],
)
def test_an_invalid_body_is_refused(gateway: ServedGateway, body: Any) -> None:
    assert gateway.request("POST", f"{T}/put", body).error == INVALID


def test_other_mistakes_get_json_with_the_message_of_the_python_error(gateway: ServedGateway) -> None:
    for path in ("/", "/v1", "/v2/token", "/v1/token/", f"{T}/owners/a/b/items"):
        assert gateway.request("GET", path).error == (404, "no_route")
        assert gateway.request("GET", path, token="").error == (401, "unauthorized")
    wrong = gateway.request("PATCH", f"{T}/feed")
    assert (wrong.error, wrong.headers["Allow"]) == ((405, "wrong_method"), "GET, HEAD, POST")
    for path in ("/v1/tables/none/feed", "/v1/tables/%ff/feed", f"{T}/owners//items", f"{T}/feed?limit=0"):
        assert gateway.request("GET", path).error == INVALID
    long = gateway.request("GET", f"{T}/owners/{'a' * 256}/items")
    message = "owner has 256 bytes, the limit is 255 bytes"
    assert (long.status, long.json) == (413, {"code": "too_large", "message": message, "limit": 255})


@pytest.mark.parametrize(
    ("error", "of_write", "of_read", "retry_after"),
    [
        (Unavailable("busy", retry_after_s=2.5), (503, "unavailable"), (503, "unavailable"), "3"),
        (Unavailable("down"), (503, "unavailable"), (503, "unavailable"), "1"),
        (KeyError("private"), (504, "outcome_unknown"), (500, "internal"), None),
        (ProtocolError("private"), (504, "outcome_unknown"), (500, "internal"), None),
    ],
)
def test_failures_say_whether_a_write_may_be_applied(
    gateway: ServedGateway,
    monkeypatch: pytest.MonkeyPatch,
    error: Exception,
    of_write: tuple[int, str],
    of_read: tuple[int, str],
    retry_after: str | None,
) -> None:
    monkeypatch.setattr(gateway.store, "write_one", failing(error))
    monkeypatch.setattr(gateway.store, "read_item", failing(error))
    for method, body, expected in (("PUT", b"v", of_write), ("GET", None, of_read)):
        reply = gateway.request(method, f"{T}/owners/o/items/1", body)
        assert (reply.error, reply.headers["Retry-After"]) == (expected, retry_after)
        assert b"private" not in reply.body


def test_a_batch_that_fails_in_part_has_each_outcome(gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    async def write_all(requests: Any, key: Any) -> list[Any]:
        return [*await AsyncStore.write_all(gateway.store, requests[:1]), Unavailable("down"), OutcomeUnknown("late")]

    monkeypatch.setattr(gateway.store, "write_all", write_all)
    reply = gateway.request("POST", f"{T}/append", {"items": [{"owner": f"part{n}", "value": ""} for n in range(3)]})
    assert (reply.error, reply.headers["Retry-After"]) == ((500, "write_many"), "1")
    done, *failed = reply.json["results"]
    assert done["appended"]["version"] == 1
    assert [one["error"]["code"] for one in failed] == ["unavailable", "outcome_unknown"]


def test_damage_in_one_piece_keeps_the_results_of_all(
    gateway: ServedGateway, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_all_items(queries: Any, heads: bool) -> Any:
        if len(queries) == 1:
            raise Corrupt("damaged", file="f", offset=8)
        return await AsyncStore.read_all_items(gateway.store, queries, heads=heads)

    monkeypatch.setattr(gateway.store, "read_all_items", read_all_items)
    keys = [{"owner": owner, "timestamp": str(n)} for n in range(handlers._PIECE_ITEMS + 1)]
    reply = gateway.request("POST", f"{T}/get", {"keys": keys})
    assert (reply.error, reply.json["file"]) == ((500, "corrupt"), "f")
    assert [list(one) for one in reply.json["results"]] == [[], *[["item"]] * 3, *[[]] * (len(keys) - 5), ["error"]]


@pytest.mark.long
def test_responses_are_bounded_and_say_that_there_is_more(gateway: ServedGateway) -> None:
    value = b"x" * (1 << 20)
    assert gateway.request("PUT", f"{T}/owners/large/items/1", value).status == 200
    key, small = {"owner": "large", "timestamp": "1"}, {"owner": "large", "timestamp": "2"}
    for route, name, body in (
        ("get", "items", {"keys": [key] * 10_000}),
        ("timelines", "pages", {"owners": [{"owner": "large"}] * 10_000}),
    ):
        found = gateway.request("POST", f"{T}/{route}", body).json
        assert (len(found[name]), found["more"]) == (15, True)
    assert gateway.request("POST", f"{T}/get", {"keys": [small] * 10_000}).json == {
        "items": [None] * 10_000,
        "more": False,
    }
    assert gateway.request("POST", f"{T}/get", {"keys": [small] * 10_001}).error == (413, "too_large")


@pytest.mark.long
def test_token_tables_owners_and_dropping(gateway: ServedGateway) -> None:
    token = gateway.new_token(name="mine", tables=("u",), verbs=("read",), prefix=b"\xff")
    facts = gateway.request("GET", "/v1/token", token=token).json
    assert (facts["name"], facts["verbs"], field(facts, "prefix")) == ("mine", ["read"], b"\xff")
    assert {name: policy["window"] for name, policy in facts["policies"].items()} == {"u": str(10**12)}
    gateway.tiers.table("u").put_many([(b"a\xff", -7, b""), ("b", 1, b"")])
    assert gateway.request("GET", "/v1/tables/u/owners?prefix=a").json["owners"] == [
        {"owner_base64": "Yf8=", "newest": "-7", "items": 1, "exact": True}
    ]
    tables = gateway.request("GET", "/v1/tables").json["tables"]
    assert ([table["name"] for table in tables], tables[1]["owners"]) == (["t", "u"], 2)
    assert gateway.request("DELETE", "/v1/tables/u").json == {"timelines": 2, "expired_before": None}
    assert gateway.tiers.table("u").count("b") == 0


def test_an_owner_of_digits_is_erased_only_from_named_tables(gateway: ServedGateway) -> None:
    assert gateway.request("DELETE", "/v1/owners/4242").error == INVALID


def test_digits_that_read_as_a_date_bound_no_deletion(gateway: ServedGateway) -> None:
    assert gateway.request("DELETE", f"{T}/owners/dated/items?since=20240115").error == INVALID
