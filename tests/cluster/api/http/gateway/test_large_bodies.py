"""Large values over HTTP. `tests/benchmarks/test_large_values.py` has the largest ones, and real memory."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import count, islice
from typing import Any

import pytest
from clusters.large_values import MIB, large
from servers.gateway import ServedGateway, serve_gateway
from support.waiting import TIMEOUT_S, until
from timetier import Batch, Corrupt, Forbidden, ItemExists, Table, VersionConflict, connect
from timetier.cluster.access.large.collector import Collector
from timetier.cluster.access.requests.spans import TimelineSpan
from timetier.cluster.access.requests.write_requests import WriteRequest
from timetier.cluster.api.http.gateway import bodies, events, limits
from timetier.cluster.api.http.gateway.connections import READ_TIMEOUT_TICKS, Connection
from timetier.cluster.api.http.gateway.quotas import Quota
from timetier.cluster.api.http.gateway.tokens import revoke_token
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import item_key, parts_timeline, timeline_key
from timetier.cluster.model.messages import PUT
from timetier.cluster.model.timelines.heads import head_of

pytestmark = pytest.mark.long

T = "/v1/tables/t"
A, B, LONG = large("a"), large("b"), large("long", 3 * MIB + 5)
_numbers = count()


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("large")) as served:
        yield served


@pytest.fixture
def owner(gateway: ServedGateway) -> Iterator[str]:
    """A new owner. In the end the gateway must have released all its quota."""
    yield f"owner-{next(_numbers)}-"
    until(lambda: not gateway.server.figures()["queued_bytes"])


@pytest.fixture
def table(gateway: ServedGateway, owner: str) -> Iterator[Table]:
    """The light client, with a token for no more than these owners of this table."""
    with connect(gateway.url, token=gateway.new_token(tables=("t",), prefix=owner.encode())) as store:
        yield store.table("t")


def path_of(owner: str) -> str:
    return f"{T}/owners/{owner}/items/1"


def timeline_of(gateway: ServedGateway, owner: str) -> bytes:
    return timeline_key(b"t", owner.encode(), gateway.store.buckets)


def stored(gateway: ServedGateway, owner: str) -> bytes:
    (item,) = gateway.run(gateway.store.read_item(timeline_of(gateway, owner), item_key(1, b""), heads=True)).items
    assert item is not None
    return item.value


def parts_and_manifests(gateway: ServedGateway, owner: str) -> int:
    return gateway.run(gateway.store.count_span(TimelineSpan(parts_timeline(timeline_of(gateway, owner)), b"", b"")))


async def replace_and_collect(gateway: ServedGateway, owner: str, value: bytes) -> None:
    store = gateway.tiers.tiers.client
    await store.table("t").put(owner, 1, value)
    await drive(Collector(store.view, TIMEOUT_S).collect(b"t"), store.transport)


def values(items: Any) -> list[bytes | None]:
    return [item and item.value for item in items]


@contextmanager
def begun(gateway: ServedGateway, method: str, path: str, body: Any = None, **headers: str) -> Iterator[Any]:
    """Send a request, or its beginning, and give the connection."""
    with closing(http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=TIMEOUT_S)) as connection:
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request(method, path, body, {"Authorization": f"Bearer {gateway.token}", **sent})
        yield connection


@pytest.mark.parametrize("at_once", [32 * MIB, 1_000])
def test_every_call_of_the_light_client(
    table: Table, owner: str, monkeypatch: pytest.MonkeyPatch, at_once: int
) -> None:
    monkeypatch.setattr(bodies, "MAX_FRAME_BYTES", at_once)
    text, other = 'é"\n'.encode() * 300_000, owner + "other"
    with table.watch(owner, timeout_s=TIMEOUT_S) as changes:
        assert table.put(owner, 1, A, if_version=0) == 1
        assert table.put(owner, 2, text, if_absent=True) == 2
        assert table.put_many([(owner, 3, B), (other, 0, A), (owner, 4, b"small")]) == [3, 1, 3]
        appended = table.append(owner, A, timestamp=5)
        table.append_many([(owner, B, 6)])
        table.apply(owner, Batch().put(7, A).append(B, timestamp=8).delete(99))
        written = [A, text, B, b"small", A, B, A, B]
        assert values(islice((one for one in changes if one.kind == "put"), 8)) == written
    assert values(table.iterate(owner, oldest_first=True)) == values(table.timeline(owner).items)[::-1] == written
    assert values(table.feed([owner, other], before=3).items) == [text, A, A]
    assert [values(page.items) for page in table.timelines([owner, other], limit=1)] == [[B], [A]]
    assert values(table.get_many([(owner, 3), (owner, 0), (owner, 4)])) == [B, None, b"small"]
    assert values([table.get(owner, 5, id=appended.id), table.pop(owner, 2), table.get(owner, 2)]) == [A, text, None]
    with pytest.raises(Forbidden):
        table.put_many([(owner, 9, A), ("stranger", 9, B)])
    assert table.count(owner) == 7


def test_a_batch_of_reads_ends_by_the_whole_values(gateway: ServedGateway, owner: str) -> None:
    gateway.tiers.table().put(owner, 1, b"x" * 3 * MIB)
    found = gateway.request("POST", f"{T}/get", {"keys": [{"owner": owner, "timestamp": "1"}] * 1_000}).json
    assert ([len(item["value"]) for item in found["items"]], found["more"]) == ([3 * MIB] * 5, True)


def test_a_token_that_may_only_write_uploads_in_chunks_and_once(gateway: ServedGateway, owner: str) -> None:
    token = gateway.new_token(tables=("t",), verbs=("write",), owner=owner.encode())
    headers, answers = {"Authorization": f"Bearer {token}", "Idempotency_Key": "one"}, []
    for body in (iter([A, B]), A + B):
        with begun(gateway, "POST", f"{T}/owners/{owner}/items", body, **headers) as connection:
            answers.append(json.load(connection.getresponse()))
    assert answers[0] == answers[1]
    assert values(gateway.tiers.table().iterate(owner)) == [A + B]


def test_the_bytes_of_a_head_are_an_ordinary_value(gateway: ServedGateway, table: Table, owner: str) -> None:
    table.put(owner, 1, A)
    head = stored(gateway, owner)
    with table.watch(owner, timeout_s=TIMEOUT_S) as changes:
        assert gateway.request("PUT", path_of(owner) + "0", head).status == 200
        table.put_many([(owner, 11, head)])
        assert values(islice(changes, 2)) == [head, head]
    assert values(table.iterate(owner)) == [head, head, A]
    assert values([table.get(owner, 10), *table.get_many([(owner, 11)]), table.pop(owner, 11)]) == [head] * 3


def test_no_route_reaches_the_table_of_parts(gateway: ServedGateway, table: Table, owner: str) -> None:
    table.put(owner, 1, A)
    for method, rest in (("GET", f"/owners/{owner}/items"), ("PUT", "/owners/o/items/1"), ("DELETE", "")):
        assert gateway.request(method, f"{T}%2B{rest}").error == (400, "invalid_request")
    assert [one["name"] for one in gateway.request("GET", "/v1/tables").json["tables"]] == ["t"]


# ------------------------------------------------------------ uploads that fail


def test_a_refused_upload_leaves_no_parts(gateway: ServedGateway, table: Table, owner: str) -> None:
    table.put(owner, 1, b"small")
    with pytest.raises(VersionConflict):
        table.put(owner, 1, A, if_version=0)
    with pytest.raises(ItemExists):
        table.put(owner, 1, A, if_absent=True)
    with pytest.raises(Forbidden):
        table.put("stranger", 1, bytes(64 * MIB))  # the answer comes while it is being sent
    assert (parts_and_manifests(gateway, owner), values([table.get(owner, 1)])) == (0, [b"small"])


@pytest.mark.parametrize("end", ["broken", "revoked"])
def test_an_upload_is_stored_while_it_arrives_and_removed_if_it_fails(
    gateway: ServedGateway, owner: str, end: str
) -> None:
    headers = {"Authorization": f"Bearer {gateway.new_token(name=end)}", "Content_Length": str(len(LONG) + 1)}
    with begun(gateway, "PUT", path_of(owner), LONG, **headers) as connection:
        until(lambda: parts_and_manifests(gateway, owner) > 0)
        if end == "revoked":
            gateway.run(revoke_token(gateway.store, end))
            until(lambda: gateway.request("GET", "/v1/token", token=headers["Authorization"][7:]).status == 401)
            connection.send(b"x")
            assert connection.getresponse().status == 401
    until(lambda: not parts_and_manifests(gateway, owner))
    assert gateway.tiers.table().timeline(owner).version == 0


def test_an_upload_outlasts_a_lost_round_of_its_condition(
    gateway: ServedGateway, table: Table, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = gateway.store.whole_values.write_one

    async def overtaken(request: WriteRequest) -> int:
        monkeypatch.undo()
        await gateway.store.table("t").put(owner, 1, b"for a moment")
        try:
            return await write(request)
        finally:
            await gateway.store.table("t").delete(owner, 1)

    monkeypatch.setattr(gateway.store.whole_values, "write_one", overtaken)
    assert table.put(owner, 1, LONG, if_absent=True) == 3
    assert values([table.get(owner, 1)]) == [LONG]


# ------------------------------------------------------------ downloads


@pytest.mark.parametrize("size", [12, len(LONG)])
def test_ranges(gateway: ServedGateway, table: Table, owner: str, size: int) -> None:
    value, third = LONG[:size], size // 3
    table.put(owner, 1, value)

    def get(asked: str, etag: str = "") -> tuple[int, str | None, bytes]:
        reply = gateway.request("GET", path_of(owner), headers={"Range": asked} | ({"If-Range": etag} if etag else {}))
        assert reply.status != 206 or reply.headers["ETag"] == '"1"'
        return reply.status, reply.headers["Content-Range"], reply.body

    last = size - 1
    spans = {"0-0": (0, 0), "0-": (0, last), "-7": (size - 7, last), f"-{10**30}": (0, last), f"9-{10**30}": (9, last)}
    for asked, (first, end) in {**spans, f"{third - 3}-{third}": (third - 3, third)}.items():
        assert get(f"bytes={asked}") == (206, f"bytes {first}-{end}/{size}", value[first : end + 1])
    for asked in (f"bytes={size}-", "bytes=-0"):
        assert get(asked)[:2] == (416, f"bytes */{size}")
    for asked in ("bytes=5-2", "bytes=-", "bytes=0-1,4-5", "items=0-1"):
        assert get(asked) == (200, None, value)
    facts = gateway.request("HEAD", path_of(owner), headers={"Range": "bytes=0-0"}).headers
    assert (facts["Content-Length"], facts["Accept-Ranges"]) == (str(size), "bytes")
    table.put(owner, 2, b"another item")
    assert [get("bytes=0-0", etag)[0] for etag in ('"1"', 'W/"1"', '"3"', "a date")] == [206, 200, 200, 200]
    table.put(owner, 1, b"")
    assert get("bytes=0-0", '"1"') == get("bytes=-1") == (200, None, b"")


@pytest.mark.parametrize(("step", "calls"), [("read_range", 0), ("read_range", 1), ("join", 0)])
def test_a_reader_that_loses_its_parts_gets_the_new_value(
    gateway: ServedGateway, table: Table, owner: str, monkeypatch: pytest.MonkeyPatch, step: str, calls: int
) -> None:
    table.put(owner, 1, A)
    read, numbers = getattr(gateway.store.whole_values, step), count()

    async def overtaken(*arguments: Any) -> Any:
        if next(numbers) == calls:
            await replace_and_collect(gateway, owner, B)
        return await read(*arguments)

    monkeypatch.setattr(gateway.store.whole_values, step, overtaken)
    assert values(table.get_many([(owner, 1)]) if step == "join" else [table.get(owner, 1)]) == [B]


def test_get_works_behind_a_proxy_that_removes_headers(
    table: Table, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("timetier.cluster.api.http.client.gateway.VERSION_HEADER", "Removed")
    table.put(owner, 1, b"small")
    assert values([table.get(owner, 1)]) == [b"small"]


def test_a_damaged_value_is_never_sent_as_a_whole(gateway: ServedGateway, table: Table, owner: str) -> None:
    table.put_many([(owner, 1, A), (owner, 2, B)])
    head = head_of(stored(gateway, owner))
    assert head is not None
    parts = parts_timeline(timeline_of(gateway, owner))
    gateway.run(gateway.store.write_one(WriteRequest(parts, bytes((PUT,)), head.part_keys()[:1], [bytes(MIB)])))
    with pytest.raises(http.client.IncompleteRead):
        gateway.request("GET", path_of(owner))
    with pytest.raises(Corrupt):
        table.get(owner, 1)
    with pytest.raises(Corrupt) as caught:
        table.get_many([(owner, 1), (owner, 2)])
    assert values(caught.value.results[1:]) == [B]
    with table.watch(owner, after=0, timeout_s=TIMEOUT_S) as changes, pytest.raises(Corrupt):
        next(changes)


# ------------------------------------------------------------ watches


def test_a_version_whose_value_is_gone_becomes_a_restart(gateway: ServedGateway, table: Table, owner: str) -> None:
    table.put_many([(owner, 0, A), (owner, 1, B)])
    gateway.run(replace_and_collect(gateway, owner, b"new"))
    with table.watch(owner, after=0, timeout_s=TIMEOUT_S) as changes:
        found = [(one.kind, one.value, one.is_last) for one in islice(changes, 3)]
    assert found == [("restart", b"", False), ("put", b"new", False), ("put", A, True)]


@pytest.mark.parametrize(("after", "sizes"), [("0", [3]), ("0@none", [2, 1, 1])])
def test_only_a_restart_is_split_into_events(
    gateway: ServedGateway, table: Table, owner: str, monkeypatch: pytest.MonkeyPatch, after: str, sizes: list[int]
) -> None:
    monkeypatch.setattr(events, "PAGE_BYTES", MIB)
    table.put_many([(owner, at, A) for at in range(3)])
    with begun(gateway, "GET", f"{T}/watch?owner={owner}&after={after}") as connection:
        data = (json.loads(line[6:]) for line in connection.getresponse() if line.startswith(b"data: ["))
        assert list(map(len, islice(data, len(sizes)))) == sizes


def test_a_stream_that_is_not_read_loses_its_quota_only_if_others_wait(
    gateway: ServedGateway, table: Table, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_stalled_after_ticks() -> bool:
        connections = [one for one in gateway.server._listener.connections if one.writing_paused]
        for _ in range(READ_TIMEOUT_TICKS + 1 if connections else 0):
            gateway.server._tick()
        return any(one.ticks_left < 0 for one in connections)

    table.put(owner, 1, bytes(3 * MIB))  # six times as much in JSON
    quota = Quota("bytes", 4 * MIB, 4 * MIB)
    monkeypatch.setattr(gateway.server._limits, "large", quota)
    monkeypatch.setattr(limits, "QUEUE_TIMEOUT_S", TIMEOUT_S)
    with ThreadPoolExecutor() as threads, begun(gateway, "GET", f"{T}/watch?owner={owner}&after=0"):
        until(lambda: gateway.run(is_stalled_after_ticks()))
        assert gateway.request("GET", "/v1/token").status == 200 and quota.used == 3 * MIB
        waiting = threads.submit(gateway.request, "GET", path_of(owner), headers={"Range": "bytes=0-0"})
        until(lambda: quota._queue or waiting.done())
        gateway.run(is_stalled_after_ticks())
        assert waiting.result().status == 206


# ------------------------------------------------------------ quota


def test_large_values_wait_for_quota_and_small_ones_go_on(
    gateway: ServedGateway, table: Table, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    table.put(owner, 1, A)
    quota = Quota("bytes", 100 * MIB, 4 * MIB)
    monkeypatch.setattr(gateway.server._limits, "large", quota)
    monkeypatch.setattr(limits, "QUEUE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(Connection, "tick", lambda _: None)  # the first upload never counts as stalled
    requests: list[tuple[str, str, Any]] = [
        ("GET", path_of(owner), None),
        ("PUT", path_of(owner), B),
        ("POST", f"{path_of(owner)}/pop", None),
        ("GET", f"{T}/owners/{owner}/items", None),
        ("GET", f"{T}/owners/{owner}/items?oldest_first=true", None),
        ("GET", f"{T}/feed?owner={owner}", None),
        ("POST", f"{T}/get", {"keys": [{"owner": owner, "timestamp": "1"}]}),
        ("POST", f"{T}/timelines", {"owners": [{"owner": owner}]}),
    ]
    with ThreadPoolExecutor() as threads, begun(gateway, "PUT", path_of(owner), A, Content_Length=str(50 * MIB)) as hog:
        until(lambda: quota.used == 4 * MIB)
        assert {gateway.request(*request).error for request in requests} == {(429, "rate_limited")}
        assert gateway.request("PUT", path_of(owner) + "0", b"small").status == 200
        assert gateway.request("PUT", path_of(owner), b"small", headers={"If-None-Match": "*"}).status == 412
        assert values([table.get(owner, 1)]) == [A], "another token"
        monkeypatch.setattr(limits, "QUEUE_TIMEOUT_S", TIMEOUT_S)
        waiting = threads.submit(gateway.request, "GET", path_of(owner))
        until(lambda: quota._queue)
        hog.close()
        assert waiting.result().body == A
    until(lambda: not quota.used)
