"""All planted bugs."""

from __future__ import annotations

from . import calls, clocks, consensus, deletion, keys, large_values, objects, reads, rebalancing, recovery, sink

BUGS = [
    bug
    for table in (consensus, reads, recovery, sink, deletion, rebalancing, calls, objects, clocks, keys, large_values)
    for bug in table.BUGS
]
BY_NAME = {bug.name: bug for bug in BUGS}
