"""Removes from a window's blocks the rows that the storage tier hides. *Pure*.

Nothing sinks for this: a tombstone or a newer value stays in the storage tier until it is old enough, and the link
keeps its rules. But a replica that has not applied the deletion would answer with neither the old row nor what has
replaced it. So the link names the version of each deletion in `later`, and replicas wait for it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from itertools import compress

import msgspec

from ..blocks.link import Link
from ..blocks.rows import Rows
from ..datasets.overlays import HiddenRows
from ..keys import MIN_TIMESTAMP, split_item_key, timeline_hash, timestamp_floor
from ..timelines.erasures import Erasures, last_version


def suspect_links(facts: HiddenRows, spared: int) -> list[Link]:
    """Return the links whose blocks may have hidden rows, oldest first, without those that have expired as a whole.

    `spared`: expired rows that are no further than this below the horizon (table's unit) don't count.
    """
    links = sorted(facts.links, key=lambda link: link.window_start)
    starts = [link.window_start for link in links]
    with_items: set[int] = set()
    for owner, key in facts.items:
        at = bisect_right(starts, split_item_key(key)[0]) - 1
        if at >= 0 and at not in with_items and any(b.low <= key < b.high for b in links[at].blocks_of(owner)):
            with_items.add(at)
    floor = timestamp_floor(max(MIN_TIMESTAMP, facts.horizon - spared))
    return [
        link
        for at, link in enumerate(links)
        if link.window_end > facts.horizon
        and (at in with_items or any(block.low < floor for block in link.blocks) or _holds_deleted(link, facts))
    ]


def _holds_deleted(link: Link, facts: HiddenRows) -> bool:
    # The link's versions can't rule out a wipe: it may stand for tombstones that the scanned replica still had.
    return any(link.blocks_of(owner) for owner in facts.wiped) or any(
        link.holds_deleted(timeline_hash(link.table, owner), 0, spans) for owner, spans in facts.erasures.items()
    )


def without_hidden(link: Link, blocks: Iterable[Rows], facts: HiddenRows) -> tuple[Link, Rows]:
    """Return the link, with the versions that hide its rows added to `later`, and the rows that stay visible."""
    floor = timestamp_floor(facts.horizon)
    later, left = dict(link.later), Rows()
    for rows in blocks:
        keep = []
        for owner, key, version in zip(rows.owners, rows.keys, rows.versions, strict=True):
            entry = _hidden_by(facts, owner, key, version)
            keep.append(not entry and key >= floor)
            if entry:
                owner_hash = timeline_hash(link.table, owner)
                later[owner_hash] = max(entry, later.get(owner_hash, 0))
        left.extend(
            Rows(
                list(compress(rows.owners, keep)),
                list(compress(rows.keys, keep)),
                list(compress(rows.values, keep)),
                list(compress(rows.versions, keep)),
                list(compress(rows.written, keep)),
            )
        )
    return msgspec.structs.replace(link, later=sorted(later.items())), left


def after_deletions(link: Link, wiped: Mapping[bytes, int], erasures: Mapping[bytes, Erasures]) -> Link:
    """Return the link, with the versions of the wipes and deleted spans that may hide its rows added to `later`."""
    later = dict(link.later)
    for owner in {owner for owner, up_to in wiped.items() if up_to} | erasures.keys():
        owner_hash, up_to, spans = timeline_hash(link.table, owner), wiped.get(owner, 0), erasures.get(owner, ())
        if link.holds_deleted(owner_hash, up_to, spans):
            later[owner_hash] = max(max(up_to, last_version(spans)) + 1, later.get(owner_hash, 0))
    return msgspec.structs.replace(link, later=sorted(later.items()))


def _hidden_by(facts: HiddenRows, owner: bytes, key: bytes, version: int) -> int:
    """Return an entry that deletes or replaces a row, 0 if there is none."""
    newest = facts.items.get((owner, key), 0)
    if newest > version:
        return newest
    up_to = facts.wiped.get(owner, 0)
    if owner in facts.erasures:
        up_to = max([up_to, *(one.version for one in facts.erasures[owner] if one.covers(key))])
    return up_to + 1 if version <= up_to else 0  # an entry deletes the versions before its own
