"""Which old windows become one, and which rules its link gets. *Pure*.

An owner's past should lie in few blocks and few links, however old it is. So the windows of an aligned *span*, by
default of 3, 12 or 48 of them, are merged once all of the span is old enough to sink.

**Rules.** A rule of an old link holds only in that link's window: in a wider one it would evict late rows that no block
has. So none is carried over. Instead the bucket is scanned with `every_timeline`, and windows are merged only if each
of their owners was read to its end, in the sense of `plan.py`. No cut-off is lower than that of an old rule, so a
replica that has missed the old links evicts by the new one.

**Expiry** rewrites a window in steps, each time as a whole. So no span is merged that begins to expire within half its
length, and a long window is split when it does. A rule holds in any part of its window, so the parts keep them all.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby, pairwise

import msgspec

from ..blocks.link import MAX_LINK_BYTES, Link
from ..keys import MAX_TIMESTAMP, MIN_TIMESTAMP, timeline_hash
from ..placement.topology import TablePolicy
from .plan import CutOffs, ScannedTimeline, WindowPlan, windows_of
from .settings import SinkSettings

_MOST_LINKS = 500  # that are merged into one: a single write deletes them


def spans_to_merge(
    links: Sequence[Link], policy: TablePolicy, settings: SinkSettings, *, old_before: int, horizon: int
) -> list[list[Link]]:
    """Return the links of each longest span that is to be merged, oldest first.

    `links`: of one table in one bucket, oldest first. `old_before`: the timestamp before which items may sink.
    """
    found: list[list[Link]] = []
    left = list(links)
    for length in [policy.window * count for count in reversed(settings.merge_windows)]:
        spans = [(number * length, list(its)) for number, its in groupby(left, lambda x: x.window_start // length)]  # noqa: B023
        left = []
        for start, its in spans:
            is_old = its[-1].window_end <= start + length <= old_before
            will_last = horizon == MIN_TIMESTAMP or its[0].window_start - horizon >= length // 2
            if len(its) > 1 and is_old and will_last and _fit_into_one(its, settings):
                found.append(its)
            else:
                left += its
    return sorted(found, key=lambda its: its[0].window_start)


def _fit_into_one(links: Sequence[Link], settings: SinkSettings) -> bool:
    """Return whether the rows of these links fit into memory together, and their owners and blocks into one link."""
    return (
        len(links) <= _MOST_LINKS
        and sum(link.raw_bytes for link in links) <= settings.bucket_bytes
        and sum(link.nbytes for link in links) <= MAX_LINK_BYTES
    )


def cut_offs_for(links: Sequence[Link], written_before: int) -> CutOffs:
    """Return the cut-offs with which a bucket is scanned to merge these links, given the run's for the write time."""
    rules = [link.written_before for link in links] + [rule.written_before for link in links for rule in link.carried]
    return CutOffs(max(link.window_end for link in links), max(written_before, *rules))


def merged_window(
    links: Sequence[Link], timelines: Sequence[ScannedTimeline], cut_offs: CutOffs, horizon: int
) -> WindowPlan | None:
    """Return the window that replaces these links; None unless the scan gives each of their owners a rule.

    `timelines`: all of the bucket, as scanned with `cut_offs`.
    """
    table = links[0].table
    owners = {owner for link in links for owner in link.owner_hashes().tolist()}
    parts = [one for one in timelines if timeline_hash(table, one.owner) in owners]
    read = {timeline_hash(table, one.owner) for one in parts if one.until == MAX_TIMESTAMP}
    needed = cut_offs_for(links, cut_offs.written_before)
    if read != owners or needed.event_before > cut_offs.event_before or needed.written_before > cut_offs.written_before:
        return None
    old = msgspec.structs.replace(
        links[0].without_owners(),
        window_end=links[-1].window_end,
        generation=max(link.generation for link in links),
        later=sorted(pair for link in links for pair in link.later),  # the last of an owner counts
    )
    late = windows_of(timelines, [old], old.window_end - old.window_start, horizon)
    with_rows = [part for window in late if window.old is old for part in window.parts]
    return WindowPlan(old.window_start, old.window_end, old, [*with_rows, *[(one, 0, 0) for one in parts]])


def split_at_horizon(link: Link, policy: TablePolicy, settings: SinkSettings, horizon: int) -> list[WindowPlan]:
    """Return the windows that replace one in which items expire: the nearer to the horizon, the shorter."""
    cuts: set[int] = set()
    for short, long in pairwise(policy.window * count for count in (1, *settings.merge_windows)):
        cuts.update(range((horizon // short + 1) * short, (horizon // long + 1) * long + 1, short))
    inner = sorted(cut for cut in cuts if link.window_start < cut < link.window_end)
    if len(inner) * link.nbytes > MAX_LINK_BYTES:  # one write has all the links, each with all owners
        inner = []
    return [
        WindowPlan(start, end, msgspec.structs.replace(link, event_before=min(link.event_before, end)))
        for start, end in pairwise([link.window_start, *inner, link.window_end])
    ]
