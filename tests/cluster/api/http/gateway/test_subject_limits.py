"""What a derived token can limit: the size of values, and its subject's requests and bytes a second."""

from __future__ import annotations

import asyncio
import base64
import http.client
import json
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import timetier
from servers.gateway import ServedGateway, gateway_of, serve_gateway
from support.waiting import TIMEOUT_S, until
from timetier.cluster.api.http.gateway.limits import Limits
from timetier.cluster.api.http.gateway.rights import VERBS
from timetier.cluster.api.http.gateway.tokens import revoke_token
from timetier.cluster.api.http.schema.errors import RateLimited
from timetier.cluster.model.config.model import GatewayConfig

GATEWAY = "timetier.cluster.api.http.gateway"
ITEMS = "/v1/tables/t/owners/a/items"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("limits")) as served:
        served.token = served.new_token(verbs=(*VERBS, "issue"))
        yield served


def issue(gateway: ServedGateway, subject: str, **fields: Any) -> str:
    with timetier.connect(gateway.url, token=gateway.token) as store:
        fields.setdefault("all_owners", True)
        fields.setdefault("tables", ["*"])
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


def link(gateway: ServedGateway, size: int = 1, /, **fields: Any) -> str:
    gateway.tiers.table().put("linked", size, bytes(size))
    item = {"table": "t", "owner": "linked", "timestamp": str(size)}
    return str(gateway.request("POST", "/v1/links", item | fields).json["path"])


def statuses(gateway: ServedGateway, *paths: str) -> list[int]:
    return [gateway.request("GET", path, token="").status for path in paths]


@pytest.mark.medium
def test_links_share_the_rate_of_their_subject_at_every_gateway(gateway: ServedGateway) -> None:
    earlier = link(gateway, subject="viewer")
    token = issue(gateway, "viewer", requests_per_s=0.01)
    later, generous = link(gateway, subject="viewer"), link(gateway, subject="viewer", requests_per_s=100)
    with gateway_of(gateway.tiers) as other:
        for one in (other, gateway):
            assert statuses(one, earlier, earlier, later, generous) == [200, 429, 429, 429]
            assert one.request("GET", ITEMS, token=token).status == 429
    gateway.request("POST", "/v1/tokens/-/revoke", {"subject": "viewer"})
    assert statuses(gateway, *[link(gateway, subject="viewer")] * 2) == [200, 200]


def test_a_link_keeps_the_rate_of_a_token_that_it_outlives(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    issue(gateway, "outlived", requests_per_s=0.01)
    kept, now = link(gateway, subject="outlived", expires_in_s=86_400), time.time
    monkeypatch.setattr(f"{GATEWAY}.token_cache.time", SimpleNamespace(time=lambda: now() + 4_000))
    fresh = link(gateway, subject="outlived", expires_in_s=86_400)
    assert statuses(gateway, kept, kept, fresh, fresh) == [200, 429, 200, 200]


@pytest.mark.medium
def test_stored_rates_go_after_two_days_or_with_their_parent(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway, "token", gateway.new_token(verbs=(*VERBS, "issue")))
    for day in (10, 11, 12):
        monkeypatch.setattr(f"{GATEWAY}.subject_rates._today", lambda day=day: day)
        issue(gateway, f"day {day}", requests_per_s=0.01)
    assert statuses(gateway, *[link(gateway, subject="day 11")] * 2) == [200, 429]
    run, cache = gateway.tiers.thread.run, gateway.server.api.token_cache
    parent = run(cache.check(gateway.token))
    timeline = cache._family(parent).rates._timeline
    assert [item.timestamp for item in run(gateway.store.read_page(timeline, b"", 9)).items] == [12, 11]
    run(revoke_token(gateway.store, parent.name))
    assert not run(gateway.store.read_page(timeline, b"", 9)).items


@pytest.mark.parametrize("subject", [{}, {"subject": "twofold"}])
def test_the_rate_of_one_link_holds_up_no_other(gateway: ServedGateway, subject: dict[str, str]) -> None:
    slow, faster, free = (
        link(gateway, **subject, **rate) for rate in ({"requests_per_s": 0.01}, {"requests_per_s": 5}, {})
    )
    assert statuses(gateway, slow, slow, faster, free) == [200, 429, 200, 200]
    assert statuses(gateway, link(gateway, requests_per_s=0.01)) == [200]
    assert gateway.request("GET", ITEMS, token=issue(gateway, "twofold")).status == 200


@pytest.mark.medium
def test_slowed_downloads_leave_the_memory_to_others(gateway: ServedGateway) -> None:
    issue(gateway, "slowed", bytes_per_s=16_384)
    path, limits = link(gateway, 5 << 20, subject="slowed"), gateway.server._limits
    with ExitStack() as stack:
        connection = stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", gateway.port)))
        connection.request("GET", path)
        assert stack.enter_context(connection.getresponse()).status == 200
        assert 0 < limits.large.used <= 128 << 10
    until(lambda: not limits.large.used)


@pytest.mark.medium
def test_a_write_over_the_rate_is_refused_and_not_in_doubt(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("timetier.cluster.api.client.bulk_writes.RETRY_S", 0.0)
    token = issue(gateway, "slow mode", requests_per_s=0.01)
    with timetier.connect(gateway.url, token=token) as store:
        table = store.table("t")
        first = table.append("lobby", b"first", idempotency_key="first")
        for write in (
            lambda: table.append("lobby", b""),
            lambda: table.append("lobby", bytes(3 << 20)),
            lambda: table.pop("lobby", first.timestamp, id=first.id),
            lambda: table.write([("lobby", first.timestamp, b"")]),
            lambda: table.delete_timeline("lobby"),
        ):
            with pytest.raises(timetier.Unavailable) as refused:
                write()
            assert refused.value.retry_after_s
        with pytest.raises(timetier.WriteManyError, match="2 Unavailable"):
            table.append_many([("lobby", b""), ("hall", b"")])
        with pytest.raises(timetier.OutcomeUnknown):  # it may have been applied through another gateway
            table.append("lobby", b"", idempotency_key="own")
    assert gateway.tiers.table().count("lobby") == 1
    for key, status in (("new", 429), ("new", 429), ("first", 504)):  # the last as a browser resends it
        assert gateway.request("POST", ITEMS, b"", token=token, headers={"Idempotency-Key": key}).status == status


def test_a_token_cannot_raise_the_rate_of_the_gateway() -> None:
    limits = Limits(GatewayConfig(token_requests_per_s=1), 100)
    limits.rates.count_request("a", 0.0, [1_000])
    with pytest.raises(RateLimited, match="1 requests a second"):
        limits.rates.count_request("a", 0.0, [1_000])


@pytest.mark.medium
def test_uploads_and_downloads_wait_for_the_rate(gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pauses are recorded and left out, so the subject gets further behind with each piece."""
    pauses, sleep, rate = [], asyncio.sleep, 64 << 10

    async def record(seconds: float) -> None:
        pauses.append(seconds)
        await sleep(0)

    monkeypatch.setattr(
        "timetier.cluster.api.http.gateway.limits.asyncio", type("Asyncio", (), vars(asyncio) | {"sleep": record})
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
    limits = gateway.server._limits.rates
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
