"""The threads that a client runs in an application's process. None of them is at work while that process forks.

A child inherits every lock as it is, but no thread that would release it. A client's threads take locks that it can't
reset: those of OpenSSL, of name resolution, of a module that is being imported, and in a fork from C even the GIL. So a
fork first waits until each event loop has paused between two callbacks, and each other thread is gone. Gone means for
the system: a thread that Python has joined still runs OpenSSL's destructors, under a global lock. The
application's own threads use OpenSSL for us only through `unless_forking`.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import select
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from .event_loop import monotonic
from .monkey_patches import has_green_threads
from .per_process import IS_EMBEDDED, PerProcess, this_process

T = TypeVar("T")

_MAX_WAIT_S = 5.0  # a thread may be in a callback of the application, which waits for this very fork
_LONGEST_PAUSE_S = 4 * _MAX_WAIT_S  # a signal's exception may have cut short the hook that ends a pause
_POLL_S = 0.000_2
_SETTLE_S = 0.02  # for the last steps of a thread, where they can't be observed
_TASKS = Path("/proc/self/task")


class _Pause:
    """Lasts from before a fork until after it."""

    def __init__(self) -> None:
        self.ends_s = monotonic() + _LONGEST_PAUSE_S
        self._lasting = threading.Lock()
        self._lasting.acquire()

    def wait(self) -> None:
        if self._lasting.acquire(timeout=max(0.0, self.ends_s - monotonic())):
            self._lasting.release()

    def end(self) -> None:
        self._lasting.release()


class _PauseOnPipe(_Pause):
    """A pause for a fork from C, after which nobody clears Python's lists of the threads that wait for a lock.

    From Python 3.13 on, their entries lie on the stacks of these threads, which the child gives to new ones.
    """

    def __init__(self) -> None:
        super().__init__()
        self._reader, self._writer = ends = os.pipe()
        for end in ends:
            weakref.finalize(self, os.close, end).atexit = False

    def wait(self) -> None:
        readable = select.poll()
        readable.register(self._reader, select.POLLIN)
        readable.poll(1000 * max(0.0, self.ends_s - monotonic()))

    def end(self) -> None:
        os.write(self._writer, b"\0")


def _new_pause() -> _Pause:
    if IS_EMBEDDED and not has_green_threads():
        with suppress(OSError):  # too many files are open
            return _PauseOnPipe()
    return _Pause()


_pauses = PerProcess(dict[int, _Pause])  # by the thread that forks
_threads: PerProcess[set[ClientThread]] = PerProcess(set)
_guests = PerProcess(dict[object, int])  # the threads that are in `unless_forking`


class ClientThread(threading.Thread):
    """A daemon thread that forks wait for. `loop`: the event loop that `work` runs, if any."""

    def __init__(self, name: str, work: Callable[[], object], loop: asyncio.AbstractEventLoop | None = None) -> None:
        super().__init__(name=name, target=work, daemon=True)
        self.loop = loop
        self._is_paused = False
        self._ended_s: float | None = None

    def run(self) -> None:
        if not has_green_threads() and hasattr(signal, "pthread_sigmask"):
            signal.pthread_sigmask(signal.SIG_BLOCK, _blocked_signals())
        threads = _threads()
        threads.difference_update([thread for thread in list(threads) if thread._is_gone()])
        threads.add(self)
        try:
            self._pause()
            super().run()
        finally:
            self.loop = None
            self._ended_s = monotonic()

    def ask_to_pause(self) -> None:
        if (loop := self.loop) is not None:
            with suppress(RuntimeError):  # it is closed, and the thread ends
                loop.call_soon_threadsafe(self._pause)

    def is_at_rest(self) -> bool:
        return self._is_paused or self._is_gone()

    def _is_gone(self) -> bool:
        if self._ended_s is None:
            return False
        if self.native_id == threading.get_native_id():  # a greenlet
            return True
        if sys.platform == "linux":
            return not (_TASKS / str(self.native_id)).exists()
        return monotonic() > self._ended_s + _SETTLE_S

    def _pause(self) -> None:
        # A fork adds its pause and then reads the flag; this clears the flag and then reads the pauses.
        process = this_process()
        while lasting := [pause for pause in list(_pauses().values()) if pause.ends_s > monotonic()]:
            self._is_paused = True
            lasting[0].wait()
            if this_process() != process:  # under gevent a child inherits this "thread", with its parent's sockets
                threading.Event().wait()
            self._is_paused = False


class ClientExecutor(ThreadPoolExecutor):
    """Runs each job in a `ClientThread`. Python joins a pool's threads at exit, even in a child that lacks them."""

    def submit(self, job: Callable[..., T], /, *arguments: Any, **named: Any) -> Future[T]:
        future: Future[T] = Future()

        def work() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(job(*arguments, **named))
                except BaseException as error:
                    future.set_exception(error)

        try:
            ClientThread("timetier-waiting", work).start()
        except RuntimeError:  # from Python 3.12 on, exit handlers can't start threads
            work()
        return future


