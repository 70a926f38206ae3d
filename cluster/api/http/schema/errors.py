"""Maps Python errors to HTTP statuses, error codes and JSON, and back (*pure*).

A status of 4xx or 503 means that a write was not applied, except that a table may be partly dropped. After any other
error status, the write may have been applied.
"""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import UNSET, Meta, Struct, UnsetType

from ....errors import (
    BadValue,
    Corrupt,
    Expired,
    Forbidden,
    InvalidRequest,
    ItemExists,
    KeyReused,
    OutcomeUnknown,
    Rejected,
    TimeTierError,
    TooLarge,
    Unauthorized,
    Unavailable,
    VersionConflict,
    WriteManyError,
)
from ....model.keys import owner_bytes
from . import results, types
from .names import joined, split

_MESSAGE_CHARS = 2_000  # a message may quote the request


class NoItem(Rejected):
    """There is no item with this timestamp and id."""


class NoRoute(InvalidRequest):
    """The gateway has no such path."""


class WrongMethod(InvalidRequest):
    """The path does not support this method. `allow` lists the supported methods."""

    allow: str = ""


class BadRange(InvalidRequest):
    """The `Range` lies outside the value. `limit` is the value's length."""


class RateLimited(Unavailable):
    """The token is over one of its limits. The request was not applied, and can be retried later."""


class SlowRequest(Unavailable):
    """The request did not arrive in time, and was not applied."""


CODES: dict[type[TimeTierError], tuple[str, int]] = {
    InvalidRequest: ("invalid_request", 400),
    Rejected: ("rejected", 400),
    Unauthorized: ("unauthorized", 401),
    Forbidden: ("forbidden", 403),
    NoItem: ("no_item", 404),
    NoRoute: ("no_route", 404),
    WrongMethod: ("wrong_method", 405),
    SlowRequest: ("slow_request", 408),
    VersionConflict: ("version_conflict", 412),
    ItemExists: ("item_exists", 412),
    TooLarge: ("too_large", 413),
    BadRange: ("bad_range", 416),
    Expired: ("rejected", 422),  # released clients take a code that they don't know for a proxy's
    KeyReused: ("key_reused", 422),
    BadValue: ("bad_value", 422),
    RateLimited: ("rate_limited", 429),
    WriteManyError: ("write_many", 500),
    Corrupt: ("corrupt", 500),
    TimeTierError: ("internal", 500),
    Unavailable: ("unavailable", 503),
    OutcomeUnknown: ("outcome_unknown", 504),
}
_KINDS = {code: kind for kind, (code, _) in CODES.items() if kind is not Expired}
_FIELDS = ("retry_after_s", "version", "limit", "file", "offset", "warnings", "group")


class RefusedItem(Struct):
    """An item that is refused. `index` is its place in a call of many, counted from 0."""

    timestamp: types.Timestamp
    owner: types.Text = UNSET
    owner_base64: types.Base64 = UNSET
    id: types.Text = UNSET
    id_base64: types.Base64 = UNSET
    index: int | UnsetType = UNSET


class Problem(Struct):
    """An error. Which of the optional fields are present depends on `code`.

    `version` is a version that the timeline has reached. `limit` is the limit that was exceeded. `file` and `offset`
    locate a damaged block. If a batch failed in part, `results` has the outcome of each element, and `warnings` has any
    warnings about the write. `group`, such as "storage group 2", is down: a retry fails until it is back.
    `expired_before` says that an item is older than its table's retention or horizon, and is the earliest timestamp
    that the timeline takes at present.

    `item` is the item whose time or value is the reason. In `results`, an element is at fault itself if that has its
    own `index`; the others of its timeline have the error of the first such one.
    """

    code: Annotated[str, Meta(extra_json_schema={"enum": list(_KINDS)})]
    message: str
    retry_after_s: float | UnsetType = UNSET
    version: int | UnsetType = UNSET
    limit: int | UnsetType = UNSET
    file: str | UnsetType = UNSET
    offset: int | UnsetType = UNSET
    results: list[Outcome] | UnsetType = UNSET
    warnings: types.Warnings = UNSET
    group: str | UnsetType = UNSET
    expired_before: types.Timestamp | UnsetType = UNSET
    item: RefusedItem | UnsetType = UNSET


class Outcome(Struct):
    """The outcome of one element of a batch that failed in part.

    Exactly one field is set, or none for an item that does not exist.
    """

    error: Problem | UnsetType = UNSET
    version: int | UnsetType = UNSET
    appended: types.Appended | UnsetType = UNSET
    item: types.Item | UnsetType = UNSET
    page: types.Page | UnsetType = UNSET


def code_of(error: TimeTierError) -> tuple[str, int]:
    """Return the code and the status of an error."""
    if isinstance(error, WriteManyError) and any(map(_is_of_replicas, error.results)):
        return CODES[WriteManyError]
    return next(CODES[kind] for kind in type(error).__mro__ if kind in CODES)


def _is_of_replicas(result: object) -> bool:
    """A call that the gateway itself refuses for all items has the code of that refusal."""
    return isinstance(result, TimeTierError) and result.fields.get("reason") == "out of bounds"


def problem_of(error: TimeTierError) -> Problem:
    """Return the JSON type of an error."""
    fields = {name: value for name in _FIELDS if (value := error.fields.get(name)) is not None}
    if error.fields.get("results"):
        fields["results"] = list(map(_outcome_of, error.fields["results"]))
    if isinstance(error, Expired):
        fields["expired_before"] = str(error.expired_before)
    if isinstance(error, Rejected) and error.owner is not None:
        names = *split(owner_bytes(error.owner)), *split(error.id or b"")
        fields["item"] = RefusedItem(str(error.timestamp), *names, UNSET if error.index is None else error.index)
    if isinstance(error, BadValue):
        fields["item"] = RefusedItem(str(error.timestamp), *split(owner_bytes(error.owner)), *split(error.id))
    message = error.message[:_MESSAGE_CHARS].encode(errors="backslashreplace").decode()
    return Problem(code_of(error)[0], message, **fields)


def error_of(problem: Problem) -> TimeTierError:
    """Return the Python error. Its `results` are `types.Appended`, `Item` or `Page`, as they came."""
    fields = {name: value for name in _FIELDS if (value := getattr(problem, name)) is not UNSET}
    if problem.results is not UNSET:
        fields["results"] = [_result(outcome) for outcome in problem.results]
    if (item := problem.item) is not UNSET:
        fields["owner"] = item.owner_base64 if item.owner is UNSET else item.owner
        fields |= {"timestamp": int(item.timestamp), "id": joined("id", item.id, item.id_base64, b"")}
    if problem.expired_before is not UNSET:
        return Expired(problem.message, expired_before=int(problem.expired_before), **fields)
    return _KINDS.get(problem.code, TimeTierError)(problem.message, **fields)


def _outcome_of(result: Any) -> Outcome:
    if result is None:
        return Outcome()
    if isinstance(result, TimeTierError):
        return Outcome(error=problem_of(result))
    if isinstance(result, int):
        return Outcome(version=result)
    if hasattr(result, "items"):
        return Outcome(page=results.page(result))
    if hasattr(result, "value"):
        return Outcome(item=results.item(result))
    return Outcome(appended=results.appended(result))


def _result(outcome: Outcome) -> Any:
    if outcome.error is not UNSET:
        return error_of(outcome.error)
    if outcome.version is not UNSET:
        return outcome.version
    return outcome.appended or outcome.item or outcome.page or None
