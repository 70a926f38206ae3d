"""The layout of a timeline's digest (*pure*).

A digest has three parts: a hash of the rows, a count of log entries, and a hash of those entries' request ids. Replicas
trim their logs at different times, so their digests may cover different entries.

They also drop tombstones at different times, and raise `wiped` in their place (`upkeep/old_entries.py`). If a block
with a deleted item is linked in between, one replica keeps the tombstone and another has only its `wiped`. So digests
that differ are requested again, without the tombstones for which the highest `wiped` stands.
"""

from __future__ import annotations

from collections.abc import Sequence

ROWS_BYTES, COUNT_BYTES, IDS_BYTES = 10, 2, 4
DIGEST_BYTES = ROWS_BYTES + COUNT_BYTES + IDS_BYTES

NO_WIPED = -1


def wiped_to_ask_with(reported: Sequence[int], asked: int) -> int:
    """Return the `wiped` for the next request, after digests have differed. If that is `asked`, the replicas differ."""
    return asked if NO_WIPED in reported else max(asked, *reported)


def comparable(digests: Sequence[bytes]) -> list[bytes]:
    """Make digests of one version comparable. If they cover different log entries, keep only the hash of the rows."""
    if len({digest[ROWS_BYTES : ROWS_BYTES + COUNT_BYTES] for digest in digests}) > 1:
        return [digest[:ROWS_BYTES] for digest in digests]
    return list(digests)
