"""Checks that a backup is a cut: if write A was acknowledged or read before write B began, a backup with B has A.

That holds exactly if some instant of the backup lies after the beginning of each write that it has, and before anybody
knew of a write that it lacks. Times are those of `history.py`.

Like a power failure, a cut may keep a write that was in flight, even if the cluster then chose another one for that
version. So the last version of a timeline in a backup may differ from the one in the history.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from .history import Count, Done, Get, Item, Key, Operation, Page, ReadPage, Seen, Write
from .specification import reported_version


class Instant:
    """When the cut of a backup can have been: from `earliest` to `latest`, by what it `has` and `lacks`."""

    def __init__(self, began_at: float, ended_at: float) -> None:
        self.earliest, self._last_begun = began_at, "the backup"
        self.latest, self._first_lacking = ended_at, "its end"

    def has(self, write: str, began_at: float) -> None:
        """Note a write that is in the backup. It did not exist before `began_at`."""
        if began_at > self.earliest:
            self.earliest, self._last_begun = began_at, f"{write}, which it has,"

    def lacks(self, write: str, known_at: float) -> None:
        """Note a write that is not in the backup. It had certainly been made by `known_at`."""
        if known_at < self.latest:
            self.latest, self._first_lacking = known_at, write

    @property
    def violation(self) -> str:
        """Why there is no such instant, "" if there is one."""
        if self.earliest <= self.latest:
            return ""
        return (
            f"it lacks {self._first_lacking}, known at {self.latest:.6f}, "
            f"although {self._last_begun} began only at {self.earliest:.6f}"
        )


class BackedUp(NamedTuple):
    """A timeline in a backup. `items`: newest first."""

    version: int = 0
    items: tuple[Seen, ...] = ()


def narrow(instant: Instant, history: Iterable[Operation], backup: Mapping[str, BackedUp]) -> None:
    """Tell `instant` what a history of clients says about the writes in a backup. No two may have the same value."""
    values = {item.value for timeline in backup.values() for item in timeline.items}
    for one in history:
        version, known = backup.get(one.timeline, BackedUp()).version, _known_version(one)
        if known > version and one.returned_at is not None:
            instant.lacks(f"version {known} of {one.timeline}", one.returned_at)
        if isinstance(write := one.arguments, Write):
            # A write with `keep_last` that finds nothing to delete answers with the version of another one.
            is_earlier = isinstance(one.result, Done) and not write.keep_last and 0 < known < version
            if is_earlier or any(mutation.value and mutation.value in values for mutation in write.mutations):
                instant.has(f"the {one.kind} {one.number} of {one.client} in {one.timeline}", one.called_at)


def as_reads(instant: Instant, history: Iterable[Operation], backup: Mapping[str, BackedUp]) -> Iterator[Operation]:
    """Yield reads at the `instant` of a cut, with the items of its backup. They have to fit into the history."""
    timelines: dict[str, list[Operation]] = {name: [] for name in backup}
    for one in history:
        timelines.setdefault(one.timeline, []).append(one)
    for name, operations in timelines.items():
        version, items = backup.get(name, BackedUp())
        earlier = (one for one in operations if _has_returned(one, instant.earliest))
        reads: list[tuple[Get | ReadPage, Item | Page]]
        if max(map(_known_version, earlier), default=0) >= version:
            reads = [(ReadPage(None, len(items) + 1), Page(items, False))]
        else:  # its last version may never have been chosen
            found = {item.key: item for item in items}
            reads = [(Get(key), Item(found.get(key))) for key in _settled_keys(instant, operations, found)]
        yield from (Operation("backup", name, "backup", *read, instant.earliest, instant.latest) for read in reads)


def _settled_keys(instant: Instant, operations: Sequence[Operation], found: Mapping[Key, Seen]) -> list[Key]:
    """Return the keys that were ever written, without those that a write in flight at the cut may have changed."""
    writes = [one.arguments for one in operations if isinstance(one.arguments, Write)]
    keys = {*found, *(one.key for write in writes for one in write.mutations if one.value and one.key)}
    for one in operations:
        if one.called_at > instant.latest or (_has_returned(one, instant.earliest) and isinstance(one.result, Done)):
            continue
        asked = one.arguments
        if isinstance(asked, Write):
            for mutation in asked.mutations:
                if mutation.action == "append":  # each attempt may get another key
                    keys -= {mutation.key, *(key for key, item in found.items() if item.value == mutation.value)}
                else:
                    keys = {key for key in keys if not mutation.changes(key)}
        elif one.kind in ("put_new", "pop"):  # recorded as a read if its condition has failed in the end
            assert isinstance(asked, Count | Get)
            keys -= {asked.low if isinstance(asked, Count) else asked.key}
    return sorted(keys)


def _has_returned(operation: Operation, by: float) -> bool:
    return operation.returned_at is not None and operation.returned_at <= by


def _known_version(operation: Operation) -> int:
    """Return the greatest version that a result shows to exist."""
    result = operation.result
    seen = result.items if isinstance(result, Page) else (result.item,) if isinstance(result, Item) else ()
    return max([reported_version(operation) or 0, *(item.version or 0 for item in seen if item is not None)])
