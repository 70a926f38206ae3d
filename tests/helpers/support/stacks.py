"""Shows where threads, tasks and child processes are when a test misses a deadline.

Other processes are found in /proc, so only on Linux. Their side is `stack_dumps.py`.
"""

from __future__ import annotations

import contextlib
import functools
import os
import subprocess
import sys
import threading
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .stack_dumps import END, FILE_VARIABLE, SIGNAL, task_stacks

ANSWER_S = 3.0  # for each process: one that hangs in C never shows its tasks
_MOST_PROCESSES = 40
_OUTPUT_BYTES = 4_000
_TESTS = str(Path(__file__).parents[2])
_ASKING = threading.Lock()  # all processes answer into one file


def show_stacks_of_children(file: Path) -> None:
    """From now on add stacks to each `subprocess.TimeoutExpired` of a test. `file`: for the children's answers."""
    file.touch()
    os.environ[FILE_VARIABLE] = str(file)
    for name in ("wait", "communicate"):  # `subprocess.run` kills its child as soon as one of these has raised
        setattr(subprocess.Popen, name, _with_stacks(getattr(subprocess.Popen, name)))


def all_stacks() -> str:
    """Return the stacks of this process and of its descendants."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    threads = [
        f"Thread {names.get(ident, ident)} (most recent call last):\n{''.join(traceback.format_stack(frame))}"
        for ident, frame in sys._current_frames().items()
        if ident != threading.get_ident()  # the failure has its traceback
    ]
    return "".join(["== this process\n", *threads, task_stacks(), *map(_stacks_of, _family(os.getpid())[1:])])


def _with_stacks(wait: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(wait)
    def waiting(process: subprocess.Popen[Any], *arguments: Any, **options: Any) -> Any:
        try:
            return wait(process, *arguments, **options)
        except subprocess.TimeoutExpired as error:
            if not hasattr(error, "__notes__") and _is_called_by_a_test():  # `communicate` calls `wait`
                for name, output in (("stdout", error.stdout), ("stderr", error.stderr)):
                    if output:
                        error.add_note(f"== end of {name}\n{output[-_OUTPUT_BYTES:].decode(errors='replace')}")
                error.add_note("".join(map(_stacks_of, _family(process.pid))))
            raise

    return waiting


def _is_called_by_a_test() -> bool:
    """Return False within the product, which expects its time-outs and must not be held up."""
    files = (frame.f_code.co_filename for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((file for file in files if file not in (__file__, subprocess.__file__)), "").startswith(_TESTS)


def _family(pid: int) -> list[int]:
    """Return a process and its descendants, parents first."""
    children: defaultdict[int, list[int]] = defaultdict(list)
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):  # it has just ended
            children[int((folder / "stat").read_bytes().rpartition(b")")[2].split()[1])].append(int(folder.name))
    family = [pid]
    for member in family:
        family.extend(children.pop(member, ()))
    return family[:_MOST_PROCESSES]


def _stacks_of(pid: int) -> str:
    folder, text = Path(f"/proc/{pid}"), f"== process {pid}\n"
    with contextlib.suppress(OSError):  # it has ended, or is another user's
        text += " ".join((folder / "cmdline").read_text(errors="replace").replace("\0", " ").split())[:200] + "\n"
        with contextlib.suppress(OSError):  # not every kernel tells
            places = Counter((thread / "wchan").read_text() for thread in (folder / "task").iterdir())
            text += f"Threads in the kernel: {dict(places)}\n"
        file = os.environ.get(FILE_VARIABLE)
        if file and any(_is_same_file(descriptor, file) for descriptor in (folder / "fd").iterdir()):
            text += _ask(pid, Path(file))
    return text


def _is_same_file(descriptor: Path, file: str) -> bool:
    try:
        return descriptor.samefile(file)
    except OSError:  # it was just closed
        return False


def _ask(pid: int, file: Path) -> str:
    with _ASKING, file.open(errors="replace") as answers:
        answers.seek(0, os.SEEK_END)
        os.kill(pid, SIGNAL)
        answer, deadline = "", time.monotonic() + ANSWER_S
        while END not in answer and time.monotonic() < deadline:
            time.sleep(0.01)
            answer += answers.read()
    return answer.replace(END, "") if END in answer else f"{answer}No tasks: its main thread does not answer.\n"
