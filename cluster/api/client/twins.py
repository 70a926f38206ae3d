"""`blocking`: makes a blocking method of its asynchronous twin, so that each call is written once."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Coroutine
from types import FunctionType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeAlias, TypeVar

T = TypeVar("T")
P = ParamSpec("P")
F = TypeVar("F", bound=Callable[..., Any])
Twin = TypeVar("Twin")
Twin_co = TypeVar("Twin_co", covariant=True)


class _Thread(Protocol):
    def run(self, coroutine: Coroutine[Any, Any, T]) -> T: ...


class _Face(Protocol[Twin_co]):
    """An object with blocking methods: its asynchronous twin, and the thread on whose event loop that lives."""

    @property
    def _twin(self) -> Twin_co: ...

    @property
    def _thread(self) -> _Thread: ...


# Editors that use Jedi lose the parameters at a `ParamSpec`. They can't read these aliases, so follow the code.
_Awaited: TypeAlias = "Callable[Concatenate[Twin, P], Coroutine[Any, Any, T]]"
_Blocking: TypeAlias = "Callable[Concatenate[_Face[Twin], P], T]"


def blocking(
    method: _Awaited[Twin, P, T], *, is_short: bool = False, takes_iterable: bool = False
) -> _Blocking[Twin, P, T]:
    """Return a method that waits for this one, and has its signature and docstring. Call it in the body of a class.

    `is_short`: the method begins in its caller's thread (`support/callers.py`), by the object's `_run_short`.
    `takes_iterable`: it does so even in a crowd.
    """
    name = method.__name__

    def call(self, /, *arguments, **named):  # type: ignore[no-untyped-def]
        if TYPE_CHECKING:  # for Jedi; below, the twin's class may override the method
            return self._thread.run(method(self._twin, *arguments, **named))
        if is_short:
            return self._run_short(getattr(self._twin, name)(*arguments, **named), takes_iterable)
        return self._thread.run(getattr(self._twin, name)(*arguments, **named))

    # No `functools.wraps`: by its `__wrapped__`, a mock of the class would take the method for a coroutine function.
    # Without that, `typing.get_type_hints` looks for the names of the annotations in the function's own globals.
    made: Any = FunctionType(call.__code__, globals() | method.__globals__, name, closure=call.__closure__)
    body = sys._getframe(1).f_locals
    made.__module__, made.__qualname__ = body["__module__"], f"{body['__qualname__']}.{name}"
    made.__doc__, made.__annotations__ = method.__doc__, method.__annotations__
    made.__signature__ = inspect.signature(method)
    return call if TYPE_CHECKING else made


def documented_by(source: Callable[..., Any]) -> Callable[[F], F]:
    """Copy the docstring of the twin, for a method that has to do more than wait for it."""

    def decorate(method: F) -> F:
        method.__doc__ = source.__doc__
        return method

    return decorate
