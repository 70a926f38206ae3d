"""Find processes of this machine that belong together, and end them.

A process is identified by its pid and its start time, since pids are reused. That of psutil would move whenever the
clock is set. psutil is imported lazily, so that the command line starts sooner.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Container
from pathlib import Path

_POLL_S = 0.05


def start_time(pid: int) -> str:
    """Return the start time of a process, as a text unique among processes with that pid; "" if it has ended."""
    with contextlib.suppress(ChildProcessError):  # it is not a child of this process
        os.waitpid(pid, os.WNOHANG)
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except (FileNotFoundError, ProcessLookupError):
        if Path("/proc/self").exists():
            return ""
        found = subprocess.run(["ps", "-o", "lstart=", "-p", str(pid)], capture_output=True, text=True, check=False)
        return found.stdout.strip()
    fields = stat.rpartition(")")[2].split()  # the name before them may contain any bytes
    return "" if fields[0] in "ZX" else f"{boot}:{fields[19]}"


def become_session_leader() -> None:
    """Make this process the leader of its own session, like any other server.

    Linux divides CPU time among sessions first (sched(7), "The autogroup feature"). In Ray's session all nodes and Ray
    itself together would get only as much as a single busy program in another session.
    """
    pid = os.getpid()
    with contextlib.suppress(OSError):  # its parent belongs to another session: it can stay where it is
        if os.getsid(0) != pid:
            if os.getpgid(0) == pid:  # the leader of a process group can't leave its session
                os.setpgid(0, os.getpgid(os.getppid()))
            os.setsid()


def process_family(leader: int, leader_started: str, environment: str) -> dict[int, str]:
    """Return the running descendants of a session's leader, even if the leader has ended: pid -> `start_time`.

    These are the processes that were started with `environment`, a text like `NAME=value` that is unique to them, and
    those of its session. Once a session is empty, the kernel gives its number to another program: so it counts only
    while it has that leader, or a process with `environment`.
    """
    import psutil

    if is_of_earlier_boot(leader_started):
        return {}
    name, _, value = environment.partition("=")
    session: dict[int, str] = {}
    marked: dict[int, str] = {}
    for pid in psutil.pids():
        with contextlib.suppress(OSError, psutil.Error):  # it has ended meanwhile, or belongs to another user
            if os.getsid(pid) == leader:
                session[pid] = start_time(pid)
            if psutil.Process(pid).environ().get(name) == value:
                marked[pid] = start_time(pid)
    is_ours = session.get(leader) == leader_started or not session.keys().isdisjoint(marked)
    found = session | marked if is_ours else marked
    return {pid: since for pid, since in found.items() if since and pid != os.getpid()}


def children_named(parent: int, names: Container[str]) -> dict[str, tuple[int, str]]:
    """Return the running children of a process whose program has one of the names: name -> pid and `start_time`."""
    import psutil

    children = [one for one in psutil.process_iter(["ppid", "name"]) if one.info["ppid"] == parent]
    return {one.info["name"]: (one.pid, start_time(one.pid)) for one in children if one.info["name"] in names}


def is_of_earlier_boot(started: str) -> bool:
    """Return whether the machine has been restarted since a `start_time`. False without /proc."""
    return Path("/proc/self").exists() and started.partition(":")[0] not in ("", start_time(os.getpid()).split(":")[0])


def send_signal(processes: dict[int, str], number: signal.Signals) -> None:
    """Send a signal to those processes that still run. Raises PermissionError."""
    for pid, since in processes.items():
        if since and start_time(pid) == since:
            with contextlib.suppress(ProcessLookupError):  # it has just ended
                os.kill(pid, number)


def wait_for_exit(processes: dict[int, str], timeout_s: float) -> bool:
    """Wait up to `timeout_s` seconds for all processes to end; return whether they have."""
    deadline = time.monotonic() + timeout_s
    while any(since and start_time(pid) == since for pid, since in processes.items()):
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return True
