"""Deleted spans against a naive model: the list of all deletions."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, timestamp_floor
from timetier.cluster.model.timelines.deleted_spans import (
    DeletedSpan,
    DeletedSpans,
    bound_position,
    decode_spans,
    encode_spans,
    erases_any,
    is_erased,
    is_span_key,
    joined,
    span_key,
    span_of,
    with_span,
    without_expired,
)

BOUNDS = st.one_of(st.just(b""), st.integers(0, 20).map(timestamp_floor), st.integers(0, 20).map(item_key))
SPANS = st.lists(st.tuples(BOUNDS, BOUNDS).filter(lambda span: not span[1] or span[0] < span[1]), max_size=12)
KEYS = [item_key(timestamp, item_id) for timestamp in range(21) for item_id in (b"", b"a")]


def after(spans: list[tuple[bytes, bytes]]) -> tuple[DeletedSpans, list[DeletedSpan]]:
    """Return the deleted spans after these deletions, and all deletions one by one."""
    deleted_spans: DeletedSpans = ()
    deletions = [DeletedSpan(*span, version) for version, span in enumerate(spans, 1)]
    for one in deletions:
        deleted_spans = with_span(deleted_spans, one)
    return deleted_spans, deletions


def deleted_up_to(deletions: list[DeletedSpan], key: bytes) -> int:
    return max([one.version for one in deletions if one.covers(key)], default=0)


@given(SPANS)
def test_a_row_is_deleted_if_any_later_deletion_covers_it(spans: list[tuple[bytes, bytes]]) -> None:
    deleted_spans, deletions = after(spans)
    assert len(deleted_spans) <= 2 * len(spans)
    assert all(one.high and one.high <= following.low for one, following in pairwise(deleted_spans))
    for key in KEYS:
        last = deleted_up_to(deletions, key)
        assert is_erased(deleted_spans, key, last) or not last
        assert not is_erased(deleted_spans, key, last + 1)
        assert erases_any(deleted_spans, [key]) or not last
    assert decode_spans(encode_spans(deleted_spans)) == deleted_spans


@given(SPANS, st.integers(0, 12))
def test_what_two_replicas_know_can_be_joined_in_any_order(spans: list[tuple[bytes, bytes]], cut: int) -> None:
    (some, _), (every, deletions) = after(spans[:cut]), after(spans)
    for found in (joined(some, every), joined(every, some)):
        for key in KEYS:
            last = deleted_up_to(deletions, key)
            assert is_erased(found, key, last) or not last
            assert not is_erased(found, key, last + 1)


@given(SPANS, st.integers(0, 21))
def test_spans_below_the_horizon_are_dropped(spans: list[tuple[bytes, bytes]], horizon: int) -> None:
    (deleted_spans, deletions), floor = after(spans), timestamp_floor(horizon)
    left = without_expired(deleted_spans, floor)
    assert all(not one.high or one.high > floor for one in left)
    for key in KEYS:
        if key >= floor:
            assert is_erased(left, key, deleted_up_to(deletions, key)) == (deleted_up_to(deletions, key) > 0)


def test_one_deletion_after_another_of_everything_older_leaves_one() -> None:
    deleted_spans, _ = after([(b"", timestamp_floor(at)) for at in range(1_000)])
    assert deleted_spans == (DeletedSpan(b"", timestamp_floor(999), 1_000),)


@given(SPANS)
def test_the_key_of_a_span_names_it(spans: list[tuple[bytes, bytes]]) -> None:
    for span in spans:
        assert is_span_key(span_key(*span))
        assert span_of(span_key(*span)) == span


@pytest.mark.parametrize(
    "key",
    [
        b"",
        b"\x00",
        item_key(5),
        span_key(item_key(5), item_key(5)),
        span_key(item_key(5), item_key(4)),
        span_key(b"short", b""),
        span_key(b"", b"x" * 600),
        b"\xff\xff" + item_key(5),
    ],
)
def test_other_bytes_name_no_span(key: bytes) -> None:
    assert not is_span_key(key)


@pytest.mark.parametrize(
    ("bound", "place"),
    [
        (b"", None),
        (timestamp_floor(7), (7, b"")),
        (item_key(7, b"a\x00b"), (7, b"a\x00b")),
        (item_key(7, b"a") + b"\x00", (7, b"a\x00")),
        (timestamp_floor(MIN_TIMESTAMP), (MIN_TIMESTAMP, b"")),
        (item_key(MAX_TIMESTAMP, b"\xff"), (MAX_TIMESTAMP, b"\xff")),
    ],
)
def test_a_bound_is_the_place_of_the_first_item_that_is_not_below_it(
    bound: bytes, place: tuple[int, bytes] | None
) -> None:
    assert bound_position(bound) == place
    if place is not None:
        assert item_key(*place) >= bound
