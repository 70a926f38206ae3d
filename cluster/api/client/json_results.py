"""Results of calls as dicts and lists for JSON, with the gateway's names for their fields (*pure*).

Results are named tuples, which JSON encoders write as arrays. They also hold bytes, and timestamps that JavaScript
would round.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from ...access.explain.explanation import Explanation
from ...access.requests.changes import Change
from ...base.support.formatting import text_fields
from ...errors import BadValue, InvalidRequest, TimeTierError
from ...model.keys import Identifier, owner_bytes
from ...model.placement.topology import TablePolicy
from .aggregates.results import FieldSummary
from .typed.pydantic_models import dump_model

_TIMESTAMPS = {"timestamp", "end_timestamp", "newest", "expired_before", "start"}
_IN_TABLE_UNITS = _TIMESTAMPS | {"cold_after", "window", "retention", "idle_after", "max_ahead", "max_behind"}


def to_json(result: Any) -> Any:
    """See `timetier.to_json`."""
    if result is None or isinstance(result, str | int | float):
        return result
    if isinstance(result, Change):
        return _object(_change_fields(result))
    if isinstance(result, FieldSummary):
        return result.for_json()
    if isinstance(result, TablePolicy):
        return _object(msgspec.structs.asdict(result))
    if isinstance(result, list | tuple):
        return _object(result._asdict()) if hasattr(result, "_asdict") else list(map(to_json, result))
    if isinstance(result, Mapping):
        return {_key(key): to_json(one) for key, one in result.items()}
    if isinstance(result, TimeTierError):  # among the `results` of a call that has failed in part
        return {"error": type(result).__name__, "message": result.message}
    if isinstance(result, Explanation):
        return result.to_json()
    raise InvalidRequest(
        f"to_json() can't convert a {type(result).__name__}: pass the result of a call, such as an item or a page, or "
        "a list or dict of results"
    )


def _key(key: object) -> str:
    if isinstance(key, bytes) or not isinstance(key, Identifier):
        raise InvalidRequest(f"to_json() can't convert a dict whose key is a {type(key).__name__}: use str")
    return str(key)


def _change_fields(change: Change[Any]) -> dict[str, Any]:
    fields = change._asdict()
    if change.kind != "put":
        del fields["value"]
    if end := fields.pop("end"):
        fields["end_timestamp"], fields["end_id"] = end
    return fields


def _object(fields: Mapping[str, Any]) -> dict[str, Any]:
    plain: dict[str, Any] = {}
    for name, one in fields.items():
        if name == "owner" and not isinstance(one, str | bytes):  # as it was passed to the call
            one = owner_bytes(one)
        if isinstance(one, bytes | bytearray | memoryview):
            plain |= text_fields(name, bytes(one))
        elif name == "missing":
            plain[name] = [_object({"owner": owner}) for owner in one]
        elif name == "value":
            plain |= {"value_error": one.message} if isinstance(one, BadValue) else {name: _as_stored(one)}
        else:
            plain[name] = str(one) if name in _IN_TABLE_UNITS and one is not None else to_json(one)
    return plain


def _as_stored(value: Any) -> Any:
    try:
        return msgspec.json.decode(msgspec.json.encode(value, enc_hook=dump_model))
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError) as error:
        raise InvalidRequest(f"to_json() can't convert the value of an item: {error}") from None
