"""The light client's watch, at a real gateway whose connections break."""

from __future__ import annotations

import asyncio
import http.client
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count, islice

import pytest
import timetier
from servers.gateway import ServedGateway, gateway_of, serve_gateway
from support.waiting import TIMEOUT_S, until, wait_for
from timetier import Corrupt, Forbidden, InvalidRequest, Store, Unauthorized, Unavailable
from timetier.cluster.api.client.watches import watch
from timetier.cluster.api.http.client import cancellation
from timetier.cluster.api.http.client import watch as remote_watch
from timetier.cluster.api.http.gateway.tokens import revoke_token
from timetier.cluster.api.http.schema import events
from timetier.cluster.model.keys import timeline_key

pytestmark = pytest.mark.long

NOW = 1_700_000_000_000_000
_numbers = count()


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("watch")) as served:
        yield served


@pytest.fixture
def store(gateway: ServedGateway) -> Iterator[Store]:
    with timetier.connect(gateway.url, token=gateway.token) as connected:
        yield connected
    until(lambda: not open_streams(gateway), "the streams to end")


@pytest.fixture
def owner() -> str:
    return f"owner-{next(_numbers)}"


def open_streams(gateway: ServedGateway) -> int:
    return gateway.server._limits.streams.used


def cut_when_full(gateway: ServedGateway) -> None:
    """Break the connection whose reader is behind."""
    connections = list(gateway.server._listener.connections)
    (stalled,) = until(lambda: [one for one in connections if one.writing_paused], "a full socket")
    stalled.shutdown_socket()


@pytest.mark.parametrize("after", [None, 0, 1, 99, "1@another-cluster"])
def test_changes_and_marks_are_those_of_a_direct_watch(
    gateway: ServedGateway, store: Store, owner: str, after: int | str | None
) -> None:
    table, raw = gateway.tiers.table(), b"\xff" + owner.encode()
    table.put_many([(name, NOW + at, b"old") for name in (owner, raw) for at in range(2)])
    for name in (owner, raw):
        with table.watch(name, after=after) as direct, store.table("t").watch(name, after=after) as remote:
            assert remote.marks == direct.marks
            for _ in range({None: 0, 1: 0, 0: 2}.get(after, 3)):  # type: ignore[arg-type]
                assert (next(remote), remote.marks) == (next(direct), direct.marks)
            table.put_many([(name, NOW, b"\xfe", b"\xfd"), (name, NOW + 5, b"a\n\ndata: b")])
            table.delete(name, NOW + 5)
            table.delete_range(name, before=NOW + 1)
            table.delete_range(name, after=NOW)
            table.delete_timeline(name)
            for _ in range(6):
                assert (next(remote), remote.marks) == (next(direct), direct.marks)
            assert remote.versions == {name: 6}


def test_a_watch_that_resumes_beyond_the_log_gets_the_newer_items(
    gateway: ServedGateway, store: Store, owner: str
) -> None:
    table = gateway.tiers.table()
    mark = table.mark(table.append_many([(owner, b"old")] * 3)[-1].version)
    values = [bytes(1_100_000), *(b"%d" % number for number in range(600))]
    for value in values:
        table.append(owner, value)
    key = timeline_key(b"t", owner.encode(), gateway.store.buckets)
    replicas = [node._life_cycle.replica for node in gateway.tiers.tiers.storage.services.values()]

    async def floors() -> list[int]:
        return [replica.core.timelines.of(key).floor for replica in replicas if replica is not None]

    until(lambda: min(gateway.run(floors())) > 2, "the logs to be cut")
    with store.table("t").watch(owner, after=mark) as changes:
        assert [change.value for change in islice(changes, len(values))] == values
        assert changes.marks == {owner: table.mark(1 + len(values))}


def test_a_break_within_a_version_doubles_nothing(gateway: ServedGateway, store: Store, owner: str) -> None:
    with store.table("t").watch([owner, "nobody"]) as changes:
        gateway.tiers.table().put_many([(owner, NOW + at, bytes(200_000)) for at in range(20)])
        cut_when_full(gateway)
        gateway.tiers.table().put(owner, NOW + 20, b"later")
        assert [change.timestamp - NOW for change in islice(changes, 21)] == list(range(21))


def test_a_break_within_a_restart_begins_it_anew(
    gateway: ServedGateway, store: Store, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "PAGE_ITEMS", 2)
    gateway.tiers.table().put_many([(owner, NOW + at, bytes(200_000)) for at in range(20)])
    with store.table("t").watch(owner, after=99) as changes:
        assert next(changes).kind == "restart"
        cut_when_full(gateway)
        assert not next(change for change in changes if change.kind == "restart").is_last
        rest = list(islice(changes, 20))
        assert ([change.timestamp - NOW for change in rest], rest[-1].is_last) == (list(range(19, -1, -1)), True)


def test_a_watch_waits_for_a_gateway_but_does_not_begin_without_one(gateway: ServedGateway, owner: str) -> None:
    with gateway_of(gateway.tiers) as first:
        store = timetier.connect(first.url, token=first.token)
        table = store.table("t")
        changes = table.watch(owner, timeout_s=0.05)
    with store:
        gateway.tiers.table().put(owner, NOW, b"meanwhile")
        for _ in range(3):
            with pytest.raises(TimeoutError, match="the watch can continue"):
                next(changes)
        with pytest.raises(Unavailable):
            table.watch(owner)

        def step() -> bytes | None:
            try:
                return next(changes).value
            except TimeoutError:
                return None

        with gateway_of(gateway.tiers, port=first.port):
            assert until(step) == b"meanwhile"


