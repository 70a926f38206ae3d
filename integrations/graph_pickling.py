"""Lets a compiled graph of LangGraph work after pickling, as on its way to a Ray task.

A graph holds markers that LangGraph makes by `object()` and compares by identity. Unpickled they would be new objects,
and the first step would fail, with any checkpointer or none. So these few are pickled by their names.
"""

from __future__ import annotations

import copyreg
import sys
from collections.abc import Callable
from functools import partial
from pkgutil import resolve_name
from typing import Any

_MODULES = ("langgraph._internal._typing", "langgraph.pregel._write")


def pickle_markers_by_name() -> None:
    """It concerns only instances of `object` itself, and leaves all but LangGraph's as they were."""
    copyreg.pickle(object, partial(_reduce, copyreg.dispatch_table.get(object, object.__reduce__)))


def _reduce(otherwise: Callable[[object], Any], marker: object) -> Any:
    for module in _MODULES:
        for name, value in list(getattr(sys.modules.get(module), "__dict__", {}).items()):
            if value is marker:
                return resolve_name, (f"{module}:{name}",)
    return otherwise(marker)
