"""All planted bugs."""

from __future__ import annotations

from . import (
    backups,
    calls,
    clocks,
    consensus,
    consumers,
    deletion,
    feeds,
    keys,
    large_values,
    objects,
    reads,
    rebalancing,
    recovery,
    restores,
    sink,
)

_TABLES = (
    consensus,
    reads,
    recovery,
    restores,
    sink,
    deletion,
    rebalancing,
    calls,
    objects,
    clocks,
    keys,
    large_values,
    consumers,
    backups,
    feeds,
)
BUGS = [bug for table in _TABLES for bug in table.BUGS]
BY_NAME = {bug.name: bug for bug in BUGS}
