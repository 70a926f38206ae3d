"""An installed `timetier_client` as the light client of these tests, if `TEST_CLIENT` names its folder.

The cluster runs in virtual time, so the client has to be in its process. Its classes are not those of `timetier`, which
the tests use: arguments, results and errors are translated on their way.
"""

from __future__ import annotations

import importlib.util
import inspect
import os
import sys
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import pytest

FOLDER = os.environ.get("TEST_CLIENT")
_OURS, _THEIRS = "timetier", "timetier_client"


@cache
def _load() -> None:
    spec = importlib.util.spec_from_file_location(_THEIRS, f"{FOLDER}/__init__.py")
    assert spec is not None and spec.loader is not None
    sys.modules[_THEIRS] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[_THEIRS])
    # This process has NumPy, but the client's own environment has none.
    lazy_numpy = vars(importlib.import_module(f"{_THEIRS}.cluster.base.support.lazy_numpy"))
    lazy_numpy["has_numpy"] = lambda: False
    lazy_numpy["np"].__getattr__ = _without_numpy


def _without_numpy(name: str) -> None:
    if name.startswith("__"):
        raise AttributeError(name)
    pytest.fail(f"the client needs numpy.{name}")


def twin(named: Any, package: str = _THEIRS) -> Any:
    """Return the class or function of the same name in the other package."""
    _load()
    return getattr(importlib.import_module(".".join([package, *named.__module__.split(".")[1:]])), named.__name__)


class Translating:
    """Stands for a store, table, watch, consumer or work of the installed client, or for one of their methods."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._inner, name)
        return Translating(found) if callable(found) else _translated(found, _OURS)

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        with _our_errors():
            return _translated(self._inner(*_translated(arguments, _THEIRS), **_translated(options, _THEIRS)), _OURS)

    def __enter__(self) -> Any:
        return Translating(self._inner.__enter__)()

    def __exit__(self, *error: Any) -> None:
        with _our_errors():
            self._inner.__exit__(*error)

    def __next__(self) -> Any:
        return Translating(self._inner.__next__)()

    def __anext__(self) -> Any:
        return _awaited(anext(self._inner))


def function_for(handle: Any, function: Any) -> Any:
    """Return a function of `timetier`, or that of the installed client if the handle is one of its own."""
    return Translating(twin(function)) if isinstance(handle, Translating) else function


def _translated(value: Any, package: str) -> Any:
    kind = type(value)
    if kind is Translating and package == _THEIRS:
        return value._inner
    if kind in (list, tuple):
        return kind(_translated(one, package) for one in value)
    if kind.__name__ == "TrackedChanges":  # the work's own list, since it notes where a loop was left
        value[:] = _translated(value[:], package)
        return value
    if kind is dict:
        return {key: _translated(one, package) for key, one in value.items()}
    if inspect.isbuiltin(value):  # a list's `append`, as `rejects`
        return lambda error: value(_translated(error, _OURS))
    if inspect.iscoroutine(value):
        return _awaited(value)
    if inspect.isgenerator(value):
        return _iterated(value, package)
    if kind.__module__.partition(".")[0] not in (_OURS, _THEIRS):
        return value
    stateful = "Store", "Table", "Watch", "Consumer", "Work", "Delivery"
    if kind.__name__.endswith(stateful) and not isinstance(value, tuple):
        return Translating(value)
    other = twin(kind, package)
    if isinstance(value, Exception):  # in place of a value, with bad_values="return"
        return other(value.message, **value.fields)  # type: ignore[attr-defined]
    if isinstance(value, bytes):  # an id; one that was left out is known by its identity
        return other(value) if value else sys.modules[other.__module__].NO_ID
    if isinstance(value, str):  # a key
        key = other(str(value))
        vars(key).update(vars(value))
        return key
    if kind.__name__ == "Periods":
        return other([_translated(one, package) for one in value], *vars(value).values())
    if kind.__name__ == "Erasure":
        return other(value, value.kept)
    if kind.__name__ == "Batch" and not isinstance(value, tuple):
        return other(_translated(value.operations, package))
    fields = getattr(kind, "_fields", None) or kind.__struct_fields__
    return other(*[_translated(getattr(value, name), package) for name in fields])


async def _awaited(result: Awaitable[Any]) -> Any:
    with _our_errors():
        return _translated(await result, _OURS)


def _iterated(values: Iterator[Any], package: str) -> Iterator[Any]:
    with _our_errors():
        for one in values:
            yield _translated(one, package)


@contextmanager
def _our_errors() -> Iterator[None]:
    try:
        yield
    except sys.modules[_THEIRS].TimeTierError as error:
        raise twin(type(error), _OURS)(error.message, **_translated(error.fields, _OURS)) from error
