"""The light client behind a real nginx: with its defaults, with a low limit, and with the block of the manual."""

from __future__ import annotations

import http.client
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import timetier
from servers.gateway import ServedGateway, gateway_of, serve_gateway
from servers.nginx import default_nginx, nginx
from support.seeds import new_uuid
from support.waiting import TIMEOUT_S, until
from timetier import Batch, Forbidden, OutcomeUnknown, Table, TooLarge, Unavailable, VersionConflict, WriteManyError
from timetier.cluster.api.http.client import gateway as remote_gateway
from timetier.cluster.base.support.open_files import allowed_connections

pytestmark = pytest.mark.long

NOW = 1_700_000_000_000_000
STREAMS = 300  # by default nginx has 512 connections, and a stream takes two
LOW_LIMIT = "client_max_body_size 4k;"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("proxied")) as served:
        yield served


@contextmanager
def table_at(port: int, token: str) -> Iterator[Table]:
    with timetier.connect(f"http://127.0.0.1:{port}", token=token) as store:
        yield store.table("t")


@pytest.fixture
def unproxied(gateway: ServedGateway) -> Iterator[Table]:
    with table_at(gateway.port, gateway.token) as table:
        yield table


@pytest.fixture
def usual(gateway: ServedGateway, tmp_path: Path) -> Iterator[Table]:
    with default_nginx(tmp_path / "usual", gateway.port) as port, table_at(port, gateway.token) as table:
        yield table


@pytest.fixture
def narrow(gateway: ServedGateway, tmp_path: Path) -> Iterator[Table]:
    with default_nginx(tmp_path / "narrow", gateway.port, LOW_LIMIT) as port, table_at(port, gateway.token) as table:
        yield table


def new_owners(count: int) -> list[str]:
    return [str(new_uuid()) for _ in range(count)]


def test_ordinary_calls_pass_the_defaults(usual: Table) -> None:
    owners, value = new_owners(250), b"\xff" * (1 << 20)
    with usual.watch(owners, timeout_s=TIMEOUT_S) as changes:
        usual.put(owners[0], NOW, value)
        usual.append(owners[1], value)
        assert usual.write([(owners[2], NOW, value), (owners[2], NOW + 1, value)]) == 2
        assert [one.version for one in usual.append_many([(owners[3], value), (owners[4], value)])] == [1, 1]
        assert all(next(changes).value == value for _ in range(6))
    assert usual.write((owners[5], NOW + at, bytes(400)) for at in range(2_000)) == usual.count(owners[5]) == 2_000


def test_a_batch_is_split_between_its_timelines(narrow: Table) -> None:
    owners = new_owners(20)
    items = [(owner, NOW + at, b"%d" % at * 100) for at in range(3) for owner in owners]
    keys = [item[:2] for item in items]
    assert narrow.put_many(items) == [1] * 60
    assert [item and item.value for item in narrow.get_many(keys)] == [item[2] for item in items]
    places = narrow.append_many([(owner, value) for owner, _, value in items])
    found = narrow.get_many([(key[0], place.timestamp, place.id) for key, place in zip(keys, places, strict=True)])
    assert [item and (item.value, item.version) for item in found] == [(item[2], 2) for item in items]
    assert narrow.delete_many(keys) == [3] * 60


def test_split_reads_equal_whole_ones(narrow: Table, unproxied: Table) -> None:
    owners = new_owners(100) + [f"{owner}-longer" for owner in new_owners(100)]
    unproxied.put_many([(owner, NOW + number % 3, b"") for number, owner in enumerate(owners)])
    assert narrow.timelines(owners) == unproxied.timelines(owners)
    before = None
    for _ in range(3):
        page = narrow.feed(owners, limit=70, before=before)
        assert page == unproxied.feed(owners, limit=70, before=before)
        before = page.next
    assert before is None
    with pytest.raises(TooLarge, match="client_max_body_size"):
        narrow.watch(owners)


def test_what_is_atomic_is_not_torn(narrow: Table) -> None:
    large, small = new_owners(2)
    items = [(large, NOW + at, bytes(1_000)) for at in range(5)]
    with pytest.raises(TooLarge, match=r"client_max_body_size.*atomic"):
        narrow.put_many(items)
    with pytest.raises(TooLarge, match="a body of 5,000 bytes"):
        narrow.put(large, NOW, bytes(5_000))
    with pytest.raises(TooLarge, match="client_max_body_size"):
        narrow.apply(large, Batch().clear().append(bytes(5_000)))
    with pytest.raises(WriteManyError) as failed:
        narrow.put_many([*items, (small, NOW, b"")])
    assert list(map(type, failed.value.results)) == [TooLarge] * 5 + [int]
    assert [page.version for page in narrow.timelines([large, small])] == [0, 1]


