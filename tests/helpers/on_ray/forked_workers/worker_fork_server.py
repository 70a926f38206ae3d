"""The server of `sitecustomize.py`."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import marshal
import os
import select
import signal
import socket
import sys
from pathlib import Path

_PIDFD_OPEN = 434  # conda-forge's Python lacks `os.pidfd_open`
_LIBRARIES = ("pyarrow.json", "pydantic.v1", "ray.job_submission", "ray.util.metrics", "starlette.datastructures")
# Not `timetier.actors`, whose modules keep facts of their process.
_OF_CLUSTER = (
    *("nodes.cache.service", "nodes.cold.object_service", "nodes.cold.service", "nodes.storage.service"),
    *("infra.transports.direct", "api.client.sync_store", "model.config.model", "api.http.gateway.server"),
    "operations.sink.script",
    *("cache.service", "cold.service", "storage.service", "client.sync_store"),  # in earlier releases
)


def listen(path: str) -> socket.socket:
    Path(path).unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(path)
    listener.listen(256)
    return listener


def serve(listener: socket.socket, raylet_pid: int) -> None:
    """Return in each new worker. The server exits once the raylet has ended."""
    os.setpgid(0, 0)  # Ray kills the group of a worker that has ended
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    raylet = _pidfd(raylet_pid)
    _preload()
    workers: dict[int, tuple[int, socket.socket]] = {}
    while raylet >= 0:
        ready = select.select([raylet, listener, *(one for pair in workers.values() for one in pair)], [], [])[0]
        if raylet in ready:
            break
        for pid, (process, link) in list(workers.items()):
            if process in ready or link in ready:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
                os.close(process)
                link.close()
                del workers[pid]
        if listener not in ready:
            continue
        link = listener.accept()[0]
        if not (request := link.recv(1 << 20)):
            link.close()
        elif pid := os.fork():
            workers[pid] = _pidfd(pid), link
        else:
            for process, other in [(raylet, link), *workers.values()]:
                os.close(process)
                other.close()
            _become_worker(*marshal.loads(request))
            return
    os._exit(0)


def _preload() -> None:
    gc.disable()
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # as Ray sets it before an actor imports NumPy
    importlib.import_module("ray")
    if sys.argv[0].endswith("default_worker.py"):  # the other script only chooses the Python that runs this one
        for name in (*_LIBRARIES, *(f"timetier.cluster.{module}" for module in _OF_CLUSTER)):
            with contextlib.suppress(ModuleNotFoundError):  # in another release
                importlib.import_module(name)
    gc.freeze()
    gc.enable()


def _become_worker(arguments: list[str], variables: dict[bytes, bytes], folder: str) -> None:
    sys.argv = arguments
    os.environb.clear()
    os.environb.update(variables)
    os.chdir(folder)
    os.setpgid(0, 0)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _pidfd(pid: int) -> int:
    """Return -1 if the process has ended."""
    return int(ctypes.CDLL(None).syscall(_PIDFD_OPEN, pid, 0))
