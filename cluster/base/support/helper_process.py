"""Helper processes, which keep Ray and RocksDB out of an application's: neither survives a fork, or a child's exit.

A helper has a control socket, over which it is sent *channels*: sockets for one job each. That needs no path, no thread
and no lock, so forked children can use their parent's helper. It ends when the last of them has closed the socket. It
is nobody's child, since servers wait for all of theirs, and it ignores the signals that ask a whole service to stop,
since the application may still have to write.

Its start inherits the application's environment, and depends on nothing else that the application has done to its own
process: see `helper_launcher.py`, `_command` and `_import_path`.

Each helper has two modules: `*_client.py` runs in the application, and `*_main.py` is the helper's program. They
exchange the frames of `helper_frames.py`.
"""

from __future__ import annotations

import gc
import os
import pkgutil
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from array import array
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from .monkey_patches import has_green_threads
from .per_process import IS_EMBEDDED

NO_SIGPIPE = getattr(socket, "MSG_NOSIGNAL", 0)
"""The flag of each send to a helper: it may have ended, and the application may have the default action for SIGPIPE."""

_LAUNCH_S = 120.0
_REAP_S = 0.5
_MOST_DESCRIPTORS = 8
_KEPT_OUTPUT_BYTES = 4096
_READY = "\0ready\0"  # and the pid
_PID_BYTES = 8
_VARIABLE_CHARACTERS = 30_000  # Linux takes 128 KiB in one environment variable
_PACKAGE = __name__.partition(".")[0]
_PACKAGE_FOLDER = Path(__file__).absolute().parents[3]


def find_python() -> str | None:
    """Return a Python that can run helpers; None in a frozen program. Under uWSGI, `sys.executable` is wrong."""
    if getattr(sys, "frozen", False):
        return None
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    found = [Path(sys.prefix, "bin", name), Path(sys.executable or ""), Path(sys.base_prefix, "bin", name)]
    return next((str(path) for path in found if "python" in path.name.lower() and os.access(path, os.X_OK)), None)


