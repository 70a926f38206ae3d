"""Checks that no head of a large value is chosen without its parts."""

from __future__ import annotations

from timetier.cluster.keys import parts_timeline, timeline_key
from timetier.cluster.timelines.heads import head_of

from ..plan import BUCKETS, TABLE
from .truth import Report, Truth

WHOLE = "large values are whole"
OWNER = "large"
TIMELINE = timeline_key(TABLE.encode(), OWNER.encode(), BUCKETS)
PARTS = parts_timeline(TIMELINE)


def check_heads(truth: Truth, version: int, report: Report) -> None:
    """Check the new heads of an entry that was just chosen."""
    parts = truth.of(PARTS)
    present = parts.items(parts.version)
    for head in filter(None, map(head_of, truth.of(TIMELINE).entries[version].values)):
        if any(key not in present for key in head.part_keys()):
            report(WHOLE, f"version {version} has a head of upload {head.upload.hex()}, which lacks parts")
