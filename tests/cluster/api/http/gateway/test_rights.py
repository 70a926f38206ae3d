"""Every route against every kind of token, over HTTP; and no token shows in a file or a log."""

from __future__ import annotations

import base64
import http.client
import json
import logging
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from clusters.storage_cluster import POLICY
from servers.gateway import Reply, ServedGateway, serve_gateway
from support.waiting import TIMEOUT_S, until
from timetier.cluster.api.http.gateway import token_cache
from timetier.cluster.api.http.gateway.rights import VERBS
from timetier.cluster.api.http.gateway.routes import ROUTES
from timetier.cluster.api.http.gateway.tokens import digest_of, revoke_subject, revoke_token

TABLE, OWNER, AT = "posts", "acme/al", "1700000000000000"


class Call(NamedTuple):
    """A request for `OWNER` in `TABLE`. A batch begins with OWN, an owner that the token has.

    `verbs`: those that it needs. `reach`: the token has to be for "nothing", the "table", the "owner", or "all" owners.
    A path that names an owner but no table needs all tables, too.
    """

    method: str
    path: str
    verbs: str
    reach: str
    query: str = ""
    body: Any = None


def batch(field: str, **fields: str) -> dict[str, Any]:
    return {field: [{"owner": owner, **fields} for owner in ("OWN", OWNER)]}


def operations(*more: dict[str, str]) -> dict[str, Any]:
    return {"operations": [{"op": "put", "timestamp": AT, "value": "new"}, {"op": "append", "value": "new"}, *more]}


T, O = "/tables/{table}", "/tables/{table}/owners/{owner}"  # noqa: E741
G, NAMED = T + "/consumers/{group}", {"owner_base64": "YWNtZS9hbA=="}
ISSUED = {"subject": "x", "verbs": ["read"], "tables": ["*"], "all_owners": True}
CALLS = [
    Call("GET", "/openapi.json", "", "nothing"),
    Call("GET", "/token", "", "nothing"),
    Call("POST", "/tokens", "issue read", "nothing", "", ISSUED),
    Call("POST", "/tokens/-/revoke", "issue", "nothing", "", {"subject": "x"}),
    Call("POST", "/links", "issue read", "owner", "", {"table": TABLE, "owner": OWNER, "timestamp": AT}),
    Call("GET", "/tables", "list", "nothing"),
    Call("GET", "/table-names", "list", "nothing"),
    Call("DELETE", "/owners/{owner}", "delete", "owner"),
    Call("DELETE", T, "delete", "all"),
    Call("GET", T + "/owners", "list", "table"),
    Call("GET", T + "/changes", "list", "all"),
    Call("DELETE", O, "delete", "owner"),
    Call("GET", O + "/count", "read", "owner"),
    Call("GET", O + "/items", "read", "owner"),
    Call("POST", O + "/items", "append", "owner", "", b"new"),
    Call("POST", O + "/items", "append delete", "owner", "keep_last=1", b"new"),
    Call("DELETE", O + "/items", "delete", "owner", "since=2001-01-01"),
    Call("GET", O + "/items/{timestamp}", "read", "owner"),
    Call("PUT", O + "/items/{timestamp}", "write", "owner", "", b"new"),
    Call("DELETE", O + "/items/{timestamp}", "delete", "owner"),
    Call("POST", O + "/items/{timestamp}/pop", "read delete", "owner"),
    Call("POST", O + "/batch", "write", "owner", "", operations()),
    Call("POST", O + "/batch", "write delete", "owner", "", operations({"op": "delete", "timestamp": AT})),
    Call("POST", O + "/batch", "write delete", "owner", "", operations({"op": "delete_range", "after": AT})),
    Call("POST", O + "/batch", "write delete", "owner", "", operations({"op": "clear"})),
    Call("POST", O + "/batch", "append", "owner", "", {"operations": [{"op": "append", "value": "new"}]}),
    Call("POST", O + "/batch", "append delete", "owner", "", {"operations": [{"op": "clear"}]}),
    Call("POST", T + "/put", "write", "owner", "", batch("items", timestamp=AT, value="new")),
    Call("POST", T + "/batch-size", "write", "table", "", {"first": 0, "rows": 1}),
    Call("POST", T + "/append", "append", "owner", "", batch("items", value="new")),
    Call("POST", T + "/append", "append delete", "owner", "", {**batch("items", value="new"), "keep_last": 1}),
    Call("POST", T + "/delete", "delete", "owner", "", batch("keys", timestamp=AT)),
    Call("POST", T + "/get", "read", "owner", "", batch("keys", timestamp=AT)),
    Call("POST", T + "/timelines", "read", "owner", "", batch("owners")),
    Call("POST", T + "/aggregate", "read", "owner", "", batch("owners")),
    Call("GET", T + "/feed", "read", "owner", f"owner=OWN&owner={OWNER}"),
    Call("POST", T + "/feed", "read", "owner", "", batch("owners")),
    Call("GET", T + "/watch", "read", "owner", f"owner=OWN&owner={OWNER}"),
    Call("POST", T + "/watch", "read", "owner", "", batch("owners")),
    Call("POST", G + "/lease", "read consume", "all", "", {"worker": "w"}),
    Call("GET", G + "/bell", "read consume", "all"),
    Call("POST", G + "/changes", "read consume", "all", "", {"shares": [0]}),
    Call("POST", G + "/notes", "read consume", "all", "", {"generation": "", "places": [{"share": 0}]}),
    Call("POST", G + "/work", "read consume", "all", "", {"generation": "", "owners": [{**NAMED, "version": 1}]}),
    Call("POST", G + "/spans", "read consume", "all", "", {**NAMED, "position": 0, "version": 0}),
    Call("POST", G + "/progress", "read consume", "all", "", {"generation": "", "progress": []}),
]
CALLS += [  # the other ways to name the owner
    *(
        call._replace(path=call.path.replace("{owner}", "-"), query=f"{call.query}&owner={OWNER}")
        for call in CALLS
        if "{owner}" in call.path
    ),
    Call("POST", T + "/feed", "read", "owner", "", {"owners": [{"owner_base64": "YWNtZS9hbA=="}]}),
    Call("HEAD", O + "/items", "read", "owner"),
]


