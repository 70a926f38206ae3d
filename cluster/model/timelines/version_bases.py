"""Keeps the versions that are given after a restore apart from all that were given before it (*pure*).

A restore keeps most versions of its backup (`backup/restore/new_versions.py`), and sets a *base*: the time, in
microseconds. No timeline takes a write in each microsecond, so the base is above every version that the lost cluster
has given. The next write of a timeline below the base, even of one that was never written, *jumps* to base + 1
(`replica/state/jumps.py`).

Proposers need not agree on the base, so it can be raised at any time: a jump is part of the value that is chosen.
"""

from __future__ import annotations

from collections.abc import Mapping

from ...errors import InvalidRequest
from ..keys import is_internal, is_parts_table, table_in

ALL_TABLES = ""  # in the place of a table's name
LEAST_BASE = 10**15  # writes alone take no timeline that far
MOST_BASE = 2**53 - 2**48  # versions have to stay exact in JavaScript
MOST_BASES = 1_000
_LEAD = 1 << 32  # more writes than a timeline takes between two backups

Jump = tuple[int, int]
"""The version of a timeline before an entry, and the version that the entry gives it."""


def has_public_versions(table: bytes) -> bool:
    """Return whether programs see the versions of a table. Others never jump."""
    return bool(table) and not is_internal(table) and not is_parts_table(table)


def unused_version(known: int, now_us: int) -> int:
    """Return a version that no timeline has had, and that is above `known`.

    If the clock is behind `known`, the result still depends on it, so that two restores of one backup differ.
    """
    return now_us if now_us > max(known, LEAST_BASE) else max(known, LEAST_BASE) + _LEAD + now_us % _LEAD


def with_base(bases: Mapping[str, int], table: str, base: int) -> dict[str, int]:
    """Return the bases by table after one was raised. None is ever lowered. Raises InvalidRequest."""
    if not LEAST_BASE <= base <= MOST_BASE:
        raise InvalidRequest(f"versions can't go on from {base}, which is no time in microseconds: check the clocks")
    raised = {**bases, table: max(base, bases.get(table, 0))}
    if len(raised) > MOST_BASES:
        return {ALL_TABLES: max(raised.values())}
    return {name: own for name, own in raised.items() if name == ALL_TABLES or own > raised.get(ALL_TABLES, 0)}


class VersionBases:
    """The bases of a cluster. `highest`: 0 if nothing was ever restored into it."""

    def __init__(self, bases: Mapping[str, int]) -> None:
        self.highest = max(bases.values(), default=0)
        self._bases = {table.encode(): base for table, base in bases.items()}

    def of_table(self, table: bytes) -> int:
        """Return the base of a table, 0 for none."""
        if not has_public_versions(table):
            return 0
        return max(self._bases.get(table, 0), self._bases.get(ALL_TABLES.encode(), 0))

    def jump_of(self, timeline: bytes, version: int) -> Jump | None:
        """Return the jump that the entry after a version makes, if any."""
        if version >= self.highest:
            return None
        base = self.of_table(table_in(timeline))
        return (version, base + 1) if version < base else None

    def version_after(self, timeline: bytes, version: int) -> int:
        """Return the version that the next entry gives to a timeline."""
        jump = self.jump_of(timeline, version)
        return version + 1 if jump is None else jump[1]
