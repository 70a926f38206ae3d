"""Slow flushes for a process that already runs, or that makes its system calls without the C library, as Go does.

`strace` delays each `fsync`. While it is attached, all other system calls of the process are somewhat slower too.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator

from .processes import StartError


@contextlib.contextmanager
def slow_flushes(pid: int, seconds: float) -> Iterator[None]:
    """Make each flush of a process take so much longer; the end of the block also ends those that wait.

    Raises StartError.
    """
    calls = "fsync,fdatasync"
    command = ["strace", "-f", "-p", str(pid), "-o", os.devnull, "-e", f"trace={calls}"]
    command += ["-e", f"inject={calls}:delay_enter={round(seconds * 1e6)}"]
    try:
        tracer = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    except FileNotFoundError:
        raise StartError("slow flushes of a running process need strace: `apt-get install strace`") from None
    with tracer:
        try:
            assert tracer.stderr is not None
            if "attached" not in (said := tracer.stderr.readline()):
                raise StartError(f"strace can't slow process {pid}: {said.strip()}")
            yield
        finally:
            tracer.kill()  # the kernel then lets the process go on
