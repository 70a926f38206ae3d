"""What a scenario works with: a store, names that nobody else uses, and ways to wait."""

from __future__ import annotations

import itertools
import reprlib
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any, ParamSpec, TypeVar

from timetier import Store, Unavailable

from ..calls import Calls
from ..notices import Notices

P = ParamSpec("P")
T = TypeVar("T")

_POLL_S = 0.2
_SHORT = reprlib.Repr()  # values may have megabytes
_SHORT.maxlist = _SHORT.maxdict = _SHORT.maxset = 40
_SHORT.maxother = _SHORT.maxstring = 100


class Stopped(Exception):
    """The run has ended while a scenario waited."""


@dataclass
class Context:
    """`address`: the arguments of `timetier.connect`. `prefix`: of the names that it makes. `ended`: the run is over.

    `ballast`: the number of timelines with which the caches are filled.
    """

    store: Store
    calls: Calls
    address: dict[str, Any]
    notices: Notices
    prefix: str
    random: Random
    ballast: int
    ended: threading.Event = field(default_factory=threading.Event)
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    @property
    def over_http(self) -> bool:
        """Whether the store is that of a gateway."""
        return "token" in self.address

    def name(self) -> str:
        """Return a new name for a table, an owner or a value. None of them begins with another."""
        return f"{self.prefix}-{next(self._numbers):06}"

    def pause(self, seconds: float = _POLL_S) -> None:
        """Let time pass. Raises Stopped."""
        if self.ended.wait(seconds):
            raise Stopped

    def retry(self, call: Callable[P, T], /, *arguments: P.args, **options: P.kwargs) -> T:
        """Repeat a call while it is `Unavailable`. That promises that it had no effect, which later checks test."""
        while True:
            try:
                return call(*arguments, **options)
            except Unavailable:
                self.pause()

    def has_sunk_since(self, instant: float) -> bool:
        """Return whether a run of the sink that began after an instant has succeeded."""
        return self.notices.read("sink_began") > instant

    def wait_for_sink(self) -> None:
        """Wait until a run of the sink that has not begun yet has succeeded."""
        now = time.monotonic()
        while not self.has_sunk_since(now):
            self.pause()


def expect(found: object, wanted: object, what: str) -> None:
    """Raise AssertionError unless a result is the wanted one."""
    assert found == wanted, f"{what}: {_SHORT.repr(found)} instead of {_SHORT.repr(wanted)}"


def expect_error(error: type[Exception], call: Callable[[], object], what: str) -> None:
    """Raise AssertionError if a call returns. Errors other than the wanted one pass."""
    try:
        found = call()
    except error:
        return
    raise AssertionError(f"{what}: {_SHORT.repr(found)} instead of {error.__name__}")
