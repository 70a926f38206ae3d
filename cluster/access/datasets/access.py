"""The parts of a table that datasets need. It does not import pyarrow, since most clients never need that."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...infra.transports.base import Transport
from ...model.placement.topology import TablePolicy

RunOnLoop = Callable[[Coroutine[Any, Any, Any]], Any]
"""Runs a coroutine on the event loop of a store, and waits for its result. Called from other threads."""


class TableAccess(NamedTuple):
    """A table, and the connection to its cluster. `list_timelines`: that of the client, bound to `view`."""

    name: str
    policy: TablePolicy
    view: View
    transport: Transport
    list_timelines: Callable[..., Script[Any]]
