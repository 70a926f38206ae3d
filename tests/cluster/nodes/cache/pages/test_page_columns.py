"""Finding items in cached pages, column by column."""

import msgspec
from hypothesis import example, given
from hypothesis import strategies as st
from timetier.cluster.model.keys import MIN_TIMESTAMP, item_key, split_item_key
from timetier.cluster.model.messages import PUT
from timetier.cluster.nodes.cache.pages.page import CachedPage, TimelineRows
from timetier.cluster.nodes.cache.pages.page_columns import find_items, item_columns

# Of few different bytes, those of a key's end among them, so that a key also stands across two others.
STARTS = st.lists(st.sampled_from(item_key(0)[8:] + b"\x01"), min_size=8, max_size=8).map(bytes)
PLAIN = STARTS.map(lambda start: start + item_key(0)[8:])
KEYS = st.one_of(PLAIN, st.builds(lambda key: item_key(split_item_key(key)[0], b"id"), PLAIN))


@given(st.sets(PLAIN, max_size=20) | st.sets(KEYS, max_size=20), st.lists(KEYS, max_size=5))
@example({item_key(timestamp) for timestamp in range(0, 1_000, 2)}, [item_key(7)])
def test_items_are_found_and_no_others(present, others):
    keys, ones = sorted(present, reverse=True), [1] * len(present)
    rows = TimelineRows(keys, bytes([PUT]) * len(keys), keys, ones, ones)
    page = CachedPage.of(rows, version=1, low=b"", high=b"", horizon=MIN_TIMESTAMP)
    joined = b"".join(page.keys)
    wanted = [*others, *keys, *[joined[at : at + 10] for at in range(len(joined) - 9)]]

    pages, places, rest = find_items({b"t": page}, [b"t"] * len(wanted), wanted)
    _, items, fitting = item_columns(pages, places, {}, 1 << 20)

    assert (rest, fitting) == ([], len(wanted))
    values = [item and item[1] for item in msgspec.msgpack.decode(items)]
    assert values == [key if key in present else None for key in wanted]
