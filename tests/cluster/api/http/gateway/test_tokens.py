"""Tokens, and listings restricted to a token's rights, on real nodes."""

from __future__ import annotations

import asyncio
import base64
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from clusters.scripted_cluster import POLICY, QUICK, ScriptedCluster
from fakes.client_model import PATIENT, FixedSource
from servers.gateway import serve_gateway
from support import virtual_time
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.http.gateway import scoped, tokens
from timetier.cluster.api.http.gateway.rights import VERBS, Rights
from timetier.cluster.api.http.gateway.token_cache import TokenCache
from timetier.cluster.api.http.gateway.tokens import create_token, read_tokens, revoke_token
from timetier.cluster.errors import Forbidden, InvalidRequest, TooLarge, Unauthorized
from timetier.cluster.infra.scripting import view
from timetier.cluster.model.keys import bucket_of, item_key
from timetier.cluster.model.timelines.id_kinds import stamp_at
from timetier.cluster.model.timelines.internal import Internal
from timetier.cluster.nodes.replica.queries import owners as owner_lists
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.take import take_backup

pytestmark = pytest.mark.long


def rights(name: str = "a", **changes: Any) -> Rights:
    return msgspec.structs.replace(Rights(name=name, tables=("t",), verbs=VERBS), **changes)


@asynccontextmanager
async def opened(cluster: ScriptedCluster) -> AsyncIterator[AsyncStore]:
    async with (
        cluster,
        AsyncStore(cluster.network.transport("user"), cluster.topology, FixedSource(), settings=PATIENT) as store,
    ):
        yield store


async def names(store: AsyncStore) -> list[str]:
    return [one.name for one in (await read_tokens(store))[1]]


async def works(store: AsyncStore, token: str) -> bool:
    """Return whether a gateway that starts now accepts the token."""
    try:
        return bool(await TokenCache(store).check(token))
    except Unauthorized:
        return False


def test_names_are_unique_and_the_number_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        monkeypatch.setattr(tokens, "MAX_TOKENS", 5)
        monkeypatch.setattr(tokens, "_PAGE", 2)
        cluster = ScriptedCluster(tmp_path)
        async with opened(cluster) as store:
            racing = await asyncio.gather(*[create_token(store, rights()) for _ in range(4)], return_exceptions=True)
            (first,) = [one for one in racing if isinstance(one, str)]
            assert all("revoke it first" in str(one) for one in racing if one is not first)
            assert await works(store, first)

            await revoke_token(store, "a")
            with pytest.raises(InvalidRequest, match="there is no token 'a'"):
                await revoke_token(store, "a")
            second = await create_token(store, rights())
            assert await works(store, second) and not await works(store, first)
            with pytest.raises(InvalidRequest) as raised:
                await revoke_token(store, second)
            assert second not in raised.value.message

            expired = await create_token(store, rights("old", expires=1.0))
            assert await names(store) == ["a", "old"] and not await works(store, expired)
            racing = await asyncio.gather(*[create_token(store, rights(n)) for n in "bcdefg"], return_exceptions=True)
            assert sum(isinstance(one, TooLarge) for one in racing) == 2
            assert len(await names(store)) == 5 and "old" not in await names(store)

            for wrong in (rights("a b"), rights(""), rights(tables=("_timetier",)), rights(tables=("missing",))):
                with pytest.raises(InvalidRequest):
                    await create_token(store, wrong)

            # A later release may restrict a token by a field that this one does not know.
            (stored, *_) = (await read_tokens(store))[1]
            value = msgspec.json.encode(stored)[:-1] + b',"only_from":"10.0.0.1"}'
            await cluster.put(cluster.key("_timetier", b"tokens"), {item_key(0, b"a"): value})
            assert not await works(store, second)
            await revoke_token(store, "a")

    virtual_time.run(run())


def test_a_restore_revives_no_token_and_keeps_those_of_its_cluster(tmp_path: Path) -> None:
    async def run() -> None:
        lost, new = ScriptedCluster(tmp_path / "lost"), ScriptedCluster(tmp_path / "new", name="b")
        target = Target.of(str(tmp_path / "backups"))
        async with opened(lost) as store:
            revoked = await create_token(store, rights())
            await store.table("t").put("alice", 1, b"kept")
            await take_backup(lost.view, lost.client, target, "one")
            await revoke_token(store, "a")
        async with opened(new) as store:
            own = await create_token(store, rights("own"))
            await restore_backup(new.view, new.client, new, target, find_backup(target, "one"), settings=QUICK)
            store.view.update(new.topology)
            assert await store.table("t").count("alice") == 1
            assert await names(store) == ["own"] and await works(store, own) and not await works(store, revoked)

    virtual_time.run(run())


