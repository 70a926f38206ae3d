"""The copy of a timeline that an application keeps from the changes of a watch."""

from __future__ import annotations

from typing import Any

from timetier import Change


class Follower:
    """`items`: values by timestamp and id, as of `version`. A version shows only once its last change has come.

    `gaps`: the timeline may have versions that change no item, which a watch leaves out.
    """

    def __init__(self, *, gaps: bool = False) -> None:
        self._gaps = gaps
        self.items: dict[tuple[int, bytes], Any] = {}
        self.version = 0
        self._unfinished: list[Change[Any]] = []

    def resume(self) -> int:
        """Forget the changes of an unfinished version, and return the version after which a new watch begins."""
        self._unfinished.clear()
        return self.version

    def take(self, change: Change[Any]) -> None:
        """Apply the next change. Raises AssertionError if a version is left out, or comes twice."""
        self._unfinished.append(change)
        if not change.is_last:
            return
        changes, self._unfinished = self._unfinished, []
        if any(one.kind == "restart" for one in changes):
            assert change.version >= self.version, f"a watch goes back from version {self.version} to {change}"
        else:
            wanted = max(self.version + 1, change.version) if self._gaps else self.version + 1
            assert {one.version for one in changes} == {wanted}, f"after {self.version} come {changes}"
        for one in changes:
            self._apply(one)
        self.version = change.version

    def _apply(self, change: Change[Any]) -> None:
        key = change.timestamp, change.id
        if change.kind == "put":
            self.items[key] = change.value
        elif change.kind == "delete":
            self.items.pop(key, None)
        elif change.kind == "clear_range":
            end = change.end
            self.items = {at: value for at, value in self.items.items() if at < key or (end is not None and at >= end)}
        else:
            self.items.clear()
