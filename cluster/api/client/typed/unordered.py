"""A form of typed values in which the order of their sets and dicts does not show (*pure*).

It is only hashed (`call_digests.py`), so it must stay the same in later releases. The stored JSON keeps its order.
"""

from __future__ import annotations

import dataclasses
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Set
from typing import Any

import msgspec

from .pydantic_models import is_model

_encode = msgspec.json.Encoder().encode


def unordered_form(decode: Callable[[bytes], Any], stored: bytes) -> bytes | None:
    """Return the same bytes for stored values that differ only in order. None if nothing in it has another order."""
    has_choice = False

    def unordered(members: list[bytes]) -> bytes:
        nonlocal has_choice
        has_choice |= len(members) > 1
        return b"{%b}" % b",".join(sorted(members))

    def form(value: Any) -> bytes:
        if value is None or type(value) in (str, int, float, bool):
            return _encode(value)
        if isinstance(value, Mapping):
            pairs = [b"%b:%b" % (form(key), form(inner)) for key, inner in value.items()]
            return b"(%b)" % b",".join(pairs) if isinstance(value, OrderedDict) else unordered(pairs)
        if isinstance(value, Set):
            return unordered(list(map(form, value)))
        if isinstance(value, list | tuple | deque):
            return b"[%b]" % b",".join(map(form, value))
        if (names := _stored_attributes(type(value))) is not None:
            return form([type(value).__name__, *[(name, getattr(value, name, None)) for name in names]])
        try:
            return _encode(value)
        except TypeError:  # what only Pydantic encodes, such as a path
            return _encode(repr(value))

    try:
        found = form(decode(stored))
    except (msgspec.MsgspecError, ValueError, RecursionError):  # no such value, or one that is nested too deeply
        return None
    return found if has_choice else None


def _stored_attributes(kind: Any) -> list[str] | None:
    """Return the attributes that the JSON of a record has, None for other classes."""
    if is_model(kind):
        return [*[name for name, field in kind.model_fields.items() if not field.exclude], "__pydantic_extra__"]
    if hasattr(kind, "__struct_fields__"):
        return list(kind.__struct_fields__)
    if hasattr(kind, "__attrs_attrs__"):
        return [field.name for field in kind.__attrs_attrs__]
    return [field.name for field in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else None
