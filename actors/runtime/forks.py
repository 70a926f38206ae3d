"""A process that was forked from one that uses Ray can neither use that connection, nor end it, nor make another.

`import timetier` imports this module, so that forks are detected whichever code has connected to Ray. It does not
import Ray.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
from typing import Any

from ...cluster.base.support.per_process import this_process

_joined_in: int | None = None  # the process that has joined Ray. Some of Ray's threads remain even after it has left


def inherits_ray() -> bool:
    """Return whether this process was forked from one that had joined Ray."""
    return _joined_in not in (None, this_process())


def note_ray() -> None:
    """Record whether this process has joined Ray. Call it after joining, for forks that run no hooks."""
    global _joined_in
    ray: Any = sys.modules.get("ray")
    is_initialized = getattr(ray, "is_initialized", None)  # missing while Ray is being imported
    if _joined_in is None and is_initialized is not None and is_initialized():
        _joined_in = this_process()
        atexit.register(_skip_exit_handlers_of_ray, ray)  # later than Ray's, so it runs before them


def _skip_exit_handlers_of_ray(ray: Any) -> None:
    """In a child they would wait for threads that it lacks, or disconnect its parent."""
    if inherits_ray():
        import ctypes

        atexit.unregister(ray.shutdown)
        gc.unfreeze()
        of_ray = [found for found in gc.get_objects() if str(type(found).__module__).startswith("ray.")]
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(of_ray))  # their destructors would join threads too
        libc = ctypes.CDLL(None)
        if hasattr(libc, "on_exit"):  # those in C++ can't be removed, so the process ends as soon as Python has
            libc.fflush(None)
            libc.on_exit(libc._exit, None)


os.register_at_fork(before=note_ray)