def test_split_rows_keep_their_order(narrow: Table) -> None:
    (owner,) = new_owners(1)
    rows = [(owner, NOW + number % 7, b"%02d" % number * 100) for number in range(70)]
    with pytest.raises(TooLarge, match="client_max_body_size") as failed:
        narrow.write([*rows, (owner, NOW, bytes(5_000))], repeats="last")
    assert failed.value.fields["written"] == 70
    assert [item.value for item in narrow.iterate(owner, oldest_first=True)] == [row[2] for row in rows[-7:]]


def test_a_keyed_write_is_applied_once_by_whichever_way(unproxied: Table, usual: Table, narrow: Table) -> None:
    owners = new_owners(4)
    items = [(owner, bytes(3_500)) for owner in owners[:3]]
    rows = [(owners[3], NOW + at, bytes(2_000)) for at in range(500)]
    unproxied.append_many(items[:2], idempotency_key="many")
    alone = unproxied.append_many(items[2:], idempotency_key="one")
    unproxied.write(rows, idempotency_key="rows")
    written = unproxied.timelines(owners)
    with pytest.raises(TooLarge, match="idempotency key"):
        narrow.append_many(items[:2], idempotency_key="many")
    assert narrow.append_many(items[2:], idempotency_key="one") == alone  # as a raw body
    assert usual.write(rows, idempotency_key="rows") == 500
    with pytest.raises(TooLarge, match="client_max_body_size"):
        narrow.write(rows, idempotency_key="rows")
    assert unproxied.timelines(owners) == written


def test_a_write_in_doubt_is_not_split(narrow: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    attempt, keys = remote_gateway.GatewayClient.attempt, set()

    async def lose_the_first(client: Any, method: str, path: str, result: Any, headers: Any, *rest: Any) -> Any:
        if (key := headers.get("Idempotency-Key")) and key not in keys:
            keys.add(key)
            raise remote_gateway._ResponseLost("no response", retry_after_s=0.0)
        return await attempt(client, method, path, result, headers, *rest)

    monkeypatch.setattr(remote_gateway.GatewayClient, "attempt", lose_the_first)
    owners = new_owners(2)
    with pytest.raises(WriteManyError, match="2 OutcomeUnknown"):
        narrow.append_many([(owner, bytes(2_000)) for owner in owners])
    with pytest.raises(OutcomeUnknown, match="some may be written"):
        narrow.write([(owner, NOW, bytes(2_000)) for owner in owners])
    assert [page.version for page in narrow.timelines(owners)] == [0, 0]


@pytest.mark.parametrize(("error", "rest"), [(Forbidden, Forbidden), (OutcomeUnknown, Unavailable)])
def test_a_part_that_fails_ends_the_call_and_hides_no_written_one(
    gateway: ServedGateway, narrow: Table, monkeypatch: pytest.MonkeyPatch, error: Any, rest: Any
) -> None:
    write_all, owners = gateway.store.write_all, new_owners(3)

    async def fail_the_second(requests: Any, key: Any = None) -> Any:
        if owners[1].encode() in requests[0].timeline:
            raise error("not this one")
        return await write_all(requests, key)

    monkeypatch.setattr(gateway.store, "write_all", fail_the_second)
    with pytest.raises(WriteManyError) as failed:
        narrow.put_many([(owner, NOW, bytes(2_000)) for owner in owners])
    assert list(map(type, failed.value.results)) == [int, error, rest]
    assert [page.version for page in narrow.timelines(owners)] == [1, 0, 0]


def test_the_block_of_the_manual(gateway: ServedGateway, tmp_path: Path) -> None:
    owners, value = new_owners(250), bytes(3 << 20)
    with gateway_of(gateway.tiers) as stopped:
        ports = [stopped.port, gateway.port]
    with nginx(tmp_path, ports) as port:
        ca_file = str(tmp_path / "proxy.pem")
        tls = ssl.create_default_context(cafile=ca_file)
        with (
            timetier.connect(f"https://127.0.0.1:{port}", token=gateway.token, ca_file=ca_file) as store,
            closing(http.client.HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT_S, context=tls)) as plain,
        ):
            table = store.table("t")
            assert table.put_many([("a/b", NOW, value), ("a/b", NOW + 1, value)]) == [1, 1]
            headers = {"Authorization": f"Bearer {gateway.token}"}
            plain.request("GET", f"/v1/tables/t/owners/a%2Fb/items/{NOW}", headers=headers)
            assert plain.getresponse().read() == value
            query = "".join(f"&owner={owner}" for owner in owners)
            plain.request("GET", f"/v1/tables/t/watch?access_token={gateway.token}{query}")
            stream = plain.getresponse()
            table.append(owners[-1], b"not held back")
            assert any(b"not held back" in line for line in stream)
        tls.set_alpn_protocols(["h2"])
        with tls.wrap_socket(socket.create_connection(("127.0.0.1", port)), server_hostname="127.0.0.1") as browser:
            assert browser.selected_alpn_protocol() == "h2"
        log = tmp_path / "timetier.log"
        until(lambda: "GET /v1/tables/t/watch 200" in log.read_text(), "the stream to be logged")
        assert gateway.token not in log.read_text() + (tmp_path / "access.log").read_text()


