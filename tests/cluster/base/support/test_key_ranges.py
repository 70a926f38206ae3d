"""Sets of ranges behave as the sets of their keys."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from timetier.cluster.base.support.key_ranges import common, covers, union, within, without

KEYS = [bytes([number]) for number in range(12)]
RANGE = st.tuples(st.sampled_from(KEYS), st.sampled_from(KEYS))


def keys_in(ranges):
    return {key for key in KEYS for low, high in ranges if low <= key < high}


@given(st.lists(RANGE), st.lists(RANGE), RANGE)
def test_each_operation_gives_the_same_keys_in_the_fewest_ranges(some, others, bounds):
    first, second = union(some), union(others)
    for found, wanted in (
        (first, keys_in(some)),
        (without(first, second), keys_in(some) - keys_in(others)),
        (common(first, second), keys_in(some) & keys_in(others)),
        (within(first, *bounds), keys_in(some) & keys_in([bounds])),
    ):
        assert {key for key in KEYS if covers(found, key)} == keys_in(found) == wanted
        assert found == union(found)
