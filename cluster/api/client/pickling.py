"""Pickles of stores and tables that other releases can read: they hold plain values and fixed names, and no class.

Ray tasks run from the environment in which Ray was started, so during and after an upgrade they have another release
than the program. A pickle asks the reader's `timetier._by_fixed_name` for each function that it calls, wherever that
has moved. The names only look like paths: they are fixed for all releases.

Never change a name, or the arguments that go with it. `actors/client/pickled_tables.py` says what each stands for.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from typing import Any

from ...errors import InvalidRequest

STORE = "timetier.cluster.client.sync_store:_unpickled_store"  # location
TABLE = "timetier.cluster.client.sync_store:_unpickled_table"  # store, name, values[, bad_values]
ASYNC_TABLE = "timetier.actors.client.pickled_tables:UnpickledTable"  # location, name, policy, cluster id
TYPED = "timetier.cluster.client.values.typed_table:with_values"  # async table, values[, bad_values]
POLICY = "timetier.cluster.placement.topology:TablePolicy"  # its fields; 0.9 leaves out the ninth
LOCATION = "timetier.actors.client.connection:ClusterLocation"  # Ray's location, namespace, cluster id
RAY_LOCATION = "timetier.actors.runtime.ray_session:RayLocation"  # address, settings


def reduced(name: str, *arguments: Any) -> tuple[Any, ...]:
    """Return what `__reduce__` returns for a call of the function with this fixed name."""
    find = _Result(getattr, _Result(pkgutil.resolve_name, "timetier"), "_by_fixed_name")
    return _Result(find, name), arguments


def result_of(name: str, *arguments: Any) -> Any:
    """Return an argument for `reduced` that arrives as the result of such a call."""
    function, _ = reduced(name)
    return _Result(function, *arguments)


def location_of(store: object) -> Any:
    """Return a function that opens a store of the same cluster in another process. Raises InvalidRequest."""
    place = getattr(store, "place", None)
    if place is None:
        raise InvalidRequest("only stores opened by timetier.connect(), and their tables, can be pickled")
    return place


class _Result:
    """Is unpickled as the result of a call."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._function = function
        self._arguments = arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._function, self._arguments

    def __call__(self, *arguments: Any) -> Any:
        """Call the result, as `copy` does with what `__reduce__` returns."""
        return _evaluated(self)(*map(_evaluated, arguments))


def _evaluated(value: Any) -> Any:
    return value._function(*map(_evaluated, value._arguments)) if isinstance(value, _Result) else value
