"""Helper processes, which keep Ray and RocksDB out of an application's: neither survives a fork, or a child's exit.

A helper has a control socket, over which it is sent *channels*: sockets for one job each. That needs no path, no thread
and no lock, so forked children can use their parent's helper. It ends when the last of them has closed the socket. It
is nobody's child, since servers wait for all of theirs, and it ignores the signals that ask a whole service to stop,
since the application may still have to write.

Each helper has two modules: `*_client.py` runs in the application, and `*_main.py` is the helper's program. They
exchange the frames of `helper_frames.py`.
"""

from __future__ import annotations

import gc
import os
import signal
import socket
import subprocess
import sys
import weakref
from array import array
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

_LAUNCH_S = 60.0
_MOST_DESCRIPTORS = 8
# The garbage collector would scan the imported modules over and over, and again at the exit.
_LAUNCH = """\
import gc, os, runpy, signal, sys
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
    signal.signal(number, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_SETMASK, ())
if pid := os.fork():
    os.write(0, b"%d" % pid)
    os._exit(0)
sys.path[:] = os.environ.pop("TIMETIER_HELPER_PATH").split(os.pathsep)
gc.disable()
runpy.run_module(sys.argv.pop(1), run_name="__main__")
gc.freeze()
"""


def find_python() -> str | None:
    """Return a Python that can run helpers; None in a frozen program. Under uWSGI, `sys.executable` is wrong."""
    if getattr(sys, "frozen", False):
        return None
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    found = [Path(sys.prefix, "bin", name), Path(sys.executable or ""), Path(sys.base_prefix, "bin", name)]
    return next((str(path) for path in found if "python" in path.name.lower() and os.access(path, os.X_OK)), None)


class HelperProcess:
    """Starts a `module` that calls `serve_channels`. Blocks until Python runs. Raises OSError.

    `environment`: None for that of this process.
    """

    def __init__(self, module: str, *arguments: str, environment: Mapping[str, str] | None = None) -> None:
        variables = dict(os.environ if environment is None else environment)
        variables["TIMETIER_HELPER_PATH"] = os.pathsep.join(map(str, sys.path))
        command = [find_python() or sys.executable, "-P", "-c", _LAUNCH, module, *arguments]
        ours, theirs = socket.socketpair()
        with ours, theirs:
            try:
                subprocess.run(
                    command,
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    env=variables,
                    start_new_session=True,
                    timeout=_LAUNCH_S,
                    check=True,
                )
            except subprocess.SubprocessError:
                raise ConnectionError(f"{command[0]} did not start a helper process") from None
            self.pid = int(ours.recv(32) or 0)
            self._identity = os.fstat(ours.fileno())
            self._descriptor = ours.detach()
        self._close = weakref.finalize(self, _close_if_same, self._descriptor, self._identity)
        self._close.atexit = False  # exit handlers still use it

    @property
    def is_running(self) -> bool:
        try:
            with self._control() as control:
                return bool(control.recv(1))  # it sends nothing but its pid
        except OSError as error:
            return isinstance(error, BlockingIOError)

    def open_channel(self, descriptors: Sequence[int] = ()) -> socket.socket:
        """Return a socket to the helper, which also gets copies of `descriptors`. Never blocks. Raises OSError."""
        ours, theirs = socket.socketpair()
        with ours, theirs, self._control() as control:
            rights = array("i", [theirs.fileno(), *descriptors])
            control.sendmsg([b"c"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)])
            return ours.dup()

    def close(self) -> None:
        """Give it up for this process, as the garbage collector would."""
        self._close()

    @contextmanager
    def _control(self) -> Iterator[socket.socket]:
        # A daemon closes all that it has inherited, and the number may then name another file.
        if not (self._close.alive and os.path.samestat(os.fstat(self._descriptor), self._identity)):
            raise ConnectionError("the connection to the helper process is closed")
        with socket.fromfd(self._descriptor, socket.AF_UNIX, socket.SOCK_STREAM) as control:
            control.setblocking(False)
            yield control


def _close_if_same(descriptor: int, identity: os.stat_result) -> None:
    with suppress(OSError):
        if os.path.samestat(os.fstat(descriptor), identity):
            os.close(descriptor)


async def serve_channels(
    serve: Callable[[socket.socket, list[int]], Coroutine[Any, Any, None]], *, idle_s: float | None = None
) -> None:
    """In the helper: call `serve` with each channel and its descriptors, until no more can come and all have ended.

    `idle_s`: also end after this time without a channel.
    """
    import asyncio  # commands that need no store should start sooner

    gc.freeze()
    gc.enable()  # see `_LAUNCH`
    loop, changed = asyncio.get_running_loop(), asyncio.Event()
    serving: set[asyncio.Task[None]] = set()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # the application may have ignored it
    with socket.socket(fileno=os.dup(0)) as control:
        control.setblocking(False)
        loop.add_reader(control, changed.set)
        while True:
            try:
                await asyncio.wait_for(changed.wait(), None if serving else idle_s)
            except TimeoutError:
                control.shutdown(socket.SHUT_RDWR)  # what was sent before still arrives
            changed.clear()
            try:
                data, descriptors, _, _ = socket.recv_fds(control, 1, _MOST_DESCRIPTORS)
            except BlockingIOError:
                continue
            if not data:
                break
            if descriptors:  # none if too many files are open: the sender then finds its channel closed
                task = loop.create_task(serve(socket.socket(fileno=descriptors[0]), descriptors[1:]))
                serving.add(task)
                task.add_done_callback(serving.discard)
                task.add_done_callback(lambda _: changed.set())
        loop.remove_reader(control)
    await asyncio.gather(*serving, return_exceptions=True)
