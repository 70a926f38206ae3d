"""The `Route` and `Request` types, and the parsing of URLs, headers and JSON bodies."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote_to_bytes

import msgspec
import msgspec.inspect

from ....errors import InvalidRequest
from ..schema import types
from ..schema.surrogates import why_invalid
from .conditional_reads import UnchangedVersions, unchanged_since
from .error_messages import Condition

if TYPE_CHECKING:
    from ....access.requests.keyed_writes import IdempotencyKey
    from ...client.store import AsyncStore
    from ...client.table import AsyncTable
    from .limits import Call
    from .rights import Rights, Verb
    from .token_cache import TokenCache

_has_stray_percent = re.compile(r"%(?![0-9A-Fa-f]{2})").search
ETAG_PATTERN = r'^(?:(?:W/)?"([0-9]{1,19})"|([0-9]{1,19}))$'  # proxies that compress add the W/
_etag = re.compile(ETAG_PATTERN).fullmatch


@dataclass(slots=True)
class Route:
    """One operation of the HTTP API.

    - `path`: the path below /v1.
    - `name`: the OpenAPI operation id.
    - `verb`: the right that the token needs, or None if any valid token is enough.
    - `handler`: returns a `result` or a complete response. Its docstring documents the operation.
    - `result`, `body`: JSON types, or `bytes` for a raw value.
    - `writes`: the route writes to timelines, and so accepts If-Match.
    - `stream`: the route sends server-sent events. If `query` has a field `access_token`, the token may go there.
    - `revokes`: the route writes a revocation.
    - `conditional`: the route is a read that accepts If-Match and If-None-Match.
    """

    method: str
    path: str
    name: str
    verb: Verb | None
    handler: Callable[[Request], Awaitable[Any]]
    result: Any
    _: KW_ONLY
    query: type[msgspec.Struct] = types.NoQuery
    body: Any = None
    writes: bool = False
    stream: bool = False
    revokes: bool = False
    conditional: bool = False

    @property
    def is_link(self) -> bool:
        """Whether the last segment of the path is the token."""
        return self.path.endswith("{link}")

    @property
    def changes_data(self) -> bool:
        return self.verb in ("write", "append", "delete") or self.revokes

    @property
    def takes_key(self) -> bool:
        """Whether it takes an Idempotency-Key."""
        return self.changes_data and not self.is_of_all_tables

    @property
    def is_of_all_tables(self) -> bool:
        """Whether the path names an owner, but no table."""
        return self.path.startswith("/owners")


@dataclass(slots=True, eq=False, repr=False)
class Request:
    """The argument of a handler: a parsed request, authorized for the table and the owner in its path.

    `query` and `body` have the types that the route declares. `table_name`, `table`, `group`, `owner` and `timestamp`
    are set only if the path contains them.
    """

    call: Call
    route: Route
    store: AsyncStore
    token_cache: TokenCache
    rights: Rights
    query: Any = field(init=False)
    body: Any = field(init=False)
    table_name: str = field(init=False)
    table: AsyncTable = field(init=False)
    group: str = field(init=False)
    owner: bytes = field(init=False)
    timestamp: int | str = field(init=False)
    if_version: int | None = field(init=False)
    key: IdempotencyKey | None = field(init=False)

    def require_owners(self, owners: Sequence[bytes]) -> Sequence[bytes]:
        """Raise Forbidden unless the token has access to all `owners` of a query or body. Return them unchanged."""
        assert self.route.verb is not None
        self.rights.require(self.table_name, self.route.verb, owners)
        return owners

    def condition(self) -> Condition | None:
        """Return the version on which this write depends, if any."""
        if self.if_version is not None:
            return Condition(self.if_version, f'If-Match: "{self.if_version}"')
        since = getattr(self.query, "unchanged_since", None)
        return Condition(since, f"unchanged_since={since}") if isinstance(since, int) else None

    def unchanged_since(self, oldest: int, version: int, base: int = 0) -> int | None:
        """Apply the conditions of a read: see `conditional_reads.unchanged_since`."""
        headers, same = self.call.request.headers, UnchangedVersions(oldest, version, base)
        return unchanged_since(headers.getall("If-Match", ()), headers.getall("If-None-Match", ()), same)


def unquoted(text: str) -> bytes:
    """Percent-decode a part of a URL."""
    raw = text.encode(errors="surrogateescape")
    if "%" not in text:
        return raw
    if _has_stray_percent(text):
        raise InvalidRequest("the URL has a % without two hexadecimal digits: write it as %25")
    return unquote_to_bytes(raw)


def parsed_query(text: str, kind: type[msgspec.Struct]) -> Any:
    """Parse a query string into type `kind`. As in HTML forms, `+` is a space. Raises InvalidRequest."""
    found: dict[str, Any] = {}
    fields = query_fields(kind)
    for pair in text.replace("+", " ").split("&"):
        if not pair:
            continue
        name, _, quoted = pair.partition("=")
        shape, value = fields.get(name), unquoted(quoted)
        if shape is list:
            found.setdefault(name, []).append(value)
        elif shape is None:  # don't echo the name, which may be a misplaced token
            raise InvalidRequest(f"the query has an unknown parameter; this route takes: {', '.join(fields) or 'none'}")
        elif name in found:
            raise InvalidRequest(f"the query has `{name}` twice")
        else:
            found[name] = value if shape is bytes else value.decode(errors="replace")
    try:
        return msgspec.convert(found, kind, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"the query is invalid: {error}") from None


@cache
def query_fields(kind: type[msgspec.Struct]) -> dict[str, type]:
    """Return how each parameter is read: as `bytes`, as a `list` of bytes, or from a `str`."""
    shapes: dict[type, type] = {msgspec.inspect.BytesType: bytes, msgspec.inspect.ListType: list}
    info: Any = msgspec.inspect.type_info(kind)
    return {one.name: shapes.get(type(getattr(one.type, "type", one.type)), str) for one in info.fields}


def parsed_body(data: bytes, kind: Any) -> Any:
    """Parse a JSON body into type `kind`. Content-Type is ignored, because `curl -d` labels every body as a form."""
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequest(why_invalid(data, error)) from None


def version_of(if_match: list[str]) -> int:
    """Return the version in the If-Match headers. Raises InvalidRequest."""
    found = _etag(",".join(if_match).strip())
    if found is None:
        raise InvalidRequest('If-Match: pass one version as the ETag has it, such as "7"; "0" means never written')
    return int(found[1] or found[2])