def test_no_log_of_the_block_has_a_link_or_a_token(gateway: ServedGateway, tmp_path: Path) -> None:
    with timetier.connect(gateway.url, token=gateway.new_token(verbs=("read", "write", "issue"))) as store:
        store.table("t").put("linked", NOW, b"private")
        link = store.issue_link("t", "linked", NOW).path
    paths = [link, "/" + link, "/wrong" + link, link.replace("ttd_", "%74td_")]
    paths.append(f"/v1/tables/t/watch?access_token={gateway.token}")

    def get(path: str) -> int:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status

    with ExitStack() as stack:
        with gateway_of(gateway.tiers) as ending:
            port = stack.enter_context(nginx(tmp_path, [ending.port], tls=False))
            assert get(link) == 200
        assert list(map(get, paths)) == [502, 502, 404, 502, 502]
        until(lambda: (tmp_path / "timetier.log").read_text().count("\n") == 6, "all requests to be logged")
    logs = "".join(file.read_text() for file in tmp_path.glob("*.log"))
    assert link[-20:] not in logs and gateway.token not in logs
    assert f"127.0.0.1:{ending.port} 502" in logs


@contextmanager
def resending(gateway: ServedGateway, folder: Path, token: str) -> Iterator[Table]:
    """Yield a table whose first call goes to a gateway that takes the request and dies, so that nginx resends it."""

    def take_a_request_and_die() -> None:
        with dying, dying.accept()[0] as connection:
            connection.recv(1 << 16)

    with socket.create_server(("127.0.0.1", 0)) as dying:
        threading.Thread(target=take_a_request_and_die, daemon=True).start()
        ports = [gateway.port, dying.getsockname()[1]]  # in turn: connecting takes the first
        with nginx(folder, ports, tls=False) as port, table_at(port, token) as table:
            yield table


def test_a_429_does_not_deny_a_write_that_nginx_has_resent(gateway: ServedGateway, tmp_path: Path) -> None:
    with timetier.connect(gateway.url, token=gateway.new_token(verbs=("delete", "issue"))) as store:
        token = store.issue_token("ann", verbs=["delete"], tables=["t"], owners=["resent"], requests_per_s=0.01).token
    assert gateway.request("GET", "/v1/token", token=token).status == 200
    with resending(gateway, tmp_path, token) as table:
        for error in (OutcomeUnknown, Unavailable):
            with pytest.raises(error):
                table.delete_timeline("resent")


@pytest.mark.parametrize(
    ("verb", "if_version", "errors"),
    [
        ("read", None, (OutcomeUnknown, Forbidden)),  # as if the token had lost its right between the two gateways
        ("write", 2, (OutcomeUnknown, VersionConflict)),  # the first copy may yet meet that version
        ("write", 0, (VersionConflict, VersionConflict)),  # no copy can meet it any more
    ],
)
def test_a_refusal_of_a_resent_write_stands_only_if_it_holds_for_each_copy(gateway, tmp_path, verb, if_version, errors):
    (owner,) = new_owners(1)
    with table_at(gateway.port, gateway.token) as direct:
        direct.put(owner, NOW, b"first")
    with resending(gateway, tmp_path, gateway.new_token(verbs=(verb,))) as table:
        for error in errors:
            with pytest.raises(error):
                table.put(owner, NOW, b"second", if_version=if_version)


def test_the_settings_of_the_manual_have_room_for_more_streams_than_the_defaults(
    gateway: ServedGateway, tmp_path: Path
) -> None:
    (owner,) = new_owners(1)
    allowed_connections(4 * STREAMS)  # this process has both ends, and nginx inherits its limit of open files
    with nginx(tmp_path, [gateway.port], tls=False) as port, ExitStack() as stack:
        streams = []
        for _ in range(STREAMS):
            watcher = stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)))
            watcher.request("GET", f"/v1/tables/t/watch?access_token={gateway.token}&owner={owner}")
            streams.append(stack.enter_context(watcher.getresponse()))
            assert streams[-1].status == 200, f"stream {len(streams)}"
        with table_at(port, gateway.token) as table:
            table.append(owner, b"for all")
        assert all(any(b"for all" in line for line in stream) for stream in streams)
