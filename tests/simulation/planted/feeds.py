"""Planted bugs in the heads and excerpts of feeds."""

from __future__ import annotations

from .planting import Bug, Edit

BUGS = [
    Bug(
        "fetched pieces are not proven",
        "a piece is of one replica, so it is part of a feed only if a majority has confirmed its version",
        [
            Edit(
                "CacheService._revalidate",
                "lookup.covered()",
                "[page for page in lookup.covered() if type(request) is not FeedRead "
                "or lookup.pages.index(page) not in request.fetched] or lookup.covered()[-1:]",
            )
        ],
        schedule="test_the_head_of_a_replica_that_lags_is_not_believed",
    ),
    Bug(
        "a piece of another version",
        "only a piece of its version extends a proven page",
        [
            Edit(
                "FeedRead._extend",
                "page = self._pages[index]",
                "page = self._pages[index]; excerpt.version = page.version",
            )
        ],
        schedule="test_an_excerpt_of_a_later_version_is_not_joined_to_a_revalidated_page",
    ),
    Bug(
        "a piece forgets the blocks",
        "a piece ends where blocks may have items",
        [Edit("ExcerptsAnswer._head", "if sunk is None else", "if True else")],
        schedule="test_an_excerpt_ends_where_blocks_begin",
    ),
    Bug(
        "a piece has rows of the open entry",
        "a row above the chosen version is invisible",
        [
            Edit("_plain_rows", "timeline.chosen", "timeline.chosen + 1"),
            Edit("ExcerptsAnswer._scan", "<= timeline.chosen", ">= 0"),  # so that the test has to find it
        ],
        schedule="test_an_excerpt_has_no_row_of_an_open_entry",
    ),
    Bug(
        "a piece has deleted spans",
        "an item of a deleted span is invisible",
        [Edit("_plain_rows", "timeline.cleared", "0")],
        schedule="test_an_excerpt_has_no_item_of_a_deleted_span",
    ),
    Bug(
        "a piece of a replica behind its links",
        "hot rows and blocks of a piece are of one version",
        [Edit("ExcerptsAnswer._head", "self._reads.links_of(timeline, now)", "self._reads.links.of_owner(key)")],
        schedule="test_a_replica_that_is_behind_its_links_gives_no_excerpt",
    ),
    Bug(
        "a head by the meta row alone",
        "only a clean version proves that nothing follows a meta row",
        [
            Edit(
                "TimelineCache.recall_versions",
                "[timeline for",
                "[Timeline(timeline.key, timeline.meta(), timeline.digest) for",
            )
        ],
        schedule="test_the_head_of_a_timeline_with_an_open_entry_behind_its_meta_row_is_not_confirmed",
    ),
]
