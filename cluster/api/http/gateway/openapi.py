"""The OpenAPI document, generated from the table of routes and the types that validate requests (*pure*)."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

import msgspec

from ....version import __version__
from ..schema import types
from ..schema.errors import CODES, Problem
from ..schema.idempotency_header import (
    DIFFERED_HEADER,
    DIGEST_HEADER,
    DIGEST_PATTERN,
    KEY_HEADER,
    KEY_PATTERN,
    ORIGIN_HEADER,
    WHOLE_HEADER,
)
from .requests import ETAG_PATTERN, Route

_ABOUT = """In URLs, owners and ids are percent-encoded bytes. In JSON, a field `X_base64` stands in for `X` if the
bytes are not UTF-8. After 4xx or 503 nothing was applied, except by dropTable; else a write may have been.
A value has at most 64 MiB, and those of one call 256 MiB.
`GET /healthz` and `GET /readyz` need no token, and respond with 200 or 503 and no body."""
_TEXT = {"type": "string"}
_PATH: dict[str, dict[str, Any]] = {
    "table": {**_TEXT, "pattern": "^[A-Za-z0-9.-][A-Za-z0-9_.-]{0,63}$"},
    "owner": {**_TEXT, "minLength": 1, "description": "1 to 255 bytes. For `.` and `..`, write `-` and use the query."},
    "group": {**_TEXT, "pattern": "^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$"},
    "timestamp": msgspec.json.schema(types.Time),
    "link": {**_TEXT, "minLength": 1, "description": "The end of the `path` from issueLink."},
}
_VERSIONS_OF = "Accepted, and without effect: a restored cluster gives no version twice."
_WRITE_HEADERS: dict[str, dict[str, Any]] = {
    "If-Match": {
        **_TEXT,
        "pattern": ETAG_PATTERN,
        "description": 'The version (ETag) that the timeline must have; "0": never written.',
    },
    "Versions-Of": {**_TEXT, "description": _VERSIONS_OF},
    types.UNIT_HEADER: {
        **_TEXT,
        "description": "The `per_second` in which a client has converted the request's times, also those of a read. "
        "If the table has another unit, the request is refused. Otherwise no number is refused for its unit.",
    },
    KEY_HEADER: {
        **_TEXT,
        "pattern": KEY_PATTERN,
        "description": "A key writes once to a timeline, by default for 24 hours. A later request with the same "
        "content gets the first answer, and one with other content 422. "
        f"With `;once` after the key, that gets the first answer too, and `{DIFFERED_HEADER}: true`. "
        f"The Python client adds `{ORIGIN_HEADER}` to a `work.key`, which shows the key's consumer group, "
        f"and `{WHOLE_HEADER}` to each batch of `write`, which names the key of the whole call.",
    },
    DIGEST_HEADER: {
        **_TEXT,
        "pattern": DIGEST_PATTERN,
        "description": "Requests with the same key and the same digest count as one, even if their bytes differ.",
    },
}
_RANGE_HEADERS = {
    "Range": "One range of bytes, such as `bytes=0-999`, `bytes=1000-` or `bytes=-500`. Others are ignored.",
    "If-Range": "The ETag of an earlier response. If the item was written since, Range is ignored.",
}
_READ_CONDITIONS = {
    "If-Match": "ETags. Respond with 412 unless the item or page is unchanged since one of them.",
    "If-None-Match": "ETags. Respond with 304 if the item or page is unchanged since one of them.",
    "Versions-Of": _VERSIONS_OF,
}
_RESPONSE_HEADERS = {
    "Content-Range": "The bytes that are sent, and the length of the value.",
    "ETag": "The timeline's version.",
    "Retry-After": "Seconds.",
    types.TIMESTAMP_HEADER: "The item's timestamp, in the table's unit.",
    types.VERSION_HEADER: "The timeline's version when the item was written.",
    types.WRITTEN_HEADER: "When the item was written, in microseconds since 1970.",
}


def document(routes: Sequence[Route]) -> dict[str, Any]:
    """Return the document, ready for JSON."""
    kinds = [kind for route in routes for kind in (route.body, route.result) if kind not in (None, bytes)]
    found, schemas = msgspec.json.schema_components([Problem, *kinds], ref_template="#/components/schemas/{name}")
    contents = {
        kind: {"application/json": {"schema": schema}} for kind, schema in zip([Problem, *kinds], found, strict=True)
    }
    contents[bytes] = {"application/octet-stream": {"schema": {**_TEXT, "format": "binary"}}}
    for schema in schemas.values():
        schema["description"] = inspect.cleandoc(schema.get("description", schema["title"]))
        for field in schema.get("properties", {}).values():
            if "default" in field:  # openapi-typescript would require the field
                field["description"] = f"Default: {field.pop('default')}."
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(f"/v1{route.path}", {})[route.method.lower()] = _operation(route, contents)
    return {
        "openapi": "3.1.0",
        "info": {"title": "TimeTier", "version": __version__, "description": _ABOUT},
        "security": [{"token": []}],
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    }


def _operation(route: Route, contents: dict[Any, Any]) -> dict[str, Any]:
    success = {"description": "Done.", "content": contents[route.result]}
    if route.stream:
        success["content"] = {"text/event-stream": contents[route.result]["application/json"]}
    elif route.result is bytes:
        success["headers"] = _headers("ETag", types.TIMESTAMP_HEADER, types.VERSION_HEADER, types.WRITTEN_HEADER)
    elif "version" in getattr(route.result, "__struct_fields__", ()):
        success["headers"] = _headers("ETag")
    responses = {"200": success}
    impossible = set() if route.changes_data or route.verb == "consume" else {412, 504}
    if route.conditional:
        responses["304"] = {"description": "Unchanged since the ETag in If-None-Match.", "headers": _headers("ETag")}
        impossible.remove(412)
    if route.result is bytes:
        headers = success["headers"] | _headers("Content-Range")
        responses["206"] = {**success, "description": "The bytes in Range.", "headers": headers}
    else:
        impossible.add(416)
    if not route.takes_key:
        impossible.add(422)
    for status in sorted({status for _, status in CODES.values()} - impossible):
        codes = " or ".join(f"`{code}`" for code, its in CODES.values() if its == status)
        responses[str(status)] = {"description": codes, "content": contents[Problem]}
        if status in (429, 503):
            responses[str(status)]["headers"] = _headers("Retry-After")
        elif status == 416:
            responses[str(status)]["headers"] = _headers("Content-Range")
    verb = "write or append" if route.verb == "append" else route.verb
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": inspect.cleandoc(route.handler.__doc__ or ""),
        "description": f"Needs a token that may {verb}." if verb else "Needs any token.",
        "parameters": _parameters(route),
        "responses": responses,
    }
    if route.is_link:
        operation |= {"description": "Needs no token.", "security": []}
    if route.body is not None:
        operation["requestBody"] = {"required": route.body is not bytes, "content": contents[route.body]}
    return operation


def _parameters(route: Route) -> list[dict[str, Any]]:
    in_path = {name: schema for name, schema in _PATH.items() if f"{{{name}}}" in route.path}
    found = [_parameter(name, "path", schema, True) for name, schema in in_path.items()]
    query = msgspec.json.schema_components([route.query])[1][route.query.__name__]
    for name, schema in query["properties"].items():
        schema.get("items", schema).pop("contentEncoding", None)  # in URLs, bytes are percent-encoded
        found.append(_parameter(name, "query", schema, name in query["required"]))
    if route.stream and route.method == "GET":
        found.append(_parameter("Last-Event-ID", "header", {**_TEXT, "description": "Resume after this event."}))
    if route.writes:
        found += [_parameter(name, "header", schema) for name, schema in _WRITE_HEADERS.items()]
    elif route.takes_key:
        found.append(_parameter(KEY_HEADER, "header", _WRITE_HEADERS[KEY_HEADER]))
    of_reads = (_RANGE_HEADERS if route.result is bytes else {}) | (_READ_CONDITIONS if route.conditional else {})
    found += [_parameter(name, "header", {**_TEXT, "description": about}) for name, about in of_reads.items()]
    if route.method == "PUT":
        found.append(_parameter("If-None-Match", "header", {"enum": ["*"], "description": "Only if there is no item."}))
    return found


def _parameter(name: str, place: str, schema: dict[str, Any], required: bool = False) -> dict[str, Any]:
    about = {"description": schema["description"]} if "description" in schema else {}
    return {"name": name, "in": place, "required": required, "schema": schema, **about}


def _headers(*names: str) -> dict[str, Any]:
    return {name: {"description": _RESPONSE_HEADERS[name], "required": True, "schema": _TEXT} for name in names}
