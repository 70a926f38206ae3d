"""The stored form of text, JSON and typed values (*pure*)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import msgspec

from ...errors import BadValue, InvalidRequest

_ERRORS = (msgspec.MsgspecError, TypeError, ValueError, OverflowError, RecursionError)


class Encoding(NamedTuple):
    """Converts the values of a table. `name`: for messages."""

    name: str
    to_bytes: Callable[[Any], bytes]
    from_bytes: Callable[[bytes], Any]

    def encode(self, value: Any, where: str = "") -> bytes:
        """Return the stored form of a value. Raises InvalidRequest, whose message begins with `where`."""
        try:
            return self.to_bytes(value)
        except _ERRORS as error:
            raise InvalidRequest(f"{where}the value can't be stored as {self.name}: {error}") from None

    def decode(self, table: str, owner: str | bytes, item: Any) -> Any:
        """Return an `Item`, `FeedItem` or `Change` with its value decoded. Raises BadValue."""
        try:
            return item._replace(value=self.from_bytes(item.value))
        except _ERRORS as error:
            raise bad_value(table, owner, item, f"is not {self.name}: {error}") from None


def bad_value(table: str, owner: str | bytes, item: Any, problem: str) -> BadValue:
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
    wanted = f"values={values!r}: pass 'bytes', 'text', 'json', or a type that msgspec can encode"
    if values is None or isinstance(values, str):
        raise InvalidRequest(wanted)
    try:
        found = msgspec.inspect.type_info(values)
        encoding = _json(f"JSON of {values.__name__ if isinstance(values, type) else values}", values)
    except (TypeError, NameError) as error:
        raise InvalidRequest(f"{wanted} ({error})") from None
    if isinstance(found, msgspec.inspect.CustomType):
        raise InvalidRequest(wanted)
    return encoding


def _utf8(value: Any) -> bytes:
    if not isinstance(value, str):
        raise TypeError(f"it is a {type(value).__name__}: pass str")
    return str.encode(value)


def _json(name: str, kind: Any) -> Encoding:
    decode = msgspec.json.Decoder(kind).decode
    return Encoding(name, partial(_faithful_json, decode), decode)


def _faithful_json(decode: Callable[[bytes], Any], value: Any) -> bytes:
    """Encode a value and read it back: msgspec checks types only when it decodes, and writes NaN as null."""
    stored = msgspec.json.encode(value)
    back = decode(stored)
    kind: Any = type(value)
    if type(back) is type(value) and kind.__eq__ is object.__eq__:  # a class that can't compare its instances
        back, value = msgspec.to_builtins(back), msgspec.to_builtins(value)
    if back != value:
        raise ValueError(
            "it would be read back as another value. JSON has no NaN or infinity; tuples, sets, bytes, dates, objects "
            "and keys other than str need a type that declares them, as `values`"
        )
    return stored