def with_own_isolation(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a Python that ignores what this one does by `-I`, `-E` or `-s`.

    Unlike those options, it also reaches the Pythons that the child starts, such as Ray's workers.
    """
    ignored = ("PYTHON",) if sys.flags.ignore_environment else ()
    kept = {name: value for name, value in environment.items() if not name.startswith(ignored)}
    return kept | ({"PYTHONNOUSERSITE": "1"} if sys.flags.no_user_site else {})


class HelperProcess:
    """Starts a `module` that calls `serve_channels`, and blocks until it does.

    `environment`: None for that of this process. Raises ConnectionError if it ends before, TimeoutError, OSError.
    """

    def __init__(self, module: str, *arguments: str, environment: Mapping[str, str] | None = None) -> None:
        variables, path = with_own_isolation(os.environ if environment is None else environment), _import_path()
        for at in range(0, len(path), _VARIABLE_CHARACTERS):
            variables[f"TIMETIER_HELPER_PATH_{at:09}"] = path[at : at + _VARIABLE_CHARACTERS]
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                os.set_blocking(theirs.fileno(), True)
                launcher = subprocess.Popen(
                    _command(module, *arguments),
                    stdin=theirs.fileno(),
                    stdout=2 if _has_stderr() else subprocess.DEVNULL,  # see `_report_ready`
                    stderr=theirs.fileno(),
                    cwd=None if working_folder() else "/",
                    env=variables,
                    start_new_session=True,
                )
            try:
                self.pid = _await_ready(ours)
            except BaseException:
                with suppress(OSError):
                    os.killpg(launcher.pid, signal.SIGKILL)
                raise
            finally:
                with suppress(subprocess.TimeoutExpired):
                    launcher.wait(_LAUNCH_S)
                _reap_if_adopted(launcher.pid)
            self._identity = os.fstat(ours.fileno())
            self._descriptor = ours.detach()
        self._close = weakref.finalize(self, _close_if_same, self._descriptor, self._identity)
        self._close.atexit = False  # exit handlers still use it

    @property
    def is_running(self) -> bool:
        try:
            with self._control() as control:
                return bool(control.recv(1))  # it sends nothing after its start
        except OSError as error:
            return isinstance(error, BlockingIOError)

    def open_channel(self, descriptors: Sequence[int] = ()) -> socket.socket:
        """Return a socket to the helper, which also gets copies of `descriptors`. Never blocks. Raises OSError."""
        ours, theirs = socket.socketpair()
        with ours, theirs, self._control() as control:
            rights = array("i", [theirs.fileno(), *descriptors])
            control.sendmsg([b"c"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)], NO_SIGPIPE)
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


def _command(*arguments: str) -> list[str]:
    """A debugger attaches to each Python that a program starts, and has it wait for the editor. So `env` starts it."""
    python = find_python() or sys.executable
    can_hide = os.access("/usr/bin/env", os.X_OK) and "=" not in python
    launcher = pkgutil.get_data(__name__, "helper_launcher.py") or b""
    return [*(["/usr/bin/env"] if can_hide else []), python, "-P", "-c", launcher.decode(), *arguments]


def _import_path() -> str:
    """Return what `helper_launcher.py` makes its path of."""
    here = working_folder() or Path("/")
    entries = [here / entry for entry in sys.path if isinstance(entry, str) and "\n" not in entry]
    installed: list[str] = []
    others: list[str] = []
    # The application may have changed its path or its folder since it has imported the package.
    for entry in dict.fromkeys([*entries, _PACKAGE_FOLDER.parent]):
        (installed if _has_installed_packages(entry) else others).append(str(entry))
    return "\n\n".join([_PACKAGE, str(_PACKAGE_FOLDER), "\n".join(installed), "\n".join(others)])


def _has_installed_packages(folder: Path) -> bool:
    try:
        return any(path.name.endswith(".dist-info") for path in folder.iterdir())
    except (OSError, ValueError):
        return False


def working_folder() -> Path | None:
    """Return that of this process, None if it was removed."""
    try:
        return Path.cwd()
    except OSError:
        return None


def _has_stderr() -> bool:
    """A daemon may have closed it. The number may then name one of its files, or our own socket."""
    try:
        return os.get_inheritable(2)
    except OSError:
        return False


def _await_ready(control: socket.socket) -> int:
    """Return the pid that the helper reports. What comes before is its stderr."""
    deadline, output = time.monotonic() + _LAUNCH_S, b""
    while not output[:-_PID_BYTES].endswith(_READY.encode()):
        try:
            if (left_s := deadline - time.monotonic()) <= 0:
                raise TimeoutError
            control.settimeout(left_s)
            piece = control.recv(_KEPT_OUTPUT_BYTES)
        except TimeoutError:
            raise TimeoutError(f"the helper process has not started within {_LAUNCH_S:g} s{_cause(output)}") from None
        if not piece:
            raise ConnectionError(f"the helper process has ended at its start{_cause(output)}")
        output = (output + piece)[-_KEPT_OUTPUT_BYTES:]
    return int.from_bytes(output[-_PID_BYTES:], "little")


def _cause(output: bytes) -> str:
    """Return the line of a helper's stderr that names its error, as the end of a message."""
    lines = [line for line in output.decode(errors="replace").splitlines() if line.strip()]
    errors = [line for line in lines if re.match(r"[\w.]*(Error|Exception)\b", line)]
    return "".join(f": {line.strip()}" for line in (errors or lines)[-1:])


def _reap_if_adopted(group: int) -> None:
    """Process 1 of a container adopts all orphans, and so its own helpers. It has to collect their exit statuses."""

    def has_children() -> bool:
        try:
            os.waitpid(-group, os.WNOHANG)  # a wait that blocks would stop all of gevent
        except ChildProcessError:
            return False
        return True

    def reap() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, () if has_green_threads() else signal.valid_signals())
        while has_children():
            time.sleep(_REAP_S)

    if not IS_EMBEDDED and has_children():
        with suppress(RuntimeError):  # this process ends
            threading.Thread(target=reap, name="timetier-reaper", daemon=True).start()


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
    gc.enable()  # see `helper_launcher.py`
    loop, changed = asyncio.get_running_loop(), asyncio.Event()
    serving: set[asyncio.Task[None]] = set()
    _report_ready()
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


def _report_ready() -> None:
    """Until now stderr was the control socket, for an error of the start, and stdout was the application's stderr."""
    sys.stderr.flush()
    os.dup2(1, 2)
    os.dup2(nowhere := os.open(os.devnull, os.O_WRONLY), 1)
    os.close(nowhere)
    with suppress(OSError):  # the application has ended
        os.write(0, _READY.encode() + os.getpid().to_bytes(_PID_BYTES, "little"))
