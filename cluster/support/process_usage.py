"""What this process uses: the processor time of a thread, such as a node's event loop, and memory."""

from __future__ import annotations

import os
import resource
import threading
import time
import weakref
from pathlib import Path

from ..status.nodes import LoopTimes
from .system_calls import peak_resident_bytes


class _Statistics:
    """The scheduler's figures for the calling thread. The file stays open, since each flush of a log reads it."""

    def __init__(self) -> None:
        self.descriptor = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        weakref.finalize(self, os.close, self.descriptor)


_thread = threading.local()


def cpu_wait_s() -> float:
    """Return how long the calling thread has waited for a processor so far; 0 if the system does not report it."""
    try:
        if not hasattr(_thread, "statistics"):
            _thread.statistics = _Statistics()
        return int(os.pread(_thread.statistics.descriptor, 100, 0).split()[1]) / 1e9
    except (OSError, ValueError, IndexError):  # not Linux, or a kernel without these figures
        return 0.0


def loop_times() -> LoopTimes:
    """Return how long the calling thread has computed (`computed_s`) and waited for a processor (`waited_s`)."""
    return {"computed_s": round(time.thread_time(), 3), "waited_s": round(cpu_wait_s(), 3)}


def resident_mb() -> int:
    """Return the memory that this process uses, in MiB."""
    try:
        pages = int(Path("/proc/self/statm").read_text().split()[1])
    except OSError:  # a system without /proc reports only the peak so far
        return peak_resident_bytes() >> 20
    return pages * resource.getpagesize() >> 20
