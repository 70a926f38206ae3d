"""The list `work.changes`, which notes where a loop over it was left (*pure*).

`with` can't tell a `break` or `return` from the end of its block, and would mark unhandled changes as done.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any, TypeVar

T = TypeVar("T")


class TrackedChanges(list[T]):
    """A list like any other, with `stopped_at`."""

    _current: int | None = None
    _has_reached_end = False

    @property
    def stopped_at(self) -> int | None:
        """The index at which the last loop was left. None without a loop, or if any has reached the end.

        One whole loop is enough, since `zip(results, changes)` never asks for the end of its second list.
        """
        return None if self._has_reached_end else self._current

    def __iter__(self) -> Iterator[T]:
        caller = sys._getframe().f_back
        if caller is not None and caller.f_code.co_name == "<genexpr>":  # `any` and `next` stop when they have enough
            yield from super().__iter__()
        else:
            for self._current, change in enumerate(super().__iter__()):
                yield change
        self._has_reached_end = True

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self[:],)  # the receiver may have another release
