"""Calls of a local store's Router over a Unix socket, which take the place of calls through Ray.

A call has a connection of its own. Only the store's user can reach the socket (`local_store/sockets.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from ...base.support import formatting
from ...errors import InvalidRequest, Unavailable
from ...model.messages import Failure, failure, raise_failure
from .local_session import is_open
from .local_stores import check_own_socket, find_local_store, remark_on_host

_LENGTH_BYTES = 4
_RETRY_S = 0.05


class _Request(msgspec.Struct):
    method: str
    arguments: list[Any]


class _Response(msgspec.Struct):
    result: Any = None
    error: Failure | None = None


class SocketStub:
    """The caller's side; see `RouterStub`.

    `folder`: of the store. With it a call follows the store to the process that takes it over, and is repeated there.
    `is_lost`: whether the last attempt has found nobody.
    """

    def __init__(self, path: str, folder: str = "") -> None:
        self.folder = folder
        self.is_lost = False
        self.path = path
        self._identity = _identity_of(folder)

    async def call(self, method: str, *arguments: Any, timeout_s: float = 10.0) -> Any:
        """See `RouterStub.call`."""
        try:
            request = msgspec.msgpack.encode(_Request(method, list(arguments)))
        except (OverflowError, UnicodeEncodeError) as error:
            raise InvalidRequest(f"an argument is out of range, or no valid text: {error}") from None
        try:
            async with asyncio.timeout(timeout_s):
                while (response := await self._exchange(request)) is None:
                    if not self._follow():
                        raise self._ended()
                    await asyncio.sleep(_RETRY_S)
        except TimeoutError:
            waited = formatting.seconds(timeout_s)
            raise Unavailable(
                f"the local store did not respond to {method} within {waited}{self.remark_on_host()}"
            ) from None
        if response.error is not None:
            raise_failure(response.error)
        return response.result

    def remark_on_host(self) -> str:
        if self.is_lost and self.has_its_folder():
            return "; its socket is gone: it has ended or is starting, or its files were removed or replaced"
        return remark_on_host(Path(self.folder)) if self.has_its_folder() else ""

    def has_its_folder(self) -> bool:
        return self._identity is not None and _identity_of(self.folder) == self._identity

    def _ended(self) -> Unavailable:
        place = f" in {self.folder}" if self.folder else ""
        why = " its folder was removed, replaced or unmounted;" if self.folder and not self.has_its_folder() else ""
        return Unavailable(f"the local store{place} has ended:{why} open it, or connect again to another one")

    async def _exchange(self, request: bytes) -> _Response | None:
        try:
            check_own_socket(self.path)
            reader, writer = await asyncio.open_unix_connection(self.path)
            self.is_lost = False
            with contextlib.closing(writer):
                _send(writer, request)
                return msgspec.msgpack.decode(await _receive(reader), type=_Response)
        except (OSError, EOFError):
            self.is_lost = True
            return None

    def _follow(self) -> bool:
        """Return whether the store runs or is about to. Each start brings another socket."""
        if not self.has_its_folder():
            return False
        if (running := find_local_store(Path(self.folder))) is not None:
            self.path = running.socket
        return running is not None or is_open(Path(self.folder))


def _identity_of(folder: str) -> tuple[int, int] | None:
    try:
        facts = os.stat(folder)  # noqa: PTH116  (to pathlib, "" is the current folder)
    except OSError:
        return None
    return facts.st_dev, facts.st_ino


class SocketServer:
    """The Router's side. `methods`: what may be called, by name."""

    def __init__(self, path: Path, methods: Mapping[str, Callable[..., Awaitable[Any]]]) -> None:
        self._path = path
        self._methods = methods
        self._calls: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self._is_stopped = False

    async def start(self) -> None:
        """Listen; a socket that a killed process has left is replaced. Raises OSError."""
        self._server = await asyncio.start_unix_server(self._accept, self._path)

    async def stop(self) -> None:
        """Stop listening, and end the calls in progress."""
        self._is_stopped = True
        if self._server is not None:
            self._server.close()
        self._path.unlink(missing_ok=True)
        for call in self._calls:
            call.cancel()
        await asyncio.gather(*self._calls, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_stopped:  # accepted at the last moment
            writer.close()
            return
        call = asyncio.create_task(self._respond(reader, writer))
        self._calls.add(call)
        call.add_done_callback(self._calls.discard)
        call.add_done_callback(lambda _: writer.close())

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            data = await _receive(reader)
        except (OSError, EOFError):  # it only wanted to know whether the store runs
            return
        try:
            request = msgspec.msgpack.decode(data, type=_Request)
            if request.method not in self._methods:
                raise InvalidRequest(f"a local store has no {request.method}")
            response = msgspec.msgpack.encode(_Response(await self._methods[request.method](*request.arguments)))
        except Exception as error:
            response = msgspec.msgpack.encode(_Response(error=failure(error)))
        _send(writer, response)


def _send(writer: asyncio.StreamWriter, data: bytes) -> None:
    writer.write(len(data).to_bytes(_LENGTH_BYTES) + data)


async def _receive(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(_LENGTH_BYTES)))
