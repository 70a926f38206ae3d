"""The CPU time of this process and of all that it starts. Imports only the standard library, since `.ci/run` uses it.

`os.times` counts only children that have ended and were waited for, and so misses nearly all of Ray. A counter of
Linux's perf events is inherited by every descendant, whatever becomes of its parent.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct
import sys
from collections.abc import Callable

_PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
_SOFTWARE, _TASK_CLOCK, _ATTRIBUTES_BYTES = 1, 1, 64
_INHERIT, _EXCLUDE_KERNEL = 1 << 1, 1 << 5  # the latter needs no privilege, and this clock ignores it
_CLOSE_ON_EXEC = 8


def start_cpu_clock() -> Callable[[], float]:
    """Return a function that tells the CPU seconds since now; by `os.times` where the system has no such counter."""
    counter = _open_counter()
    if counter < 0:
        before = sum(os.times()[:4])
        return lambda: sum(os.times()[:4]) - before
    return lambda: int.from_bytes(os.read(counter, 8), sys.byteorder) / 1e9


def _open_counter() -> int:
    if sys.platform != "linux" or platform.machine() not in _PERF_EVENT_OPEN:
        return -1
    attributes = struct.pack("IIQ24xQ16x", _SOFTWARE, _ATTRIBUTES_BYTES, _TASK_CLOCK, _INHERIT | _EXCLUDE_KERNEL)
    return int(ctypes.CDLL(None).syscall(_PERF_EVENT_OPEN[platform.machine()], attributes, 0, -1, -1, _CLOSE_ON_EXEC))
