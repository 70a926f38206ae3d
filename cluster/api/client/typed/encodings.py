"""The stored form of text, JSON and typed values (*pure*)."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable
from datetime import datetime, timezone
from functools import partial
from typing import Any, NamedTuple

import msgspec

from ....base.support.lazy_numpy import python_number
from ....errors import BadValue, InvalidRequest
from ....model.keys import Identifier
from .pydantic_models import dump_other, is_model, load_model
from .unordered import unordered_form

_ERRORS = (msgspec.MsgspecError, TypeError, ValueError, OverflowError, RecursionError)


class Encoding(NamedTuple):
    """Converts the values of a table. `name`: for messages. `unordered_form`: see `unordered.py`."""

    name: str
    to_bytes: Callable[[Any], bytes]
    from_bytes: Callable[[bytes], Any]
    unordered_form: Callable[[bytes], bytes | None] | None = None

    def encode(self, value: Any, where: str = "") -> bytes:
        """Return the stored form of a value. Raises InvalidRequest, whose message begins with `where`."""
        try:
            return self.to_bytes(value)
        except _ERRORS as error:
            raise InvalidRequest(f"{where}the value can't be stored as {self.name}: {error}") from None

    def check_stored(self, stored: bytes) -> None:
        """Raise InvalidRequest for bytes that no read could decode."""
        try:
            self.from_bytes(stored)
        except _ERRORS as error:
            raise InvalidRequest(
                f"value is not {self.name} ({error}): frames and dicts hold values as they are stored; to have a "
                "value encoded, pass Put(owner, timestamp, value)"
            ) from None

    def decode(self, table: str, owner: Identifier, item: Any) -> Any:
        """Return an `Item`, `FeedItem` or `Change` with its value decoded. Raises BadValue."""
        try:
            return item._replace(value=self.from_bytes(item.value))
        except _ERRORS as error:
            raise bad_value(table, owner, item, f"is not {self.name}: {error}") from None


def bad_value(table: str, owner: Identifier, item: Any, problem: str) -> BadValue:
    """Return the error that names an item."""
    return BadValue(
        f"the value at timestamp={item.timestamp}, id={item.id!r} of owner {owner!r} in table {table!r} {problem}",
        owner=owner,
        timestamp=item.timestamp,
        id=item.id,
        value=item.value,
    )


def encoding_of(values: Any) -> Encoding | None:
    """Return the encoding for the argument `values` of `store.table`, None for bytes. Raises InvalidRequest."""
    if values in ("bytes", bytes):
        return None
    if values in ("text", str):
        return Encoding("text", _utf8, bytes.decode)
    if values == "json":
        return _json("JSON", Any)
    wanted = f"values={values!r}: pass 'bytes', 'text', 'json', or a type that msgspec can encode, or a Pydantic model"
    if values is None or isinstance(values, str):
        raise InvalidRequest(wanted)
    try:
        found = msgspec.inspect.type_info(values)
        encoding = _json(f"JSON of {values.__name__ if isinstance(values, type) else values}", values)
    except (TypeError, NameError) as error:
        raise InvalidRequest(f"{wanted} ({error})") from None
    if isinstance(found, msgspec.inspect.CustomType) and not is_model(found.cls):
        raise InvalidRequest(wanted)
    return encoding


def _utf8(value: Any) -> bytes:
    if not isinstance(value, str):
        raise TypeError(f"it is a {type(value).__name__}: pass str")
    return str.encode(value)


def _json(name: str, kind: Any) -> Encoding:
    decode = msgspec.json.Decoder(kind, dec_hook=load_model).decode
    return Encoding(name, partial(_faithful_json, decode), decode, partial(unordered_form, decode))


def _faithful_json(decode: Callable[[bytes], Any], value: Any) -> bytes:
    """Encode a value and read it back: msgspec checks types only when it decodes, and writes NaN as null."""
    stored = msgspec.json.encode(value, enc_hook=dump_other)
    back = decode(stored)
    if b"null" in stored and not _is_finite(value):
        raise ValueError("JSON has no NaN or infinity")
    kind: Any = type(value)
    if type(back) is type(value) and kind.__eq__ is object.__eq__:  # a class that can't compare its instances
        back, value = msgspec.to_builtins(back, enc_hook=dump_other), msgspec.to_builtins(value, enc_hook=dump_other)
    if back != value and _comparable(back) != _comparable(value):
        raise ValueError(
            "it would be read back as another value. JSON has no NaN or infinity; tuples, sets, bytes, dates, objects "
            "and keys other than str need a type that declares them, as `values`"
        )
    return stored


def _is_finite(value: Any) -> bool:
    """Return whether all floats in a value are finite, also those in fields that its `==` does not compare."""
    plain = msgspec.to_builtins(value, str_keys=True, enc_hook=python_number)  # Pydantic compares all fields
    try:
        json.dumps(plain, allow_nan=False)
    except ValueError:
        return False
    return True


def _comparable(value: Any) -> Any:
    """Return a stand-in for a value in which times have fixed offsets, as they have in JSON.

    In Python a local time in an hour that is repeated or skipped equals no time of another zone, not even the same
    instant (PEP 495).
    """
    if isinstance(value, datetime):
        offset = value.utcoffset()
        return value if offset is None else value.replace(tzinfo=timezone(offset))
    if isinstance(value, dict):
        return {_comparable(key): _comparable(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return list(map(_comparable, value))
    if isinstance(value, tuple):
        return tuple(map(_comparable, value))
    if isinstance(value, set | frozenset):
        return frozenset(map(_comparable, value))
    names = _compared_attributes(type(value))
    return value if names is None else (type(value), *[_comparable(getattr(value, name, None)) for name in names])


def _compared_attributes(kind: Any) -> list[str] | None:
    """Return the attributes by which records of a class are equal, None for other classes."""
    if is_model(kind):
        return [*kind.model_fields, "__pydantic_extra__", "__pydantic_private__"]
    if hasattr(kind, "__struct_fields__"):
        return list(kind.__struct_fields__)
    if hasattr(kind, "__attrs_attrs__"):
        return [field.name for field in kind.__attrs_attrs__ if field.eq]
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind) if field.compare]
    return None
