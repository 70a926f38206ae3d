"""Pauses between the attempts of work that fails."""

from __future__ import annotations

from random import Random

_MOST_DOUBLINGS = 64  # enough to reach any limit, and far from an overflow
_LONGEST_BETWEEN_ATTEMPTS_S = 60.0


def doubled_s(first_s: float, times: int, longest_s: float) -> float:
    """Return a pause that has doubled so many `times`, up to a limit. For callers that count their attempts anyway."""
    return min(first_s * 2.0 ** min(times, _MOST_DOUBLINGS), longest_s)


def pause_before_s(attempt: int, first_s: float) -> float:
    """Return the pause before one of a few attempts, of which the first is number 0 and has none.

    >>> pause_before_s(1, 0.2), pause_before_s(3, 0.2), pause_before_s(1_000, 0.2)
    (0.2, 0.8, 60.0)
    """
    return doubled_s(first_s, attempt - 1, _LONGEST_BETWEEN_ATTEMPTS_S)


class Backoff:
    """Exponential back-off up to a limit. With `random`, each pause is shortened by up to a half."""

    def __init__(self, first_s: float = 0.1, longest_s: float = 3.0, *, random: Random | None = None) -> None:
        self._first_s = self._next_s = first_s
        self._longest_s = longest_s
        self._random = random

    def next_s(self) -> float:
        """Return the seconds to wait before the next attempt."""
        pause_s, self._next_s = self._next_s, doubled_s(self._next_s, 1, self._longest_s)
        return pause_s if self._random is None else pause_s * self._random.uniform(0.5, 1.0)

    def reset(self) -> None:
        """Start again with the shortest pause, after a successful attempt."""
        self._next_s = self._first_s
