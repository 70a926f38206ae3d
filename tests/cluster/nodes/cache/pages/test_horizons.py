"""What one strong read has learnt of a horizon holds for the other pages of that table and bucket."""

from array import array

from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.nodes.cache.pages.horizons import KnownHorizons
from timetier.cluster.nodes.cache.pages.labels import Label
from timetier.cluster.nodes.cache.pages.page import CachedPage


def page_at(horizon):
    page = CachedPage(3, b"", b"", horizon, [item_key(10), item_key(20)], b"ab", array("q", [0, 1, 2]))
    page.label = Label(bytes(16), 3, (horizon,) * 3, 0).packed()
    return page


def test_a_page_gets_the_hashes_of_a_horizon_only_with_its_cut():
    known, page = KnownHorizons(), page_at(5)
    known.learn(timeline_key(b"t", b"ann", 1), page_at(15))
    cut = known.applied(timeline_key(b"t", b"bob", 1), page)
    assert (cut.keys, cut.label) == ([item_key(20)], page_at(15).label)
    assert known.applied(timeline_key(b"other", b"bob", 1), page) is page
