"""A process's side of `stacks.py`: on a signal it appends its stacks to a file.

Each Python that a test starts imports this through `sitecustomize.py`, so it imports next to nothing itself.
"""

import _signal  # type: ignore[import-not-found]
import faulthandler
import fcntl
import io
import os
import sys

FILE_VARIABLE = "TESTS_STACKS_FILE"
SIGNAL = _signal.SIGURG  # ignored by default, so it ends no process that has reset its handlers
END = "(end of stacks)\n"
_FIRST_DESCRIPTOR = 50  # the low numbers are for standard streams that are closed, and for sockets that servers pass on
_MOST_TASKS = 100  # with different stacks


def prepare() -> None:
    """Answer the signal from now on, in forked children too, and keep no printed line in a buffer."""
    try:
        opened = os.open(os.environ[FILE_VARIABLE], os.O_WRONLY | os.O_APPEND)
        try:
            file = fcntl.fcntl(opened, fcntl.F_DUPFD_CLOEXEC, _FIRST_DESCRIPTOR)
        finally:
            os.close(opened)
        _signal.signal(SIGNAL, lambda *_: os.write(file, (task_stacks() + END).encode()))
    except (KeyError, OSError, ValueError):  # not under pytest; another user or /tmp; a subinterpreter
        return
    # This handler is in C, so threads are shown even if the main one never returns to Python to show the tasks.
    faulthandler.register(SIGNAL, file, chain=True)
    # By lines, since those of several processes would mix otherwise. Commands and modules keep their buffers:
    # whether the product flushes is under test.
    if isinstance(sys.stdout, io.TextIOWrapper) and (sys.argv[0] == "-c" or sys.argv[0].endswith(".py")):
        sys.stdout.reconfigure(line_buffering=True)


def task_stacks() -> str:
    """Return where the tasks of all running event loops wait. Equal stacks are shown once."""
    names: dict[str, list[str]] = {}  # by stack
    for loop in _running_loops():
        for task in sys.modules["asyncio"].all_tasks(loop):
            names.setdefault(_awaits(task.get_coro()), []).append(task.get_name())
    return "".join(
        f"Task {equal[0]}, one of {len(equal)} (most recent call last):\n{stack}"
        for stack, equal in list(names.items())[:_MOST_TASKS]
    )


def _running_loops() -> set[object]:
    """Find them in the stacks of their threads, since asyncio has no list."""
    loops = set()
    frames = list(sys._current_frames().values()) if "asyncio" in sys.modules else []
    for frame in frames:
        if frame.f_code.co_name == "run_forever":
            loops.add(frame.f_locals.get("self"))
        if frame.f_back is not None:
            frames.append(frame.f_back)
    return loops - {None}


def _awaits(coroutine: object) -> str:
    """Return the whole chain of calls: `Task.get_stack` has only the outermost one."""
    lines = ""
    while frame := getattr(coroutine, "cr_frame", None):
        lines += f'  File "{frame.f_code.co_filename}", line {frame.f_lineno} in {frame.f_code.co_name}\n'
        coroutine = getattr(coroutine, "cr_await", None)
    return lines
