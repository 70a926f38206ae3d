"""Holds the rows of a `write` back while a later row may still refuse the whole call.

The remedy of such a refusal changes the keys of rows: it gives them ids, or a time zone. So a call that had written its
first rows would leave them in the table twice. The source is not read twice, since some that have a length can't be.
"""

from __future__ import annotations

import pickle
import tempfile
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, suppress
from typing import IO

from ...errors import InvalidRequest
from . import owner_sort
from .owner_sort import Row, reporting_failures, take_rows

_PIECES_IN_MEMORY = 16
_JOB = "keep rows until all are checked"


class WholeRefusal(Exception):
    """The rows need an argument or a conversion, so no more of them may be written. `error`: for the user."""

    def __init__(self, error: InvalidRequest) -> None:
        self.error = error


def held(rows: Iterator[Row], must_wait: Callable[[], bool]) -> Generator[Row, None, None]:
    """Yield the rows, but read ahead while they `must_wait`: in memory, then in a private file without a name.

    Raises NoTemporarySpace.
    """
    room = owner_sort.MEMORY_BYTES // _PIECES_IN_MEMORY
    pieces = [take_rows(rows, None, room)]
    while must_wait() and len(pieces) < _PIECES_IN_MEMORY:
        pieces.append(take_rows(rows, None, room))
    with ExitStack() as stack:
        file: IO[bytes] | None = None
        in_file = 0
        while must_wait() and (piece := take_rows(rows, None, room)):
            with reporting_failures(_JOB):
                if file is None:
                    file = tempfile.TemporaryFile(prefix="timetier-rows-")  # noqa: SIM115
                    stack.callback(_close, file)
                pickle.dump(piece, file, pickle.HIGHEST_PROTOCOL)
                file.flush()  # so that a full disk shows before any row comes out
            in_file += 1
        while pieces:
            yield from pieces.pop(0)
        if file is not None:
            with reporting_failures(_JOB):
                file.seek(0)
                for _ in range(in_file):
                    yield from pickle.load(file)
    yield from rows


def _close(file: IO[bytes]) -> None:
    with suppress(OSError):  # it repeats a write that has failed
        file.close()
