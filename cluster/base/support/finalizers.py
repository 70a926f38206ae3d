"""Finalizers that also run at the end of a process of `multiprocessing`, which skips Python's exit handlers."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, TypeVar

from .per_process import PerProcess, this_process

T = TypeVar("T")


def finalize(owner: T, end: Callable[..., object], *arguments: object) -> weakref.finalize[..., T]:
    """Like `weakref.finalize`, but only in this process, and not in its forked children."""
    finalizer: weakref.finalize[..., T] = weakref.finalize(owner, _call_in, this_process(), end, *arguments)
    _finalizers()[owner] = finalizer
    return finalizer


def _call_in(process: int, end: Callable[..., object], *arguments: object) -> None:
    if process == this_process():
        end(*arguments)


def _new_registry() -> weakref.WeakKeyDictionary[Any, Callable[[], object]]:
    if "multiprocessing.util" in sys.modules:
        import multiprocessing.util

        if multiprocessing.parent_process() is not None:
            multiprocessing.util.Finalize(None, _run_at_exit, exitpriority=0)
    return weakref.WeakKeyDictionary()


def _run_at_exit() -> None:
    """Run the finalizers once the other threads have ended, since those may still use their stores."""
    if threading.main_thread().is_alive():
        threading.Thread(target=_run_after_other_threads, name="timetier-exit", daemon=False).start()
    else:  # from Python 3.13 on, the threads have been joined by now, and nothing would wait for a further one
        _run_all()


def _run_after_other_threads() -> None:
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.current_thread():
            thread.join()
    _run_all()


def _run_all() -> None:
    for finalizer in reversed(list(_finalizers().values())):
        finalizer()


_finalizers = PerProcess(_new_registry)
