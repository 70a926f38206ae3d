"""Coroutines that begin in the thread of a blocking caller, and move to their event loop when they need it.

A task can continue a coroutine that is suspended. So moving takes no more than to suspend, by `to_loop`. Until then it
must use nothing that belongs to the loop, and a signal handler may raise or call between any two of its steps.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any, ClassVar, TypeVar, cast
from weakref import WeakKeyDictionary

from .event_loop import monotonic

T = TypeVar("T")

Wait = Callable[[], bool]
"""What a coroutine may yield to its caller's thread, which calls it. It returns whether the coroutine stays there."""

_CROWDED_S = 0.05  # after calls have overlapped: such calls cost less if all of them share messages


class Callers:
    """The blocking calls that are in progress for one event loop. `threads`: of those that have not moved to it.

    Each change is a single step of the interpreter. A lock would be left locked by an interrupt, or be needed again by
    a signal handler.
    """

    _by_loop: ClassVar[WeakKeyDictionary[asyncio.AbstractEventLoop, Callers]] = WeakKeyDictionary()

    def __init__(self) -> None:
        self.threads: dict[object, int] = {}
        self._calls: set[object] = set()
        self._crowded_until = 0.0

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> Callers:
        return cls._by_loop.setdefault(loop, cls())

    def run(
        self, coroutine: Coroutine[Any, Any, T], finish: Callable[[Coroutine[Any, Any, T]], T], takes_iterable: bool
    ) -> T:
        """Begin a lone call in this thread, and return its result. `finish`: runs the rest of it on the loop.

        In a crowd that only makes threads compete with the loop. But a call that `takes_iterable` always begins here:
        whether the program's generator may use the store, or a cursor of this thread, must not depend on other threads.
        """
        calls, threads = self._calls, self.threads
        try:
            try:
                calls.add(coroutine)
                if is_crowded := len(calls) > 1:
                    self._crowded_until = monotonic() + _CROWDED_S
                if takes_iterable or (not is_crowded and self.is_lone()):
                    threads[coroutine] = threading.get_ident()
                    while (wait := coroutine.send(None)) is not None and wait():
                        pass
                    del threads[coroutine]
            except StopIteration as stop:
                return cast("T", stop.value)
            except BaseException:
                coroutine.close()
                raise
            return finish(coroutine)
        finally:
            try:
                calls.discard(coroutine)
            finally:
                if threads:
                    threads.pop(coroutine, None)

    def is_caller(self) -> bool:
        """Return whether this code runs in a caller's thread, and not on the loop."""
        return threading.get_ident() in self.threads.values()

    def is_lone(self) -> bool:
        """Return whether there is only one call, and none have overlapped lately."""
        return len(self._calls) == 1 and monotonic() >= self._crowded_until

    async def to_loop(self) -> None:
        """Move to the loop, unless the coroutine is there."""
        if self.threads and self.is_caller():
            await asyncio.sleep(0)