class Kind(NamedTuple):
    """A valid token: how its `rights` differ from everything, how far it reaches, and an owner that it has.

    `derived`: if set, those are the rights of its parent, which issues it with these fields.
    """

    rights: dict[str, Any]
    reach: str
    own: str = "somebody"
    derived: dict[str, Any] | None = None


REACHES = ["nothing", "table", "owner", "all"]
KINDS = {
    "everything": Kind({}, "all"),
    "not yet expired": Kind({"expires": 4e9}, "all"),
    "this table": Kind({"tables": ("likes", TABLE)}, "all"),
    "other tables": Kind({"tables": ("likes", "post", "posts2", "Posts")}, "nothing"),
    "this owner": Kind({"owner": OWNER.encode()}, "owner", OWNER),
    "this owner in another table": Kind({"tables": ("likes",), "owner": OWNER.encode()}, "nothing", OWNER),
    "an owner whose name begins this one's": Kind({"owner": b"acme/a"}, "table", "acme/a"),
    "the owner called -": Kind({"owner": b"-"}, "table", "-"),
    "this prefix": Kind({"prefix": b"acme/"}, "owner", "acme/bo"),
    "a longer prefix": Kind({"prefix": b"acme/al/"}, "table", "acme/al/x"),
    **{f"only {verb}": Kind({"verbs": (verb,)}, "all") for verb in VERBS},
    **{f"all but {verb}": Kind({"verbs": tuple(set(VERBS) - {verb})}, "all") for verb in VERBS},
    "only append": Kind({"verbs": ("append",)}, "all"),
    "a parent": Kind({"verbs": (*VERBS, "issue")}, "all"),
}
ALL = {"all_owners": True}
KINDS |= {
    **{
        f"derived from {name}": KINDS[name]._replace(derived=ALL)
        for name in ("everything", "other tables", "the owner called -", "a longer prefix")
    },
    **{f"derived, only {verb}": Kind({}, "all", derived={**ALL, "verbs": [verb]}) for verb in (*VERBS, "append")},
    "derived, a member": Kind({}, "owner", OWNER, {"owners": [{"owner": OWNER}], "verbs": ["read", "append"]}),
    "derived, another table": Kind({}, "nothing", derived={**ALL, "tables": ["likes"]}),
    "derived, two owners": Kind({}, "owner", "bo", {"owners": [{"owner": "bo"}, {"owner": OWNER}]}),
    "derived, other owners": Kind({}, "table", "acme/a", {"owners": [{"owner": "acme/a"}, {"owner": "-"}]}),
    "derived, no owner": Kind({}, "table", derived={"owners": []}),
    "derived, this prefix": Kind({}, "owner", "acme/bo", {"prefix": "acme/"}),
    "derived, a longer prefix": Kind({"prefix": b"acme/"}, "table", "acme/al/x", {"prefix": "acme/al/"}),
}


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    tables = dict.fromkeys((TABLE, "likes", "post", "posts2", "Posts"), POLICY)
    with serve_gateway(tmp_path_factory.mktemp("rights"), tables=tables) as served:
        yield served


