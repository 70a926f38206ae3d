"""Pauses between the attempts of work that fails."""

from __future__ import annotations

from random import Random


class Backoff:
    """Exponential back-off up to a limit. With `random`, each pause is shortened by up to a half."""

    def __init__(self, first_s: float = 0.1, longest_s: float = 3.0, *, random: Random | None = None) -> None:
        self._first_s = self._next_s = first_s
        self._longest_s = longest_s
        self._random = random

    def next_s(self) -> float:
        """Return the seconds to wait before the next attempt."""
        pause_s, self._next_s = self._next_s, min(2 * self._next_s, self._longest_s)
        return pause_s if self._random is None else pause_s * self._random.uniform(0.5, 1.0)

    def reset(self) -> None:
        """Start again with the shortest pause, after a successful attempt."""
        self._next_s = self._first_s
