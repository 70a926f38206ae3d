"""Links to one item, and conditions on reads."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
import timetier
from clusters.storage_cluster import POLICY
from servers.gateway import Reply, ServedGateway, serve_gateway
from support.waiting import until
from timetier.cluster.api.http.gateway.rights import VERBS

NOW = time.time_ns() // 1_000


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    tables = {"t": POLICY, "expiring": msgspec.structs.replace(POLICY, retention=10**12)}
    with serve_gateway(tmp_path_factory.mktemp("links"), tables=tables) as served:
        yield served


@pytest.fixture(scope="module")
def back_end(gateway: ServedGateway) -> Iterator[timetier.Store]:
    with timetier.connect(gateway.url, token=gateway.new_token(verbs=(*VERBS, "issue"))) as store:
        yield store


def follow(gateway: ServedGateway, path: str, **headers: str) -> Reply:
    return gateway.request("GET", path, token="", headers={k.replace("_", "-"): v for k, v in headers.items()})


@pytest.mark.parametrize("size", [10, 3 << 20])
def test_a_link_gives_its_item_until_that_is_deleted(
    gateway: ServedGateway, back_end: timetier.Store, size: int
) -> None:
    table, value = back_end.table("t"), b"0123456789" * (size // 10)
    table.put_many([(b"\xff/", NOW, value, b"\x00"), (b"\xff/", NOW, b"another", b"")])
    link = back_end.issue_link("t", b"\xff/", NOW, id=b"\x00", content_type="video/mp4")
    assert link.url == gateway.url + link.path and link.path not in repr(link)
    whole, part = follow(gateway, link.path), follow(gateway, link.path, Range="bytes=2-4")
    assert (whole.body == value, whole.headers["Content-Type"], part.status, part.body) == (
        True,
        "video/mp4",
        206,
        b"234",
    )
    assert follow(gateway, link.path, If_None_Match=whole.headers["ETag"]).status == 304
    assert follow(gateway, link.path + "?id=").status == 400
    table.delete(b"\xff/", NOW, id=b"\x00")
    assert follow(gateway, link.path).error == (404, "no_item")


def test_no_value_is_sent_as_a_page(gateway: ServedGateway, back_end: timetier.Store) -> None:
    back_end.table("t").put("page", NOW, b"<script>alert(1)</script>")
    for wrong in (
        "text/html",
        "image/svg+xml",
        "application/pdf",
        "image/png; x",
        "image/png\r\nX: y",
        "image/a,text/html",
        "image/png;a=b,text/html",
        'image/png;a="b",text/html',
        "image/svg+xml;charset=utf-8",
    ):
        with pytest.raises(timetier.InvalidRequest, match="content_type"):
            back_end.issue_link("t", "page", NOW, content_type=wrong)
    for given, sent in ((None, "application/octet-stream"), ("image/png", "image/png"), ("image/png\n", "image/png")):
        headers = follow(gateway, back_end.issue_link("t", "page", NOW, content_type=given).path).headers
        names = "Content-Type", "Content-Disposition", "Content-Security-Policy", "X-Content-Type-Options"
        assert [headers[name].partition(";")[0] for name in names] == [sent, "attachment", "sandbox", "nosniff"]


@pytest.mark.parametrize(
    ("kind", "extension"),
    [
        ("audio/webm;codecs=opus", ".webm"),
        ("video/webm;codecs=vp8,opus", ".webm"),
        ('video/mp4; codecs="avc1.42E01E, mp4a.40.2"', ".mp4"),
        ("image/jpeg", ".jpg"),
        ("image/exe", ""),
        ("video/MP2T", ""),
        ("application/octet-stream", ""),
    ],
)
def test_a_download_has_its_type_and_a_name(
    gateway: ServedGateway, back_end: timetier.Store, kind: str, extension: str
) -> None:
    back_end.table("t").put("typed", NOW, b"x")
    headers = follow(gateway, back_end.issue_link("t", "typed", NOW, content_type=kind).path).headers
    assert headers["Content-Type"] == kind
    assert headers["Content-Disposition"] == f'attachment; filename="t-{NOW}{extension}"'


def test_a_file_name_stays_a_name(gateway: ServedGateway, back_end: timetier.Store) -> None:
    back_end.table("t").put("named", NOW, b"x")
    for name, sent in {
        "report (2).pdf": '"report (2).pdf"',
        "../a\\b\r\nc\u202e": '".._a_b__c_"',
        'ë";%': "\"____\"; filename*=UTF-8''%C3%AB%22%3B%25",
    }.items():
        headers = follow(gateway, back_end.issue_link("t", "named", NOW, filename=name).path).headers
        assert headers["Content-Disposition"] == f"attachment; filename={sent}"
    for wrong in ("", "x" * 256):
        with pytest.raises(timetier.InvalidRequest, match="filename"):
            back_end.issue_link("t", "named", NOW, filename=wrong)


def test_a_link_is_no_token_and_a_token_is_no_link(gateway: ServedGateway, back_end: timetier.Store) -> None:
    back_end.table("t").put("both", NOW, b"x")
    path = back_end.issue_link("t", "both", NOW).path
    for route in ("items", f"items/{NOW}", "count"):
        assert gateway.request("GET", f"/v1/tables/t/owners/both/{route}", token=path.split("/")[-1]).status == 403
    for token in (gateway.token, back_end.issue_token("ann", verbs=["read"], tables=["*"], owners=["both"]).token, "x"):
        assert gateway.request("GET", f"/v1/links/{token}").status == 401
    assert follow(gateway, path[:-9] + "A" * 9).status == 401


@pytest.mark.long
def test_a_link_ends_with_its_time_or_its_subject(gateway: ServedGateway, back_end: timetier.Store) -> None:
    back_end.table("t").put("ending", NOW, b"x")
    options: list[dict[str, Any]] = [{"expires_in_s": 1}, {"subject": "bo"}, {}]
    short, of_bo, other = (back_end.issue_link("t", "ending", NOW, **one).path for one in options)
    assert follow(gateway, of_bo).status == 200
    back_end.revoke_subject("bo")
    until(lambda: follow(gateway, short).status == follow(gateway, of_bo).status == 401)
    assert follow(gateway, other).status == 200


def test_conditions_on_reads(gateway: ServedGateway) -> None:
    table, page = gateway.tiers.table(), "/v1/tables/t/owners/cached/items"
    item = f"{page}/{NOW}"

    def statuses(name: str, value: str, method: str = "GET") -> list[int]:
        return [gateway.request(method, path, headers={name: value}).status for path in (item, page)]

    for timestamp in (NOW, NOW, NOW + 1):
        table.put("cached", timestamp, b"0123456789")
    for tags, fresh in (
        ('"3"', [1, 1]),
        ('"2"', [1, 0]),
        ('"1"', [0, 0]),
        ('"4"', [0, 0]),
        ('"x", "3"', [1, 1]),
        ("*", [1, 1]),
    ):
        assert (
            statuses("If-None-Match", tags)
            == statuses("If-None-Match", tags, "HEAD")
            == [304 if one else 200 for one in fresh]
        )
        assert statuses("If-Match", tags) == [200 if one else 412 for one in fresh]
    assert (statuses("If-None-Match", 'W/"3"'), statuses("If-Match", 'W/"3"')) == ([304, 304], [412, 412])
    assert gateway.request("GET", item, headers={"If-None-Match": '"2"'}).headers["ETag"] == '"2"'
    assert gateway.request("GET", item, headers={"If-Match": '"2"', "Range": "bytes=2-3"}).body == b"23"
    table.delete("cached", NOW)
    assert statuses("If-None-Match", '"3"') == [404, 200]


def test_a_page_whose_items_can_expire_is_always_sent(gateway: ServedGateway) -> None:
    gateway.tiers.table("expiring").put("a", NOW, b"x")
    assert gateway.request("GET", "/v1/tables/expiring/owners/a/items", headers={"If-None-Match": '"1"'}).status == 200
