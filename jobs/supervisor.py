"""The supervisor: restarts the local Ray of a data folder, and its cluster, when that Ray has crashed.

`timetier up` leaves one in the background; `timetier up --foreground` is one. It never connects to Ray, which ends the
processes that have lost it: it watches Ray's processes, and runs `timetier up` and `timetier down` as its children.
`actors/runtime/supervisor_lock.py` has how others make it stop.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from ..actors.runtime.endings import SIGNAL, note_failed_restart
from ..actors.runtime.environments import last_pinned_python
from ..actors.runtime.local_ray import (
    find_local_ray,
    has_crashed,
    last_ending,
    note_ending,
    note_sign_of_life,
    stop_local_ray,
)
from ..actors.runtime.supervisor_lock import is_ending, is_in_place, sign, take_lock
from ..cluster.base.support.helper_process import with_own_isolation
from ..cluster.errors import ConfigError, TimeTierError
from ..cluster.operations.logs.writer import start_log

RUNS_IN_PART = 3
"""Exit status of `timetier up --supervised` if the cluster runs, but not all of its nodes serve."""

_COMMAND = (sys.executable, "-P", "-m", "timetier.jobs.command_line")
_PAUSES_S = (2, 5, 15, 30, 60, 120, 300, 300, 600, 600)  # before each restart; in the first, Ray reports its crash
_STABLE_S = 600.0  # a Ray that has run this long gets all attempts again
_POLL_S = 0.5
_SIGN_OF_LIFE_S = 60.0
_SLACK_S = 180.0  # for what `up` does besides its two waits
_DOWN_S = 240.0
_INTERRUPT_S = 90.0

logger = logging.getLogger("timetier.jobs.supervisor")  # not `__name__`, which may be "__main__"


class Orders(msgspec.Struct, frozen=True):
    """The options of `timetier up` that a restart needs. The configuration is in the data folder."""

    data_dir: str
    namespace: str
    timeout_s: float
    client_port: int | None = None


def supervise_in_background(orders: Orders, environment: Mapping[str, str]) -> None:
    """Start a supervisor for a running cluster, unless it has one. It outlives this process. Raises OSError."""
    lock = take_lock(Path(orders.data_dir))
    if lock is None:
        return
    try:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", logger.name, str(lock), msgspec.json.encode(orders).decode()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            cwd=orders.data_dir,
            env=with_own_isolation(environment),
            pass_fds=[lock],
        )
        sign(lock, process.pid, orders.namespace)
    finally:
        os.close(lock)


def supervise_in_foreground(orders: Orders, first_options: Sequence[str], report: Callable[[str], None]) -> int:
    """Start the cluster, and supervise it until it is ended. Return the exit status.

    `first_options`: further options for the first `timetier up`, which prints to this process's output. Raises
    ConfigError if there is a supervisor already.
    """
    lock = take_lock(Path(orders.data_dir))
    if lock is None:
        raise ConfigError(f"the cluster of {orders.data_dir} is running already: run `timetier down` first")
    sign(lock, os.getpid(), orders.namespace)
    return _Supervisor(orders, lock, report).run(first_options)


class _Interrupted(Exception):
    """A signal has arrived, another process is ending the cluster, or the data folder is gone."""


class _Supervisor:
    def __init__(self, orders: Orders, lock: int, report: Callable[[str], None]) -> None:
        self._orders = orders
        self._folder = Path(orders.data_dir)
        self._lock = lock
        self._report = report
        self._signal: signal.Signals | None = None
        self._client_port: int | None = None  # of the last Ray
        self._has_run = False
        self._systemd = os.environ.pop("NOTIFY_SOCKET", "")  # children must not speak for the service
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._on_signal)
        start_log(self._folder, "supervisor")

    def _on_signal(self, number: int, frame: object) -> None:
        self._signal = self._signal or signal.Signals(number)

    def run(self, first_options: Sequence[str] | None) -> int:
        """Supervise, and return the exit status. `first_options` None: the cluster runs already."""
        was_running = first_options is not None and find_local_ray(self._folder) is not None
        try:
            if first_options is None or self._start(first_options):
                was_running = False
                self._keep_running()
        except _Interrupted:
            return self._leave()
        os.close(self._lock)
        if not was_running:
            stop_local_ray(self._folder)
        return 1

    def _start(self, options: Sequence[str]) -> bool:
        status, _ = self._up(options, self._orders.client_port, is_quiet=False)
        if status not in (0, RUNS_IN_PART):
            return False
        self._notify("READY=1")
        return True

    def _keep_running(self) -> None:
        """Restart the cluster after each crash. Return when the attempts are used up."""
        attempts, self._has_run = 0, True
        while True:
            if self._watch() >= _STABLE_S:
                attempts = 0
            for nth, pause_s in enumerate(_PAUSES_S[attempts:]):
                attempts += 1
                self._say(f"restarting the cluster in {pause_s} s, attempt {attempts} of {len(_PAUSES_S)}")
                self._sleep(pause_s)
                if nth == 0 and (ending := last_ending(self._folder)) is not None:
                    self._say(f"the cluster has ended: {ending.reason}", logging.ERROR)
                # Clients of `ray://` know the last port. But it may be why an attempt has failed.
                port = self._orders.client_port or (self._client_port if nth < 2 else None)
                status, error = self._up((), port, is_quiet=True)
                if status in (0, RUNS_IN_PART):
                    self._say("the cluster runs again" + (", but not all nodes serve" if status else ""))
                    break
                note_failed_restart(self._folder)
                self._say(f"the restart has failed: {error}", logging.ERROR)
            else:
                self._say(f"giving up after {attempts} restarts: start the cluster with `timetier up`", logging.ERROR)
                return

    def _watch(self) -> float:
        """Wait until the local Ray is lost. Return for how many seconds it has run."""
        began = noted_at = time.monotonic()
        head = find_local_ray(self._folder)
        if head is None and not has_crashed(self._folder):
            raise _Interrupted  # it was stopped before this process had the lock
        while head is not None and head.is_whole():
            self._client_port = head.client_port
            self._sleep(_POLL_S)
            if time.monotonic() > noted_at + _SIGN_OF_LIFE_S:
                noted_at = time.monotonic()
                note_sign_of_life(self._folder)
        self._check()
        note_sign_of_life(self._folder)
        self._say("the local Ray is lost", logging.ERROR)
        return time.monotonic() - began

    def _leave(self) -> int:
        """End the cluster after a signal, or wait while another process ends it. Return the exit status."""
        self._notify("STOPPING=1")
        is_there = is_in_place(self._folder, self._lock)
        os.close(self._lock)
        if not is_there:
            self._report(f"{self._folder} was moved or removed: its cluster is no longer supervised")
            return 1
        if self._signal is None or is_ending(self._folder):
            self._say("the cluster is stopped by `timetier down`")
            while is_ending(self._folder):
                time.sleep(_POLL_S / 10)
            return 0
        self._say(f"stopping the cluster on {self._signal.name}")
        note_ending(self._folder, SIGNAL, f"it was stopped by the signal {self._signal.name}")
        status, error = self._command(["down"], _DOWN_S, lambda: None, is_quiet=True)
        if status != 0:
            self._say(f"the cluster does not stop in an orderly way, so its Ray is ended: {error}", logging.ERROR)
            stop_local_ray(self._folder)
            return 1
        self._say("the cluster is stopped; data is kept")
        return 130 if self._signal == signal.SIGINT else 0

    def _up(self, options: Sequence[str], port: int | None, *, is_quiet: bool) -> tuple[int, str]:
        arguments = ["up", f"--supervised={self._folder}", f"--timeout={self._orders.timeout_s}", *options]
        arguments += [] if port is None else [f"--ray-client-port={port}"]
        return self._command(arguments, 2 * self._orders.timeout_s + _SLACK_S, self._check, is_quiet=is_quiet)

    def _command(
        self, arguments: list[str], timeout_s: float, check: Callable[[], None], *, is_quiet: bool
    ) -> tuple[int, str]:
        """Run a command on the cluster. Return its exit status, and the last line of its errors if `is_quiet`."""
        deadline = time.monotonic() + timeout_s
        try:
            child = subprocess.Popen(
                [*self._program(), *arguments, f"--data-dir={self._folder}", f"--namespace={self._orders.namespace}"],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL if is_quiet else None,
                stderr=subprocess.PIPE if is_quiet else None,
                start_new_session=True,  # Ctrl-C is for this process
            )
        except OSError as error:  # such as for lack of memory, which may be why Ray has crashed
            return 1, f"no process can be started: {error.strerror}"
        with child:
            try:
                while time.monotonic() < deadline:
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        told = (child.communicate(timeout=_POLL_S)[1] or b"").decode(errors="replace").strip()
                        return child.returncode, told.rpartition("\n")[2] or f"exit status {child.returncode}"
                    check()
                return 1, f"`timetier {arguments[0]}` did not finish in time"
            finally:
                child.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(_INTERRUPT_S)
                child.kill()

    def _program(self) -> tuple[str, ...]:
        """Return the command line of the cluster's release: it may have been upgraded since this process started it."""
        python = last_pinned_python(self._folder) if self._has_run else ""
        return (python, *_COMMAND[1:]) if python else _COMMAND

    def _sleep(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (left_s := deadline - time.monotonic()) > 0:
            time.sleep(min(left_s, _POLL_S))
            self._check()

    def _check(self) -> None:
        if self._signal is not None or is_ending(self._folder) or not is_in_place(self._folder, self._lock):
            raise _Interrupted

    def _say(self, text: str, level: int = logging.INFO) -> None:
        logger.log(level, "%s", text)
        self._notify(f"STATUS={text}")
        with contextlib.suppress(OSError):  # the terminal may be closed
            self._report(text)

    def _notify(self, state: str) -> None:
        """Tell systemd a state, if it has started this process. See sd_notify(3)."""
        if self._systemd:
            address = "\0" + self._systemd[1:] if self._systemd.startswith("@") else self._systemd
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
                channel.settimeout(_POLL_S * 10)
                channel.sendto(state.encode(), address)


if __name__ == "__main__":
    try:
        sys.exit(_Supervisor(msgspec.json.decode(sys.argv[2], type=Orders), int(sys.argv[1]), lambda _: None).run(None))
    except (TimeTierError, OSError) as failure:
        logger.error("the supervisor has failed: %s", failure)
        sys.exit(1)
