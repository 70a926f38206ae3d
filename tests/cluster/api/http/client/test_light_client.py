"""`timetier.connect(url, token=...)` against a real gateway. `tests/api/` compares its results with the model."""

from __future__ import annotations

import asyncio
import os
import pickle
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import timetier
from servers.gateway import ServedGateway, gateway_of, serve_gateway
from servers.tls_files import NAMED_PEM, TLS_PEM
from support.waiting import TIMEOUT_S
from timetier import (
    Corrupt,
    Forbidden,
    InvalidRequest,
    OutcomeUnknown,
    TooLarge,
    Unauthorized,
    Unavailable,
    VersionConflict,
    WriteManyError,
)
from timetier.cluster.api.http.client import gateway as remote_gateway
from timetier.cluster.api.http.client import store as remote_store

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("light")) as served:
        yield served


@pytest.fixture
def table(gateway: ServedGateway) -> Iterator[timetier.Table]:
    with timetier.connect(gateway.url, token=gateway.token) as store:
        yield store.table("t")


class Proxy(ThreadingHTTPServer):
    """A proxy. `faults` has a pair for each coming request: whether to forward it, and the status (0: no response)."""

    def __init__(self, gateway: ServedGateway) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/behind"
        self.gateway = gateway
        self.faults: list[tuple[bool, int]] = []
        self.keys: list[str] = []  # of each request


class _Handler(BaseHTTPRequestHandler):
    server: Proxy

    def do_GET(self) -> None:
        body, proxy = self.rfile.read(int(self.headers["Content-Length"])), self.server
        proxy.keys.append(self.headers.get("Idempotency-Key", ""))
        passes, status = proxy.faults.pop(0) if proxy.faults else (True, -1)
        text = f"<html>{self.headers}</html>".encode()
        if passes:
            path = self.path.removeprefix("/behind")
            reply = proxy.gateway.request(self.command, path, body or None, token="", headers=dict(self.headers))
            status, text = (reply.status, reply.body) if status < 0 else (status, text)
        if status:
            self.send_response_only(status)
            self.send_header("Location", proxy.url)
            if status == 429:
                self.send_header("Retry-After", "3600")
            self.end_headers()
            self.wfile.write(text)

    do_POST = do_DELETE = do_GET  # noqa: N815


@pytest.fixture
def proxy(gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    monkeypatch.setattr(remote_store, "REFRESH_S", 1e6)
    monkeypatch.setattr(remote_gateway, "RETRY_TIMEOUT_S", TIMEOUT_S)
    with Proxy(gateway) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def proxied(proxy: Proxy) -> Iterator[timetier.Table]:
    with timetier.connect(proxy.url, token=proxy.gateway.token) as store:
        proxy.keys.clear()
        yield store.table("t")


@contextmanager
def raises_without(token: str, kind: type[Exception], match: str) -> Iterator[None]:
    with pytest.raises(kind, match=match) as caught:
        yield
    assert type(caught.value) is kind
    assert token not in "".join(traceback.format_exception(caught.value)) + repr(vars(caught.value))


PROGRAM = """
import asyncio, os, sys
at_first = set(sys.modules)
import timetier
url, token = sys.argv[1:]
table = timetier.connect(url, token=token).table("t")
table.append("program", b"parent")
if not (child := os.fork()):
    table.append("program", b"child")
    sys.exit()
os.waitpid(child, 0)
async def main():
    store = await timetier.connect_async(url, token=token)
    assert isinstance(store, timetier.AsyncStore) and type(store.table("t")) is timetier.AsyncTable
    print(await store.table("t").count("program", after="1970-01-01"), len(table.feed(["program"]).items))
asyncio.run(main())
loaded = [sys.modules[name] for name in set(sys.modules) - at_first if "." not in name]
installed = {one.__name__ for one in loaded if "site-packages" in (getattr(one, "__file__", None) or "")}
print(*installed - {"timetier", "msgspec", "h11", "xxhash", "typing_extensions"})  # msgspec takes the last if it can
"""


def test_a_program_imports_little_may_fork_and_need_not_close(gateway: ServedGateway, proxy: Proxy) -> None:
    proxies = dict.fromkeys(["http_proxy", "HTTP_PROXY", "ALL_PROXY"], proxy.url) | {"no_proxy": "", "NO_PROXY": ""}
    command = [sys.executable, "-c", PROGRAM, gateway.url, gateway.token]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, env=os.environ | proxies, check=False)
    assert (done.stdout.split(), done.stderr, proxy.keys) == (["2", "2"], "", [])


