"""A token gets a new secret, and stays the same token."""

from __future__ import annotations

import asyncio
import http.client
import time
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace

import pytest
from servers.gateway import ServedGateway, serve_gateway
from support.seeds import new_name
from support.waiting import TIMEOUT_S
from timetier.cluster.api.http.gateway import token_cache, tokens
from timetier.cluster.api.http.gateway.rights import VERBS
from timetier.cluster.api.http.gateway.tokens import MAX_OLD_SECRETS, revoke_subject, revoke_token, rotate_token
from timetier.cluster.errors import InvalidRequest, TooLarge

HOUR_S = 3_600.0


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("rotation")) as served:
        yield served


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The clock by which tokens expire. Every request refreshes the token cache."""
    for name in ("MAX_AGE_S", "REFRESH_AFTER_S", "MIN_READ_INTERVAL_S"):
        monkeypatch.setattr(token_cache, name, 0.0)
    moved = SimpleNamespace(ahead_s=0.0)
    moved.time = lambda: time.time() + moved.ahead_s
    monkeypatch.setattr(token_cache, "time", moved)
    monkeypatch.setattr(tokens, "time", moved)
    return moved


class Token:
    def __init__(self, gateway, **rights):
        self.gateway, self.name = gateway, new_name()
        self.tables = rights.get("tables", ["*"])
        self.first = gateway.new_token(name=self.name, verbs=(*VERBS, "issue"), **rights)

    def rotate(self, grace_s=HOUR_S, expires=None):
        return self.gateway.run(rotate_token(self.gateway.store, self.name, grace_s, expires))[1]

    def issue(self, secret, subject):
        body = {"subject": subject, "verbs": ["read", "append"], "all_owners": True, "expires_in_s": 86_400}
        return self.gateway.request("POST", "/v1/tokens", body | {"tables": self.tables}, token=secret).json["token"]

    def work(self, *secrets):
        return [self.gateway.request("GET", "/v1/token", token=one).status == 200 for one in secrets]


def test_rights_keys_and_limits_stay(gateway):
    token = Token(gateway, prefix=b"room/", max_ahead_s=60.0, expires=time.time() + 9 * HOUR_S)

    def seen_by(secret):
        path = "/v1/tables/t/owners/room%2F1/items"
        written = gateway.request("POST", path, b"once", token=secret, headers={"Idempotency-Key": "k"}).json
        account = gateway.run(gateway.server.api.token_cache.check(secret)).account
        return written, account, gateway.request("GET", "/v1/token", token=secret).json | {"now_us": 0}

    before = seen_by(token.first)
    assert seen_by(token.rotate(0)) == before
    assert seen_by(token.rotate()) == before
    assert gateway.run(gateway.store.table("t").count("room/1")) == 1


def test_the_old_secret_ends_with_its_grace_and_takes_its_streams_along(gateway, clock):
    token = Token(gateway)
    with closing(http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=TIMEOUT_S)) as watcher:
        watcher.request("GET", f"/v1/tables/t/watch?owner=idle&access_token={token.first}")
        stream = watcher.getresponse()
        new = token.rotate()
        issued_in_grace = token.issue(token.first, "ann")
        gateway.run(gateway.store.table("t").append("idle", b"in the grace"))
        while b"in the grace" not in (line := stream.readline()):
            assert line, "the stream has ended"
        assert token.work(token.first, issued_in_grace, new) == [True, True, True]
        clock.ahead_s = HOUR_S
        assert b"revoked or expired" in stream.read()
    assert token.work(token.first, issued_in_grace, new) == [False, False, True]


def test_derived_tokens_and_their_revocations_stay(gateway):
    token = Token(gateway)
    ann, bo, cy = (token.issue(token.first, subject) for subject in ("ann", "bo", "cy"))
    gateway.run(revoke_subject(gateway.store, token.name, "bo"))
    new = token.rotate(0)
    assert token.work(token.first, ann, bo, cy) == [False, True, False, True]
    gateway.request("POST", "/v1/tokens/-/revoke", {"subject": "ann"}, token=new)
    gateway.run(revoke_subject(gateway.store, token.name, "cy"))
    ann_again = token.issue(new, "ann")
    assert token.work(ann, cy, ann_again) == [False, False, True]
    newest = token.rotate()
    gateway.run(revoke_token(gateway.store, token.name))
    assert token.work(new, newest, ann_again) == [False, False, False]


def test_a_lost_secret_is_replaced_without_an_outage_and_no_grace_grows(gateway, clock):
    token = Token(gateway)
    lost, found = token.rotate(), token.rotate(3 * HOUR_S)
    assert token.work(token.first, lost, found) == [True, True, True]
    clock.ahead_s = HOUR_S
    assert token.work(token.first, lost, found) == [False, True, True]
    newest = token.rotate(0)
    clock.ahead_s = -HOUR_S  # no gateway's clock brings back a secret that had no grace
    assert token.work(token.first, lost, found, newest) == [False, False, False, True]


def test_old_secrets_are_bounded(gateway):
    token = Token(gateway)
    secrets = [token.rotate() for _ in range(MAX_OLD_SECRETS)]
    with pytest.raises(TooLarge, match="--grace 0s"):
        token.rotate()
    assert all(token.work(token.first, *secrets))
    assert token.work(secrets[-1], token.rotate(0)) == [False, True]


def test_a_later_expiry_is_for_the_new_secret_alone(gateway, clock):
    token = Token(gateway, expires=time.time() + HOUR_S)
    new = token.rotate(9 * HOUR_S, expires=time.time() + 3 * HOUR_S)
    clock.ahead_s = 2 * HOUR_S
    assert token.work(token.first, new) == [False, True]
    clock.ahead_s = 3 * HOUR_S
    assert token.work(new) == [False]
    with pytest.raises(InvalidRequest, match="has expired"):
        token.rotate(expires=time.time() + 9 * HOUR_S)


@pytest.mark.parametrize("verbs", [VERBS, (*VERBS, "issue")])
def test_a_rotation_does_not_revive_a_token_that_is_revoked_meanwhile(gateway, monkeypatch, verbs):
    name, find = new_name(), tokens._find
    gateway.new_token(name=name, verbs=verbs)

    async def find_and_revoke(store, name):
        monkeypatch.setattr(tokens, "_find", find)
        found = await find(store, name)
        await revoke_token(store, name)
        return found

    monkeypatch.setattr(tokens, "_find", find_and_revoke)
    with pytest.raises(InvalidRequest, match="there is no token"):
        gateway.run(rotate_token(gateway.store, name, HOUR_S))


def test_the_secrets_of_concurrent_rotations_all_work(gateway):
    token = Token(gateway)

    async def race():
        return await asyncio.gather(*[rotate_token(gateway.store, token.name, HOUR_S) for _ in range(3)])

    assert all(token.work(token.first, *[secret for _, secret in gateway.run(race())]))
