"""Removes from a window's blocks the rows that the storage tier hides. *Pure*.

Nothing sinks for this: a tombstone or a newer value stays in the storage tier until it is old enough, and the link
keeps its rules. But a replica that has not applied the deletion would answer with neither the old row nor what has
replaced it. So the link names the version of each deletion in `later`, and replicas wait for it.

The storage tier reports a deletion for weeks, or for good. `Link.clean_to` keeps later rounds from reading the blocks
for it again.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from ...access.datasets.overlays import HiddenRows
from ...model.blocks.link import Link
from ...model.blocks.rows import Rows
from ...model.keys import MIN_TIMESTAMP, split_item_key, timeline_hash, timestamp_floor
from ...model.timelines.deleted_spans import DeletedSpans, last_version


class Suspect(NamedTuple):
    """A link whose blocks may have hidden rows. `owners`: those with such rows, and the last entry that may hide any.

    `has_expired_rows`: these alone are a reason to rewrite it.
    """

    link: Link
    owners: dict[bytes, int]
    has_expired_rows: bool


def suspect_links(facts: HiddenRows, spared: int) -> list[Suspect]:
    """Return the links whose blocks may have hidden rows, oldest first, without those that have expired as a whole.

    `spared`: expired rows that are no further than this below the horizon (table's unit) don't count.
    """
    links = sorted(facts.links, key=lambda link: link.window_start)
    starts = [link.window_start for link in links]
    hiding = [_deletions_in(link, facts) for link in links]
    for (owner, key), version in facts.items.items():
        at = bisect_right(starts, split_item_key(key)[0]) - 1
        if (
            at >= 0
            and version > hiding[at].get(owner, 0)
            and any(b.low <= key < b.high for b in links[at].blocks_of(owner))
        ):
            hiding[at][owner] = version
    floor = timestamp_floor(max(MIN_TIMESTAMP, facts.horizon - spared))
    found = []
    for link, entries in zip(links, hiding, strict=True):
        clean = dict(link.clean_to)
        owners = {one: entry for one, entry in entries.items() if entry > clean.get(timeline_hash(link.table, one), 0)}
        has_expired_rows = any(block.low < floor for block in link.blocks)
        if link.window_end > facts.horizon and (owners or has_expired_rows):
            found.append(Suspect(link, owners, has_expired_rows))
    return found


def _deletions_in(link: Link, facts: HiddenRows) -> dict[bytes, int]:
    """Return the owners whose wipes or deleted spans may hide rows of a link, each with the last such entry."""
    # The link's versions can't rule out a wipe: it may stand for tombstones that the scanned replica still had.
    found = {owner: up_to + 1 for owner, up_to in facts.wiped.items() if link.blocks_of(owner)}
    for owner, spans in facts.deleted_spans.items():
        if link.blocks_of(owner) and link.holds_deleted(timeline_hash(link.table, owner), 0, spans):
            found[owner] = max(last_version(spans) + 1, found.get(owner, 0))
    return found


def as_cleaned(link: Link, owners: Mapping[bytes, int]) -> Link:
    """Return the link with `clean_to` of these owners, whose rows were checked against all entries up to theirs.

    They are in `later` too. So no restore leaves a timeline below them, where new deletions would pass for checked.
    """
    clean, later = dict(link.clean_to), dict(link.later)
    for owner, entry in owners.items():
        owner_hash = timeline_hash(link.table, owner)
        clean[owner_hash], later[owner_hash] = entry, max(entry, later.get(owner_hash, 0))
    return msgspec.structs.replace(link, clean_to=sorted(clean.items()), later=sorted(later.items()))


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
        left.extend(rows.only(keep))
    return msgspec.structs.replace(link, later=sorted(later.items())), left


def after_deletions(link: Link, wiped: Mapping[bytes, int], deleted_spans: Mapping[bytes, DeletedSpans]) -> Link:
    """Return the link, with the versions of the wipes and deleted spans that may hide its rows added to `later`."""
    later = dict(link.later)
    for owner in {owner for owner, up_to in wiped.items() if up_to} | deleted_spans.keys():
        owner_hash, up_to, spans = timeline_hash(link.table, owner), wiped.get(owner, 0), deleted_spans.get(owner, ())
        if link.holds_deleted(owner_hash, up_to, spans):
            later[owner_hash] = max(max(up_to, last_version(spans)) + 1, later.get(owner_hash, 0))
    return msgspec.structs.replace(link, later=sorted(later.items()))


def _hidden_by(facts: HiddenRows, owner: bytes, key: bytes, version: int) -> int:
    """Return an entry that deletes or replaces a row, 0 if there is none."""
    newest = facts.items.get((owner, key), 0)
    if newest > version:
        return newest
    up_to = facts.wiped.get(owner, 0)
    if owner in facts.deleted_spans:
        up_to = max([up_to, *(one.version for one in facts.deleted_spans[owner] if one.covers(key))])
    return up_to + 1 if version <= up_to else 0  # an entry deletes the versions before its own
