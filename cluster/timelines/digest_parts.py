"""The layout of a timeline's digest (*pure*).

It has a hash of the rows, the number of entries whose request ids are included, and a hash of these ids.
Replicas remove old log records at different times, so they may have the ids of different entries.
"""

from __future__ import annotations

from collections.abc import Sequence

ROWS_BYTES, COUNT_BYTES, IDS_BYTES = 10, 2, 4


def comparable(digests: Sequence[bytes]) -> list[bytes]:
    """Return digests of one version, without their ids if those are of different entries."""
    if len({digest[ROWS_BYTES : ROWS_BYTES + COUNT_BYTES] for digest in digests}) > 1:
        return [digest[:ROWS_BYTES] for digest in digests]
    return list(digests)