def unless_forking(work: Callable[..., T], *arguments: Any) -> T | None:
    """Do some short work in a thread of the application, and have forks wait for it. None: one has begun already."""
    guests, this = _guests(), object()
    try:
        guests[this] = threading.get_ident()  # a fork adds its pause and then reads this
        if (pauses := _pauses()) and [pause for pause in list(pauses.values()) if pause.ends_s > monotonic()]:
            return None
        return work(*arguments)
    finally:
        guests.pop(this, None)


def _blocked_signals() -> set[signal.Signals]:
    if IS_EMBEDDED:
        # A handler in C runs in whichever thread gets the signal. uWSGI's ends Python, which here would never end.
        return {*signal.valid_signals()} - {signal.SIGSEGV, signal.SIGBUS}
    return {signal.SIGPIPE}  # with its default action, a write to a node that has ended would kill the application


def _before_fork() -> None:
    _pauses().setdefault(threading.get_ident(), _new_pause()).ends_s = monotonic() + _LONGEST_PAUSE_S
    others = [thread for thread in list(_threads()) if thread is not threading.current_thread()]
    loops = [thread for thread in others if thread.loop is not None]
    _await_rest([thread for thread in others if thread not in loops])  # first, since they may need a loop
    for thread in loops:
        thread.ask_to_pause()
    _await_rest(loops)
    _await(lambda: set(_guests().values()) <= {threading.get_ident()})


def _await_rest(threads: list[ClientThread]) -> None:
    _await(lambda: all(thread.is_at_rest() for thread in threads))


def _await(condition: Callable[[], bool]) -> None:
    deadline = monotonic() + _MAX_WAIT_S
    while not condition() and monotonic() < deadline:
        time.sleep(_POLL_S)


def _after_fork() -> None:
    if (pause := _pauses().pop(threading.get_ident(), None)) is not None:
        pause.end()


def _before_fork_from_c() -> None:
    _before_fork()
    time.sleep(_SETTLE_S)  # nobody resets the GIL in this child, so no thread may still wait for it


def _register_with_glibc() -> None:
    """Have the threads pause for a server that embeds Python, and forks without telling it.

    Only there: these handlers run Python while other libraries' handlers hold their locks, which `os.fork` avoids.
    """
    import ctypes

    libc = ctypes.CDLL(None)
    if hasattr(libc, "__register_atfork"):
        handlers = [ctypes.CFUNCTYPE(None)(hook) for hook in (_before_fork_from_c, _after_fork)]
        libc["__register_atfork"](*handlers, None, handlers[0])  # the last argument only identifies them
        atexit.register(lambda: libc["__cxa_finalize"](handlers[0]))  # removes them, before Python ends


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork)
    if IS_EMBEDDED:
        _register_with_glibc()
