"""Hooks by which msgspec leaves Pydantic's models to Pydantic, wherever they are in a value (*pure*).

Models are recognised by what they offer: a program that has none need not import Pydantic.
"""

from __future__ import annotations

from typing import Any

import msgspec

from ....base.support.lazy_numpy import python_number


def is_model(kind: Any) -> bool:
    """Return whether a class is a model of Pydantic 2."""
    return hasattr(kind, "model_validate_json")


def dump_model(value: Any) -> Any:
    """Return a model as the dicts and lists of its JSON. Raises TypeError and ValueError."""
    if not is_model(type(value)):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    # By the names of fields, since a field may be read by another alias than it is written by.
    dumped = value.model_dump_json(by_alias=False, round_trip=True, warnings=False, fallback=dump_other)
    return msgspec.json.decode(dumped)


def dump_other(value: Any) -> Any:
    """Return a scalar of NumPy as the number that it is, and else what `dump_model` returns."""
    number = python_number(value)
    return dump_model(value) if number is None else number


def load_model(kind: Any, decoded: Any) -> Any:
    """Return the model for decoded JSON. Raises ValueError."""
    if not is_model(kind):
        return decoded  # msgspec checks its type
    from pydantic import ValidationError

    try:
        # From JSON, since a strict model takes text for a date or a UUID only there.
        return kind.model_validate_json(msgspec.json.encode(decoded), by_name=True)
    except ValidationError as error:  # its own message quotes the value, which must not get into logs
        first = error.errors()[0]
        raise ValueError(f"{'.'.join(map(str, (kind.__name__, *first['loc'])))}: {first['msg']}") from None