def test_threads_share_a_store_and_watch(table: timetier.Table) -> None:
    assert (type(table), type(table.store)) == (timetier.Table, timetier.Store)
    with table.watch("threads", timeout_s=TIMEOUT_S) as changes, ThreadPoolExecutor(80) as pool:
        places = set(pool.map(lambda number: table.append("threads", b"%d" % number), range(160)))
        assert len(places) == len({next(changes).value for _ in places}) == 160
        waiting = pool.submit(list, changes)
        table.store.close()
        assert waiting.result(TIMEOUT_S) == []


@pytest.mark.full
def test_calls_at_the_limits(table: timetier.Table) -> None:
    items = [(b"\xff%d" % (number % 4), number, bytes(1_660)) for number in range(10_000)]
    with pytest.raises(TooLarge):
        table.put_many([(*item[:2], value) for value in [bytes(26_844)] for item in items])
    assert table.put_many(items) == [1] * 10_000
    found = table.get_many([item[:2] for item in items])  # more than one response takes
    assert [item and item[:2] for item in found] == [item[1:] for item in items]
    owners = [item[0] for item in items[:4]] * 2
    assert [len(page.items) for page in table.timelines(owners, limit=2_000)] == [2_000] * 8


def test_errors_have_their_fields(gateway: ServedGateway, table: timetier.Table) -> None:
    table.put("errors", 1, b"")
    errors = []
    for one in (table, gateway.tiers.table()):
        with pytest.raises(VersionConflict) as caught:
            one.append_many([("errors", b"")], if_version=0)
        errors.append(vars(caught.value))
    assert errors[0] == errors[1]
    with timetier.connect(gateway.url, token=gateway.new_token(tables=("t",), owner=b"errors")) as store:
        with pytest.raises(Forbidden):
            store.table("t").put_many([("errors", 2, b""), ("other", 2, b"")])
        with pytest.raises(Forbidden, match="only for t"):
            store.table("u")


