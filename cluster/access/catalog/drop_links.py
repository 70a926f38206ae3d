"""The cold links of a table that is dropped: reading them, and handing their files to the sink. *Pure* (scripts).

The sink only checks files that it knows to have lost blocks. So the files are noted in an internal timeline before
their links go. A note stays until the sink has found its file dead (`sink/garbage.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.blocks.link import RECORDS_AT, Link, decode_link
from ...model.keys import bucket_of, item_key, system_timeline
from ...model.messages import pack_i64
from ...model.timelines.internal import Internal
from ..requests.read_requests import ReadQueries
from ..requests.single_calls import put_items, read_stored_pages

_LINKS_A_PAGE = 16
_MOST_BYTES = 8 << 20  # of links in memory, unless one bucket has more


class BucketLinks(NamedTuple):
    """Links of one table in a bucket. The list is complete while the system timeline has `version`."""

    version: int
    links: list[Link]


def read_links(view: View, table: bytes, buckets: range) -> Script[dict[int, BucketLinks]]:
    """Return the links of a table in the first of these buckets, as many as fit into memory. Raises TimeTierError."""
    found: dict[int, BucketLinks] = {}
    sizes = dict.fromkeys(buckets, 0)
    bounds = {system_timeline(bucket): b"" for bucket in buckets}
    while bounds:
        queries = ReadQueries(list(bounds), list(bounds.values()), [_LINKS_A_PAGE] * len(bounds))
        pages = yield from read_stored_pages(view, queries, view.settings.timeout_s)
        bounds = {}
        for timeline, version, items, more in zip(
            queries.timelines, pages.versions, pages.items, pages.more, strict=True
        ):
            links = found.setdefault(bucket_of(timeline), BucketLinks(version, [])).links
            for item in items:
                if item.timestamp != RECORDS_AT and item.id == table:
                    links.append(decode_link(item.value))
                    sizes[bucket_of(timeline)] += len(item.value)
            if more and items[-1].timestamp != RECORDS_AT:
                bounds[timeline] = item_key(items[-1].timestamp, items[-1].id)
        while len(sizes) > 1 and sum(sizes.values()) > _MOST_BYTES:
            last, _ = sizes.popitem()
            del found[last]
            bounds.pop(system_timeline(last), None)
    return found


def without_blocks(link: Link, versions: Mapping[int, int]) -> Link:
    """Return a link's next generation, which has no rows, and lets no replica evict any.

    `versions`: by hash, one at which each owner has nothing in the blocks. No replica answers by the link before it has
    that version.
    """
    hashes: list[int] = link.owner_hashes().tolist()
    return msgspec.structs.replace(
        link,
        generation=link.generation + 1,
        event_before=link.window_start,
        versions=pack_i64([versions.get(owner) or link.needed_version(owner) for owner in hashes]),
        rows=0,
        raw_bytes=0,
        blocks=[],
        carried=[],
        later=[],
        emptied=b"\xff" * -(-len(hashes) // 8),
        counts=b"",
        clean_to=[],
    )


def notes_timeline(buckets: int) -> bytes:
    """Return the key of the timeline of notes: a file's name is the id of an item, its cold group the value."""
    return Internal.DROPPED.timeline(buckets)


def note_files(view: View, links: Iterable[Link]) -> Script[None]:
    """Note that the files of these links are about to lose blocks. Raises TimeTierError."""
    routing = view.routing
    groups = {
        block.file: routing.cold_group_with(link.bucket, link.cold_group) for link in links for block in link.blocks
    }
    notes = [(file.encode(), b"%d" % group) for file, group in sorted(groups.items())]
    yield from put_items(view, notes_timeline(routing.topology.buckets), 0, notes)
