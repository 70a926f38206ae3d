"""The record of the timelines whose loss an operator has accepted (*pure*); see `paxos/rebuilding.py`.

| row | value | removed |
|---|---|---|
| `Y timeline` | its *fence*: a version below which this replica must not take it back | becomes the next |
| `Y timeline` | nothing: it is whole again, but what depends on it is not yet repaired | by `mark_repaired` |
| `N unrepaired` | nothing: there are `Y` rows, so that a damaged block may have taken some | with the last of them |
| `N unsaved` | nothing: the files that were set aside may have rows that no replica has | with those files |
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from ....base.support.key_ranges import KeyRange
from ....model.messages import Unrepaired
from ....model.timelines.version_bases import LEAST_BASE
from .core import Core
from .engine import NAME, Engine
from .row_kinds import ACCEPTED_LOSS, FACT, META, end_of
from .rows import VERSION_BYTES, chosen_in

UNREPAIRED_KEY = FACT + b"unmended"
UNSAVED_KEY = FACT + b"unsaved"
LEAST_FENCE = LEAST_BASE  # so a version shows whether it has jumped, after a loss or after a restore
NO_FENCE = b""
TIMELINES_PER_LIST = 1_000


def has_unsaved_rows(engine: Engine) -> bool:
    """Return whether a loss was accepted since `forget_unsaved_rows`, as opposed to being healed from peers."""
    return engine.get(UNSAVED_KEY) is not None


def forget_unsaved_rows(engine: Engine) -> None:
    """Record in the pending batch that no file is set aside any more."""
    engine.delete(UNSAVED_KEY)


def record_again(engine: Engine, ranges: Sequence[KeyRange]) -> None:
    """Replace the `Y` rows of some timelines, which were in a damaged block. An old fence must not come back."""
    for low, high in ranges:
        for name, _ in engine.scan_once(ACCEPTED_LOSS + low, ACCEPTED_LOSS + high):
            engine.delete(name)
        for name, row in engine.scan_once(META + low, META + high):
            if chosen_in(row) >= LEAST_FENCE:
                engine.put(ACCEPTED_LOSS + name[1:], NO_FENCE)
    _note_whether_any(engine)


def _note_whether_any(engine: Engine) -> bool:
    """Return whether there are `Y` rows, and remove the fact that says so if not."""
    has_any = next(engine.scan(ACCEPTED_LOSS, end_of(ACCEPTED_LOSS)), None) is not None
    if not has_any:
        engine.delete(UNREPAIRED_KEY)
    return has_any


class AcceptedLosses:
    """The record of one replica. `has_any`: whether it has a timeline."""

    def __init__(self, core: Core) -> None:
        self.has_any = core.engine.get(UNREPAIRED_KEY) is not None
        self._core = core

    def fence(self, key: bytes, version: int) -> None:
        """Record in the pending batch that a lost timeline goes on at this version or above."""
        assert version >= LEAST_FENCE and self._core.quarantine.has_lost(key), "An accepted timeline jumps"
        engine = self._core.engine
        engine.put(UNSAVED_KEY, b"")
        engine.put(UNREPAIRED_KEY, b"")
        engine.put(ACCEPTED_LOSS + key, version.to_bytes(VERSION_BYTES))
        self.has_any = True

    def fences(self, low: bytes, high: bytes) -> dict[bytes, int]:
        """Return the fences of the timelines with low <= key < high."""
        rows = self._core.engine.scan(ACCEPTED_LOSS + low, ACCEPTED_LOSS + high) if self.has_any else ()
        return {name[1:]: int.from_bytes(row) for name, row in rows if row != NO_FENCE}

    def lift_fence(self, key: bytes) -> None:
        """Record in the pending batch that a timeline with a fence is whole again."""
        self._core.engine.put(ACCEPTED_LOSS + key, NO_FENCE)

    def unrepaired(self, cursor: bytes) -> Unrepaired:
        """Return the next timelines that are served again, and whose dependents are not yet repaired."""
        rows = self._core.engine.scan(ACCEPTED_LOSS + cursor, end_of(ACCEPTED_LOSS))
        keys = [row[NAME][1:] for row in islice(rows, TIMELINES_PER_LIST + 1)]
        following = keys.pop() if len(keys) > TIMELINES_PER_LIST else b""
        return Unrepaired([key for key in keys if not self._core.quarantine.has_lost(key)], following)

    def mark_repaired(self, keys: list[bytes]) -> None:
        """Take timelines out of the record, except those that are lost: they have yet to change."""
        if not self.has_any:
            return
        engine = self._core.engine
        for key in keys:
            if not self._core.quarantine.has_lost(key):
                engine.delete(ACCEPTED_LOSS + key)
        self.has_any = _note_whether_any(engine)
