"""The layout of a timeline's digest (*pure*).

A digest has three parts: a hash of the rows, a count of log entries, and a hash of those entries' request ids. Replicas
trim their logs at different times, so their digests may cover different entries.
"""

from __future__ import annotations

from collections.abc import Sequence

ROWS_BYTES, COUNT_BYTES, IDS_BYTES = 10, 2, 4


def comparable(digests: Sequence[bytes]) -> list[bytes]:
    """Make digests of one version comparable. If they cover different log entries, keep only the hash of the rows."""
    if len({digest[ROWS_BYTES : ROWS_BYTES + COUNT_BYTES] for digest in digests}) > 1:
        return [digest[:ROWS_BYTES] for digest in digests]
    return list(digests)
