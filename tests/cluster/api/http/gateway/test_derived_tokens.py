"""Tokens for end users: their rights, expiry, revocation and cost. `test_rights.py` tries each route."""

from __future__ import annotations

import http.client
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import jwt
import msgspec
import pytest
import timetier
from clusters.storage_cluster import POLICY
from servers.gateway import Reply, ServedGateway, gateway_of, serve_gateway
from support.seeds import new_name, new_uuid
from support.waiting import TIMEOUT_S
from timetier.cluster.api.http.gateway import revocations, token_cache, tokens
from timetier.cluster.api.http.gateway.derived_tokens import sign, verify
from timetier.cluster.api.http.gateway.revocations import Revocations
from timetier.cluster.api.http.gateway.rights import VERBS, DerivedRights, Rights
from timetier.cluster.api.http.gateway.tokens import digest_of, read_tokens, read_version, revoke_subject, revoke_token
from timetier.cluster.errors import InvalidRequest

ITEMS = "/v1/tables/t/owners/room/items"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("derived"), tables=dict.fromkeys("tu", POLICY)) as served:
        yield served


@pytest.fixture(autouse=True)
def no_stale_verdicts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every request refresh the token cache. `test_token_cache.py` has the timing."""
    for name in ("MAX_AGE_S", "REFRESH_AFTER_S", "MIN_READ_INTERVAL_S"):
        monkeypatch.setattr(token_cache, name, 0.0)


class Parent:
    def __init__(self, gateway: ServedGateway, name: str = "", **rights: Any) -> None:
        self.gateway, self.name = gateway, name or new_name()
        self.token = gateway.new_token(**{"name": self.name, "verbs": (*VERBS, "issue"), **rights})
        self.named = {} if "tables" in rights else {"tables": ["*"]}

    def ask(self, **fields: Any) -> Reply:
        body = {"subject": "ann", "verbs": ["read", "append"], **self.named, **fields}
        return self.gateway.request("POST", "/v1/tokens", body, token=self.token)

    def issue(self, subject: str = "ann", **fields: Any) -> str:
        return str(self.ask(subject=subject, all_owners=True, **fields).json["token"])

    def revoke(self, subject: str, **headers: str) -> None:
        body = {"subject": subject}
        assert self.gateway.request("POST", "/v1/tokens/-/revoke", body, token=self.token, headers=headers).json == body

    def new_copy(self) -> Revocations:
        return Revocations(self.gateway.store, digest_of(self.token))

    def rows(self) -> int:
        return len(self.gateway.run(self.gateway.store.read_page(self.new_copy()._timeline, b"", 1_000)).items)


@pytest.fixture
def parent(gateway: ServedGateway) -> Parent:
    return Parent(gateway)


def statuses(gateway: ServedGateway, *held: str) -> list[int]:
    return [gateway.request("GET", "/v1/token", token=token).status for token in held]


def test_a_token_has_at_most_the_rights_and_the_time_of_its_parent(gateway: ServedGateway) -> None:
    ends = time.time() + 3_000
    verbs = "read", "append", "issue"
    parent = Parent(gateway, tables=("t",), verbs=verbs, prefix=b"acme/", expires=ends, max_ahead_s=9, max_behind_s=8)
    facts = gateway.request("GET", "/v1/token", token=parent.issue(max_behind_s=None)).json
    wanted = {"subject": "ann", "tables": ["t"], "prefix": "acme/", "expires": ends, "max_ahead_s": 9}
    assert (wanted | {"max_behind_s": 8, "name": parent.name}).items() <= facts.items()
    beyond: list[dict[str, Any]] = [{"verbs": [verb]} for verb in ("write", "delete", "list")]
    beyond += [{"tables": ["t", "u"]}, {"tables": ["*"]}, {"prefix": "acme"}]
    assert {parent.ask(**{"prefix": "acme/", **one}).status for one in beyond} == {403}
    assert parent.ask(owners=[{"owner": "acme/a"}, {"owner": "b"}]).status == 403
    of_one = Parent(gateway, owner=b"room")
    assert of_one.ask(prefix="room").status == 403
    assert gateway.request("GET", "/v1/token", token=of_one.issue()).json["owners"] == [{"owner": "room"}]


@pytest.mark.parametrize("prefix", ["user1", "acme/al", "zoë", "zoe\u0308", "用户"])
def test_a_new_prefix_does_not_end_within_a_name(gateway: ServedGateway, parent: Parent, prefix: str) -> None:
    refused = parent.ask(prefix=prefix)
    assert refused.status == 400 and "separator" in str(refused.json)
    with pytest.raises(InvalidRequest, match="separator"):
        Parent(gateway, prefix=prefix.encode())
    assert [parent.ask(prefix=prefix + end).json.keys() >= {"token"} for end in "/:-_"] == [True] * 4


def test_a_token_that_has_such_a_prefix_keeps_working(gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr(tokens, "check_prefix", lambda prefix: None)
        parent = Parent(gateway, prefix=b"room")
    _, parent.token = gateway.run(tokens.rotate_token(gateway.store, parent.name, 0))
    for token in (parent.token, parent.issue(), parent.ask(prefix="room").json["token"]):
        assert gateway.request("GET", ITEMS, token=token).status == 200
    assert parent.ask(prefix="room1").status == 400


def test_doubtful_arguments_give_no_token(gateway: ServedGateway, parent: Parent) -> None:
    wrong: list[dict[str, Any]] = [{}, {"owners": "room"}, {"owners": [""]}, {"prefix": ""}]
    by_field: dict[str, list[object]] = {
        "subject": ["", "x" * 256, 7, None],
        "verbs": [[], ["issue"], "read"],
        "tables": [[], ["_timetier"]],
        "prefix": ["a"],
        "expires_in_s": [0, 86_401],
        "max_ahead_s": [-1, float("nan")],
        "max_value_bytes": [0],
        "requests_per_s": [0, float("inf")],
        "bytes_per_s": [100],
        "author_field": ["", '"', "a\n"],
    }
    for name, values in by_field.items():
        wrong += [{"all_owners": True, name: value} for value in values]
    with timetier.connect(gateway.url, token=parent.token) as store:
        for fields in wrong:
            assert parent.ask(**fields).status == 400, fields
            with pytest.raises(timetier.InvalidRequest):
                store.issue_token(**{"subject": "ann", "verbs": ["read"], "tables": ["*"], **fields})
        assert store.issue_token("ann", verbs=["read"], tables=["*"], owners=[str(new_uuid()) for _ in range(70)]).token
        with pytest.raises(timetier.TooLarge, match="fewer owners"):
            store.issue_token("ann", verbs=["read"], tables=["*"], owners=[str(new_uuid()) for _ in range(100)])
    assert gateway.request("POST", "/v1/tokens/other/revoke", {"subject": "ann"}, token=parent.token).status == 404


def test_python_issues_and_revokes_and_a_listing_has_only_own_owners(gateway: ServedGateway, parent: Parent) -> None:
    own = [b"a", b"ab", b"b", b"\xff"]
    gateway.tiers.table("u").put_many([(owner, 1, b"") for owner in (*own, b"abc", b"empty2")])
    with timetier.connect(gateway.url, token=parent.token) as store:
        issued = store.issue_token("zoë", verbs=["append", "list"], tables=["*"], owners=[*own, "empty"])
        assert issued.token not in repr(issued)
        with timetier.connect(gateway.url, token=issued.token) as user:
            table = user.table("u")
            first = table.owners(prefix=b"", limit=3)
            rest = table.owners(prefix=b"", after=first.next)
            assert sorted(one.owner for one in first.owners + rest.owners) == own and rest.next is None
            assert {one.owner for one in table.owners(prefix="a").owners} == {"a", "ab"}
            assert table.append("a", bytes(2 << 20)).version == 2
            store.revoke_subject("zoë")
            with pytest.raises(timetier.Unauthorized):
                table.append("a", b"")


def test_item_times_are_bounded_by_default(gateway: ServedGateway, parent: Parent) -> None:
    for token, status in ((parent.issue(), 403), (parent.issue(max_ahead_s=None, max_behind_s=None), 200)):
        for at in (int((time.time() + hours * 3_600) * 1e6) for hours in (-1, 1)):
            assert gateway.request("POST", f"{ITEMS}?timestamp={at}", b"", token=token).status == status


def test_keys_and_accounts_belong_to_the_subject(gateway: ServedGateway, parent: Parent) -> None:
    held = parent.issue(), parent.issue(expires_in_s=9_000), parent.issue("bo"), Parent(gateway).issue(), parent.token
    key = {"Idempotency-Key": "k"}
    versions = [gateway.request("POST", ITEMS, b"", token=token, headers=key).json["version"] for token in held]
    accounts = [gateway.run(gateway.server.api.token_cache.check(token)).account for token in held]
    for found in (versions, accounts):
        assert found[0] == found[1] and len(set(found)) == 4


def test_every_way_to_write_checks_the_author(gateway: ServedGateway, parent: Parent) -> None:
    token, at = parent.issue(verbs=["write"], author_field="by", max_behind_s=None), "1700000000000000"

    def written(value: str) -> set[int]:
        calls: list[tuple[str, str, Any]] = [("POST", ITEMS, value.encode()), ("PUT", f"{ITEMS}/{at}", value.encode())]
        for op in ("put", "append"):
            item = {"timestamp": at, "value": value}
            calls.append(("POST", f"/v1/tables/t/{op}", {"items": [{"owner": "room", **item}]}))
            calls.append(("POST", "/v1/tables/t/owners/room/batch", {"operations": [{"op": op, **item}]}))
        return {gateway.request(*call, token=token).status for call in calls}

    assert written('{"quote": {"by": "bo"}, "by": "ann"}') == {200}
    before = gateway.tiers.table("t").timeline("room")
    wrong = ["ann", "{}", '["ann"]', '{"by": "bo"}', '{"by": null}', '{"quote": {"by": "ann"}}', '{"by": "ann"} x']
    wrong += ['{"by": "bo", "by": "ann"}', r'{"by": "ann", "\u0062y": "bo"}', '{"by": "ann", "a": ' + "[" * 50_000]
    for value in wrong:
        assert written(value) == {403}, value[:50]
    body = {"items": [{"owner": "room", "value_json": {"by": by}} for by in ("ann", "bo")]}
    assert gateway.request("POST", "/v1/tables/t/append", body, token=token).status == 403
    assert written(json.dumps({"by": "ann", "text": "x" * (1 << 20)})) == {413}
    assert gateway.tiers.table("t").timeline("room") == before


def test_a_subject_can_sign_in_again_after_its_revocation(gateway: ServedGateway, parent: Parent) -> None:
    old, others = parent.issue(), (parent.issue("bo"), Parent(gateway).issue(), parent.token)
    parent.revoke("ann", **{"Idempotency-Key": "k"})
    new = parent.issue()
    parent.revoke("ann", **{"Idempotency-Key": "k"})  # an attempt that comes late
    with gateway_of(gateway.tiers) as second:
        for one in (gateway, second):
            assert statuses(one, old, new, *others) == [401, 200, 200, 200, 200]
        gateway.run(revoke_subject(gateway.store, parent.name, "ann"))
        assert statuses(second, old, new) == [401, 401]


@pytest.mark.parametrize("whom", ["subject", "parent"])
def test_revocation_ends_an_idle_stream(gateway: ServedGateway, parent: Parent, whom: str) -> None:
    with closing(http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=TIMEOUT_S)) as watcher:
        watcher.request("GET", f"/v1/tables/t/watch?owner=idle&access_token={parent.issue()}")
        stream = watcher.getresponse()
        assert stream.status == 200
        if whom == "subject":
            parent.revoke("ann")
        else:
            gateway.run(revoke_token(gateway.store, parent.name))
        assert b"revoked" in stream.read()


def test_a_parent_takes_its_tokens_and_rows_with_it_for_good(gateway: ServedGateway, parent: Parent) -> None:
    used, unused = parent.issue(), parent.issue("bo")
    for subject in "xyz":
        parent.revoke(subject)
    assert statuses(gateway, used) == [200]
    gateway.run(revoke_token(gateway.store, parent.name))
    assert statuses(gateway, used, unused, Parent(gateway, parent.name).issue()) == [401, 401, 200]
    assert parent.rows() == 1 and digest_of(parent.token) not in gateway.server.api.token_cache._families
    copy = parent.new_copy()  # of a gateway that still trusts the parent
    gateway.run(copy.catch_up())
    assert copy.has_revoked("x", 0)

    expired = Parent(gateway, expires=1.0)
    for subject in "xyz":
        gateway.run(revoke_subject(gateway.store, expired.name, subject))
    gateway.new_token()
    assert expired.rows() == 1


def test_rows_go_by_age_and_no_clock_revives_a_token(
    gateway: ServedGateway, parent: Parent, monkeypatch: pytest.MonkeyPatch
) -> None:
    revoked = parent.issue()
    for subject in ("x", "y", "ann"):
        parent.revoke(subject)
    later = parent.issue()
    with monkeypatch.context() as patch:
        for module in (revocations, token_cache):
            patch.setattr(module, "time", SimpleNamespace(time=lambda: time.time() + 3 * 86_400))
        assert "has expired" in gateway.request("GET", "/v1/token", token=later).json["message"]
        parent.revoke("z")
    assert parent.rows() == 2  # the floor, and z
    with gateway_of(gateway.tiers) as second:
        assert statuses(gateway, revoked, later) == statuses(second, revoked, later) == [401, 200]


@pytest.mark.medium
def test_rows_are_bounded_and_read_once(
    gateway: ServedGateway, parent: Parent, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"MAX_ROWS": 12, "_SEGMENT_ROWS": 4, "_PAGE": 3}.items():
        monkeypatch.setattr(revocations, name, value)
    read: list[int] = []
    add = Revocations._add

    def counted_add(self: Revocations, item: timetier.Item) -> None:
        read.append(item.version)
        add(self, item)

    monkeypatch.setattr(Revocations, "_add", counted_add)
    of_another, tokens = Parent(gateway).issue(), []
    version = gateway.run(read_version(gateway.store))
    for subject in map(str, range(40)):
        tokens.append(parent.issue(subject))
        parent.revoke(subject)
        assert parent.rows() <= 12
    assert set(statuses(gateway, *tokens)) == {401} and statuses(gateway, of_another, parent.issue("0")) == [200, 200]
    assert len(read) == len(set(read)) >= 40 and gateway.run(read_version(gateway.store)) == version
    assert len(gateway.server.api.token_cache._families[digest_of(parent.token)].revocations._revoked_at) <= 12
    with gateway_of(gateway.tiers) as second:
        assert set(statuses(second, *tokens)) == {401}


def test_tokens_cost_no_row_and_bounded_memory(
    gateway: ServedGateway, parent: Parent, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = gateway.server.api.token_cache
    assert cache._verified.maxsize == token_cache.MAX_VERIFIED_CHARACTERS
    monkeypatch.setattr(cache, "_verified", type(cache._verified)(2_000, cache._verified.getsizeof))
    version = gateway.run(read_version(gateway.store))
    tokens = [parent.issue(str(number)) for number in range(20)]
    assert set(statuses(gateway, *tokens, *tokens)) == {200}
    assert 0 < sum(map(len, cache._verified)) <= 2_000
    assert parent.rows() == 0 and gateway.run(read_version(gateway.store)) == version


@pytest.mark.filterwarnings("error::DeprecationWarning")
def test_only_the_parents_signature_of_a_known_format_counts() -> None:
    parent = Rights(name="p", tables=("*",), verbs=VERBS, signing_key=bytes(32))
    rights = DerivedRights(name="p", tables=("t",), verbs=("read",), subject="ann", issued_at=0)
    token = sign(rights, parent)
    assert verify(token, {"p": parent}) == rights
    wrong = [token[:at] + "AB"[token[at] == "A"] + token[at + 1 :] for at in range(len(token) - 1)]
    wrong.append(sign(rights, msgspec.structs.replace(parent, signing_key=b"x" * 32)))
    secret: Any = jwt.Key.from_secret(parent.signing_key)
    key: Any
    for payload, key, algorithm in (
        ((1, rights), None, "none"),
        ((2, rights), secret, "HS256"),
        ((1, msgspec.structs.asdict(rights) | {"only_from": "here"}), secret, "HS256"),
    ):
        wrong.append("ttd_" + jwt.PyJWS().encode(msgspec.msgpack.encode(payload), key, algorithm, {"kid": "p"}))
    assert [one for one in wrong if verify(one, {"p": parent})] == []


def test_only_parents_have_a_key_and_it_is_not_printed(gateway: ServedGateway, parent: Parent) -> None:
    for rights in gateway.run(read_tokens(gateway.store))[1]:
        assert len(rights.signing_key) == 32 * ("issue" in rights.verbs)
        assert repr(rights) == str(rights) == f"<token {rights.name!r}>"


def test_the_light_client_needs_no_library_for_signatures() -> None:
    program = "import sys, timetier.cluster.api.http.client.store; sys.exit('jwt' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=TIMEOUT_S)


def test_a_parent_for_several_tables_must_name_those_of_a_new_token(gateway: ServedGateway) -> None:
    for tables in (("*",), ("t", "u")):
        parent = Parent(gateway, f"of-{len(tables)}", tables=tables)
        assert parent.ask(all_owners=True).status == 400
        assert parent.ask(all_owners=True, tables=["t"]).status == 200
