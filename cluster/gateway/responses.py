"""Responses with JSON, a stored value or an error. No browser runs or guesses at them, and no cache keeps them."""

from __future__ import annotations

import math
from typing import Any

import msgspec
from aiohttp import web

from ..errors import TimeTierError, Unauthorized, Unavailable, WriteManyError
from ..rest.errors import WrongMethod, code_of, problem_of

_INERT = {"X-Content-Type-Options": "nosniff", "Cache-Control": "no-store"}
_JSON = {"Content-Type": "application/json", **_INERT}
_VALUE = {
    "Content-Type": "application/octet-stream",
    "Content-Disposition": "attachment",
    "Content-Security-Policy": "sandbox",
    **_INERT,
}
_encode = msgspec.json.Encoder().encode


def json_response(result: Any) -> web.Response:
    """Return a result. If it has a timeline's `version`, that is the ETag."""
    version = getattr(result, "version", None)
    return web.Response(body=_encode(result), headers=_JSON if version is None else {**_JSON, "ETag": f'"{version}"'})


def value_response(value: bytes, headers: dict[str, str]) -> web.Response:
    return web.Response(body=value, headers=_VALUE | headers)


def error_response(error: TimeTierError) -> web.Response:
    headers, wait_s = dict(_JSON), error.fields.get("retry_after_s")
    if wait_s or isinstance(error, Unavailable) or (isinstance(error, WriteManyError) and error.unavailable):
        headers["Retry-After"] = str(math.ceil(wait_s or 1))
    elif isinstance(error, Unauthorized):
        headers["WWW-Authenticate"] = "Bearer"
    elif isinstance(error, WrongMethod):
        headers["Allow"] = error.allow
    return web.Response(status=code_of(error)[1], body=_encode(problem_of(error)), headers=headers)
