"""The lines of a log, and the names of its files (*pure*).

A line is `TIME LEVEL NODE: TEXT`. The time has a fixed width, so `sort` merges files.
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from ...base.support.formatting import one_line
from ...former_paths import pickled_by_former_path

FOLDER = "logs"
FILES = 5  # of one node: NAME.log, and NAME.log.1 to NAME.log.4, which are ever older
FILE_NAME = re.compile(r"([a-z0-9-]+)\.log(?:\.\d)?")
LEVELS = ("info", "warning", "error")
MAX_TEXT_CHARS = 4_000

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_LINE = re.compile(r"(\d{4}-\d\d-\d\dT[\d:.]{15}Z) (INFO|WARNING|ERROR) +([a-z0-9-]+): (.*)")
_FRAMES = 12
_CAUSES = 3
# Values are bytes wherever a node has them, so an error that quotes one does so as a literal, possibly cut off.
_BYTES = re.compile(r"""(?<![^\s(\[{=,:])b(['"])(?:\\.|(?!\1)[^\\\n])*\1?""")
_SECRET = re.compile(r"[0-9a-f]{64,}")  # the form of the cluster's, present or past
_LOGIN = re.compile(r"(?<=://)[^\s/]+(?=@)")
_SETTING = re.compile(r"(?i)([?&][\w-]{0,40}(?:token|secret|password|key|sig)[\w-]{0,40}=)[^\s&]+")
_HIDDEN = "***"


@pickled_by_former_path
class Event(NamedTuple):
    """One line of a log. `time_us`: since 1970, by the clock of its machine. `level`: one of `LEVELS`."""

    time_us: int
    node: str
    level: str
    text: str

    @property
    def time(self) -> str:
        """The time in ISO 8601."""
        return (_EPOCH + self.time_us * _MICROSECOND).strftime("%Y-%m-%dT%H:%M:%S.%fZ")

    def line(self) -> str:
        """Return the line, without its end.

        >>> Event(1_700_000_000_000_001, "router", "info", "started").line()
        '2023-11-14T22:13:20.000001Z INFO    router: started'
        """
        return f"{self.time} {self.level.upper():7} {self.node}: {self.text}"


def parse(line: bytes) -> Event | None:
    """Return the event of a line, None if it is none, such as the rest of a write to a full disk."""
    found = _LINE.fullmatch(line.decode(errors="replace"))
    if found is None:
        return None
    try:
        time_us = (datetime.fromisoformat(found[1]) - _EPOCH) // _MICROSECOND
    except ValueError:
        return None
    return Event(time_us, found[3], found[2].lower(), one_line(found[4]))


def files_of(folder: Path, node: str) -> list[Path]:
    """Return the paths that the log of a node can have in the folder of logs, newest first."""
    return [folder / (f"{node}.log.{age}" if age else f"{node}.log") for age in range(FILES)]


def safe_text(text: str, secrets: Iterable[str] = ()) -> str:
    r"""Return a text as one printable line of bounded length, without bytes, `secrets` and the credentials of URIs.

    >>> print(safe_text("KeyError(b'a value')\nat s3://id:key@bucket"))
    KeyError(b'***')\nat s3://***@bucket
    """
    for secret in secrets:
        text = text.replace(secret, _HIDDEN)
    text = _SECRET.sub(_HIDDEN, text)
    text = _SETTING.sub(rf"\1{_HIDDEN}", _LOGIN.sub(_HIDDEN, _BYTES.sub(f"b'{_HIDDEN}'", text)))
    return _shortened(one_line(_shortened(text)))


def error_text(error: BaseException) -> str:
    """Describe an error and its causes, each with where it was raised, innermost first. Reads no source file."""
    parts: list[str] = []
    cause: BaseException | None = error
    while cause is not None and len(parts) < _CAUSES:
        frames = list(traceback.walk_tb(cause.__traceback__))[::-1][:_FRAMES]
        places = " < ".join(f"{Path(at.f_code.co_filename).name}:{line} {at.f_code.co_name}" for at, line in frames)
        parts.append(f"{type(cause).__name__}: {cause}" + (f" (at {places})" if places else ""))
        cause = cause.__cause__ or (None if cause.__suppress_context__ else cause.__context__)
    return "; after ".join(parts)


def _shortened(text: str) -> str:
    """Cut out the middle of a long text: a traceback has its point at the end."""
    half = MAX_TEXT_CHARS // 2 - 3
    return text if len(text) <= MAX_TEXT_CHARS else f"{text[:half]} ... {text[-half:]}"
