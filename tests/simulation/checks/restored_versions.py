"""Checks that no version is given twice: one from before a restore never names another state after it."""

from __future__ import annotations

from timetier.cluster.model.keys import is_internal, is_parts_table, is_system, split_timeline

from ..trace import show_timeline
from .truth import Report, Truth

GIVEN_ONCE = "no version is given twice"


def check_versions(original: Truth, restored: Truth, report: Report) -> None:
    """Compare all that a restored cluster has had with all that the original had, also after the backup."""
    for timeline, history in sorted(restored.timelines.items()):
        table = split_timeline(timeline)[1]
        if is_system(timeline) or is_internal(table) or is_parts_table(table):
            continue  # no program sees their versions
        before = original.of(timeline).states
        if twice := [version for version, items in history.states.items() if before.get(version, items) != items]:
            report(GIVEN_ONCE, f"the original had other items at the versions {twice} of {show_timeline(timeline)}")
        if history.version >= 2**53:
            report(GIVEN_ONCE, f"{show_timeline(timeline)} has version {history.version}, which JavaScript rounds")
