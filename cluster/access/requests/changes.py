"""`Change`, and how an entry of a log becomes changes (*pure*). Watches and consumers share this."""

from __future__ import annotations

from typing import Any, Generic, Literal, NamedTuple

from ...base.support.public_names import public
from ...model.keys import MIN_TIMESTAMP, split_item_key
from ...model.messages import DELETE, ERASE, WIPE, WatchedEntry
from ...model.timelines.deleted_spans import NO_SPAN, bound_position, span_of
from ...model.timelines.fences import NO_ITEM_KEY
from ...model.timelines.packed_items import V

Kind = Literal["put", "delete", "clear", "clear_range", "restart"]


@public
class Change(NamedTuple, Generic[V]):
    """One change of a timeline, as returned by `Table.watch`.

    `owner`: as it was passed to `watch`. `version`: of the timeline after this change. `kind` is one of:

    * "put": the item with `timestamp`, `id` and `value` was written, or replaced.
    * "delete": the item with `timestamp` and `id` was deleted, if it existed.
    * "clear": the whole timeline was deleted.
    * "clear_range": all items from (`timestamp`, `id`) up to but not including `end` were deleted. `end` is also a pair
      of timestamp and id, or None for no upper bound.
    * "restart": forget what you know of this timeline. Its items follow as "put", maybe mixed with new changes. With
      the next `is_last` you have all of them, or the newest ones if the watch has a `restart_limit`.

    Fields that a kind does not name mean nothing. `written_us`: when the change was written, in microseconds since
    1970; 0 for a restart. `is_last`: no further change has this version, so a watch can resume after it.
    """

    owner: Any
    version: int
    kind: Kind
    timestamp: int
    id: bytes
    value: V
    written_us: int = 0
    is_last: bool = True
    end: tuple[int, bytes] | None = None


def changes_of(owner: str | bytes, entry: WatchedEntry, horizon: int) -> list[Change]:
    """Return the changes of an entry, without items that have expired."""
    changes = []
    for kind, key, value in zip(entry.kinds, entry.keys, entry.values, strict=True):
        if key == NO_ITEM_KEY or (kind == ERASE and span_of(key) == NO_SPAN):
            continue
        if kind == ERASE:
            low, high = map(bound_position, span_of(key))
            first = low or (MIN_TIMESTAMP, b"")
            changes.append(Change(owner, entry.version, "clear_range", *first, b"", entry.written, False, high))
            continue
        timestamp, item_id = split_item_key(key) if key else (0, b"")
        name: Kind = "clear" if kind == WIPE else "delete" if kind == DELETE else "put"
        if name == "put" and timestamp < horizon:
            continue
        changes.append(Change(owner, entry.version, name, timestamp, item_id, value, entry.written, is_last=False))
    if changes:
        changes[-1] = changes[-1]._replace(is_last=True)
    return changes
