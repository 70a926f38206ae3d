"""The page of HTTP routes, from the OpenAPI document that the gateway serves."""

from __future__ import annotations

from typing import Any

from timetier.cluster.api.http.gateway import openapi
from timetier.cluster.api.http.gateway.routes import ROUTES

from .markup import FOLDER, document, either, paragraph, sentence, span, table

PAGE = FOLDER / "routes.md"

Json = dict[str, Any]

_INTRODUCTION = """\
# HTTP routes

<!-- Written from the gateway's OpenAPI document by `python -m tests.reference`. Edit the routes, not this page. -->

[openapi.json](openapi.json) describes all routes, headers and fields of JSON types, as OpenAPI 3.1. A gateway
serves it at `/v1/openapi.json`. The [HTTP guide](../guide/http.md) has examples, and [the gateway's page](gateway.md)
explains the headers, retries, event streams and [errors](gateway.md#errors).

Send a token in the header `Authorization: Bearer TOKEN`. It needs the right that a route names."""
_SECTIONS = {
    "/v1": "Tokens, links and tables",
    "/v1/tables/{table}": "Many timelines",
    "/v1/tables/{table}/owners/{owner}": "One timeline",
    "/v1/tables/{table}/consumers/{group}": "Consumer groups",
}
"""A route belongs to the last of these that its path begins with."""
_FOR_WORKERS = """\
These routes are the steps of `consume` in the Python client, and need the rights `--consume` and `--read` for all
owners. [openapi.json](openapi.json) describes them:"""
_LEFT_TO_OPENAPI = {"agreeOnBatchSize"}
"""Only `write` of the Python client calls it."""
_ON_THE_GATEWAYS_PAGE = {"getWatch", "postWatch"}
"""Routes of which only the first sentence is shown, and a link to the rules."""
_WITHOUT_EFFECT = {"Versions-Of"}
_SETS = {
    "write headers": "`If-Match`, `Units-Per-Second`, `Idempotency-Key`, `Idempotency-Digest`",
    "bounds": "`since`, `before`, `after`, `before_id`, `after_id`, `since_id`",
}
"""Parameters that many routes have together."""
_RESPONSE_HEADERS = """\
A response with the bytes of a value has these headers; `Content-Range` only in a 206, the response to `Range`. A
result with a `version` has `ETag` too."""
_TYPES = """\
Fields mean what their namesakes in the [Python API](api.md) do. Timestamps are strings. A list in a request has at most
10,000 elements. A value is in one of `value`, `value_base64` and `value_json`, the last with at most 1 MiB and 32
levels."""
_EXPLAINED = ["Change", "WriteWarning"]
"""The types with rules that every HTTP client needs, and that the pages of the Python API and the gateway lack."""


def page() -> str:
    """Return the text of the page."""
    described = openapi.document(ROUTES)
    operations = [(method, path, one) for path, each in described["paths"].items() for method, one in each.items()]
    parts = [_INTRODUCTION, paragraph(described["info"]["description"])]
    explained: list[Json] = []
    for prefix, title in _SECTIONS.items():
        routes = {
            f"{method.upper()} …{path.removeprefix(prefix)}": one
            for method, path, one in operations
            if prefix == max(filter(path.startswith, _SECTIONS), key=len)
        }
        parts += [f"## {title}", f"`…` is `{prefix}`."]
        if title == "Consumer groups":
            parts.append(paragraph(f"{_FOR_WORKERS} {', '.join(f'`{request}`' for request in routes)}."))
        else:
            routes = {request: one for request, one in routes.items() if one["operationId"] not in _LEFT_TO_OPENAPI}
            rows = [_operation(request, one) for request, one in routes.items()]
            parts.append(table(["request", "right", "meaning", "result"], rows))
            explained += routes.values()
    parts += ["## Parameters", paragraph(" ".join(f"The *{name}* are {names}." for name, names in _SETS.items()))]
    parts += [_parameters(explained, place) for place in ("path", "query")]
    headers = described["paths"]["/v1/links/{link}"]["get"]["responses"]["206"]["headers"]
    parts += ["## Response headers", _RESPONSE_HEADERS]
    parts.append(table(["header", "meaning"], [(f"`{name}`", one["description"]) for name, one in headers.items()]))
    parts += ["## JSON types", _TYPES]
    schemas = described["components"]["schemas"]
    parts += [paragraph(f"**`{name}`**: {schemas[name]['description']}") for name in _EXPLAINED]
    return document(parts)


def _operation(request: str, operation: Json) -> list[str]:
    right = operation["description"].removeprefix("Needs ").removeprefix("a token that may ").removesuffix(".")
    meaning = operation["summary"]
    if operation["operationId"] in _ON_THE_GATEWAYS_PAGE:
        meaning = f"{meaning.partition('. ')[0]}. See [Watch](gateway.md#watch)."
    if "requestBody" in operation:
        meaning += f" Body: {_content(operation['requestBody'])}."
    parameters = [one["name"] for one in operation["parameters"] if one["in"] != "path"]
    if names := ", ".join(f"`{name}`" for name in parameters if name not in _WITHOUT_EFFECT):
        for name, members in _SETS.items():
            names = names.replace(members, name)
        meaning += f" [Parameters](#parameters): {names}."
    return [f"`{request}` ({operation['operationId']})", right, meaning, _content(operation["responses"]["200"])]


def _content(message: Json) -> str:
    ((media_type, content),) = message["content"].items()
    return "bytes" if media_type == "application/octet-stream" else _type(content["schema"])


def _parameters(operations: list[Json], place: str) -> str:
    """Explain each parameter once. If a name has several meanings, all but the commonest name their operations."""
    uses: dict[str, dict[str, list[str]]] = {}
    for operation in operations:
        for one in operation["parameters"]:
            if one["in"] == place and (meaning := _meaning(one["schema"])):
                uses.setdefault(one["name"], {}).setdefault(meaning, []).append(operation["operationId"])
    rows = []
    for name, meanings in sorted(uses.items()):
        (usual, _), *others = sorted(meanings.items(), key=lambda pair: -len(pair[1]))
        rows.append((f"`{name}`", usual))
        rows += [(f"`{name}` of {', '.join(users)}", meaning) for meaning, users in others]
    return table([f"in the {place}", "meaning"], rows)


def _meaning(schema: Json) -> str:
    kind = _type(schema)
    sentences = ["" if kind in ("string", "boolean") else sentence(kind), schema.get("description", "")]
    if schema.get("default", "") not in ("", []):
        sentences.append(f"Default: `{str(schema['default']).lower()}`.")
    return " ".join(filter(None, sentences))


def _type(schema: Json) -> str:
    """Describe a schema. Alternatives are sorted, since their order is up to msgspec."""
    if "$ref" in schema:
        return f"`{schema['$ref'].rpartition('/')[2]}`"
    if "anyOf" in schema:
        return either(sorted(map(_type, schema["anyOf"])))
    if "enum" in schema:
        return either(f"`{value}`" for value in sorted(schema["enum"]))
    name: str = f"array of {_type(schema['items'])}" if "items" in schema else schema["type"]
    bounds = span(schema.get("minimum", schema.get("minItems")), schema.get("maximum", schema.get("maxItems")))
    return f"{name} ({bounds})" if bounds else name
