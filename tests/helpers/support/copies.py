"""The copy of a timeline that a worker gets by just applying its changes."""

from __future__ import annotations

from typing import Any

Copy = dict[tuple[int, bytes], Any]
"""Values by timestamp and id."""


def is_removed_by(change: Any, key: tuple[int, bytes]) -> bool:
    start = change.timestamp, change.id
    if change.kind == "clear_range":
        return start <= key and (change.end is None or key < change.end)
    return change.kind == "clear" or (change.kind == "delete" and key == start)


def apply_change(copy: Copy, change: Any) -> None:
    if change.kind == "put":
        copy[change.timestamp, change.id] = change.value
    else:
        for key in [key for key in copy if is_removed_by(change, key)]:
            del copy[key]


def copy_of(items: Any) -> Copy:
    return {(item.timestamp, item.id): item.value for item in items}
