"""The server over real sockets: limits, slow clients, TLS, CORS, draining. The tests advance its clock by ticks."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gzip
import http.client
import logging
import resource
import select
import socket
import ssl
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
from clusters.sync_tiers import BlockingTiers, tiers_in_thread
from servers.gateway import Reply, ServedGateway, gateway_of
from servers.tls_files import NAMED_PEM, TLS_PEM
from support.waiting import TIMEOUT_S, until
from timetier.cluster.api.http.gateway import connections, limits
from timetier.cluster.api.http.gateway.connections import MIN_BYTES_PER_TICK, READ_TIMEOUT_TICKS
from timetier.cluster.api.http.gateway.tls import server_context
from timetier.cluster.base.support.open_files import allowed_connections
from timetier.cluster.errors import ConfigError
from timetier.cluster.model.config.model import GatewayConfig

pytestmark = pytest.mark.long

MIB = 1 << 20
TOKEN = "/v1/token"
CHUNKED = "Transfer-Encoding: chunked"
IDLE = 75  # the default of `idle_timeout_s`


def items(owner: str) -> str:
    return f"/v1/tables/t/owners/{owner}/items"


class Wire:
    """A client's socket, for requests in parts."""

    def __init__(self, sock: socket.socket, token: str) -> None:
        self.socket, self.token = sock, token
        self.file = sock.makefile("rb")
        self.send = sock.sendall

    def head(self, method: str, path: str, *headers: str) -> Wire:
        lines = (f"{method} {path} HTTP/1.1", "Host: test", f"Authorization: Bearer {self.token}", *headers, "", "")
        self.send("\r\n".join(lines).encode())
        return self

    def reply(self) -> Reply:
        status = int(self.file.readline().split()[1])
        headers = http.client.parse_headers(self.file)
        return Reply(status, headers, self.file.read(int(headers.get("Content-Length", 0))))

    def rest(self) -> bytes:
        """Read until the gateway closes."""
        found = b""
        with contextlib.suppress(ConnectionResetError, ssl.SSLError):
            while piece := self.file.read1():
                found += piece
        return found

    def close(self) -> None:
        self.file.close()
        self.socket.close()


class Site:
    """A gateway, with the means to connect, to tick and to wait for figures."""

    def __init__(self, gateway: ServedGateway, stack: contextlib.ExitStack, pem: str | None) -> None:
        self.gateway, self.request, self._stack, self.pem = gateway, gateway.request, stack, pem

    def wire(self, token: str | None = None, *, plain: bool = False, name: str = "127.0.0.1") -> Wire:
        sock = self._stack.enter_context(socket.socket())
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        sock.settimeout(TIMEOUT_S)
        sock.connect(("127.0.0.1", self.gateway.port))
        if self.pem and not plain:
            trusted = self.pem[self.pem.index("-----BEGIN CERT") :]
            sock = ssl.create_default_context(cadata=trusted).wrap_socket(sock, server_hostname=name)
        wire = Wire(sock, self.gateway.token if token is None else token)
        self._stack.callback(wire.close)
        return wire

    def on_loop(self, call: Callable[[], Any]) -> Any:
        async def run() -> Any:
            return call()

        return self.gateway.run(run())

    def tick(self, count: int) -> Any:
        """Return the figures after the ticks."""

        def run() -> Any:
            for _ in range(count):
                self.gateway.server._tick()
            return self.gateway.server.figures()

        return self.on_loop(run)

    def figures(self) -> Any:
        return self.on_loop(self.gateway.server.figures)

    def reach(self, **wanted: int) -> None:
        until(lambda: wanted.items() <= self.figures().items(), str(wanted), state=self.figures)

    def wait_for(self, count: int, condition: Callable[[connections.Connection], Any]) -> None:
        found = self.gateway.server._listener.connections
        until(lambda: self.on_loop(lambda: sum(bool(condition(one)) for one in found) == count))

    def fill(self, owner: str, count: int) -> None:
        for _ in range(count):
            wire = self.wire().head("POST", items(owner), f"Content-Length: {MIB}", "Connection: close")
            wire.send(b"x" * MIB)
            assert wire.reply().status == 200

    def drain(self, timeout_s: float = TIMEOUT_S) -> Future[None]:
        loop = self.on_loop(asyncio.get_running_loop)
        done = asyncio.run_coroutine_threadsafe(self.gateway.server.drain(timeout_s), loop)
        until(lambda: self.on_loop(lambda: self.gateway.server._limits.is_draining))
        return done


