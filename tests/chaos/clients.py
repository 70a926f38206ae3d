"""The client processes of a run: starting them, collecting their progress, ending them."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path

import msgspec

from .client import Progress, Task

ROOT = Path(__file__).resolve().parents[2]
_END_S = 180.0
_READ_S = 150.0


class Clients:
    """Client processes that run a workload, each with files of its own in the folder.

    `not_begun`: operations that would have begun, had not too many been under way.
    """

    def __init__(self, tasks: list[Task], environment: Mapping[str, str]) -> None:
        """`environment`: the variables with which they find their Ray."""
        self.tasks = tasks
        self._lock = threading.Lock()
        self._told = Progress()
        self.not_begun = 0
        self._unfinished: dict[str, list[str]] = {}
        self._working = threading.Event()
        self._processes = [_start(task, environment) for task in tasks]
        self._listeners = [
            threading.Thread(target=self._listen, args=pair, daemon=True)
            for pair in zip(tasks, self._processes, strict=True)
        ]
        for listener in self._listeners:
            listener.start()

    def wait_until_working(self) -> None:
        """Wait until each has connected and told its progress. Raises RuntimeError when one has given up instead."""
        while not self._working.wait(1.0):
            self._check_running()

    def take(self) -> Progress:
        """Return the progress of all clients since the last call. Raises RuntimeError when one has ended."""
        self._check_running()
        with self._lock:
            told, self._told = self._told, Progress()
        return told

    def unfinished(self) -> list[str]:
        """Return what the clients have not yet done once. Raises RuntimeError when one has ended."""
        self._check_running()
        with self._lock:
            return [f"{name} of {client}" for client, names in self._unfinished.items() for name in names]

    def stop(self) -> None:
        """Let them finish their operations in flight, and wait for that. Raises RuntimeError when one fails."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.close()
        for task, process in zip(self.tasks, self._processes, strict=True):
            status = process.wait(_END_S)
            if status:
                raise RuntimeError(f"client {task.client} ended with status {status}: {_log_of(task)}")

    def kill(self) -> None:
        """End them at once."""
        for process in self._processes:
            process.kill()
            process.wait(_END_S)

    def _check_running(self) -> None:
        for task, process in zip(self.tasks, self._processes, strict=True):
            if process.poll() is not None:
                raise RuntimeError(f"client {task.client} ended with status {process.returncode}: {_log_of(task)}")

    def _listen(self, task: Task, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            heard = msgspec.json.decode(line, type=Progress)
            with self._lock:
                self._told.reads += heard.reads
                self._told.writes += heard.writes
                self._told.errors += heard.errors
                self._told.under_way += heard.under_way
                self.not_begun += heard.not_begun
                self._unfinished[task.client] = heard.unfinished
                if len(self._unfinished) == len(self.tasks):
                    self._working.set()


def read_all(task: Task, environment: Mapping[str, str]) -> None:
    """Have a client read all of its `owners`. Raises RuntimeError when it fails."""
    process = _start(task, environment)
    try:
        status = process.wait(_READ_S)
    except BaseException:
        process.kill()
        process.wait()
        raise
    if status:
        raise RuntimeError(f"client {task.client} ended with status {status}: {_log_of(task)}")


def _start(task: Task, environment: Mapping[str, str]) -> subprocess.Popen[str]:
    with (Path(task.folder) / f"log-{task.client}.txt").open("w") as log:
        return subprocess.Popen(
            [sys.executable, "-m", "tests.chaos.client", msgspec.json.encode(task).decode()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            cwd=ROOT,
            env={**os.environ, **environment},
            start_new_session=True,  # an interrupt of the terminal is for the run, which ends its clients
        )


def _log_of(task: Task) -> str:
    text = (Path(task.folder) / f"log-{task.client}.txt").read_text(errors="replace").strip()
    return text.splitlines()[-1] if text else "(it said nothing)"
