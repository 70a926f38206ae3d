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


def meant(name: str, names: Iterable[str]) -> str:
    """Return the only one of `names` that is like `name`, or else `name` itself."""
    key = loose(name)
    alike = {each for each in names if loose(each) == key}
    return alike.pop() if len(alike) == 1 else name


def dotted_names(record: dict[str, Any], depth: int = _MAX_DEPTH) -> Iterator[str]:
    """Yield the names in a JSON object, and those in its inner objects with dots between."""
    for name, cell in record.items():
        yield name
        if depth and isinstance(cell, dict):
            yield from (f"{name}.{inner}" for inner in dotted_names(cell, depth - 1))