Serve = Callable[..., Site]


@pytest.fixture(scope="module")
def tiers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BlockingTiers]:
    with tiers_in_thread(tmp_path_factory.mktemp("tiers")) as found:
        yield found


@pytest.fixture
def serve(
    tiers: BlockingTiers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[Serve]:
    """Start gateways. Whatever their clients do, the libraries log nothing, and no log has a token."""
    monkeypatch.setattr(connections, "TICK_S", 1e6)
    for name in ("aiohttp", "timetier.cluster.api.http.gateway"):
        caplog.set_level(logging.DEBUG, name)

    def start(tls: bool = False, **config: Any) -> Site:
        if tls:
            (tmp_path / "tls.pem").write_text(TLS_PEM)
            config |= {"tls_cert": tmp_path / "tls.pem", "tls_key": tmp_path / "tls.pem"}
        return Site(stack.enter_context(gateway_of(tiers, **config)), stack, TLS_PEM if tls else None)

    with contextlib.ExitStack() as stack:
        yield start
    for record in caplog.get_records("call") + caplog.records:
        assert "tt_" not in logging.Formatter().format(record)
        assert not record.name.startswith(("aiohttp", "asyncio")), logging.Formatter().format(record)
        assert "gateway" not in record.name or record.levelno < logging.ERROR, logging.Formatter().format(record)


both_ways = pytest.mark.parametrize("tls", [False, True])

# ------------------------------------------------------------ sizes


def test_a_body_is_asked_for_only_after_token_and_size_are_checked(serve: Serve) -> None:
    site, expect = serve(), "Expect: 100-continue"
    for token, path, size, error in (
        ("tt_wrong", items("big"), 5, (401, "unauthorized")),
        (site.gateway.new_token(verbs=("read",)), items("big"), 5, (403, "forbidden")),
        (None, items("big"), 64 * MIB + 1, (413, "too_large")),
        (None, "/v1/tables/t/get", 32 * MIB + 1, (413, "too_large")),
        (None, "/v1/tables/t/put", (6 * 256 + 32) * MIB + 1, (413, "too_large")),
    ):
        reply = site.wire(token).head("POST", path, f"Content-Length: {size}", expect).reply()
        assert (reply.error, reply.headers["Connection"]) == (error, "close")
    wire = site.wire().head("POST", items("big"), f"Content-Length: {MIB}", expect)
    assert wire.reply().status == 100
    wire.send(b"x" * MIB)
    assert wire.reply().json["version"] == 1


def test_a_client_that_sends_all_before_it_reads_gets_the_refusal(serve: Serve) -> None:
    reply = serve().request("POST", items("refused"), b"x" * 65 * MIB)
    assert (reply.error, reply.json["limit"]) == ((413, "too_large"), 64 * MIB)


def test_chunks_are_joined_and_limited(serve: Serve) -> None:
    site = serve()
    wire = site.wire().head("PUT", items("chunks") + "/1", CHUNKED)
    wire.send(b"2\r\nab\r\n1\r\nc\r\n0\r\n\r\n")
    assert wire.reply().status == 200
    wire.head("PUT", items("chunks") + "/1", CHUNKED).send((b"10000\r\n" + b"x" * 0x10000 + b"\r\n") * 1_025)
    assert wire.reply().error == (413, "too_large")
    assert site.request("GET", items("chunks") + "/1").body == b"abc"
    site.reach(queued_bytes=0, in_flight=0)


def test_compressed_deep_broken_and_partial_bodies_write_nothing(serve: Serve) -> None:
    site, path = serve(), items("unwritten")
    reply = site.request("POST", path, gzip.compress(b"x" * 100), headers={"Content-Encoding": "gzip"})
    assert (reply.status, reply.json["message"]) == (400, "Content-Encoding: send the body uncompressed")
    assert site.wire().head("POST", path, "Transfer-Encoding: gzip, chunked").reply().status == 400
    assert "nested" in site.request("POST", "/v1/tables/t/put", b'{"items":' + b"[" * 5_000).json["message"]
    broken, partial = site.wire().head("POST", path, CHUNKED), site.wire().head("POST", path, "Content-Length: 9")
    site.wait_for(2, lambda one: one.call and one.call.is_receiving)
    broken.send(b"2\r\nab\r\nzz\r\n")
    assert broken.reply().error == (400, "invalid_request")
    partial.send(b"half")
    partial.close()
    site.reach(in_flight=0, queued_bytes=0)
    assert site.request("GET", path).json["version"] == 0


@pytest.mark.parametrize(
    ("line", "headers", "status"),
    [
        ("GET /v1/token?access_token=tt_secret" + "a" * 70_000 + " HTTP/1.1", "", 413),
        ("GET /v1/token HTTP/1.1", "Authorization: Bearer tt_secret" + "a" * 17_000 + "\r\n\r\n", 413),
        ("GET /v1/token HTTP/1.1", ("A: tt_secret" + "a" * 1_000 + "\r\n") * 70, 413),
        ("GET /v1/token HTTP/1.1", "A: tt_secret\r\n" * 200 + "\r\n", 400),
        ("GET /v1/token HTTP/1.1", "Authorization: Bearer tt_secret\0\r\n\r\n", 400),
        ("GET /v1/token?access_token=tt_secret HTTP/9", "\r\n", 400),
        ("GET http://[tt_secret/ HTTP/1.1", "\r\n", 400),
        ("GET http://a:tt_secret/ HTTP/1.1", "\r\n", 400),
    ],
    ids=range(8),
)
def test_bad_urls_and_headers_get_json_that_quotes_nothing(serve: Serve, line: str, headers: str, status: int) -> None:
    wire = serve().wire()
    assert wire.head("GET", TOKEN).reply().status == 200
    wire.send(f"{line}\r\nHost: test\r\n{headers}".encode())
    reply = wire.reply()
    assert reply.error == (status, "too_large" if status == 413 else "invalid_request")
    assert b"tt_secret" not in reply.body + wire.rest()


def test_headers_behind_a_stream_are_limited_too(serve: Serve) -> None:
    site = serve()
    wire, _ = watch(site, "owner=a")
    wire.send(b"GET /v1/token HTTP/1.1\r\n" + (b"A: " + b"a" * 1_000 + b"\r\n") * 70)
    site.reach(streams=0, connections=0)


def test_an_offer_of_http_2_is_ignored(serve: Serve) -> None:
    wire, offer = serve().wire(), ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABk")
    wire.head("PUT", items("java") + "/1", f"Content-Length: {MIB}", *offer).send(b"x" * MIB)
    assert wire.reply().status == 200
    assert wire.head("GET", items("java") + "/1", *offer).reply().body == b"x" * MIB


def test_pipelined_requests_are_answered_in_order(serve: Serve) -> None:
    wire = serve().wire()
    for _ in range(10):
        wire.head("POST", items("piped"), "Content-Length: 1").send(b"x")
        for _ in range(8):
            wire.head("GET", items("piped"))
    assert [wire.reply().json["version"] for _ in range(90)] == [1 + at // 9 for at in range(90)]


# ------------------------------------------------------------ shares of tokens


def test_a_token_over_its_rate_is_refused_alone(serve: Serve) -> None:
    site = serve(token_requests_per_s=1)
    reply = until(lambda: (found := site.request("GET", TOKEN)).status != 200 and found)
    assert (reply.error, reply.headers["Retry-After"]) == ((429, "rate_limited"), "1")
    assert site.request("GET", TOKEN, token=site.gateway.new_token()).status == 200


def test_calls_in_flight_are_limited_for_a_token_and_for_all(serve: Serve) -> None:
    site = serve(max_connections=16)
    second, third = site.gateway.new_token(), site.gateway.new_token()
    held = [site.wire().head("POST", items("held"), "Content-Length: 1") for _ in range(4)]
    site.reach(in_flight=4)
    assert site.request("GET", TOKEN).error == (429, "rate_limited")
    assert site.request("GET", TOKEN, token=second).status == 200
    held += [site.wire(second).head("POST", items("held"), "Content-Length: 1") for _ in range(2)]
    site.reach(in_flight=6)
    assert site.request("GET", TOKEN, token=third).status == 200
    (evicted,), _, _ = select.select([wire.socket for wire in held[:4]], [], [], TIMEOUT_S)
    reply = held.pop([wire.socket for wire in held].index(evicted)).reply()
    assert (reply.error, reply.headers["Retry-After"]) == ((429, "rate_limited"), "1")
    held.append(site.wire(second).head("POST", items("held"), "Content-Length: 1"))
    site.reach(in_flight=6)
    reply = site.request("GET", TOKEN, token=second)
    assert (reply.error, reply.headers["Retry-After"]) == ((503, "unavailable"), "1")
    for wire in held:
        wire.send(b"x")
        assert wire.reply().status == 200
    assert site.request("GET", TOKEN).status == 200


def test_bytes_in_flight_count_bodies_and_responses_of_each_token(serve: Serve) -> None:
    site = serve(max_queued_mb=64)
    site.fill("bytes", 1)
    hog = site.wire().head("POST", "/v1/tables/t/put", f"Content-Length: {32 * MIB}")
    hog.send(bytes(32 * MIB - 1))
    site.reach(queued_bytes=32 * MIB - 1)
    assert site.request("POST", items("short"), b"x").status == 200
    assert site.request("POST", items("bytes"), bytes(MIB)).error == (429, "rate_limited")
    assert site.request("GET", items("bytes")).error == (429, "rate_limited")
    assert site.request("GET", items("bytes"), token=site.gateway.new_token()).json["version"] == 1
    hog.close()
    site.reach(queued_bytes=0)
    assert site.request("GET", items("bytes")).status == 200


def test_announced_bodies_take_nothing_and_the_greatest_holder_gives_way(serve: Serve) -> None:
    site = serve(max_queued_mb=64)
    tokens = [site.gateway.new_token() for _ in range(3)]
    hogs = [site.wire(token).head("POST", "/v1/tables/t/feed", f"Content-Length: {32 * MIB}") for token in tokens]
    for path in ("/v1/tables/t/put", items("announced")):
        site.wire(tokens[0]).head("POST", path, f"Content-Length: {60 * MIB}")
    site.wait_for(5, lambda one: one.call and one.call.is_receiving)
    assert site.figures()["queued_bytes"] == 0
    for hog, size in zip(hogs, (20, 24, 20), strict=True):
        hog.send(bytes(size * MIB))
    site.reach(queued_bytes=64 * MIB)
    site.fill("newcomer", 1)
    assert hogs[1].reply().error == (429, "rate_limited")
    site.reach(queued_bytes=40 * MIB)


@both_ways
def test_connections_that_buffer_most_are_closed_beyond_the_budget(serve: Serve, tls: bool) -> None:
    site = serve(tls)
    site.gateway.server._listener._buffer_budget = MIB
    modest = site.wire()
    for _ in range(20):
        with contextlib.suppress(OSError):
            site.wire().send(b"GET /" + b"a" * 60_000)
    until(lambda: site.figures()["refused_connections"] >= 15)
    assert modest.head("GET", TOKEN).reply().status == 200


@pytest.mark.parametrize("read", ["read_page", "read_all_items"])
def test_a_result_is_counted_while_it_is_gathered(serve: Serve, monkeypatch: pytest.MonkeyPatch, read: str) -> None:
    site, queued = serve(), list[int]()
    site.gateway.tiers.table().put_many([(read, at, b"x" * (128 << 10)) for at in range(40)])
    real = getattr(site.gateway.store, read)

    async def noted(*arguments: Any, **named: Any) -> Any:
        queued.append(site.gateway.server.figures()["queued_bytes"])
        return await real(*arguments, **named)

    assert site.request("GET", TOKEN).status == 200  # the token's own read
    monkeypatch.setattr(site.gateway.store, read, noted)
    if read == "read_page":
        reply = site.request("GET", items(read) + "?limit=40")
    else:
        keys = [{"owner": read, "timestamp": str(at)} for at in range(40)]
        reply = site.request("POST", "/v1/tables/t/get", {"keys": keys})
    assert len(reply.json["items"]) == 40
    assert max(queued) > 3 * MIB
    site.reach(queued_bytes=0)


@both_ways
def test_idle_and_silent_connections_make_room_for_others(serve: Serve, tls: bool) -> None:
    site = serve(tls, max_connections=16)
    busy = site.wire().head("POST", items("room"), "Content-Length: 1")
    site.reach(in_flight=1)
    silent = [site.wire(plain=True) for _ in range(40)]
    assert site.wire().head("GET", TOKEN).reply().status == 200
    site.reach(connections=16, refused_connections=26)
    assert [wire.rest() for wire in silent[:26]] == [b""] * 26
    busy.send(b"x")
    assert busy.reply().status == 200


def test_the_kernel_holds_few_unsent_bytes_even_if_python_has_no_name_for_that(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    option = getattr(socket, "TCP_NOTSENT_LOWAT", connections._TCP_NOTSENT_LOWAT)
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    site = serve()
    assert site.wire().head("GET", TOKEN).reply().status == 200
    (connection,) = site.gateway.server._listener.connections
    assert connection.transport is not None
    assert connection.transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, option) == 128 << 10


def test_the_limit_of_open_files_is_raised_or_else_respected(monkeypatch: pytest.MonkeyPatch) -> None:
    files = [1_024, 4_096]
    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(files))
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: files.__setitem__(slice(None), new))
    assert (allowed_connections(100), files) == (100, [1_024, 4_096])
    assert (allowed_connections(2_000), files) == (2_000, [2_512, 4_096])
    assert (allowed_connections(10_000), files) == (3_584, [4_096, 4_096])


