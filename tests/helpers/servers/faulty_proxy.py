"""A proxy in front of an S3 server on 127.0.0.1. It counts requests and bytes, and is as slow or broken as told."""

from __future__ import annotations

import http.client
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Literal

Fault = Literal["throttle", "deny", "hang", "lose_answer", "cut_answer", "away"]
KINDS = frozenset({"GET", "HEAD", "PUT", "LIST", "DELETE"})

_REFUSALS = {"throttle": (HTTPStatus.SERVICE_UNAVAILABLE, "SlowDown"), "deny": (HTTPStatus.FORBIDDEN, "AccessDenied")}


class Proxy:
    """`requests` and `bytes` (of bodies, both ways) count by kind; `asked` has kind and path of each request."""

    def __init__(self) -> None:
        self.endpoint = ""
        self.delay_s = 0.0  # added to each request
        self.most_at_once: Counter[str] = Counter()  # requests within that delay, by kind
        self._at_once: Counter[str] = Counter()
        self.requests: Counter[str] = Counter()
        self.bytes: Counter[str] = Counter()
        self.asked: list[tuple[str, str]] = []
        self._changed = threading.Condition()
        self._fault: Fault | None = None
        self._kinds = KINDS
        self._times = 0.0

    def fail(self, fault: Fault, *kinds: str, times: float = float("inf")) -> None:
        """Let the next requests of these `KINDS`, or of all, fail.

        `throttle`, `deny`: 503, 403. `hang`: they wait for `heal`, and are carried out then, however late.
        `lose_answer`: they are carried out, and the connection ends. `cut_answer`: it ends amid the answer.
        `away`: it ends, and they are not.
        """
        assert KINDS.issuperset(kinds)
        with self._changed:
            self._fault, self._kinds, self._times = fault, frozenset(kinds) or KINDS, times
            self._changed.notify_all()

    def heal(self) -> None:
        """End the fault."""
        with self._changed:
            self._fault = None
            self._changed.notify_all()

    def reset_counts(self) -> None:
        """Count from zero."""
        with self._changed:
            self.requests, self.bytes, self.asked = Counter(), Counter(), []
            self.most_at_once = Counter()

    def _admit(self, kind: str, path: str, size: int) -> Fault | None:
        with self._changed:
            self.requests[kind] += 1
            self.bytes[kind] += size
            self.asked.append((kind, path))
            fault = self._fault if kind in self._kinds and self._times > 0 else None
            self._times -= fault is not None
            if fault == "hang":
                self._changed.wait_for(lambda: self._fault != "hang")
            self._at_once[kind] += 1
            self.most_at_once |= self._at_once
        time.sleep(self.delay_s)
        with self._changed:
            self._at_once[kind] -= 1
        return fault


class _Server(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, proxy: Proxy, behind: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.proxy, self.behind = proxy, behind
        self.connections: set[socket.socket] = set()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print nothing about a client that has given up."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def handle(self) -> None:
        self.server.connections.add(self.connection)
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", self.server.behind)) as self._behind:
                super().handle()
        finally:
            self.server.connections.discard(self.connection)

    def log_message(self, format: str, *arguments: object) -> None:
        """Log nothing: requests are in `asked`."""

    def do_GET(self) -> None:
        proxy, kind = self.server.proxy, self._kind()
        size = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(size)
        fault = proxy._admit(kind, self.path, size) if len(body) == size else "away"
        if fault in _REFUSALS:
            status, code = _REFUSALS[fault]
            text = f"<Error><Code>{code}</Code><Message>{status.phrase}</Message></Error>".encode()
            self._send(status, [("Content-Length", str(len(text)))], text)
            return
        if fault != "away":
            answer = self._forward(body)
            data = answer.read()
            with proxy._changed:
                proxy.bytes[kind] += len(data)
        if fault in ("away", "lose_answer"):
            self.close_connection = True
            return
        headers = [header for header in answer.getheaders() if header[0].lower() != "transfer-encoding"]
        if answer.getheader("Transfer-Encoding"):
            headers.append(("Content-Length", str(len(data))))
        if fault == "cut_answer":
            data, self.close_connection = data[: len(data) // 2], True
        self._send(answer.status, headers, data)

    do_POST = do_PUT = do_HEAD = do_DELETE = do_GET  # noqa: N815

    def _kind(self) -> str:
        query = self.path.partition("?")[2]
        if self.command == "POST":
            return "DELETE" if query.startswith("delete") else "PUT"
        return "LIST" if "list-type=" in query else self.command

    def _forward(self, body: bytes) -> http.client.HTTPResponse:
        """Pass the request on with its `Host`, which is signed."""
        with suppress(ConnectionError):  # the server ends idle connections
            self._behind.request(self.command, self.path, body or None, dict(self.headers))
            return self._behind.getresponse()
        self._behind.close()
        self._behind.request(self.command, self.path, body or None, dict(self.headers))
        return self._behind.getresponse()

    def _send(self, status: int, headers: list[tuple[str, str]], data: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)


@contextmanager
def faulty_proxy(port: int) -> Iterator[Proxy]:
    """Run a proxy for the server on this port of 127.0.0.1 until the end of the block."""
    proxy = Proxy()
    with _Server(proxy, port) as server:
        proxy.endpoint = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.heal()
            server.shutdown()
            for connection in list(server.connections):
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
