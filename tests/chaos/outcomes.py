"""Which errors a fault may cause. Any other error of a valid call is a violation."""

from __future__ import annotations

from timetier import OutcomeUnknown, Unavailable, WriteManyError

_SHOWN_CHARACTERS = 2_000


def is_transient(error: BaseException) -> bool:
    """Return whether an error only says that the cluster did not answer in time."""
    if isinstance(error, WriteManyError):
        return all(is_transient(result) for result in error.results if isinstance(result, Exception))
    return isinstance(error, Unavailable | OutcomeUnknown)


def describe(error: BaseException) -> str:
    """Return an error as text for the report."""
    return f"{type(error).__name__}: {error}"[:_SHOWN_CHARACTERS]
