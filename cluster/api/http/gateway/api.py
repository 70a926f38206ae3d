"""Request dispatch: find the route, check the token, limits and rights, read the body, and call the handler.

`Api` matches the raw path itself. aiohttp's router decodes a path as text, but an owner's name can be any bytes.
"""

from __future__ import annotations

import logging
import re
from contextlib import suppress
from typing import TYPE_CHECKING

from aiohttp import web

from ....access.consumers.work_keys import take_origin
from ....access.requests.keyed_writes import OnceKey
from ....errors import InvalidRequest, OutcomeUnknown, TimeTierError, TooLarge, Unavailable
from ..schema.errors import NoRoute, RateLimited, WrongMethod, code_of
from ..schema.idempotency_header import (
    DIFFERED_HEADER,
    DIGEST_HEADER,
    KEY_HEADER,
    ORIGIN_HEADER,
    WHOLE_HEADER,
    parse_digest,
    parse_key,
    take_whole,
)
from ..schema.names import time_of
from ..schema.types import PYTHON_AGENT, OwnerQuery
from .bodies import read_body
from .error_messages import in_http_terms
from .events import is_event_source, retry_response
from .health import PATHS, Health
from .recent_writes import RecentWrites
from .requests import Request, Route, parsed_query, query_fields, unquoted, version_of
from .responses import error_response, json_response
from .rights import DerivedRights
from .routes import ROUTES
from .scoped import open_table
from .table_limit import TableLimit
from .time_checks import take_stated_unit
from .token_cache import TokenCache

if TYPE_CHECKING:
    from ...client.store import AsyncStore
    from .limits import Call
    from .subject_rates import StoredRates

_log = logging.getLogger(__name__)

_TABLE, _OWNER, _GROUP, _TIMESTAMP = 3, 5, 5, 7  # indices into `path.split("/")`
_SCHEME_AND_HOST = re.compile(r"^https?://[^/]*", re.IGNORECASE)