def test_a_silent_connection_is_replaced(
    gateway: ServedGateway, store: Store, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote_watch, "READ_TIMEOUT_S", 0.5)
    with store.table("t").watch(owner) as changes, ThreadPoolExecutor(1) as pool:
        first = set(gateway.server._listener.connections)
        step = pool.submit(next, changes)
        until(lambda: gateway.server._listener.connections - first, "a new connection")
        gateway.tiers.table().put(owner, NOW, b"new")
        assert step.result(TIMEOUT_S).version == 1


@pytest.mark.parametrize("closed", ["watch", "store"])
def test_closing_ends_a_step_of_another_thread(store: Store, closed: str) -> None:
    changes = store.table("t").watch("nobody")
    with ThreadPoolExecutor(1) as pool:
        step = pool.submit(list, changes)
        until(lambda: changes._watch._reading, "the step to wait")
        (changes if closed == "watch" else store).close()
        assert step.result(TIMEOUT_S) == []


def test_a_cancelled_step_loses_nothing_and_a_dropped_watch_ends(
    gateway: ServedGateway, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "HEARTBEAT_S", 0.02)

    async def main() -> None:
        async with await timetier.connect_async(gateway.url, token=gateway.token) as store:
            changes = store.table("t").watch(owner, after=0)
            for version in (1, 2):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(changes), 0.05)
                await store.table("t").put(owner, NOW, b"new")
                assert (await anext(changes)).version == version
            del changes
            await wait_for(lambda: not open_streams(gateway), "the stream to end")

    asyncio.run(main())


@pytest.mark.parametrize("is_busy", [False, True], ids=["in a step", "between steps"])
def test_a_cancelled_loop_ends_its_stream_and_can_go_on(
    gateway: ServedGateway, owner: str, is_busy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancellation, "GRACE_S", 0.01)

    async def main() -> None:
        async with await timetier.connect_async(gateway.url, token=gateway.token) as store:
            table, has_one = store.table("t", values="text"), asyncio.Event()
            changes = table.watch(owner, after=0)  # it stays referenced, as by a traceback

            async def follow() -> None:
                async for _ in changes:
                    has_one.set()
                    if is_busy:
                        await asyncio.Event().wait()

            await table.append(owner, "first")
            reader = asyncio.create_task(follow())
            await has_one.wait()
            assert open_streams(gateway)
            reader.cancel()
            await wait_for(lambda: not open_streams(gateway), "the stream to end")
            await table.append(owner, "meanwhile")
            assert (await anext(changes)).value == "meanwhile"

    asyncio.run(main())


def test_a_reader_that_polls_with_pauses_gets_its_change(
    gateway: ServedGateway, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancellation, "GRACE_S", 0.001)
    gateway.tiers.table().append(owner, b"found")

    async def poll() -> bytes:
        async with await timetier.connect_async(gateway.url, token=gateway.token) as store:
            changes = store.table("t").watch(owner, after=0)
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(0):
                        return bytes((await anext(changes)).value)
                await asyncio.sleep(0.02)

    assert asyncio.run(asyncio.wait_for(poll(), TIMEOUT_S)) == b"found"


@pytest.mark.parametrize("limit", [0, 1, 2, 3, 5, 10**30])
@pytest.mark.parametrize("is_direct", [True, False], ids=["direct", "http"])
def test_a_restart_has_only_the_newest_items_that_were_asked_for(
    gateway: ServedGateway, store: Store, owner: str, limit: int, is_direct: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "PAGE_ITEMS", 2)
    table, owners = gateway.tiers.table() if is_direct else store.table("t"), [owner, f"{owner}-b"]
    table.put_many([(name, NOW + at, b"%d" % at) for name in owners for at in range(5)])
    values = [b"4", b"3", b"2", b"1", b"0"][:limit]
    with table.watch(owners, after=99, restart_limit=limit) as changes:
        found = list(islice(changes, 2 + 2 * len(values)))
        for name in owners:
            first, *rest = [change for change in found if change.owner == name]
            assert (first.kind, [change.value for change in rest]) == ("restart", values)
        assert changes.marks == dict.fromkeys(owners, table.mark(1))
        table.put(owner, NOW, b"the oldest")
        assert next(changes).value == b"the oldest"


def test_the_limit_of_a_restart_in_a_url_and_bad_ones(gateway: ServedGateway, store: Store, owner: str) -> None:
    store.table("t").put_many([(owner, NOW + at, b"%d" % at) for at in range(5)])
    path = f"/v1/tables/t/watch?owner={owner}&after=99&access_token={gateway.token}&restart_limit="
    with closing(http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", f"{path}1")
        lines = (line for line in connection.getresponse() if line.startswith(b"data: ["))
        restart, newest = islice((change for line in lines for change in json.loads(line[6:])), 2)
    assert (restart["kind"], newest["value"], newest["is_last"]) == ("restart", "4", True)
    for bad in (-1, 1.5, True, "all"):
        assert gateway.request("GET", f"{path}{bad}").error == (400, "invalid_request")
        with pytest.raises(InvalidRequest, match="restart_limit"):
            store.table("t").watch(owner, restart_limit=bad)  # type: ignore[arg-type]


def test_errors_reach_the_reader(gateway: ServedGateway, owner: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*arguments: object) -> None:
        raise Corrupt("no good copy", file="f")

    with timetier.connect(gateway.url, token=gateway.new_token(name=owner, owner=owner.encode())) as store:
        with pytest.raises(Forbidden):
            store.table("t").watch([owner, "another"])
        with monkeypatch.context() as patch:
            patch.setattr(watch.AsyncWatch, "_read_next_page", fail)
            changes = store.table("t").watch(owner, after=99)
            with pytest.raises(Corrupt, match="no good copy"):
                next(changes)
        assert next(changes).kind == "restart"
        gateway.run(revoke_token(gateway.tiers.tiers.client, owner))
        with pytest.raises(Unauthorized):
            next(changes)