def test_without_a_file_left_it_accepts_again_at_the_next_tick(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    site, tries = serve(), []

    def fail(_: object) -> None:
        tries.append(1)
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "accept", fail)
        wire = site.wire().head("GET", TOKEN)
        until(lambda: tries)
        assert (site.figures()["connections"], len(tries)) == (0, 1)
    site.tick(1)
    assert wire.reply().status == 200


# ------------------------------------------------------------ slow clients


@both_ways
def test_slow_headers_handshakes_and_idle_connections_end(serve: Serve, tls: bool) -> None:
    site = serve(tls)
    silent, slow, idle = site.wire(plain=True), site.wire(), site.wire()
    assert [wire.head("GET", TOKEN).reply().status for wire in (slow, idle)] == [200, 200]
    slow.send(b"GET /v1/token HT")
    site.wait_for(1, lambda one: one.head_bytes)
    site.tick(READ_TIMEOUT_TICKS)
    slow.send(b"T")  # buys no time
    site.wait_for(1, lambda one: one.head_bytes == 17)
    site.tick(1)
    assert (silent.rest(), slow.reply().error) == (b"", (408, "slow_request"))
    site.tick(IDLE - READ_TIMEOUT_TICKS - 1)
    assert idle.head("GET", TOKEN).reply().status == 200
    site.tick(IDLE + 1)
    assert idle.rest() == b""
    site.reach(connections=0)