def send(gateway: ServedGateway, call: Call, token: str, own: str = "somebody", table: str = TABLE) -> Reply:
    """Make the call. Of a stream only the headers are read."""
    path = call.path.format(table=table, owner=OWNER.replace("/", "%2F"), timestamp=AT, group="g")
    query = "?" * bool(call.query) + call.query.replace("OWN", own)
    body = json.dumps(call.body).replace("OWN", own).encode() if isinstance(call.body, dict) else call.body
    with closing(http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=TIMEOUT_S)) as connection:
        connection.request(
            call.method, f"/v1{path}{query}", body, {"Authorization": f"Bearer {token}"} if token else {}
        )
        with connection.getresponse() as response:
            is_stream = response.headers.get_content_type() == "text/event-stream"
            return Reply(response.status, response.headers, b"" if is_stream else response.read())


def derive(gateway: ServedGateway, fields: dict[str, Any], **rights: Any) -> str:
    """Return a token of the subject "ann", from a new parent with these `rights`."""
    parent = gateway.new_token(**rights, verbs=(*VERBS, "issue"))
    body = {"subject": "ann", "verbs": VERBS, "tables": rights.get("tables", ["*"]), "max_behind_s": None, **fields}
    return str(gateway.request("POST", "/v1/tokens", body, token=parent).json["token"])


def test_every_route_is_in_the_table() -> None:
    """Except for that of links, which takes no token: see `test_links.py`."""
    assert {(route.method, route.path) for route in ROUTES if not route.is_link} <= {
        (call.method, call.path) for call in CALLS
    }


@pytest.mark.long
@pytest.mark.parametrize("name", KINDS)
def test_a_token_reaches_its_tables_owners_and_verbs_and_nothing_else(gateway: ServedGateway, name: str) -> None:
    kind, table = KINDS[name], gateway.tiers.table(TABLE)
    token = derive(gateway, kind.derived, **kind.rights) if kind.derived else gateway.new_token(**kind.rights)
    verbs = set((kind.derived or kind.rights).get("verbs", VERBS))
    if "write" in verbs:
        verbs.add("append")
    allowed = [
        call
        for call in CALLS
        if set(call.verbs.split()) <= verbs and REACHES.index(call.reach) <= REACHES.index(kind.reach)
        if not (call.path.startswith("/owners") and "tables" in kind.rights | (kind.derived or {}))
    ]
    refused = [call for call in CALLS if call not in allowed]

    table.delete_timeline(OWNER)
    without_items = [send(gateway, call, token, kind.own).body for call in refused]
    table.put(OWNER, int(AT), b"private")
    before = table.timelines([OWNER, kind.own])
    for call, body in zip(refused, without_items, strict=True):
        reply = send(gateway, call, token, kind.own)
        assert (reply.status, reply.body, reply.headers["ETag"]) == (403, body, None), call
    assert table.timelines([OWNER, kind.own]) == before

    for call in allowed:
        table.put(OWNER, int(AT), b"private")
        reply = send(gateway, call, token, kind.own)
        assert reply.status == 200, (call, reply.body)
        if kind.reach in ("nothing", "table") and call.path != "/openapi.json":
            assert f'"{OWNER if kind.reach == "table" else TABLE}"'.encode() not in reply.body, call


