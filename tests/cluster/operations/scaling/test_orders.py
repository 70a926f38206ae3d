"""Orders to change the number of storage groups, given by somebody whose topology is behind the placement log."""

from __future__ import annotations

from itertools import permutations, product

import numpy as np
import pytest
from msgspec.structs import replace
from support.topologies import small_topology
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.placement.rebalancing import Rebalancing, moving_buckets, owners_during
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.model.placement.static_map import load_map
from timetier.cluster.operations.scaling.placement_log import to_groups

BUCKETS = 1_024
MAP = load_map(BUCKETS)


def routing_of(groups: int, rebalancing: Rebalancing | None) -> Routing:
    return Routing(replace(small_topology(buckets=BUCKETS, storage_groups=groups), rebalancing=rebalancing))


def first_and_last(before: int, after: int) -> tuple[Rebalancing, Rebalancing]:
    """Return the states with which a cluster's first change begins and ends."""
    admitted = Rebalancing(0, before, after) if after > before else None
    first = to_groups(routing_of(max(before, after), admitted), after)(None)
    moved = 0 if first.back else len(moving_buckets(MAP, before, after))
    return first, replace(first, version=9, moved=moved, done=True)


def test_an_order_that_is_repeated_as_the_change_ends_changes_nothing() -> None:
    for before, after in permutations((1, 2, 3), 2):
        first, last = first_and_last(before, after)
        assert to_groups(routing_of(first.high, first), after)(last) == last


def test_no_buckets_move_to_groups_that_are_being_removed() -> None:
    first, last = first_and_last(2, 1)
    for routing in (routing_of(2, None), routing_of(2, first), routing_of(1, last)):
        with pytest.raises(InvalidRequest, match="has just changed to 1 storage groups: repeat the command"):
            to_groups(routing, 2)(last)


@pytest.mark.parametrize(("change", "wanted"), list(product(permutations((1, 2, 3), 2), (1, 2, 3))))
def test_a_change_begins_with_the_buckets_where_the_last_one_left_them(change: tuple[int, int], wanted: int) -> None:
    _, last = first_and_last(*change)
    known = Rebalancing(9, last.goal, wanted, turns=((10, 0),)) if wanted > last.goal else last
    following = to_groups(routing_of(max(last.goal, wanted), known), wanted)(last)
    assert following.goal == wanted
    assert np.array_equal(owners_during(MAP, following), owners_during(MAP, last))
