"""Compatibility code: the pickles of release 0.4 name this function by its path (see `pickling.py`)."""

from __future__ import annotations

from typing import Any

from ..table import AsyncTable


def with_values(plain: AsyncTable, values: Any, bad_values: str = "raise") -> AsyncTable[Any]:
    """Return the typed table of an unpickled table of bytes."""
    typed: AsyncTable[Any] = plain.store.table(plain.name, values=values, bad_values=bad_values)
    return typed
