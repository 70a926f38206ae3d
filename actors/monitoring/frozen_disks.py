"""Finds out whether an actor is silent because its disk hangs. All functions block.

Such an actor can't say so itself: RocksDB holds the interpreter's lock while it writes, and the Router saves its state
on its event loop. So a Ray task on its machine tries the folder. The accesses are made by a small process, since one
that waits for a disk often can't even be killed; on Linux at most one for each folder is left behind.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ...cluster.base.support.formatting import duration
from .node_ends import actor_machines

PROBE_S = 3.0

# The accesses of `cluster/base/support/disk_probes.py`, without this package: Ray's environment may have an earlier
# release.
_PROGRAM = """
import errno, os, signal, socket, sys, time, zlib
folder = sys.argv[1]
print(flush=True)
signal.alarm(60)
turn = socket.socket(socket.AF_UNIX)
while sys.platform == "linux":
    try:
        turn.bind(f"\\0timetier-probe-{zlib.crc32(os.fsencode(folder))}-{sys.argv[2]}")
        break
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            break
        time.sleep(0.05)
unnamed = getattr(os, "O_TMPFILE", 0o20000000 | os.O_DIRECTORY if sys.platform == "linux" else os.O_DIRECTORY)
try:
    file = os.open(folder, os.O_RDWR | unnamed, 0o600)
except OSError:
    os.fsync(os.open(folder, os.O_RDONLY))
else:
    os.write(file, bytes(4096))
    os.fsync(file)
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
    os.pread(file, 4096, 0)
"""
_late: dict[str, Any] = {}  # tasks that have timed out, by machine; see `logs.py`


def frozen_disks(namespace: str, data_dir: Path, silent: Collection[str], max_wait_s: float) -> dict[str, str]:
    """Return those of the actors whose folder hangs, each with the reason. `max_wait_s`: for Ray to start a task."""

    def hanging(folders: list[str], machine: str) -> list[str]:  # nested, so that it is pickled by value
        command = [sys.executable, "-I", "-S", "-c", _PROGRAM]
        probes = {
            folder: subprocess.Popen([*command, folder, machine], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            for folder in folders
        }
        for probe in probes.values():  # the start of a process, on a machine that lacks processors, does not count
            assert probe.stdout is not None
            with probe.stdout:
                probe.stdout.read(1)
        deadline, found = time.monotonic() + PROBE_S, []
        for folder, probe in probes.items():
            try:
                probe.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                probe.kill()
                found.append(folder)
        return found

    for machine, task in list(_late.items()):
        if ray.wait([task], timeout=0)[0]:
            _late.pop(machine, None)
    folders: dict[str, list[str]] = {}
    for name, machine in actor_machines(namespace).items():
        if name in silent and machine not in _late:
            folders.setdefault(machine, []).append(str(data_dir / name))
    remote: Any = ray.remote(num_cpus=0, max_retries=0)(hanging)
    tasks = {
        machine: remote.options(scheduling_strategy=NodeAffinitySchedulingStrategy(machine, soft=False)).remote(
            its, machine
        )
        for machine, its in folders.items()
    }
    deadline, frozen = time.monotonic() + max_wait_s + PROBE_S, []
    for machine, task in tasks.items():
        with contextlib.suppress(ray.exceptions.RayError):  # the actor stays "unreachable"
            try:
                frozen += ray.get(task, timeout=max(0.05, deadline - time.monotonic()))
            except ray.exceptions.GetTimeoutError:
                _late[machine] = task
    seen = f"the process does not respond, and another one's access did not return within {duration(PROBE_S)}"
    return {Path(folder).name: f"the disk of {folder} hangs: {seen}" for folder in frozen}
