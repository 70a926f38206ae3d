"""NumPy, imported when it is first used: it would double the time that a client of the gateway takes to start.

The modules that `client/table.py` needs take `np` from here. `npt` serves annotations only.
"""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

__all__ = ["has_numpy", "is_numpy", "np", "npt", "python_number"]

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt
else:

    def _stand_in(name):
        module = ModuleType(name)

        def find(attribute):
            if attribute.startswith("__"):  # tools that inspect modules ask for these
                raise AttributeError(attribute)
            found = vars(module)[attribute] = getattr(importlib.import_module(name), attribute)
            return found

        module.__getattr__ = find
        return module

    np, npt = _stand_in("numpy"), _stand_in("numpy.typing")


def has_numpy() -> bool:
    """Return whether somebody has imported NumPy. With `timetier-client` it may not even be installed."""
    return "numpy" in sys.modules


def is_numpy(value: object, kind: str) -> bool:
    """Return whether a value is of NumPy's type `kind`. It can't be unless somebody has imported NumPy."""
    return isinstance(value, getattr(sys.modules.get("numpy"), kind, ()))


def python_number(value: Any) -> bool | int | float | None:
    """Return a scalar of NumPy as Python's number; None for anything else, also for a duration or a complex number."""
    if is_numpy(value, "floating"):
        return float(value)
    if is_numpy(value, "integer") and not is_numpy(value, "timedelta64"):
        return int(value)
    return bool(value) if is_numpy(value, "bool_") else None
