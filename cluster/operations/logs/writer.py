"""Writes what a process logs to its file in the data folder.

The caller only formats a line and queues it. A thread does all I/O, so a full or hung disk costs lines, which are
counted, and nothing else. The file is open only while it is written: several processes may share it, and it may be
removed at any time. Lines wait while another folder, or none, is in the place of the data folder.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import itertools
import logging
import os
import socket
import threading
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from ...base.support.durable_file import private_opener
from ...base.support.own_folder import OwnFolder
from ...version import __version__
from .lines import FILE_NAME, FOLDER, Event, error_text, files_of, parse, safe_text

FILE_BYTES = 2 << 20
FOLDER_BYTES = 200 << 20  # the oldest files go beyond it: sooner or later those of nodes that were removed
MAX_QUEUED = 1_000
WINDOW_S = 600.0
SAME_TEXT, SAME_PLACE = 10, 100  # most lines in a window: with one text, and from one place in the code
_RETRY_S = 1.0
_FLUSH_S = 1.0
_HEAD_BYTES = 1_024
_LOGGERS = ("timetier", "asyncio")  # the latter reports errors of tasks and callbacks

logger = logging.getLogger(__name__)
_secrets: set[str] = set()


def start_log(data_dir: Path, node: str, *, makes_folder: bool = True) -> None:
    """Send what this process logs to the log of `node`, and log its start. Does nothing if it goes there already.

    Without `makes_folder`, lines wait until something else has created the data folder.
    """
    if any((log.folder, log.node) == (data_dir / FOLDER, node) for log in _logs()):
        return
    stop_log()
    log = LogFile(data_dir, node, makes_folder=makes_folder)
    logging.getLogger(_LOGGERS[0]).setLevel(logging.INFO)
    for name in _LOGGERS:
        logging.getLogger(name).addHandler(log)
    logger.info(
        "started: version %s, folder %s, host %s, pid %d", __version__, data_dir, socket.gethostname(), os.getpid()
    )


@atexit.register
def flush_log() -> None:
    """Wait until all lines are written, but at most a second. For a process that is about to end."""
    for log in _logs():
        log.drain()


def stop_log() -> None:
    """Undo `start_log`, for a process that goes on with other work."""
    for log in _logs():
        logging.getLogger(_LOGGERS[0]).setLevel(logging.NOTSET)
        for name in _LOGGERS:
            logging.getLogger(name).removeHandler(log)
        log.drain()
        log.close()


def hide(secret: str) -> None:
    """Keep a secret out of all lines of this process, whatever quotes it."""
    if secret:
        _secrets.add(secret)


def _logs() -> list[LogFile]:
    return [handler for handler in logging.getLogger(_LOGGERS[0]).handlers if isinstance(handler, LogFile)]


@dataclass
class _Window:
    """What one place in the code has logged lately. `last`: the last of the lines that were left out."""

    ends_s: float
    texts: Counter[str] = field(default_factory=Counter)
    left_out: int = 0
    last: Event | None = None


class LogFile(logging.Handler):
    """The log of one node. Unlike `RotatingFileHandler` it never blocks, and bounds floods."""

    def __init__(self, data_dir: Path, node: str, *, makes_folder: bool = True) -> None:
        super().__init__(logging.INFO)
        self.folder, self.node = data_dir / FOLDER, node
        self._changed = threading.Condition()  # guards the next four; never held during I/O
        self._queue: list[bytes] = []
        self._lost = 0
        self._windows: dict[tuple[str, int], _Window] = {}
        self._is_closed = False
        self._makes_folder = self._prunes = makes_folder
        self._data_dir = OwnFolder(data_dir)
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        event = self._event(record)
        with self._changed:
            window = self._windows.setdefault((record.pathname, record.lineno), _Window(time.monotonic() + WINDOW_S))
            if window.texts[event.text] < SAME_TEXT and window.texts.total() < SAME_PLACE:
                window.texts[event.text] += 1
                if window.texts[event.text] == SAME_TEXT or window.texts.total() == SAME_PLACE:
                    event = event._replace(text=f"{event.text} (more lines like this are only counted for a while)")
                self._add(event)
            else:
                window.left_out += 1
                window.last = event

    def drain(self, timeout_s: float = _FLUSH_S) -> bool:
        """Wait until all lines, and the counts of those left out, are written. Return False on time-out."""
        with self._changed:
            self._end_windows(float("inf"))
            return self._changed.wait_for(lambda: not self._queue, timeout_s)

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        super().close()

    def _event(self, record: logging.LogRecord) -> Event:
        try:
            text = record.getMessage()
            if record.exc_info and record.exc_info[1] is not None:
                text += f": {error_text(record.exc_info[1])}"
        except Exception:  # `handleError` would print the arguments
            text = f"the message of {record.filename}:{record.lineno} can't be formatted"
        text = text.removeprefix(f"{self.node}: ").removeprefix(f"{self.node} ")
        level = "error" if record.levelno >= logging.ERROR else "warning" if record.levelno > logging.INFO else "info"
        return Event(round(record.created * 1e6), self.node, level, safe_text(text, tuple(_secrets)))

    def _add(self, event: Event) -> None:
        if len(self._queue) >= MAX_QUEUED:
            self._lost += 1
        else:
            self._queue.append(f"{event.line()}\n".encode())
            self._changed.notify_all()

    def _add_own(self, level: str, text: str) -> None:
        self._add(Event(time.time_ns() // 1_000, self.node, level, text))

    def _end_windows(self, now_s: float) -> None:
        for place, window in list(self._windows.items()):
            if window.ends_s <= now_s:
                del self._windows[place]
                if (last := window.last) is not None:
                    self._add_own(
                        last.level, f"left out: {window.left_out:,} like this one of {last.time}: {last.text}"
                    )

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue or self._is_closed, WINDOW_S / 20)
                if self._is_closed:
                    self._data_dir.close()
                    return
                self._end_windows(time.monotonic())
                lines = list(self._queue)
            written = self._write(lines) if lines else 0
            with self._changed:
                del self._queue[:written]
                if written and self._lost:
                    lost, self._lost = self._lost, 0
                    self._add_own("warning", f"{lost:,} lines of this log were lost: its disk was full, failed or slow")
                self._changed.notify_all()
            if written < len(lines):
                time.sleep(_RETRY_S)

    def _write(self, lines: list[bytes]) -> int:
        """Append lines to the file. Return how many of them are there in whole."""
        written = 0
        with contextlib.suppress(OSError), self._data_dir.open(create=self._makes_folder).entered() as data_dir:
            folder = data_dir / FOLDER
            folder.mkdir(mode=0o700, exist_ok=True)
            if self._prunes:
                self._prunes = False
                _prune(folder)
            paths = files_of(folder, self.node)
            while written < len(lines):
                with open(paths[0], "ab+", buffering=0, opener=private_opener) as file:
                    size = os.fstat(file.fileno()).st_size
                    if size and os.pread(file.fileno(), 1, size - 1) != b"\n":
                        file.write(b"\n")  # ends what a full disk has cut off
                    while written < len(lines) and size < FILE_BYTES:
                        if file.write(lines[written]) != len(lines[written]):
                            return written
                        size += len(lines[written])
                        written += 1
                    if written < len(lines):
                        _rotate(file.fileno(), paths)
        return written


def _rotate(descriptor: int, paths: list[Path]) -> None:
    """Make room for a new file, unless another process has just done so. Raises OSError, also while one is at it."""
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    if os.path.samestat(os.fstat(descriptor), paths[0].stat()):
        for older, newer in itertools.pairwise(reversed(paths)):
            with contextlib.suppress(FileNotFoundError):
                newer.replace(older)
        _prune(paths[0].parent)


def _prune(folder: Path) -> None:
    """Remove the files that were written longest ago, while all logs together exceed `FOLDER_BYTES`."""
    with contextlib.suppress(OSError):  # another process rotates or prunes: the next time will do
        files = [(path.stat(), path) for path in folder.iterdir() if _is_log(path)]
        total = 0
        for found, path in sorted(files, key=lambda file: -file[0].st_mtime_ns):
            total += found.st_size
            if total > FOLDER_BYTES:
                path.unlink()


def _is_log(path: Path) -> bool:
    """Return whether a file is a log of ours: the folder may have had those of other programs before."""
    if not (FILE_NAME.fullmatch(path.name) and path.is_file()):
        return False
    with path.open("rb") as file:
        return any(map(parse, file.read(_HEAD_BYTES).splitlines()[:2]))  # a full disk may have cut off the first line