def test_batches_that_fail_in_part(
    gateway: ServedGateway, table: timetier.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_all, read_all_items = gateway.store.write_all, gateway.store.read_all_items

    async def write_some(requests: Any, key: Any) -> Any:
        outcomes = await write_all(requests[:1])
        requests[0].appended[0] = b""
        return [*outcomes, Unavailable("no majority", retry_after_s=2.0)]

    async def read_some(queries: Any, heads: bool) -> None:
        damage: dict[str, Any] = {"file": "f", "offset": 7}
        raise Corrupt("bad", **damage, results=[Corrupt("bad", **damage), *(await read_all_items(queries)).items[1:]])

    monkeypatch.setattr(gateway.store, "write_all", write_some)
    monkeypatch.setattr(gateway.store, "read_all_items", read_some)
    with pytest.raises(WriteManyError) as failed:
        table.append_many([("part", b"a"), ("refused", b"b"), ("part", b"c")])
    results: Any = failed.value.results
    item = table.timeline("part").items[0]
    assert (type(results[0]), results[0].version, results[1].retry_after_s) == (OutcomeUnknown, 1, 2.0)
    assert results[2] == timetier.Appended(item.timestamp, item.id, 1)
    with pytest.raises(Corrupt) as corrupt:
        table.get_many([("part", 0), ("part", item.timestamp, item.id), ("part", 1)])
    assert (corrupt.value.file, corrupt.value.results[0].offset, corrupt.value.results[1:]) == ("f", 7, [item, None])


def test_what_a_gateway_does_not_offer_says_so(gateway: ServedGateway, table: timetier.Table) -> None:
    calls: list[Callable[..., Any]] = [table.store.status, table.store.sink_outlook]
    for call in [*calls, table.dataset, table.ray_dataset, table.cold_dataset, table.cold_ray_dataset]:
        with pytest.raises(InvalidRequest, match=f"does not offer {call.__name__}"):
            call()
    with pytest.raises(InvalidRequest, match="does not offer explain"):
        table.explain("a")
    for thing in (table, table.store, table.asynchronous, table.asynchronous.store):
        assert gateway.token not in repr(thing) + repr(vars(thing))
        with pytest.raises(InvalidRequest, match="can't be pickled"):
            pickle.dumps(thing)


def test_a_wrong_argument_gives_one_error_at_connect(gateway: ServedGateway, proxy: Proxy) -> None:
    url, token = gateway.url, gateway.token
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        cases: list[tuple[str | None, dict[str, Any], type[Exception], str]] = [
            (url, {"token": token[:-2] + "xx"}, Unauthorized, "unknown"),
            (url, {"token": None}, InvalidRequest, "needs token="),
            (url, {"token": f"{token}\r\nA: b"}, InvalidRequest, "needs token="),
            (url, {"namespace": "other"}, InvalidRequest, "namespace"),
            (url, {"ca_file": "ca.pem"}, InvalidRequest, "https"),
            (f"{url}?token={token}", {}, InvalidRequest, "pass a URL"),
            (url.replace("//", f"//me:{token}@"), {}, InvalidRequest, "pass a URL"),
            (f"{url}99999", {}, InvalidRequest, "pass a URL"),
            (url.replace("http", "https"), {}, Unavailable, "can't be reached"),
            (f"http://127.0.0.1:{unused.getsockname()[1]}", {}, Unavailable, "can't be reached"),
            (url.removeprefix("http://"), {}, InvalidRequest, "address of a gateway"),
            (None, {}, InvalidRequest, "address of a gateway"),
            (proxy.url, {}, InvalidRequest, "redirects are not followed"),
            (proxy.url, {}, Unavailable, "not as a TimeTier gateway"),
        ]
        proxy.faults = [(False, 307), (False, 200)]
        for address, options, kind, message in cases:
            with raises_without(token[:-2], kind, message):
                timetier.connect(address, **{"token": token, **options})
    assert len(proxy.keys) == 2


@pytest.mark.parametrize(("pem", "has_the_name"), [(TLS_PEM, True), (NAMED_PEM, False)], ids=["own", "other"])
def test_certificates_are_verified(gateway: ServedGateway, tmp_path: Path, pem: str, has_the_name: bool) -> None:
    file = tmp_path / "tls.pem"
    file.write_text(pem)
    with gateway_of(gateway.tiers, tls_cert=file, tls_key=file) as secure:
        for ca_file in [None] if has_the_name else [str(file)]:
            with pytest.raises(InvalidRequest, match="is not trusted"):
                timetier.connect(secure.url, token=secure.token, ca_file=ca_file)
        if has_the_name:
            with timetier.connect(secure.url, token=f"{secure.token}\n", ca_file=str(file)) as store:
                assert store.table("t").put("tls", 1, bytes(1 << 20)) == store.table("t").count("tls") == 1


@pytest.mark.parametrize("status", [0, 408, 502, 504])
@pytest.mark.parametrize("passes", [False, True])
def test_a_lost_write_is_repeated_and_applied_once(
    proxy: Proxy, proxied: timetier.Table, passes: bool, status: int
) -> None:
    owner = f"lost-{passes}-{status}"
    proxy.faults = [(passes, status)] * 2
    appended = proxied.append(owner, b"once", if_version=0)
    assert proxy.keys[0] and proxy.keys == proxy.keys[:1] * 3
    proxy.faults = [(passes, status)]
    assert [(item.timestamp, item.id, item.version) for item in proxied.timeline(owner).items] == [appended]


@pytest.mark.parametrize(
    ("statuses", "of_write", "of_read"),
    [
        ([413], TooLarge, TooLarge),
        ([429], Unavailable, Unavailable),
        ([408, 413], OutcomeUnknown, TooLarge),
        ([502, 429], OutcomeUnknown, Unavailable),
        ([0, 401], OutcomeUnknown, InvalidRequest),
        ([200], OutcomeUnknown, Unavailable),
    ],
    ids=str,
)
def test_only_a_write_that_cannot_have_arrived_is_refused(
    proxy: Proxy, proxied: timetier.Table, statuses: list[int], of_write: type[Exception], of_read: type[Exception]
) -> None:
    for kind, call in ((of_write, proxied.delete_timeline), (of_read, proxied.timeline)):
        proxy.faults = [(False, status) for status in statuses]
        with raises_without(proxy.gateway.token, kind, f"status {statuses[-1]}"):
            call("refused")
    assert len(proxy.keys) == 2 * len(statuses), "a Retry-After of an hour ends the call"


def test_after_a_lost_write_only_a_version_that_the_timeline_has_passed_is_a_conflict(
    proxy: Proxy, proxied: timetier.Table
) -> None:
    proxy.faults = [(False, 0)]
    with pytest.raises(OutcomeUnknown, match="has version 0"):
        proxied.append("ahead", b"", if_version=1)
    with pytest.raises(VersionConflict):
        proxied.append("ahead", b"", if_version=1)
    proxied.append("ahead", b"")
    proxy.faults = [(False, 0)]
    with pytest.raises(VersionConflict):
        proxied.append("ahead", b"", if_version=0)


def test_after_a_lost_write_no_part_of_a_batch_counts_as_refused(
    proxy: Proxy, proxied: timetier.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse_one(_requests: Any, _key: Any) -> Any:
        return [1, TooLarge("too many keys")]

    monkeypatch.setattr(proxy.gateway.store, "write_all", refuse_one)
    for faults, kind in (([], TooLarge), ([(False, 0)], OutcomeUnknown)):
        proxy.faults = faults
        with pytest.raises(WriteManyError) as caught:
            proxied.put_many([("a", 1, b""), ("b", 1, b"")])
        assert list(map(type, caught.value.results)) == [int, kind]


def test_retries_end(proxy: Proxy, proxied: timetier.Table, monkeypatch: pytest.MonkeyPatch) -> None:
    proxy.faults = [(False, 502)] * 100
    monkeypatch.setattr(remote_gateway, "RETRY_TIMEOUT_S", 0.0)
    with pytest.raises(OutcomeUnknown):
        proxied.store.drop_table("t")
    assert proxy.keys[0]
    assert proxy.keys == [proxy.keys[0]] * 2
    with pytest.raises(WriteManyError) as caught:
        proxied.put_many([("a", 1, b""), ("b", 1, b"")])
    assert (caught.value.unknown, len(proxy.keys)) == (2, 4)


def test_a_client_waits_as_told_and_outlives_its_gateway(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote_gateway, "RETRY_TIMEOUT_S", TIMEOUT_S)
    with gateway_of(gateway.tiers, token_requests_per_s=5) as first:
        store = timetier.connect(first.url, token=first.token)
        table = store.table("t")
        assert [table.append("limited", b"").version for _ in range(8)] == list(range(1, 9))
    with store:
        assert store.run(asyncio.sleep(0, True))  # a turn of its loop, in which it sees the connection's end
        monkeypatch.setattr(remote_gateway, "RETRY_TIMEOUT_S", 0.1)
        with pytest.raises(Unavailable, match="can't be reached"):
            table.append("limited", b"")
        monkeypatch.setattr(remote_gateway, "RETRY_TIMEOUT_S", TIMEOUT_S)
        with gateway_of(gateway.tiers, port=first.port):
            assert table.append("limited", b"").version == 9


def test_a_table_that_is_configured_later_becomes_known(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote_store, "REFRESH_S", 0.02)
    with timetier.connect(gateway.url, token=gateway.token) as store:
        with pytest.raises(InvalidRequest, match="known tables: t"):
            store.table("later")
        tables = gateway.store.view.routing.topology.tables
        monkeypatch.setitem(tables, "later", tables["t"])
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                assert store.table("later").policy == tables["t"]
                break
            except InvalidRequest:
                assert time.monotonic() < deadline
                time.sleep(0.01)


def test_a_write_waits_out_an_overload_of_the_store(
    gateway: ServedGateway, table: timetier.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_all, refusals = gateway.store.write_all, [Unavailable("overload", retry_after_s=0.01)]

    async def overloaded(requests: Any, key: Any) -> Any:
        return [refusals.pop()] if refusals else await write_all(requests)

    monkeypatch.setattr(remote_gateway, "RETRY_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(gateway.store, "write_all", overloaded)
    assert (table.append_many([("overload", b"")])[0].version, refusals) == (1, [])