@pytest.mark.full
def test_no_route_takes_a_token_that_is_not_valid(gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token_cache, "MIN_READ_INTERVAL_S", 0.0)
    derived = [
        derive(gateway, ALL, name="gone"),
        derive(gateway, ALL, name="kept"),
        derive(gateway, ALL)[:-9] + "A" * 9,
    ]
    gateway.run(revoke_token(gateway.store, "gone"))
    gateway.run(revoke_subject(gateway.store, "kept", "ann"))
    revoked = gateway.new_token(name="revoked")
    assert gateway.request("GET", "/v1/token", token=revoked).status == 200
    gateway.run(revoke_token(gateway.store, "revoked"))
    until(lambda: gateway.request("GET", "/v1/token", token=revoked).status == 401)
    stored = base64.b64encode(digest_of(gateway.token)).decode()
    wrong = ["", "secret", "tt_" + "a" * 43, gateway.token[:-1], stored, revoked, gateway.new_token(expires=1.0)]
    wrong += derived
    before = gateway.tiers.table(TABLE).timeline(OWNER)
    for call in CALLS:
        assert [send(gateway, call, token).status for token in wrong] == [401] * len(wrong), call
        in_query = call._replace(query=f"{call.query}&access_token={gateway.token}")
        is_for_browsers = (call.method, call.path) == ("GET", T + "/watch")
        assert send(gateway, in_query, "").status == (200 if is_for_browsers else 401), call
    assert gateway.tiers.table(TABLE).timeline(OWNER) == before


@pytest.mark.long
def test_revocation_ends_a_stream_and_refuses_a_body_that_comes_late(gateway: ServedGateway) -> None:
    authorization = f"Bearer {gateway.new_token(name='late')}"
    with (
        closing(http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=TIMEOUT_S)) as watcher,
        socket.create_connection(("127.0.0.1", gateway.port), TIMEOUT_S) as sender,
        sender.makefile("rb") as replies,
    ):
        watcher.request("GET", f"/v1/tables/{TABLE}/watch?owner=late", headers={"Authorization": authorization})
        stream = watcher.getresponse()
        headers = f"Host: localhost\r\nAuthorization: {authorization}\r\nContent-Length: 1\r\nExpect: 100-continue"
        sender.sendall(f"POST /v1/tables/{TABLE}/owners/late/items HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        assert (stream.status, replies.readline().split()[1], replies.readline()) == (200, b"100", b"\r\n")
        gateway.run(revoke_token(gateway.store, "late"))
        stream.read()  # until the gateway ends it
        sender.sendall(b"x")
        assert replies.readline().split()[1] == b"401"
    assert gateway.tiers.table(TABLE).timeline("late").version == 0


@pytest.mark.long
def test_no_token_reaches_the_table_of_tokens(gateway: ServedGateway) -> None:
    for call in CALLS:
        for table in ("_timetier", "%5Ftimetier") if "{table}" in call.path else ():
            assert send(gateway, call, gateway.token, "tokens", table).status == 403, call


@pytest.mark.long
def test_a_token_is_in_no_file_log_or_response(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    with serve_gateway(tmp_path, tables={TABLE: POLICY}) as gateway:
        token, unknown = gateway.token, "tt_" + "a" * 43
        seen = [send(gateway, call, one).body for call in CALLS for one in (token, token + "x")]
        derived = derive(gateway, ALL)
        seen += [send(gateway, call, derived).body for call in CALLS]
        watch = f"GET /v1/tables/{TABLE}/watch?access_token={token}"
        for mistaken in (
            f"{watch}&owner=a b HTTP/1.1",  # a space that was not encoded
            f"{watch}&owner=%zz HTTP/1.1",
            f"{watch}{'&owner=a' * 30_000} HTTP/1.1",
            f"GET /v1/token HTTP/1.1\r\nAuthorization: Bearer {unknown}",
            f"GET /v1/token HTTP/1.1\r\nAuthorization: Bearer {token}\r",  # from a file with Windows' line ends
            f"GET /v1/token HTTP/1.1\r\nAuthorization Bearer {token}",
            f"GET /v1/token HTTP/1.1\r\nAuthorization: Bearer {token}{' x' * 100_000}",
        ):
            with socket.create_connection(("127.0.0.1", gateway.port), TIMEOUT_S) as connection:
                try:
                    connection.sendall(f"{mistaken}\r\nHost: localhost\r\n\r\n".encode())
                    assert connection.recv(12)[9:10] in (b"4", b"")
                except ConnectionError:  # refused before it was all sent
                    pass
        seen.append(json.dumps(gateway.server.figures()).encode())
        files = [path.read_bytes() for path in tmp_path.rglob("*.log")]
        assert any(base64.b64encode(digest_of(token)) in content for content in files)
    files += [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()]
    for content in [caplog.text.encode(), *seen, *files]:
        assert token[3:23].encode() not in content and unknown.encode() not in content
        assert derived[-20:].encode() not in content