def test_tokens_move_with_their_bucket_and_are_no_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        cluster = RebalancingCluster(tmp_path, batch=64)
        cluster.topology = msgspec.structs.replace(cluster.topology, default_table=POLICY)
        async with opened(cluster) as store:
            candidates = (b"tokens%d" % number for number in range(100))
            owner = next(one for one in candidates if bucket_of(cluster.key("_timetier", one)) in cluster.moving())
            monkeypatch.setattr(tokens, "_OWNER", owner)
            monkeypatch.setattr(Internal.TOKENS, "owner", owner)
            token = await create_token(store, rights())
            await cluster.move(2)
            store.view.update(cluster.topology)
            assert await store.table_names() == ["kept", "t", "u"]
            with pytest.raises(InvalidRequest):
                await store.drop_table("_timetier")
            await store.drop_table("t")
            assert await works(store, token)

    virtual_time.run(run())


def test_listings_and_errors_name_nothing_of_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        cluster = ScriptedCluster(tmp_path)
        async with opened(cluster) as store:
            table = store.table("t")
            own = [b"acme/%d" % number for number in range(7)] + [b"acme/10", b"acme/\xff", b"acme/" + b"x" * 250]
            await table.put_many([(owner, 1, b"") for owner in [*own, b"acme", *(b"other-%d" % n for n in range(300))]])
            monkeypatch.setattr(owner_lists, "COST_PER_ANSWER", 1)  # so that pages end among the owners of others

            async def listed(held: Rights, prefix: str = "", limit: int = 3) -> list[str | bytes]:
                found: list[str | bytes] = []
                after = None
                while True:
                    page = await scoped.list_owners(table, held, prefix=prefix, after=after, limit=limit)
                    found += [one.owner for one in page.owners]
                    if (after := page.next) is None:
                        return sorted(found)
                    last = page.owners[-1].owner
                    assert isinstance(last, bytes)
                    place = cluster.key("t", last)[:4] + bytes((len(last),)) + last + b"\x00"
                    assert base64.urlsafe_b64decode(after + "==") == place

            tenant = rights(prefix=b"acme/")
            assert await listed(tenant, limit=1) == await listed(tenant, "ac") == sorted(own)
            assert await listed(tenant, "acme/1") == [b"acme/1", b"acme/10"]
            assert await listed(rights(owner=b"acme/1")) == await listed(rights(owner=b"acme/1"), "acme") == [b"acme/1"]
            assert await listed(rights(owner=b"acme/")) == await listed(rights(prefix=b"nobody")) == []
            for held, prefix in ((tenant, "other"), (tenant, "acmes"), (rights(owner=b"acme/1"), "acme/10")):
                with pytest.raises(Forbidden):
                    await listed(held, prefix)

            for held in (rights(), tenant, rights(tables=("*",)), rights(tables=("*",), owner=b"a")):
                names = [one.name for one in await scoped.list_tables(store, held)]
                assert await scoped.list_table_names(store, held) == names
            (whole,) = await scoped.list_tables(store, rights())
            assert whole.name == "t" and whole.owners > 200
            assert await scoped.list_tables(store, tenant) == [("t", POLICY, True, 0, 0, 0, False)]
            assert [one.name for one in await scoped.list_tables(store, rights(tables=("*",), owner=b"a"))] == [
                one.name for one in await store.tables()
            ]

            gone = rights(tables=("kepts",))  # no longer configured
            with pytest.raises(InvalidRequest, match=r"^table='kepts' is not configured$"):
                scoped.open_table(store, gone, "kepts")
            for key in (None, "once", "once"):  # the last gets the refusal that was recorded
                with pytest.raises(InvalidRequest, match=r"^there is no table 'kepts'$"):
                    await scoped.drop_table(store, gone, "kepts", key)
            with pytest.raises(InvalidRequest, match="did you mean 'kept'"):
                await scoped.drop_table(store, rights(tables=("*",)), "kepts")

    virtual_time.run(run())


def test_old_and_new_tokens_work_after_a_restart_within_one_second(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stamp = stamp_at(time.time())
    monkeypatch.setattr(view, "stamp_at", lambda _: stamp)
    with serve_gateway(tmp_path) as gateway:
        old = gateway.token
    with serve_gateway(tmp_path) as gateway:
        assert [gateway.request("GET", "/v1/token", token=token).status for token in (old, gateway.token)] == [200, 200]
