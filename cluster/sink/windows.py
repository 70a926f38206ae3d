"""Which windows of a bucket get a next generation besides those with rows to sink, and which wait. *Pure*.

- *Wiped.* Rows deleted by `delete_timeline` or `delete_range` are hidden at once, and removed by the next generation. A
  scan names a timeline with such rows in blocks, with or without rows of its own; each window that holds something of
  them is rewritten. For such a timeline the scan states that at its version nothing is eligible except what the scan
  returned. So the run has read it, in the sense of `plan.py`: the next link's rule for it is (its version, the run's
  cut-offs).
- *Rewritten.* Windows of a file that is small or has a low live share go into a file of this run, so that the old one
  can be removed. Nothing is read from storage for this, so the link keeps its rules and cut-offs.
- *Waiting.* A window with little to sink waits until it has more, but only for a limited time: a block of a few rows
  costs as much for link, footer and read as a full one, and a next generation for a few rows rewrites all the others.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from ..blocks.link import Link
from ..keys import item_keys_timestamps, split_timeline, timeline_hash
from .plan import CutOffs, ScannedTimeline, WindowPlan


class WaitingRows(NamedTuple):
    """What waits for the next run."""

    windows: int
    rows: int


def with_wiped(
    windows: Sequence[WindowPlan], timelines: Sequence[ScannedTimeline], links: Sequence[Link], horizon: int
) -> list[WindowPlan]:
    """Return the windows, plus unexpired ones that may hold rows wiped by their timeline; oldest first."""
    found = {window.start: window for window in windows}
    read = {(window.start, part.key) for window in windows for part, _, _ in window.parts}
    for timeline in timelines:
        if not (timeline.wiped or timeline.erasures):
            continue
        owner_hash = timeline_hash(split_timeline(timeline.key)[1], timeline.owner)
        for link in links:
            is_held = link.window_end > horizon and link.holds_deleted(owner_hash, timeline.wiped, timeline.erasures)
            if not is_held:
                continue
            window = found.setdefault(link.window_start, WindowPlan(link.window_start, link.window_end, link))
            window.due = True
            if (window.start, timeline.key) not in read:
                read.add((window.start, timeline.key))
                window.parts.append((timeline, 0, 0))
    return [found[start] for start in sorted(found)]


def with_rewritten(
    windows: Sequence[WindowPlan], links: Sequence[Link], files: Collection[str], horizon: int
) -> list[WindowPlan]:
    """Return the windows, plus unexpired ones with a block in one of `files`; oldest first."""
    found = {window.start: window for window in windows}
    for link in links:
        if link.window_end > horizon and any(block.file in files for block in link.blocks):
            window = found.setdefault(link.window_start, WindowPlan(link.window_start, link.window_end, link))
            window.due = True
    return [found[start] for start in sorted(found)]


def split_waiting(
    windows: Sequence[WindowPlan], patience: CutOffs, min_bytes: int
) -> tuple[list[WindowPlan], WaitingRows]:
    """Return (windows that sink, what waits).

    A window waits while it has less than `min_bytes` of owners, keys and values to sink, unless it is due or one of its
    rows is older than `patience`.
    """
    now: list[WindowPlan] = []
    waiting = rows = 0
    for window in windows:
        if window.due or _is_old(window, patience) or _eligible_bytes(window, min_bytes) >= min_bytes:
            now.append(window)
        else:
            waiting += 1
            rows += sum(high - low for _, low, high in window.parts)
    return now, WaitingRows(waiting, rows)


def _is_old(window: WindowPlan, patience: CutOffs) -> bool:
    for timeline, low, high in window.parts:
        if min(timeline.written[low:high]) >= patience.written_before:
            continue
        timestamps = item_keys_timestamps(timeline.keys[low:high])
        old = zip(timestamps.tolist(), timeline.written[low:high], strict=True)
        if any(at < patience.event_before and written < patience.written_before for at, written in old):
            return True
    return False


def _eligible_bytes(window: WindowPlan, enough: int) -> int:
    size = 0
    for timeline, low, high in window.parts:
        size += (high - low) * len(timeline.owner)
        size += sum(map(len, timeline.keys[low:high])) + sum(map(len, timeline.values[low:high]))
        if size >= enough:
            break
    return size
