"""Which public calls there are, by introspection, and which of them a client has really made.

A call is named as in the API reference, where the synchronous form stands for its asynchronous twin too.
"""

from __future__ import annotations

import inspect
import threading
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar, cast

import timetier

from ..reference.api import CLASSES, members_of

T = TypeVar("T")


def public_calls() -> set[str]:
    """Return the names of all public calls. Those in which a typed table converts values are listed a second time."""
    calls = {name for name in timetier.__all__ if inspect.isfunction(getattr(timetier, name))}
    for kind in CLASSES:
        calls |= {f"{kind.__name__}.{name}" for name, member in members_of(kind).items() if callable(member)}
    methods = inspect.getmembers(timetier.AsyncTable, inspect.isfunction)
    typed = [name for name, method in methods if "codec" in method.__code__.co_names]
    return calls | {f"TypedTable.{name}" for name in typed if f"Table.{name}" in calls}


class Calls:
    """Counts, in `answered`, the calls that have returned or were rejected. Calls that these make do not count."""

    def __init__(self) -> None:
        self.answered: Counter[str] = Counter()
        self._lock = threading.Lock()

    def counted(self, thing: T) -> T:
        """Return a proxy of a public object that counts its calls, and those of the objects that they return."""
        return cast(T, _Proxy(self, thing)) if isinstance(thing, tuple(CLASSES)) else thing

    def make(self, name: str, function: Callable[..., T], /, *arguments: Any, **options: Any) -> T:
        """Make a call, and count it under `name`."""
        try:
            result = function(*(one.target if isinstance(one, _Proxy) else one for one in arguments), **options)
        except timetier.Rejected:
            self._count(name)
            raise
        self._count(name)
        return self.counted(result)

    def _count(self, name: str) -> None:
        with self._lock:
            self.answered[name] += 1


class _Proxy:
    def __init__(self, calls: Calls, target: Any) -> None:
        self.target = target
        self._calls = calls
        is_typed = isinstance(target, timetier.Table) and target.asynchronous.codec is not None
        self._kind = "TypedTable" if is_typed else type(target).__name__

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.target, name)
        return partial(self._calls.make, f"{self._kind}.{name}", member) if inspect.ismethod(member) else member

    def __iter__(self) -> _Proxy:
        return self

    def __next__(self) -> Any:
        return next(self.target)
