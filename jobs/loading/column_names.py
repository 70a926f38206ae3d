"""Find the column that a user means by a name in another case, or with other blanks and underscores. *Pure*."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any

_IGNORED = re.compile(r"[\s_]+")
_MAX_DEPTH = 8


@lru_cache(maxsize=1_000)
def loose(name: str) -> str:
    """Return what names have in common that differ only in case, blanks and underscores."""
    return _IGNORED.sub("", name).casefold()


_WRAPPERS = ("$oid", "$date", "$numberLong", "$numberInt", "$uuid")


def meant(name: str, names: Iterable[str]) -> str:
    """Return the only one of `names` that is like `name`, or else `name` itself."""
    key = loose(name)
    alike = {each for each in names if loose(each) == key}
    return alike.pop() if len(alike) == 1 else name


def pick(record: dict[str, Any], name: str, default: object = None) -> Any:
    """Return a field of a JSON object by its name, or that of an inner object by names with dots between."""
    if name in record or "." not in name:
        return record.get(name, default)
    value: Any = record
    for inner in name.split("."):
        if not isinstance(value, dict) or inner not in value:
            return default
        value = value[inner]
    return value


def dotted_names(record: dict[str, Any], depth: int = _MAX_DEPTH) -> Iterator[str]:
    """Yield the names in a JSON object, and those in its inner objects with dots between."""
    for name, cell in record.items():
        yield name
        if depth and isinstance(cell, dict):
            yield from (f"{name}.{inner}" for inner in dotted_names(cell, depth - 1))


def remark_on_wrapper(cell: object) -> str:
    """Say how to name the value within an object such as MongoDB exports, as the end of a message; else "".

    >>> remark_on_wrapper({"$oid": "65a4"})
    ": add .$oid to the column's name, in single quotes for the shell"
    """
    path = ""
    while isinstance(cell, dict) and len(cell) == 1 and (name := next(iter(cell))) in _WRAPPERS:
        path, cell = f"{path}.{name}", cell[name]
    return f": add {path} to the column's name, in single quotes for the shell" if path else ""