@pytest.mark.parametrize("seconds", [2, 620])
def test_the_idle_time_out_is_a_setting_and_takes_no_time_from_headers(serve: Serve, seconds: int) -> None:
    site = serve(idle_timeout_s=seconds)
    wire = site.wire()
    assert wire.head("GET", TOKEN).reply().status == 200
    site.tick(seconds)
    wire.send(b"GET /healthz HTTP/1.1\r\n")
    site.wait_for(1, lambda one: one.head_bytes)
    site.tick(READ_TIMEOUT_TICKS)
    wire.send(b"Host: test\r\n\r\n")
    assert wire.reply().status == 200
    site.tick(seconds + 1)
    assert wire.rest() == b""


def test_a_put_of_a_fragment_leaves_the_value(serve: Serve) -> None:
    site, path = serve(), items("fragment") + "/1"
    site.request("PUT", path, b"abcdef")
    assert site.request("PUT", path, b"def", headers={"Content-Range": "bytes 3-5/6"}).error == (400, "invalid_request")
    assert site.request("GET", path).body == b"abcdef"


def test_a_deletion_takes_chunks_only_if_they_are_empty(serve: Serve) -> None:
    site, path = serve(), items("chunks") + "/1"
    site.request("PUT", path, b"v")
    for chunks, statuses in ((b"1\r\nx\r\n", (400, 200)), (b"", (200, 404))):
        wire = site.wire().head("DELETE", path, CHUNKED)
        wire.send(chunks + b"0\r\n\r\n")
        assert (wire.reply().status, site.request("GET", path).status) == statuses


