"""A running system as the benchmark sees it: starts its servers and its worker, and sends commands to the worker."""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import subprocess
import time
from pathlib import Path
from typing import Any

from ..harness.processes import WorkerError, cpu_seconds, memory_bytes, start_module
from .servers import System

_OPEN_S = 660.0  # includes the start of a cluster, which takes minutes on a slow machine
_END_S = 15.0
_PIECE_BYTES = 1 << 16


class WorkerProcess:
    """The process of a worker (`worker.py`). Its other output goes to a file in `folder`."""

    def __init__(
        self,
        system: str,
        client: dict[str, Any],
        data: dict[str, Any],
        seed: int,
        folder: Path,
        *,
        module: str = "benchmarks.systems.worker",
    ) -> None:
        """Start the worker.

        `client`: where the system is, and maybe a `prefix` of the command; `data`: arguments of data sets by name;
        `module`: its program.
        """
        spec = {"system": system, "client": client, "data": data, "seed": seed}
        self._system = system
        self._log = folder / f"worker-{system}.log"
        self._process = start_module(module, [json.dumps(spec)], self._log, client.get("prefix", ()))
        self._unread = b""
        self._stale = 0  # late responses, which don't belong to the next commands
        assert self._process.stdout is not None, "a pipe was asked for"
        os.set_blocking(self._process.stdout.fileno(), False)

    def open(self) -> dict[str, Any]:
        """Wait until the worker is connected; return its information about the system. Raises WorkerError."""
        info: dict[str, Any] = self.call("hello", timeout_s=_OPEN_S)
        return info

    def call(self, command: str, *, timeout_s: float = 120.0, **arguments: Any) -> Any:
        """Send a command and wait for the response. Raises WorkerError."""
        self.send(command, **arguments)
        return self.receive(command, timeout_s=timeout_s)

    def send(self, command: str, **arguments: Any) -> None:
        """Send a command. Its response has to be received before the next command is sent."""
        assert self._process.stdin is not None, "a pipe was asked for"
        with contextlib.suppress(BrokenPipeError):  # it has ended; `receive` reads its earlier output
            self._process.stdin.write(json.dumps({"do": command, **arguments}).encode() + b"\n")
            self._process.stdin.flush()

    def receive(self, command: str, *, timeout_s: float = 120.0) -> Any:
        """Return the response to the last command. Raises WorkerError."""
        deadline = time.monotonic() + timeout_s
        while self._stale:
            self._line(command, deadline)
            self._stale -= 1
        answer = json.loads(self._line(command, deadline))
        if "error" in answer:
            raise WorkerError(f"{self._system}, {command}: {answer['error']}")
        return answer["answer"]

    def is_alive(self) -> bool:
        """Return whether the process is still running."""
        return self._process.poll() is None

    def close(self) -> None:
        """Stop the process."""
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                with contextlib.suppress(BrokenPipeError):  # from a command that it never read
                    pipe.close()
        try:
            self._process.wait(_END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _line(self, command: str, deadline: float) -> bytes:
        assert self._process.stdout is not None, "a pipe was asked for"
        with selectors.DefaultSelector() as selector:
            selector.register(self._process.stdout, selectors.EVENT_READ)
            while b"\n" not in self._unread:
                if not selector.select(max(0.0, deadline - time.monotonic())):
                    self._stale += 1
                    raise WorkerError(f"{self._system}, {command}: no answer in time")
                piece = os.read(self._process.stdout.fileno(), _PIECE_BYTES)
                if not piece:
                    raise WorkerError(f"{self._system}, {command}: the client ended: {self._last_log_line()}")
                self._unread += piece
        line, _, self._unread = self._unread.partition(b"\n")
        return line

    def _last_log_line(self) -> str:
        lines = [line for line in self._log.read_text(errors="replace").splitlines() if line.strip()]
        return lines[-1] if lines else "it printed nothing"


class RunningSystem:
    """A running system and its worker. `parts`: pids by part of the system."""

    def __init__(
        self,
        system: System,
        data: dict[str, Any],
        seed: int,
        folder: Path,
        *,
        module: str = "benchmarks.systems.worker",
    ) -> None:
        """Start the system and its client. `data`: arguments of data sets by name; `module`: the client's program.

        Raises StartError or WorkerError; the system has to be stopped in any case.
        """
        self.system = system
        self._home = folder / system.name
        self._home.mkdir()
        system.start(self._home)
        self._client = data, seed, module
        self.open()

    def open(self) -> None:
        """Start the client, for the first time or in place of one that has ended. Raises WorkerError."""
        data, seed, module = self._client
        self.worker = WorkerProcess(self.system.name, self.system.client, data, seed, self._home, module=module)
        try:
            info = self.worker.open()
            self.parts = self.system.parts(info)
            self.data_pids = self.system.data_pids(info)
            self.worker.call("set_parts", parts=self.parts)
        except BaseException:
            self.worker.close()
            raise

    def memory(self) -> float:
        """Return the memory in bytes of one process that holds all the data, on average."""
        return sum(map(memory_bytes, self.data_pids)) / len(self.data_pids)

    def cpu(self) -> float:
        return sum(map(cpu_seconds, self.parts.values()))
