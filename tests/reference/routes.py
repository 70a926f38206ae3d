"""The page of HTTP routes, from the OpenAPI document that the gateway serves."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from timetier.cluster.http.gateway import openapi
from timetier.cluster.http.gateway.routes import ROUTES
from timetier.cluster.http.schema.errors import CODES

from .markup import FOLDER, document, either, paragraph, span, table

PAGE = FOLDER / "routes.md"

Json = dict[str, Any]

_INTRODUCTION = """\
# HTTP routes

<!-- Written from the gateway's OpenAPI document by `python -m tests.reference`. Edit the routes, not this page. -->

This page lists every route of the HTTP gateway, with its parameters and its JSON types. A running gateway serves the
same description as OpenAPI 3.1 at `/v1/openapi.json`. The [HTTP guide](../guide/http.md) has examples, and
[the gateway's page](gateway.md) explains retries, event streams and errors.

Send a token with each request, in the header `Authorization: Bearer TOKEN`."""
_ERRORS = "The body of an error is a [Problem](#problem). Its `code` tells errors with the same status apart."


def page() -> str:
    """Return the text of the page."""
    described = openapi.document(ROUTES)
    operations = {
        f"{method.upper()} {path}": operation
        for path, methods in described["paths"].items()
        for method, operation in methods.items()
    }
    overview = [(f"`{request}`", _link(one["operationId"])) for request, one in operations.items()]
    in_paths = {one["name"]: one for each in operations.values() for one in each["parameters"] if one["in"] == "path"}
    parts = [_INTRODUCTION, paragraph(described["info"]["description"]), table(["request", "operation"], overview)]
    parts += ["## Parameters in paths", _parameters(list(in_paths.values())), "## Operations"]
    for request, operation in operations.items():
        parts += _operation(request, operation)
    codes = [
        (str(status), ", ".join(f"`{code}`" for code, its in CODES.values() if its == status))
        for status in sorted({status for _, status in CODES.values()})
    ]
    parts += ["## Errors", _ERRORS, table(["status", "codes"], codes), "## JSON types"]
    for name, schema in sorted(described["components"]["schemas"].items()):
        parts += _object(name, schema)
    return document(parts)


def _operation(request: str, operation: Json) -> Iterator[str]:
    yield f"### {operation['operationId']}"
    yield f"```text\n{request}\n```"
    yield from map(paragraph, operation["summary"].split("\n\n"))
    success = operation["responses"]["200"]
    facts = [operation["description"]]
    if "requestBody" in operation:
        facts.append(f"Request body: {_content(operation['requestBody'])}.")
    facts.append(f"Response: {_content(success)}.")
    if "206" in operation["responses"]:
        success = operation["responses"]["206"]
        facts.append("A response to `Range` has the status 206, and only that response has `Content-Range`.")
    facts += [f"Response header `{name}`: {one['description']}" for name, one in success.get("headers", {}).items()]
    yield "\n".join(f"- {fact}" for fact in facts)
    yield _parameters([one for one in operation["parameters"] if one["in"] != "path"])


def _content(message: Json) -> str:
    ((media_type, content),) = message["content"].items()
    if media_type == "application/octet-stream":
        return "the bytes of the value"
    kind = _type(content["schema"])
    return f"server-sent events with {kind}" if media_type == "text/event-stream" else kind


def _parameters(parameters: list[Json]) -> str:
    rows = [(f"`{one['name']}`", one["in"], _type(one["schema"]), _meaning(one["schema"])) for one in parameters]
    return table(["parameter", "in", "type", "meaning"], rows)


def _object(name: str, schema: Json) -> Iterator[str]:
    yield f"### {name}"
    if schema["description"] != name:
        yield from map(paragraph, schema["description"].split("\n\n"))
    rows = [
        (f"`{field}`", _type(one), "yes" if field in schema["required"] else "no", _meaning(one))
        for field, one in schema["properties"].items()
    ]
    yield table(["field", "type", "required", "meaning"], rows)


def _meaning(schema: Json) -> str:
    text: str = schema.get("description", "")
    if schema.get("default", "") not in ("", []):
        return f"{text} Default: `{str(schema['default']).lower()}`."
    # The document has the defaults of JSON fields as Python prints them.
    return re.sub(r"^Default: (.*)\.$", lambda found: f"Default: `{found[1].lower().replace('none', 'null')}`.", text)


def _type(schema: Json) -> str:
    """Describe a schema. Alternatives are sorted, since their order is up to msgspec."""
    if "$ref" in schema:
        return _link(schema["$ref"].rpartition("/")[2])
    if "anyOf" in schema:
        return either(sorted(map(_type, schema["anyOf"]), key=lambda name: (name == "null", name)))
    if "enum" in schema:
        return either(f"`{value}`" for value in sorted(schema["enum"]))
    name: str = schema.get("type", "any JSON")
    bounds = span(schema.get("minimum", schema.get("minItems")), schema.get("maximum", schema.get("maxItems")))
    if "items" in schema:
        name = (
            f"array of ({_type(schema['items'])})"
            if "anyOf" in schema["items"]
            else f"array of {_type(schema['items'])}"
        )
    elif schema.get("additionalProperties"):
        name = f"map of names to {_type(schema['additionalProperties'])}"
    elif schema.get("contentEncoding") == "base64":
        name = "base64 string"
    return f"{name} ({bounds})" if bounds else name


def _link(heading: str) -> str:
    return f"[{heading}](#{heading.lower()})"
