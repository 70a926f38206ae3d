"""Processes that a benchmark starts: on free ports of loopback, always stopped by pid; their CPU and memory."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

import psutil

ROOT = Path(__file__).resolve().parents[2]  # of the repository: `python -m benchmarks.NAME` runs there
_END_S = 20.0
_POLL_S = 0.05
_SET_CHILD_SUBREAPER = 36  # of prctl(2)
_SCHEDULED = 2  # clock type of a process: the scheduler's, in nanoseconds (clock_getcpuclockid(3))


class StartError(Exception):
    """A system can't be started; the text gives the reason."""


class WorkerError(Exception):
    """A worker process reported an error, or did not respond; the text has the details."""


def start_module(
    module: str, arguments: Iterable[str], log_file: Path, prefix: Iterable[str] = ()
) -> subprocess.Popen[bytes]:
    """Start a module that communicates by stdin and stdout, and ends when its stdin is closed.

    Its error output goes to `log_file`. Ctrl-C does not reach it. `prefix`: of its command.
    """
    with log_file.open("wb") as log:
        return subprocess.Popen(
            [*prefix, sys.executable, "-m", module, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            start_new_session=True,
            cwd=ROOT,
        )


class ServerProcesses:
    """The servers of one system. Ctrl-C does not reach them: the process that started them stops them.

    Each leads a session, as the nodes of a TimeTier cluster do: Linux divides its cores among sessions first.
    """

    def __init__(self, folder: Path) -> None:
        """Create an empty group. `folder`: for the servers' output."""
        self._folder = folder
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._running.values()]

    def start(self, name: str, command: list[str]) -> None:
        """Start a server, whose output goes to `name`.log. Raises StartError."""
        with (self._folder / f"{name}.log").open("wb") as log:
            try:
                self._running[name] = subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                    cwd=self._folder,
                )
            except OSError as error:
                raise StartError(f"{command[0]} can't be started: {error.strerror}") from None

    def check(self) -> None:
        """Raise StartError, with the last line of its output, if one of the servers has ended."""
        for name, process in self._running.items():
            if process.poll() is not None:
                raise StartError(f"{name} ended with status {process.returncode}: {self._last_line(name)}")

    def stop(self, first: int = signal.SIGTERM) -> None:
        """Stop all of them. `first`: the signal that they get before SIGKILL."""
        for process in self._running.values():
            process.send_signal(first)
        for process in self._running.values():
            try:
                process.wait(_END_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._running.clear()

    def _last_line(self, name: str) -> str:
        lines = (self._folder / f"{name}.log").read_text(errors="replace").split("\n")
        return next((line for line in reversed(lines) if line.strip()), "it printed nothing")


def end_on_signals() -> None:
    """End this program by SystemExit on SIGTERM and SIGHUP, so that everything it has started is stopped, too."""

    def end(number: int, frame: object) -> None:
        raise SystemExit(128 + number)

    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, end)


@contextlib.contextmanager
def ignoring_signals() -> Iterator[None]:
    """Ignore SIGINT, SIGTERM and SIGHUP in this context, so that a second Ctrl-C does not interrupt it halfway."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = {number: signal.signal(number, signal.SIG_IGN) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def wait_until(ready: Callable[[], bool], processes: ServerProcesses, timeout_s: float = 120.0) -> None:
    """Call `ready` until it is true; exceptions count as not ready. Raises StartError."""
    deadline = time.monotonic() + timeout_s
    while True:
        reason = "it is not ready"
        try:
            if ready():
                return
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
        processes.check()
        if time.monotonic() > deadline:
            raise StartError(f"not ready within {timeout_s:.0f} s: {reason}")
        time.sleep(_POLL_S)


def free_ports(count: int) -> list[int]:
    """Return TCP ports of loopback that are not in use."""
    with contextlib.ExitStack() as stack:
        held = [stack.enter_context(socket.socket()) for _ in range(count)]
        for one in held:
            one.bind(("127.0.0.1", 0))
        return [one.getsockname()[1] for one in held]


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time of running processes so far, including all threads, even ended ones."""
    total = 0.0
    for pid in pids:
        with contextlib.suppress(OSError):  # it has ended: what it used before is lost
            total += time.clock_gettime((~pid << 3) | _SCHEDULED)
    return total


