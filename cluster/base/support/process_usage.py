"""What this process uses: the processor time of a thread, such as a node's event loop, and memory."""

from __future__ import annotations

import os
import threading
import time
import weakref

from ..status.nodes import LoopTimes

_SAMPLE_S = 0.25
_BUSY_COMPUTING, _BUSY_IN_ALL, _STARVED_WAITING = 0.25, 0.6, 0.3  # shares of a thread's time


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


class LoopLoad:
    """How the calling thread has lately spent its time, by samples that are taken when somebody asks."""

    def __init__(self) -> None:
        self._sample = self._read()
        self._computing = self._waiting = 0.0  # shares of the time between the last two samples

    @property
    def is_busy(self) -> bool:
        """Whether it has a queue because of its own work, and not merely for lack of a processor."""
        self._update()
        return self._computing >= _BUSY_COMPUTING and self._computing + self._waiting >= _BUSY_IN_ALL

    @property
    def lacks_cpu(self) -> bool:
        """Whether it has waited for a processor for much of the time."""
        self._update()
        return self._waiting >= _STARVED_WAITING

    def _update(self) -> None:
        if time.monotonic() >= self._sample[0] + _SAMPLE_S:
            before, self._sample = self._sample, self._read()
            passed_s, computed_s, waited_s = (now - then for now, then in zip(self._sample, before, strict=True))
            self._computing, self._waiting = computed_s / passed_s, waited_s / passed_s

    @staticmethod
    def _read() -> tuple[float, float, float]:
        return time.monotonic(), time.thread_time(), cpu_wait_s()


def resident_mb() -> int:
    """Return the memory that this process uses, in MiB."""
    import psutil  # slow to import, and few processes ask

    return psutil.Process().memory_info().rss >> 20
