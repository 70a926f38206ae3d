"""Which old windows become one, and which rules its link gets. *Pure*.

An owner's past should lie in few blocks and few links, however old it is. So time is divided into aligned *long
windows*, by default of 3, 12 and 48 windows, and the links in one are merged once all of it is old enough to sink. The
*level* of a link says which is the shortest that contains it: 0 for an ordinary window, then 1, 2 and 3.

**Once for each length.** A merge must raise the level of each link. So merges write an item at most three times, in
whatever order and at whatever pace its neighbours come. A link that has skipped levels, as its generation shows, may
use up the writes that it has saved.

**Backfills.** An item that arrives within a merged window rewrites it. So a link that is `filling` holds up its own
merge, and all merges of its table and bucket that would cover a gap: the backfill may be about to fill that. Only a
history that has come in one run does not wait, as far as it has no gaps.

**Rules.** A rule of an old link holds only in that link's window: in a wider one it would evict late rows that no block
has. So none is carried over. Instead the bucket is scanned with `every_timeline`, and windows are merged only if each
of their owners was read to its end, in the sense of `plan.py`. No cut-off is lower than that of an old rule, so a
replica that has missed the old links evicts by the new one.

**Expiry** rewrites a window in steps, each time as a whole. So nothing is merged that begins to expire within half the
long window, and a merged window is split when it does. A rule holds in any part of its window, so the parts keep all.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from itertools import groupby, pairwise

import msgspec

from ...model.blocks.link import MAX_LINK_BYTES, Link
from ...model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, timeline_hash
from ...model.placement.topology import TablePolicy
from .plan import CutOffs, ScannedTimeline, WindowPlan, windows_of
from .settings import SinkSettings
from .storage_calls import StoredLink

_MOST_LINKS = 500  # that are merged into one: a single write deletes them
_QUIET_SEARCHES = 2  # a bucket sinks only once a week, so a pause of one week does not end a backfill
_FILLING_GENERATIONS = 16  # erasure rewrites links too, and must not hold up their merge for ever


def filling(stored: Sequence[StoredLink], policy: TablePolicy, settings: SinkSettings, now_us: int) -> set[bytes]:
    """Return the keys of the links that a backfill may be at: single windows that got their rows late, and recently.

    `stored`: of one table in one bucket.
    """
    quiet_us = _QUIET_SEARCHES * settings.merge_every_s * 1e6
    us_per_unit = 1e6 / policy.per_second
    found = set()
    for link, written_us in stored:
        # Its oldest rule dates its first rows, unless they have sunk by event time.
        first_cut_off_us = min([link.written_before, *[rule.written_before for rule in link.carried]])
        rows_written_us = min(first_cut_off_us, written_us - int(policy.cold_after * us_per_unit))
        is_late = rows_written_us > link.window_end * us_per_unit + quiet_us
        is_recent = abs(now_us - written_us) < quiet_us  # the two clocks may differ either way
        is_single = link.window_end - link.window_start <= policy.window
        if is_late and is_recent and is_single and link.generation <= _FILLING_GENERATIONS:
            found.add(link.key)
    return found


def due_merges(
    links: Sequence[Link],
    policy: TablePolicy,
    settings: SinkSettings,
    *,
    old_before: int,
    horizon: int,
    filling_keys: Set[bytes] = frozenset(),
) -> list[list[Link]]:
    """Return the links of each merge that is due, oldest first. The longest possible ones are preferred.

    `links`: of one table in one bucket, oldest first. `old_before`: the timestamp before which items may sink.
    `filling_keys`: see `filling`.
    """
    lengths = [policy.window * count for count in (1, *settings.merge_windows)]
    origins = {(link.run, link.generation) for link in links if link.window_end <= old_before}
    is_one_load = len(origins) == 1 and all(generation == 1 for _, generation in origins)
    found: list[list[Link]] = []
    taken: set[bytes] = set()
    for level in range(len(lengths) - 1, 0, -1):
        length = lengths[level]
        for neighbours in _candidates(links, taken, lengths, level):
            start = neighbours[0].window_start
            is_old = (start // length + 1) * length <= old_before
            will_last = horizon == MIN_TIMESTAMP or start - horizon >= length // 2
            waits = _waits_for_backfill(neighbours, filling_keys, is_one_load=is_one_load)
            if is_old and will_last and not waits and _fit_into_one(neighbours, settings):
                found.append(neighbours)
                taken.update(link.key for link in neighbours)
    return sorted(found, key=lambda neighbours: neighbours[0].window_start)


def _candidates(links: Sequence[Link], taken: Set[bytes], lengths: Sequence[int], level: int) -> Iterator[list[Link]]:
    """Yield each series of successive links that may become one link of this level."""
    length, shorter = lengths[level], lengths[level - 1]

    def long_window_of(link: Link) -> int | None:
        may_be_written = _lies_in_one(shorter, link, link) or link.generation <= level
        may_join = may_be_written and link.key not in taken and _lies_in_one(length, link, link)
        return link.window_start // length if may_join else None

    for long_window, series in groupby(links, long_window_of):
        neighbours = list(series)
        # What fits into a shorter window is left to that level. Below the first, a changed `window` can leave several.
        has_this_level = level == 1 or not _lies_in_one(shorter, neighbours[0], neighbours[-1])
        if long_window is not None and len(neighbours) > 1 and has_this_level:
            yield neighbours


def _lies_in_one(length: int, first: Link, last: Link) -> bool:
    """Return whether one aligned window of this length contains all from the first link to the last."""
    return first.window_start // length == (last.window_end - 1) // length


def _waits_for_backfill(links: Sequence[Link], filling_keys: Set[bytes], *, is_one_load: bool) -> bool:
    if any(one.window_end < following.window_start for one, following in pairwise(links)):
        return bool(filling_keys)
    return not is_one_load and any(link.key in filling_keys for link in links)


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
    assert all(one.window_end <= following.window_start for one, following in pairwise(links)), "windows never overlap"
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
