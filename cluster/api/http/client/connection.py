"""One HTTP/1.1 connection, built on h11 and asyncio streams. httpx2 would double the client's CPU time for a call.

Every request carries the token, so the client connects only to the URL's host. It ignores `HTTPS_PROXY` and redirects.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit

import h11

from ....errors import InvalidRequest
from ..schema.large_json import PIECE_BYTES, Document, slices

_READ_BYTES = 256 << 10


def length_of_body(body: bytes | Document) -> int:
    """Return how many bytes a request sends."""
    return len(body) if isinstance(body, bytes) else body.base64_length


class Address(NamedTuple):
    """Where a gateway listens. `prefix`: a path before `/v1`, behind a reverse proxy."""

    url: str
    host: str
    port: int
    authority: str
    prefix: str
    tls: ssl.SSLContext | None

    @classmethod
    def of(cls, url: str, ca_file: str | None) -> Address:
        """Parse a URL and load the trusted certificates. This blocks. Raises InvalidRequest."""
        try:
            parts = urlsplit(url)
            host, port, is_tls = parts.hostname, parts.port, parts.scheme == "https"
            if not host or not host.encode("idna") or port == 0 or re.search("[^!-~]|[@?#]", url):
                raise ValueError
        except ValueError:  # don't echo the URL, which might contain the token
            raise InvalidRequest("address: pass a URL like 'https://host:8271', without a user or a query") from None
        if ca_file is not None and not is_tls:
            raise InvalidRequest(f"ca_file={ca_file!r} needs an address with https://")
        try:
            tls = ssl.create_default_context(cafile=ca_file) if is_tls else None
        except OSError as error:
            raise InvalidRequest(f"ca_file={ca_file!r}: {error.strerror}: pass a file of PEM certificates") from None
        return cls(url.rstrip("/"), host, port or (443 if is_tls else 80), parts.netloc, parts.path.rstrip("/"), tls)


class Connection:
    """A connection to a gateway. Methods raise OSError if it breaks, or if the other end does not speak HTTP."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._http = h11.Connection(h11.CLIENT)

    @classmethod
    async def open(cls, address: Address) -> Connection:
        return cls(*await asyncio.open_connection(address.host, address.port, ssl=address.tls, limit=_READ_BYTES))

    async def request(
        self,
        method: str,
        target: str,
        headers: dict[str, str],
        body: bytes | Document,
        on_progress: Callable[[], None] = lambda: None,
    ) -> h11.Response:
        """Send a request and return the response's status and headers, which may arrive before the body is sent.

        `on_progress` is called whenever the socket has taken more of a long body.
        """
        length = length_of_body(body)
        head = h11.Request(method=method, target=target, headers=[*headers.items(), ("Content-Length", str(length))])
        pieces = [body] if isinstance(body, bytes) else body.pieces(as_text=False)
        if length <= PIECE_BYTES:
            self._send(head, h11.Data(b"".join(pieces)), h11.EndOfMessage())
            return await self._response()
        self._send(head)
        sending = asyncio.create_task(self._send_body(pieces, on_progress))
        try:
            return await self._response()
        finally:
            sending.cancel()

    def _send(self, *events: h11.Event) -> None:
        self._writer.write(b"".join([self._http.send(event) or b"" for event in events]))

    async def _send_body(self, pieces: Iterable[bytes], on_progress: Callable[[], None]) -> None:
        with suppress(OSError):  # the task that waits for the response reports the failure
            for piece in pieces:
                for data in slices(piece, _READ_BYTES):
                    await asyncio.sleep(0)  # `drain` lets no other task run while the gateway keeps up
                    await self._writer.drain()
                    self._send(h11.Data(data))
                    on_progress()
            self._send(h11.EndOfMessage())

    async def _response(self) -> h11.Response:
        while not isinstance(event := await self._next_event(), h11.Response):
            pass  # a status of 1xx
        return event

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the body of the response."""
        while isinstance(event := await self._next_event(), h11.Data):
            yield bytes(event.data)

    def try_reuse(self) -> bool:
        """Prepare for another request. Return False if the connection can't take one."""
        if self._reader.at_eof() or self._writer.is_closing() or self._writer.transport.get_write_buffer_size():
            return False
        if self._http.our_state is not h11.DONE or self._http.their_state is not h11.DONE:
            return False
        self._http.start_next_cycle()
        return True

    def close(self) -> None:
        """Close immediately. Pending calls raise OSError."""
        self._writer.transport.abort()

    async def _next_event(self) -> object:
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                self._http.receive_data(await self._reader.read(_READ_BYTES))
        except h11.RemoteProtocolError:  # its message may quote what the other end has sent
            event = None
        if event is None or event is h11.PAUSED or isinstance(event, h11.ConnectionClosed):
            raise ConnectionError("it has closed the connection, or does not speak this protocol")
        return event
