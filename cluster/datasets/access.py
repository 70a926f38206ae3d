"""The parts of a table that datasets need. It does not import pyarrow, since most clients never need that."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from ..carriers.base import Carrier
from ..scripting.effects import Script
from ..scripting.view import View
from ..topology import TablePolicy


class TableAccess(NamedTuple):
    """A table, and the connection to its cluster. `list_timelines`: that of the client, for this table."""

    name: str
    policy: TablePolicy
    view: View
    carrier: Carrier
    list_timelines: Callable[..., Script[Any]]
