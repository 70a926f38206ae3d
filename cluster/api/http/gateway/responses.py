"""Builds responses with JSON, a raw value or an error. Their headers forbid caching, sniffing and script execution."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Iterable, Mapping
from typing import Any

from aiohttp import web

from ....errors import TimeTierError, Unauthorized, Unavailable, WriteManyError
from ..schema.errors import BadRange, WrongMethod, code_of, problem_of
from ..schema.large_json import Document

_SAFETY_HEADERS = {"X-Content-Type-Options": "nosniff", "Cache-Control": "no-store"}
_JSON = {"Content-Type": "application/json", **_SAFETY_HEADERS}
VALUE_HEADERS = {
    "Accept-Ranges": "bytes",
    "Content-Type": "application/octet-stream",
    "Content-Disposition": "attachment",
    "Content-Security-Policy": "sandbox",
    **_SAFETY_HEADERS,
}


class StreamedResponse(web.StreamResponse):
    """A response whose body is produced while it is sent. If `pieces` raises an error, the connection is shut down.

    `length` is the size of the body, if known. `held_bytes` is the memory that it needs, not counting large values.
    """

    def __init__(
        self,
        pieces: AsyncGenerator[bytes, None],
        status: int,
        headers: Mapping[str, str],
        *,
        length: int | None = None,
        held_bytes: int = 0,
    ) -> None:
        super().__init__(status=status, headers=headers)
        self.pieces = pieces
        self.held_bytes = held_bytes
        self.content_length = length


async def yield_cooperatively(pieces: Iterable[bytes]) -> AsyncGenerator[bytes, None]:
    """Yield each piece and then let other tasks run, since writing to a fast client never blocks."""
    for piece in pieces:
        yield piece
        await asyncio.sleep(0)


def json_response(result: Any) -> web.StreamResponse:
    """Return a result as JSON. If the result has a `version`, send it as the ETag too."""
    version = getattr(result, "version", None)
    return _json(result, 200, _JSON if version is None else {**_JSON, "ETag": f'"{version}"'})


def not_modified(version: int) -> web.StreamResponse:
    return web.Response(status=304, headers={**_SAFETY_HEADERS, "ETag": f'"{version}"'})


def error_response(error: TimeTierError) -> web.StreamResponse:
    headers, wait_s = dict(_JSON), error.fields.get("retry_after_s")
    if wait_s or isinstance(error, Unavailable) or (isinstance(error, WriteManyError) and error.unavailable):
        headers["Retry-After"] = str(math.ceil(wait_s or 1))
    elif isinstance(error, Unauthorized):
        headers["WWW-Authenticate"] = "Bearer"
    elif isinstance(error, WrongMethod):
        headers["Allow"] = error.allow
    elif isinstance(error, BadRange):
        headers["Content-Range"] = f"bytes */{error.fields['limit']}"
    return _json(problem_of(error), code_of(error)[1], headers)


def _json(content: object, status: int, headers: dict[str, str]) -> web.StreamResponse:
    document = Document(content)
    if not document.values:
        return web.Response(status=status, body=document.frame, headers=headers)
    held_bytes = 3 * len(document.frame)  # the frame, its split copy, and the part being sent
    return StreamedResponse(yield_cooperatively(document.pieces()), status, headers, held_bytes=held_bytes)