def test_a_target_may_have_the_absolute_form(serve: Serve) -> None:
    site, path = serve(), items("a%2F%FF") + "/1?id=http://x/"
    site.request("PUT", path, b"v")
    assert site.wire().head("GET", f"http://test:80{path}").reply().body == b"v"
    assert site.wire().head("GET", "http://test").reply().error == (404, "no_route")


def test_the_clock_ticks_by_itself(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "TICK_S", 0.001)
    assert serve().wire().rest() == b""


def test_a_body_may_take_long_but_not_trickle(serve: Serve) -> None:
    site, piece = serve(), b"x" * MIN_BYTES_PER_TICK * 11
    steady = site.wire().head("POST", items("steady"), f"Content-Length: {len(piece) * 4}")
    slow = site.wire().head("POST", items("trickle"), "Content-Length: 100")
    site.wait_for(2, lambda one: one.call and one.call.is_receiving)
    for step in range(3):
        if step < 2:
            slow.send(b"x")
        site.tick(10)
        steady.send(piece)
        site.wait_for(1, lambda one: one.call and one.ticks_left == READ_TIMEOUT_TICKS)
    steady.send(piece)
    assert (steady.reply().status, slow.reply().error) == (200, (408, "slow_request"))
    assert site.request("GET", items("trickle")).json["version"] == 0


