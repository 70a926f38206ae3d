"""The list `work.changes`, which notes where a loop over it was left (*pure*).

`with` can't tell a `break` or `return` from the end of its block, and would mark unhandled changes as done. Nor can the
list tell them from a search such as `any`, so it treats all loops alike.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, TypeVar

T = TypeVar("T")


class TrackedChanges(list[T]):
    """A list like any other, with `stopped_at`."""

    def __init__(self, changes: Iterable[T]) -> None:
        super().__init__(changes)
        self._running: dict[object, int] = {}  # the index that each loop is at
        self._left: set[int] = set()

    @property
    def stopped_at(self) -> int | None:
        """The lowest index at which a loop was left, or still is. None if there is none.

        A loop that reaches the end makes up for those that were left before, but not for one that runs around it.
        """
        return min([*self._running.values(), *self._left], default=None)

    def __iter__(self) -> Iterator[T]:
        loop = object()
        try:
            for self._running[loop], change in enumerate(super().__iter__()):
                yield change
        except GeneratorExit:
            self._left.add(self._running[loop])
            del self._running[loop]
            raise
        self._running.pop(loop, None)
        self._left.clear()

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self[:],)  # the receiver may have another release
