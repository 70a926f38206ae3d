"""Every second read and watch goes through a table of text that returns bad values. The model's heads are no text."""

from __future__ import annotations

from typing import Any

import pytest
from timetier import BadValue, Table

from .session import Session


class BadValues(Session):
    _readers = 0

    def _reader(self, table: str) -> Table[Any]:
        """Return a table to read from. Pass its items to `stored`."""
        self._readers += 1
        if self._readers % 2:
            return self.store.table(table)
        return self.store.table(table, values="text", bad_values="return")


def stored(item: Any) -> bytes:
    """Return the stored bytes of an item or a change, after a check that a bad one is bad and is named."""
    if isinstance(item.value, BadValue):
        assert (item.value.timestamp, item.value.id) == (item.timestamp, item.id), "a BadValue names another item"
        with pytest.raises(UnicodeDecodeError):
            item.value.value.decode()
        return item.value.value
    return item.value.encode() if isinstance(item.value, str) else bytes(item.value)
