"""What a derived token can limit: the size of values, and its subject's requests and bytes a second."""

from __future__ import annotations

import asyncio
import base64
import http.client
import json
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec
import pytest
import timetier
from servers.gateway import ServedGateway, serve_gateway
from support.waiting import TIMEOUT_S
from timetier.cluster.config.model import GatewayConfig
from timetier.cluster.http.gateway.limits import Limits
from timetier.cluster.http.gateway.rights import VERBS
from timetier.cluster.http.schema.errors import RateLimited

ITEMS = "/v1/tables/t/owners/a/items"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("limits")) as served:
        served.token = served.new_token(verbs=(*VERBS, "issue"))
        yield served


def issue(gateway: ServedGateway, subject: str, **fields: Any) -> str:
    with timetier.connect(gateway.url, token=gateway.token) as store:
        fields.setdefault("all_owners", True)
        return store.issue_token(subject, verbs=VERBS, **fields).token


@pytest.mark.parametrize("limit", [10, 2 << 20])
def test_no_route_writes_a_value_above_the_limit(gateway: ServedGateway, limit: int) -> None:
    token, table, value = issue(gateway, "sized", max_value_bytes=limit), gateway.tiers.table(), "x" * (limit + 1)
    now, before = str(time.time_ns() // 1_000), table.timeline("a").version
    for method, path, body in (
        ("POST", "/v1/tables/t/append", {"items": [{"owner": "a", "value": ""}, {"owner": "a", "value": value}]}),
        ("POST", "/v1/tables/t/put", {"items": [{"owner": "a", "timestamp": now, "value": value}]}),
        ("POST", "/v1/tables/t/owners/a/batch", {"operations": [{"op": "append", "value": value}]}),
    ):
        reply = gateway.request(method, path, body, token=token)
        assert (reply.status, reply.json["limit"]) == (413, limit), path
    for headers, sent in (
        ({"Content-Length": str(limit + 1)}, b""),
        ({"Transfer-Encoding": "chunked"}, b"%x\r\n%s" % (limit + 1, value.encode())),
    ):
        with closing(http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=TIMEOUT_S)) as connection:
            connection.request("PUT", f"{ITEMS}/{now}", sent, {"Authorization": f"Bearer {token}", **headers})
            assert json.load(connection.getresponse())["limit"] == limit, "refused before the body has ended"
    assert table.timeline("a").version == before
    assert gateway.request("POST", ITEMS, b"x" * limit, token=token).status == 200
    assert gateway.request("GET", "/v1/token", token=token).json["max_value_bytes"] == limit


def test_the_tokens_of_a_subject_share_its_requests(gateway: ServedGateway) -> None:
    tokens = [issue(gateway, subject, requests_per_s=0.01) for subject in ("hasty", "hasty", "calm")]
    replies = [gateway.request("GET", "/v1/token", token=token) for token in tokens]
    assert [reply.status for reply in replies] == [200, 429, 200] and int(replies[1].headers["Retry-After"]) > 1


def test_a_token_cannot_raise_the_rate_of_the_gateway() -> None:
    limits = Limits(GatewayConfig(token_requests_per_s=1), 100)
    limits.check_rate("a", 0.0, 1_000)
    with pytest.raises(RateLimited, match="1 requests a second"):
        limits.check_rate("a", 0.0, 1_000)


@pytest.mark.medium
def test_uploads_and_downloads_wait_for_the_rate(gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pauses are recorded and left out, so the subject gets further behind with each piece."""
    pauses, sleep, rate = [], asyncio.sleep, 64 << 10

    async def record(seconds: float) -> None:
        pauses.append(seconds)
        await sleep(0)

    monkeypatch.setattr(
        "timetier.cluster.http.gateway.limits.asyncio", type("Asyncio", (), vars(asyncio) | {"sleep": record})
    )
    writer, reader = (issue(gateway, subject, bytes_per_s=rate) for subject in ("writer", "reader"))
    value = bytes(200 * rate)
    item = f"{ITEMS}/{time.time_ns() // 1_000}"
    assert gateway.request("PUT", item, value, token=writer).status == 200
    assert 100 < pauses[-1] < 200
    pauses.clear()
    assert gateway.request("GET", item, token=reader).body == value
    assert 100 < pauses[-1] < 200
    for token in (writer, reader):
        assert gateway.request("GET", "/v1/token", token=token).error == (429, "rate_limited")
    limits = gateway.server._limits
    limits.forget_idle(time.monotonic() + 201)
    assert not limits._paid_at


def test_a_token_without_limits_has_no_field_that_an_earlier_gateway_would_refuse(gateway: ServedGateway) -> None:
    payload = issue(gateway, "plain", all_owners=False, owners=[]).split(".")[1]
    _, fields = msgspec.msgpack.decode(base64.urlsafe_b64decode(payload + "=="))
    assert set(fields) == {
        "name",
        "tables",
        "verbs",
        "expires",
        "max_ahead_s",
        "max_behind_s",
        "subject",
        "issued_at",
        "owners",
    }


def test_a_user_without_rooms_gets_a_token_for_nothing(gateway: ServedGateway) -> None:
    gateway.tiers.table().put("a", 1, b"")
    token = issue(gateway, "new", all_owners=False, owners=[])
    assert gateway.request("GET", "/v1/token", token=token).json["owners"] == []
    with timetier.connect(gateway.url, token=token) as store:
        assert store.table("t").owners().owners == []
        with pytest.raises(timetier.Forbidden, match="is for no owner"):
            store.table("t").count("a")


@pytest.mark.parametrize("text", [r"hi \ud83d", r"\ude00 hi", r"\ud83d and more", r"\\\ud83d\ud83d\ude00"])
def test_text_that_javascript_has_cut_within_an_emoji(gateway: ServedGateway, text: str) -> None:
    token = issue(gateway, "ann", author_field="by")
    assert gateway.request("POST", ITEMS, f'{{"by":"ann","text":"{text}"}}'.encode(), token=token).status == 200
    for wrong in (f'{{"by":"bo","text":"{text}"}}', f'{{"by":"ann{text}"}}'):
        assert gateway.request("POST", ITEMS, wrong.encode(), token=token).status == 403
    for field in ("value", "value_json"):
        reply = gateway.request(
            "POST", "/v1/tables/t/append", f'{{"items":[{{"owner":"a","{field}":"{text}"}}]}}'.encode()
        )
        assert reply.status == 400 and "half of a surrogate pair" in reply.json["message"]


@pytest.mark.parametrize("text", ["undefined", "[object Promise]", '{"token":"ttd_a"}'])
def test_what_is_no_token_is_not_called_expired(gateway: ServedGateway, text: str) -> None:
    assert "is no token" in gateway.request("GET", "/v1/token", token=text).json["message"]
