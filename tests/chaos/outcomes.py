"""Which errors a fault may cause. Any other error of a valid call is a violation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from timetier import Corrupt, OutcomeUnknown, Unavailable, WriteManyError

from .notices import Notices

_SHOWN_CHARACTERS = 2_000
_of_losses: list[Notices] = []


@contextmanager
def excusing_lost_files(notices: Notices) -> Iterator[None]:
    """Within the block, all threads take `Corrupt` for transient if it names a file that these notices call lost."""
    _of_losses.append(notices)
    try:
        yield
    finally:
        _of_losses.remove(notices)


def is_transient(error: BaseException) -> bool:
    """Return whether an error only says that the cluster did not answer in time, or that a fault has taken a file."""
    if isinstance(error, Corrupt):
        return any(notices.is_lost(error.file) for notices in _of_losses)
    if isinstance(error, WriteManyError):
        return all(is_transient(result) for result in error.results if isinstance(result, Exception))
    return isinstance(error, Unavailable | OutcomeUnknown)


def describe(error: BaseException) -> str:
    """Return an error as text for the report."""
    return f"{type(error).__name__}: {error}"[:_SHOWN_CHARACTERS]
