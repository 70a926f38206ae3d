"""The rate of a move is part of its state, and can be changed while it runs."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.config.model import load_config
from timetier.cluster.model.placement import cold_rebalancing
from timetier.cluster.model.placement.cold_rebalancing import ColdRebalancing, describe_cold
from timetier.cluster.model.placement.rebalancing import Rebalancing, describe
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.cluster.operations.scaling import placement_log
from timetier.jobs.commands.scale import _cold_text, _storage_text


def test_a_new_rate_changes_nothing_else_and_stays_through_other_orders() -> None:
    storage = placement_log.with_rate(Rebalancing(7, 1, 2, moved=8, paused=True), 2.5)
    assert storage == Rebalancing(8, 1, 2, moved=8, paused=True, mb_per_s=2.5)
    assert placement_log.turned_back(placement_log.resumed(storage)).mb_per_s == 2.5
    cold = cold_rebalancing.with_rate(ColdRebalancing(7, 1, 1, 2, paused=True), 2.5)
    assert cold == ColdRebalancing(8, 1, 1, 2, paused=True, mb_per_s=2.5)
    assert cold_rebalancing.turned_back(cold_rebalancing.paused(cold, False)).mb_per_s == 2.5
    assert "limit: 2.5 MiB/s" in _storage_text(describe(storage, 64))
    assert "limit: 2.5 MiB/s" in _cold_text(describe_cold(cold))
    assert describe(placement_log.with_rate(storage, 0.0), 64)["max_mb_per_s"] is None


def test_a_router_that_restarts_knows_the_rates(tmp_path: Path) -> None:
    config = load_config(None, data_dir=tmp_path).model_copy(update={"buckets": 128})
    state = RouterState.open(tmp_path, "n", config)
    state.scaling.admit_storage_groups(2, [])
    state.scaling.publish_rebalancing(placement_log.with_rate(Rebalancing(1, 1, 2), 2.5))
    state.scaling.admit_cold_groups(2, [])
    state.scaling.change_cold(lambda last: cold_rebalancing.resized(last, 1, 2, 0.0))
    state.scaling.change_cold(lambda last: cold_rebalancing.with_rate(last, 3.5))
    topology = RouterState.open(tmp_path, "n", config).topology()
    assert topology.rebalancing is not None and topology.cold_rebalancing is not None
    assert (topology.rebalancing.mb_per_s, topology.cold_rebalancing.mb_per_s) == (2.5, 3.5)


@pytest.mark.parametrize("rate", [-1.0, math.nan, math.inf])
def test_what_is_no_rate_never_gets_into_a_state(rate: float) -> None:
    with pytest.raises(InvalidRequest, match="MiB a second"):
        placement_log.with_rate(Rebalancing(7, 1, 2), rate)
    with pytest.raises(InvalidRequest, match="MiB a second"):
        cold_rebalancing.with_rate(ColdRebalancing(7, 1, 1, 2), rate)
    with pytest.raises(InvalidRequest, match="MiB a second"):
        cold_rebalancing.resized(None, 1, 2, rate)


def test_without_a_move_there_is_no_rate_to_change() -> None:
    with pytest.raises(InvalidRequest, match="is not changing"):
        placement_log.with_rate(Rebalancing(7, 1, 2, done=True), 1.0)
    with pytest.raises(InvalidRequest, match="is not changing"):
        cold_rebalancing.with_rate(ColdRebalancing(7, 1, 2, 2), 1.0)
