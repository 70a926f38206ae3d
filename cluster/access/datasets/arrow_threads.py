"""Gets Arrow's threads out of Python before the program ends.

A reader that stops early, such as DuckDB with a `limit`, leaves Arrow reading ahead in threads that Python does not
join. One that wants the GIL while the interpreter is finalized is ended by force, amid C++: the process then aborts, or
waits for that thread for ever. So all that Arrow calls runs within `called_by_arrow`, and an exit fails these calls,
which ends their scans.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from ...base.support.event_loop import monotonic
from ...base.support.finalizers import finalize
from ...base.support.per_process import PerProcess

T = TypeVar("T")

_QUIET_S = 0.1  # after its last call Arrow still needs the GIL, to free what it got
_BUSY_S = 3.0  # for threads that still compute then, or wait for a core; they may be another library's
_LONGEST_WAIT_S = 30.0
_POLL_S = 0.005
_TASKS = Path("/proc/self/task")


class ProgramEnds(Exception):
    """Fails a scan that nobody reads any more. No retry catches it, as it might a `TimeTierError`."""


class _Calls:
    """The calls that Arrow makes in this process."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.threads: list[int] = []  # once for each call that they are in
        self.last_s = 0.0
        self.are_refused = False
        finalize(self, self._end_scans)

    def _end_scans(self) -> None:
        with self.lock:
            self.are_refused, self.last_s = True, monotonic()
            for thread in set(self.threads):  # it may wait for a node that is down, or for a loop that has stopped
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(ProgramEnds))
        deadline = monotonic() + _LONGEST_WAIT_S
        busy_s = 0.0
        while (now := monotonic()) < deadline and (self.threads or now < max(self.last_s, busy_s) + _QUIET_S):
            if now < self.last_s + _BUSY_S and _native_threads_run():
                busy_s = now
            time.sleep(_POLL_S)
        self.are_refused = False  # later exit handlers may read a dataset


def _native_threads_run() -> bool:
    """Return whether a thread that Python has not started is at work. Only Linux tells."""
    started = [thread for thread in threading.enumerate() if not isinstance(thread, threading._DummyThread)]
    for task in set(_TASKS.glob("*")) - {_TASKS / str(thread.native_id) for thread in started}:
        with suppress(OSError):  # it has ended
            if (task / "stat").read_bytes().rpartition(b") ")[2].startswith(b"R"):
                return True
    return False


_calls = PerProcess(_Calls)


def end_scans_at_exit() -> None:
    """Call it before Arrow gets anything to call: its first call may come when the exit has begun."""
    _calls()


@contextmanager
def called_by_arrow() -> Iterator[None]:
    """Mark work that Arrow may ask for in one of its threads. Raises ProgramEnds."""
    calls, thread = _calls(), threading.get_ident()
    with calls.lock:
        calls.last_s = monotonic()
        if calls.are_refused:
            raise ProgramEnds
        calls.threads.append(thread)
    try:
        yield
    finally:
        with calls.lock:
            calls.last_s = monotonic()
            calls.threads.remove(thread)


def pulled_by_arrow(items: Iterator[T]) -> Iterator[T]:
    """Yield the same items, each made within `called_by_arrow`."""
    while True:
        with called_by_arrow():
            item = next(items, None)
        if item is None:
            return
        yield item
