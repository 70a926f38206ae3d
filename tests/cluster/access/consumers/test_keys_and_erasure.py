"""Consumer groups together with tokens and with `timetier erase`."""

from __future__ import annotations

import pickle
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from typing import Any

import msgspec
import pytest
import timetier
from timetier import Change, InvalidRequest, OnceKey
from timetier.cluster.access.consumers.group_calls import NotesPlace, Renewal
from timetier.cluster.access.consumers.groups import Group
from timetier.cluster.access.consumers.work_keys import work_key
from timetier.cluster.api.client.sync_store import run_script
from timetier.cluster.api.http.gateway.rights import Rights
from timetier.cluster.api.http.gateway.tokens import create_token
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.medium
MAX_WAIT_S = 120.0


@pytest.fixture
def local(outside_ray: None) -> Iterator[timetier.LocalStore]:
    with timetier.local(config={"buckets": 64}) as store:
        yield store


def connect(local: Any, name: str, tables: tuple[str, ...], *verbs: Any) -> timetier.Store:
    token = local.run(create_token(local._store, Rights(name=name, tables=tables, verbs=("read", "write", *verbs))))
    return timetier.connect(local.gateway().url, token=token)


def erase(local: timetier.LocalStore, owner: Any) -> None:
    assert run_command(commands, ["erase", owner, "--yes", "--no-purge", "--data-dir", str(local.folder)]) == 0


def test_the_key_of_a_change_is_that_of_release_0_5_also_after_a_restore() -> None:
    change = Change(b"ann", 3, "put", 7, b"x", b"value", 0, True)
    for generation in ("0123", "0123.restored"):
        key = work_key("t", "g", generation, b"ann", change, "part")
        assert key == "9225f4732830b73857a6248e860aeaa3deed23ba4baccb4f964976f4a15e0f40"
    meant = "t", "g", "0123", b"ann", (change.version, change.kind, change.timestamp, change.id, change.end)
    long = "x" * 10_000
    assert work_key("t", "g", "0123", b"ann", change, long) == sha256(msgspec.msgpack.encode((meant, long))).hexdigest()


def test_a_key_belongs_to_the_workers_of_its_group_and_to_nobody_else(local: timetier.LocalStore) -> None:
    local.table("t").append("ann", b"?")
    with (
        connect(local, "blue", ("*",), "consume", "delete") as blue,
        connect(local, "green", ("t", "a"), "consume") as green,
        connect(local, "writer", ("*",)) as writer,
        connect(local, "of-another-table", ("a",), "consume") as stranger,
        blue.table("t").consume("g", timeout_s=MAX_WAIT_S) as consumer,
    ):
        work = next(consumer)
        for owner, part in (("short", ""), ("long", "ü" * 10_000)):
            key = pickle.loads(pickle.dumps(work.key(work.changes[0], part)))
            key.written = None  # each write stands for another attempt
            writer.table("a").append(owner, b"before", idempotency_key=key)
            first = blue.table("a").append(owner, b"yes", idempotency_key=key)
            for store, value in ((green, b"yes"), (green, b"no"), (local, b"yes"), (local, b"no")):
                assert store.table("a").append(owner, value, idempotency_key=key) == first
                assert key.differed == (value == b"no")
            assert stranger.table("a").append(owner, b"after", idempotency_key=key) != first and not key.differed
            assert [item.value for item in local.table("a").iterate(owner)] == [b"after", b"yes", b"before"]

        with pytest.raises(InvalidRequest, match="does not belong"):
            stranger.table("a").append("long", b"", idempotency_key=key.with_(origin=b"\xc1"))
        key = work.key(work.changes[0]).with_(written=None)
        forged = key.with_(origin=work_key("a", "g", "", b"ann", work.changes[0], "").origin)
        stranger.table("a").append("forged", b"yes", idempotency_key=forged)
        first = local.table("a").append("forged", b"yes", idempotency_key=key)
        assert local.table("a").append("forged", b"no", idempotency_key=OnceKey(str(key))) == first
        assert local.table("a").count("forged") == 2

        table = blue.table("a")
        keys = [work.key(work.changes[0], str(part)).with_(written=None) for part in range(12)]
        with ThreadPoolExecutor(len(keys)) as threads:  # so that some share an entry
            firsts = list(threads.map(lambda one: table.append("many", b"yes", idempotency_key=one), keys))
        assert [table.append("many", b"no", idempotency_key=one) for one in keys] == firsts
        table.append("popped", b"item")
        (item,) = table.iterate("popped")
        for _ in range(2):
            assert table.pop("popped", item.timestamp, id=item.id, idempotency_key=key) == item


@pytest.mark.parametrize("over_http", [False, True])
def test_nothing_that_was_read_ahead_is_handed_out_after_erase(local: timetier.LocalStore, over_http: bool) -> None:
    local.table("t").append_many([("ann", b"secret"), ("bob", b"secret")])
    with (
        connect(local, "worker", ("t",), "consume") as remote,
        (remote if over_http else local).table("t").consume("g", takeover_s=600, timeout_s=MAX_WAIT_S) as consumer,
    ):
        first = next(consumer)
        erase(local, other := "ann" if first.owner == "bob" else "bob")
        first.done(wait=False)
        work = next(consumer)
        assert (work.owner, [change.kind for change in work.changes]) == (other, ["clear"])


def test_erase_outwaits_the_lease_of_a_worker_that_is_cut_off(local: timetier.LocalStore) -> None:
    local.table("t").append("ann", b"secret")
    local.table("t").consume("g").close()
    began_s = time.monotonic()
    run_script(local, lambda view: Group(view, "t", "g").renew(Renewal("silent", takeover_s=2.0)))
    erase(local, "ann")
    assert time.monotonic() - began_s >= 1.0


def test_only_the_groups_that_may_know_an_erased_owner_get_its_name(local: timetier.LocalStore) -> None:
    def state(name: str) -> tuple[list[bytes], int]:
        group = Group(local._store.view, "t", name)
        membership: Any = run_script(local, lambda _: group.read()).membership
        places = [NotesPlace(group.positions.partition_of(b"ann"))]
        pending = run_script(local, lambda _: group.positions.pending(membership.generation, places))
        (standing,), _ = run_script(local, lambda _: group.positions.read(membership.generation, [b"ann"]))
        return [one.owner for one in pending.notes], standing.position

    table = local.table("t")
    table.append("ann", b"secret")
    with table.consume("old", timeout_s=MAX_WAIT_S) as consumer:
        next(consumer).retry()
    assert state("old") == ([b"ann"], 0)
    erase(local, "ann")
    assert state("old") == ([], 0)
    with table.consume("old", timeout_s=MAX_WAIT_S) as consumer:
        assert next(consumer).owner == "ann"
    assert list(table.consume("new", drain=True, timeout_s=MAX_WAIT_S)) == [] and state("new") == ([], 2)
    table.append("ann", b"back")
    with table.consume("newer", timeout_s=MAX_WAIT_S) as consumer:
        next(consumer).done()  # its "clear"
        assert [change.value for change in next(consumer).changes] == [b"back"]