def adopt_orphans() -> None:
    """Keep processes whose parent has ended among the descendants of this one."""
    ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def start_family_clock() -> Callable[[], float]:
    """Return a function for the CPU time from now on of this process and its descendants.

    One that ends meanwhile counts only if its parent waits for it, and then in whole ticks.
    """
    own, waited_for = _family_times()

    def seconds() -> float:
        later_own, later_waited_for = _family_times()
        of_ended = sum(used for pid, used in own.items() if pid not in later_own)
        of_living = sum(used - own.get(pid, 0.0) for pid, used in later_own.items())
        return of_living + max(0.0, later_waited_for - waited_for - of_ended)

    return seconds


def _family_times() -> tuple[dict[int, float], float]:
    """Return the CPU time of this process and of each descendant, and that of all which they have waited for."""
    own, waited_for, this = {}, 0.0, psutil.Process()
    for process in [this, *this.children(recursive=True)]:
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            own[process.pid] = cpu_seconds([process.pid]) or times.user + times.system
            waited_for += times.children_user + times.children_system
    return own, waited_for


def machine_cpu_seconds() -> float:
    """Return the CPU time of the whole machine since its start, including what its host gave to others (steal)."""
    user, nice, system, _, _, interrupts, soft, steal, *_ = map(int, Path("/proc/stat").read_text().split()[1:11])
    return (user + nice + system + interrupts + soft + steal) / os.sysconf("SC_CLK_TCK")


def cpu_by_part(parts: Mapping[str, Iterable[int]]) -> dict[str, float]:
    return {part: cpu_seconds(pids) for part, pids in parts.items()}


def memory_bytes(pid: int) -> int:
    """Return the proportional set size: memory of a process, with its share of memory used by several."""
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
        if line.startswith("Pss:"):
            return int(line.split()[1]) << 10
    raise OSError(f"the kernel does not report the Pss of process {pid}")


def peak_memory_bytes(pid: int) -> int:
    """Return the peak resident size of a process; `getrusage` would count that of the process that started it."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:")) << 10


def reset_peak_memory(pid: int) -> None:
    """Let `peak_memory_bytes` count from now."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


class Spinners:
    """One idle-priority process for each core, which keeps the core from sleeping and yields to all other processes.

    Waking a sleeping core costs more than many of the calls measured here, and which core sleeps is random.
    """

    def __init__(self) -> None:
        self._pids: list[int] = []

    def start(self) -> None:
        parent = os.getpid()
        for core in sorted(os.sched_getaffinity(0)):
            pid = os.fork()
            if pid == 0:
                _spin(core, parent)
            self._pids.append(pid)

    def cpu(self) -> float:
        """Return the CPU seconds that they have used, which no other process needed."""
        return cpu_seconds(self._pids)

    def running(self) -> int:
        """Return how many spin; fewer than there are cores if the system does not permit them."""
        self._pids = [pid for pid in self._pids if os.waitpid(pid, os.WNOHANG)[0] == 0]
        return len(self._pids)

    def stop(self) -> None:
        for pid in self._pids:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        self._pids.clear()


def _spin(core: int, parent: int) -> None:
    """Spin on a core. Never returns; ends after its parent has ended."""
    try:
        os.setsid()
        with contextlib.suppress(FileNotFoundError):  # a kernel that divides its cores only among processes
            Path("/proc/self/autogroup").write_text("19")  # the idle policy only counts within a session
        os.sched_setaffinity(0, {core})
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        while os.getppid() == parent:
            for _ in range(1_000_000):
                pass
    finally:
        os._exit(0)