def test_a_slow_store_is_not_blamed_on_the_client(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    site, gate = serve(), asyncio.Event()
    handle = site.gateway.server.api.handle

    async def held(call: limits.Call) -> Any:
        await gate.wait()
        return await handle(call)

    monkeypatch.setattr(site.gateway.server.api, "handle", held)
    wire = site.wire().head("GET", TOKEN)
    site.wait_for(1, lambda one: one.call)
    site.tick(3 * IDLE)
    site.on_loop(gate.set)
    assert wire.reply().status == 200


@both_ways
def test_a_response_is_counted_until_it_is_read_or_its_reader_is_cut_off(serve: Serve, tls: bool) -> None:
    site, owner = serve(tls), f"reader-{tls}"
    site.fill(owner, 3)
    reading, stuck = site.wire().head("GET", items(owner)), site.wire().head("GET", items(owner))
    site.wait_for(2, lambda one: one.writing_paused)
    assert site.figures()["queued_bytes"] > 6 * MIB
    site.tick(READ_TIMEOUT_TICKS)
    assert len(reading.reply().json["items"]) == 3
    until(lambda: site.tick(1)["queued_bytes"] == 0)
    assert len(stuck.rest()) < 3 * MIB


# ------------------------------------------------------------ streams


def watch(site: Site, query: str, token: str | None = None) -> tuple[Wire, Reply]:
    wire = site.wire(token).head("GET", f"/v1/tables/t/watch?{query}", "Origin: https://a.test")
    return wire, wire.reply()


def test_streams_and_their_owners_are_limited_and_leave_room_for_calls(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_WATCHED", 30)
    site = serve(max_connections=16)
    other = site.gateway.new_token()
    streams = [watch(site, "owner=a") for _ in range(7)]
    assert [reply.status for _, reply in streams] == [200] * 6 + [429]
    assert site.request("GET", TOKEN).status == 200
    six = "&".join(f"owner={name}" for name in "abcdef")
    assert watch(site, six, other)[1].status == 200
    assert "10 watched owners" in watch(site, six, other)[1].json["message"]
    site.tick(3 * IDLE)
    site.reach(streams=7, in_flight=0)
    others = [watch(site, "owner=a", other) for _ in range(4)]
    assert [reply.status for _, reply in others] == [200, 200, 200, 503], "each token has four"
    others[0][0].close()
    site.reach(streams=7, in_flight=0)
    assert watch(site, "owner=a")[1].status == 200


def test_tokens_that_watch_all_owners_make_room_for_another(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_WATCHED", 30)
    site = serve()
    for count in (7, 9, 7, 7, 1):
        assert watch(site, "&".join(f"owner={at}" for at in range(count)), site.gateway.new_token())[1].status == 200
    assert site.gateway.server._limits.watched.used == 22


def test_what_slow_streams_hold_counts_once_and_they_stay_until_room_is_needed(serve: Serve) -> None:
    site = serve(max_queued_mb=64)
    for _ in range(20):
        assert watch(site, "owner=behind")[1].status == 200
    site.fill("behind", 3)
    site.wait_for(20, lambda one: one.writing_paused)
    until(lambda: site.figures()["queued_bytes"] > 5 * MIB)  # three entries; a piece of JSON, with its change
    figures = site.tick(IDLE)
    assert figures["queued_bytes"] < 6 * MIB and figures["streams"] == 20
    site.wire().head("POST", "/v1/tables/t/put", f"Content-Length: {32 * MIB}").send(bytes(32 * MIB - 1))
    site.reach(streams=0, queued_bytes=32 * MIB - 1)


def test_a_drain_ends_stalled_streams(serve: Serve) -> None:
    site = serve()
    assert watch(site, "owner=stalled")[1].status == 200
    site.fill("stalled", 2)
    site.wait_for(1, lambda one: one.writing_paused)
    site.drain().result(TIMEOUT_S)
    site.reach(streams=0, queued_bytes=0)


# ------------------------------------------------------------ CORS and TLS


def test_cors_is_off_unless_configured(serve: Serve) -> None:
    site, headers = serve(), {"Origin": "https://a.test", "Access-Control-Request-Method": "GET"}
    for reply in (
        site.request("OPTIONS", TOKEN, token="", headers=headers),
        site.request("GET", TOKEN, headers=headers),
    ):
        assert not [name for name in reply.headers if name.startswith("Access-Control")]


@pytest.mark.parametrize("allowed", ["https://a.test", "*"])
def test_configured_origins_may_read_results_errors_and_streams(serve: Serve, allowed: str) -> None:
    site, origin = serve(cors_origins=[allowed]), {"Origin": "https://a.test"}
    site.fill("cors", 1)
    preflight = site.request("OPTIONS", items("cors"), token="", headers=origin)
    assert preflight.status == 204
    assert "Authorization" in preflight.headers["Access-Control-Allow-Headers"]
    replies = [site.request("GET", items("cors"), token=token, headers=origin) for token in (None, "")]
    for reply in (preflight, *replies, watch(site, "owner=cors")[1]):
        assert (reply.headers["Access-Control-Allow-Origin"], reply.headers["Vary"]) == (allowed, "Origin")
        assert reply.headers["Access-Control-Expose-Headers"] == "ETag, Retry-After, *"
    stranger = site.request("OPTIONS", TOKEN, token="", headers={"Origin": "https://a.test.b.test"})
    assert stranger.headers["Access-Control-Allow-Origin"] == ("*" if allowed == "*" else None)


@pytest.mark.parametrize("content", [None, "", TLS_PEM[TLS_PEM.index("-----BEGIN CERT") :], NAMED_PEM], ids=range(4))
def test_a_missing_or_wrong_key_gets_one_clear_error(tmp_path: Path, content: str | None) -> None:
    (tmp_path / "cert").write_text(TLS_PEM)
    if content is not None:
        (tmp_path / "key").write_text(content)
    with pytest.raises(ConfigError, match=r"gateway\.tls_key=.*key can't be used \(.+\): name readable PEM files"):
        server_context(GatewayConfig(tls_cert=tmp_path / "cert", tls_key=tmp_path / "key"))


def test_a_renewed_certificate_is_used_and_a_broken_one_is_not(
    serve: Serve, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    site = serve(tls=True)
    assert site.gateway.url == f"https://127.0.0.1:{site.gateway.port}"
    assert b"HTTP" not in site.wire(plain=True).head("GET", TOKEN).rest()
    (tmp_path / "tls.pem").write_text(NAMED_PEM[:300])
    site.tick(3)
    assert caplog.text.count("keeps its former certificate") == 1
    old = site.wire()
    (tmp_path / "tls.pem").write_text(NAMED_PEM)
    site.tick(1)
    site.pem = NAMED_PEM
    assert [wire.head("GET", TOKEN).reply().status for wire in (old, site.wire(name="timetier.test"))] == [200, 200]


# ------------------------------------------------------------ draining and figures


@both_ways
def test_a_drain_finishes_calls_ends_streams_and_accepts_nothing(serve: Serve, tls: bool) -> None:
    site = serve(tls)
    idle, (stream, _) = site.wire(), watch(site, "owner=quiet")
    busy = site.wire().head("POST", items("drained"), "Content-Length: 1")
    site.reach(in_flight=1, streams=1, connections=3)
    done = site.drain()
    assert (idle.rest(), stream.rest()[-5:]) == (b"", b"0\r\n\r\n")
    assert site.gateway.server._listener._socket.fileno() == -1
    assert not done.done()
    busy.send(b"x")
    reply = busy.reply()
    assert (reply.status, reply.headers["Connection"]) == (200, "close")
    done.result(TIMEOUT_S)
    site.reach(connections=0, streams=0, in_flight=0)


def test_a_drain_is_bounded(serve: Serve) -> None:
    site = serve()
    stuck = site.wire().head("POST", items("stuck"), "Content-Length: 1")
    site.reach(in_flight=1)
    site.drain(0.05).result(TIMEOUT_S)
    assert stuck.rest() == b""
    site.reach(connections=0, in_flight=0)


def test_figures_are_by_route_and_status_only(serve: Serve) -> None:
    site = serve()
    for path, token in ((items("alice"), None), (items("bob"), None), (items("bob"), ""), ("/alice", None)):
        site.request("GET", path, token=token)
    figures = site.figures()
    assert figures["requests"] == {"getPage": {"200": 2, "401": 1}, "other": {"404": 1}}
    assert figures["seconds"].keys() == {"getPage", "other"}