class Api:
    """Answers requests from one store."""

    def __init__(self, store: AsyncStore, max_tables: int) -> None:
        self.store = store
        self.token_cache = TokenCache(store)
        self.health = Health(store)
        self._table_limit = TableLimit(store, max_tables)
        self._recent_writes = RecentWrites()
        self._routes: dict[tuple[object, ...], dict[str, Route]] = {}
        for route in ROUTES:
            methods = self._routes.setdefault(_route_key(f"/v1{route.path}".split("/")), {})
            methods[route.method] = route
            if route.method == "GET" and not route.stream:
                methods["HEAD"] = route

    async def close(self) -> None:
        await self.token_cache.close()
        await self.health.close()
        await self._table_limit.close()

    async def handle(self, call: Call) -> web.StreamResponse:
        """Return the response to a request. Errors are turned into error responses."""
        path, _, query = call.request.raw_path.partition("?")
        if path[:1] != "/":  # the absolute form, which some proxies send
            path = _SCHEME_AND_HOST.sub("", path)
        parts = path.split("/")
        route = self._routes.get(_route_key(parts), {}).get(call.request.method)
        if route is None and path in PATHS and call.request.method in ("GET", "HEAD"):
            call.route = path[1:]
            return await self.health.respond(path)
        request, may_be_applied = None, False
        try:
            request = await self._parse_request(call, route, parts, query)
            may_be_applied = request.route.changes_data
            if request.key is not None:
                self._recent_writes.count(request.key, 1)
            result = await request.route.handler(request)
            return result if isinstance(result, web.StreamResponse) else _with_differed(json_response(result), request)
        except Exception as error:
            if isinstance(error, TimeTierError) and code_of(error)[0] != "internal":
                _clear_traceback(error)
                if route is not None and route.takes_key:
                    error = self._error_of_write(call, error, has_begun=request is not None)
                if isinstance(error, Unavailable) and route and route.stream and is_event_source(call.request):
                    return retry_response(error)
                if call.request.headers.get("User-Agent") != PYTHON_AGENT:
                    error = in_http_terms(error, None if request is None else request.condition())
                return _with_differed(error_response(error), request)
            _log.exception("the gateway failed in %s", call.route)  # the URL may contain a token, so omit it
            failed = f"the gateway failed with {type(error).__name__}; its log has the cause"
            if may_be_applied:
                return error_response(OutcomeUnknown(f"{failed}. The write may or may not have been applied"))
            return error_response(TimeTierError(failed))

    def _error_of_write(self, call: Call, error: TimeTierError, *, has_begun: bool) -> TimeTierError:
        """Return the error to send, given that another attempt with the request's key may have been applied."""
        try:
            key = parse_key(call.request.headers[KEY_HEADER], "" if call.rights is None else call.rights.key_scope)
        except (KeyError, InvalidRequest):
            return error
        if isinstance(error, RateLimited):
            if has_begun:
                self._recent_writes.count(key, -1)
            if key not in self._recent_writes:
                return error
        return key.error_for(error)

    async def _rates_for(self, call: Call, rights: DerivedRights) -> list[DerivedRights | StoredRates]:
        # The Python client asks for the policies of tables every few seconds, which would use up a low rate. The answer
        # comes from memory, as a refusal would.
        if call.route == "getToken" and call.request.headers.get("User-Agent") == PYTHON_AGENT:
            return []
        of_subject = None if rights.link is None else await self.token_cache.rates_of(rights, rights.subject)
        return [rights] if of_subject is None else [rights, of_subject]

    async def _parse_request(self, call: Call, route: Route | None, parts: list[str], query: str) -> Request:
        """Parse and validate a request. The token comes first, so an unauthenticated caller learns nothing else."""
        http, headers = call.request, call.request.headers
        scheme, _, token = headers.get("Authorization", "").partition(" ")
        token = token.strip() if scheme.lower() == "bearer" else ""
        if route is not None:
            call.route = route.name
            if route.stream and not scheme and "access_token" in query_fields(route.query):
                token = http.query.get("access_token", "")
            elif route.is_link:
                token = parts[-1]
        rights = await self.token_cache.check(token)
        await call.admit(rights, await self._rates_for(call, rights) if isinstance(rights, DerivedRights) else ())
        if route is None:
            allow = ", ".join(self._routes.get(_route_key(parts), ()))
            if not allow:
                raise NoRoute("there is no such path: /v1/openapi.json lists all. In a name, write / as %2F")
            raise WrongMethod(f"this path takes {allow}, not {http.method}", allow=allow)

        request = Request(call, route, self.store, self.token_cache, rights)
        request.query = parsed_query(query, route.query) if query else route.query()
        if route.verb == "issue":
            rights.require(None, "issue")
            if parts[3:4] not in ([], ["-"]):  # a name here would suggest that it selects the parent token
                raise NoRoute("there is no such path: write /v1/tokens/-/revoke, which is for the caller's own token")
        elif route.verb is not None and route.is_of_all_tables:
            request.owner = _owner_in(parts[-1], request.query)
            rights.require(None, route.verb, (request.owner,))
        elif route.verb is not None and len(parts) > _TABLE:
            self._parse_path(request, parts)
            rights.require(request.table_name, route.verb, (request.owner,) if hasattr(request, "owner") else ())
            if len(parts) > _TABLE + 1:  # a table that is no longer configured can still be dropped
                request.table = open_table(self.store, rights, request.table_name)

        # Reject unsupported conditions. Ignoring them would apply a write that the sender meant to prevent.
        has_if_match = "If-Match" in headers and not route.conditional
        request.if_version = version_of(headers.getall("If-Match")) if has_if_match else None
        if has_if_match and not route.writes:
            raise InvalidRequest("If-Match: only writes of timelines, and reads of one item or page, take it")
        unknown = "If-None-Match" in headers and (route.method != "PUT" or headers.getall("If-None-Match") != ["*"])
        if route.changes_data and (unknown or "If-Unmodified-Since" in headers):
            raise InvalidRequest("the only conditions are If-Match with a version, and `If-None-Match: *` for PUT")
        if "Content-Range" in headers and route.changes_data:
            raise InvalidRequest("Content-Range: a value can't be written in parts. Send all of it in one request")
        has_key = route.takes_key and KEY_HEADER in headers
        digest = parse_digest(headers.get(DIGEST_HEADER))
        request.key = parse_key(headers[KEY_HEADER], rights.key_scope, digest) if has_key else None
        if request.key is not None and WHOLE_HEADER in headers:
            take_whole(request.key, headers[WHOLE_HEADER])
        if request.key is not None and ORIGIN_HEADER in headers:
            may_consume = "consume" in rights.verbs
            take_origin(request.key, headers[ORIGIN_HEADER], lambda table: may_consume and rights.has_table(table))

        if hasattr(request, "table"):
            take_stated_unit(request)
            if route.changes_data:  # deletions count too, because they leave rows behind
                await self._table_limit.admit(request.table_name)
        if route.body is not None:
            request.body = await read_body(call, route.body)
            await self.token_cache.revalidate(rights)  # the token may have been revoked during a slow upload
        elif route.changes_data and http.body_exists:
            await _require_empty_body(call)
            await self.token_cache.revalidate(rights)
        return request

    @staticmethod
    def _parse_path(request: Request, parts: list[str]) -> None:
        """Read the parameters of the path."""
        request.table_name = unquoted(parts[_TABLE]).decode(errors="replace")
        if request.route.verb == "consume":
            request.group = unquoted(parts[_GROUP]).decode(errors="replace")
        elif len(parts) > _OWNER:
            request.owner = _owner_in(parts[_OWNER], request.query)
        if len(parts) > _TIMESTAMP:
            request.timestamp = time_of(unquoted(parts[_TIMESTAMP]).decode(errors="replace"))


def _owner_in(segment: str, query: OwnerQuery) -> bytes:
    owner = unquoted(segment)
    if not isinstance(query.owner, bytes):
        return owner
    if owner != b"-":
        raise InvalidRequest("with `owner` in the query, the path needs `-` in the owner's place")
    return query.owner


def _with_differed(response: web.StreamResponse, request: Request | None) -> web.StreamResponse:
    if request is not None and isinstance(request.key, OnceKey) and request.key.differed:
        response.headers[DIFFERED_HEADER] = "true"
    return response


async def _require_empty_body(call: Call) -> None:
    """Reject an unexpected body, such as that of `curl -X DELETE -d before=...`.

    The body has to be read, because some clients send an empty body with chunked encoding.
    """
    with suppress(TooLarge):
        call.expect_body(0)
        await call.receive()
        return
    raise InvalidRequest("this route takes no body: pass its parameters in the query")


def _clear_traceback(error: TimeTierError) -> None:
    """Break the reference cycle between an error and its frames, so that the request body is freed immediately."""
    error.__traceback__ = error.__context__ = error.__cause__ = None


def _route_key(parts: list[str]) -> tuple[object, ...]:
    """Return the look-up key for a path: the number of its segments, and the segments that are not parameters."""
    return len(parts), *parts[1:2], *parts[::2]
