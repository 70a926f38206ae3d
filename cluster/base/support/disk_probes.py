"""Probes of the disks of a process: every few seconds a block is written, flushed and read back.

A node's own accesses (`wait_times.py`) say nothing about a disk that is idle, or that calls go round. Each folder has a
thread of its own, which goes on while the event loop waits for a disk. A probe's file has no name, so it changes no
folder, whoever owns the one at that path by now. Without such files, as on macOS and NFS, a probe flushes the folder.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

from ..status.actors import DiskProbe
from . import system_calls
from .durable_file import sync_folder
from .formatting import duration
from .process_usage import cpu_wait_s
from .wait_times import NOTABLE_S, WaitTimes

T = TypeVar("T")

PAUSE_S = 5.0  # and half of it after a slow probe
HUNG_S = 10.0
_IN_A_ROW = 3
_BLOCK = bytes(4_096)


def why_hung(probe: DiskProbe) -> str:
    """Return for how long a disk has hung, if that is longer than any call waits; else ""."""
    if probe["hanging_s"] < HUNG_S:
        return ""
    return f"the disk of {probe['folder']} hangs: an access has not returned for {duration(probe['hanging_s'])}"


class DiskProbes:
    """The probes of some folders. Any thread may ask for their `status`."""

    def __init__(self) -> None:
        self._probers: dict[str, _Prober] = {}

    def watch(self, folders: Iterable[str]) -> None:
        """Probe these folders from now on, and no others."""
        before = self._probers
        self._probers = {folder: before.get(folder) or _Prober(folder) for folder in folders}
        for folder in before.keys() - self._probers.keys():
            before[folder].is_ended.set()

    def status(self) -> list[DiskProbe]:
        return [prober.status() for prober in self._probers.values()]


class _Prober:
    """The thread of one folder."""

    def __init__(self, folder: str) -> None:
        self.is_ended = threading.Event()
        self._folder = folder
        self._times = WaitTimes(time.monotonic, cpu_wait_s)
        self._recent = deque([0.0] * _IN_A_ROW, maxlen=_IN_A_ROW)
        self._longest_s = 0.0  # of this probe's accesses; their sum would add up the waits for the interpreter
        threading.Thread(target=self._run, name="disk-probe", daemon=True).start()

    def status(self) -> DiskProbe:
        recent = self._recent.copy()
        return {
            "folder": self._folder,
            "last_s": round(max(recent[-1], self._longest_s), 6),
            "least_s": round(min(recent), 6),
            "hanging_s": round(self._times.hanging_s(), 3),
        }

    def _run(self) -> None:
        while not self.is_ended.is_set():
            self._longest_s = 0.0
            with contextlib.suppress(OSError):  # a disk that is full, gone or failing has its own alarm
                self._probe()
            self._recent.append(self._longest_s)
            self.is_ended.wait(PAUSE_S / 2 if self._longest_s >= NOTABLE_S else PAUSE_S)

    def _probe(self) -> None:
        try:
            file = self._timed(lambda: system_calls.open_unnamed(self._folder))
        except OSError:
            self._timed(lambda: sync_folder(Path(self._folder)))
            return
        try:
            self._timed(lambda: os.write(file, _BLOCK))
            self._timed(lambda: system_calls.sync_data(file))
            self._timed(lambda: system_calls.drop_cached_pages(file))
            self._timed(lambda: os.pread(file, len(_BLOCK), 0))
        finally:
            self._timed(lambda: os.close(file))

    def _timed(self, access: Callable[[], T]) -> T:
        wait = self._times.begin()
        try:
            return access()
        finally:
            self._longest_s = max(self._longest_s, self._times.end(wait))
