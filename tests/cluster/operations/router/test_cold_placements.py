"""The Router's state while the cold tier moves between disks and object stores, without Ray."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.infra.folders.folder_identity import Refused
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.config.placement import NodePlace
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.cold_placement import ColdPlacement, ObjectPrefix
from timetier.cluster.model.placement.cold_rebalancing import BY_THE_MAP, paused, turned_back
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.model.placement.topology import FIRST_FORMAT, FORMAT, SCALED_FORMAT
from timetier.cluster.operations.router.state.router_state import RouterState

BUCKETS = 256
A, B = ObjectPrefix("s3://history/a", "http://127.0.0.1:1"), ObjectPrefix("s3://history/b")
IN_A: dict[str, Any] = {"url": A.url, "endpoint": A.endpoint}
ZONES = {"names": ["x", "y", "z"], "host_label": "host"}
MACHINES = [NodePlace(zone, f"{zone}{number}") for zone in "xyz" for number in range(2)]


def opened(folder: Path, zones: dict[str, Any] | None = None, **cold: Any) -> RouterState:
    values = {"namespace": "ns", "data_dir": folder, "buckets": BUCKETS, "cold": cold, "zones": zones}
    return RouterState.open(folder, "ns", Config.model_validate(values), MACHINES)


def begin(state: RouterState, groups: int, prefix: ObjectPrefix | None) -> None:
    state.scaling.admit_cold_groups(groups, MACHINES, prefix)
    state.scaling.change_cold(lambda last: state.topology().moving_cold(groups, prefix))


def finish(state: RouterState) -> tuple[ColdPlacement, ...]:
    rebalancing = state.topology().cold_rebalancing
    assert rebalancing is not None
    assert state.scaling.finish_cold(rebalancing.version)
    return state.topology().placements


def move(state: RouterState, groups: int, prefix: ObjectPrefix | None) -> tuple[ColdPlacement, ...]:
    begin(state, groups, prefix)
    return finish(state)


def test_a_new_cluster_stores_where_it_is_configured_to(tmp_path: Path) -> None:
    topology = opened(tmp_path, groups=2, **IN_A).topology()
    assert (topology.placements, topology.format) == ((ColdPlacement(0, 2, A),), FORMAT)
    assert [topology.prefix_of(group) for group in range(3)] == [A, A, None]


def test_both_stores_have_nodes_during_a_move_and_after_a_restart(tmp_path: Path) -> None:
    state = opened(tmp_path)
    state.scaling.admit_cold_groups(2, [], A)
    admitted = state.topology()
    assert (admitted.all_cold_groups, admitted.used_cold_groups, admitted.format) == ([0, 1, 2], [0], FORMAT)
    assert [admitted.is_leaving(group) for group in range(3)] == [False, True, True]
    begin(state, 2, A)
    state.scaling.change_cold(lambda last: paused(last, True))
    moving = opened(tmp_path).topology()
    assert moving == state.topology()
    assert moving.cold_change == "from disks to s3://history/a"
    assert [moving.is_leaving(group) for group in moving.used_cold_groups] == [True, False, False]
    routing = Routing(moving)
    assert {routing.cold_group_of(bucket) for bucket in range(BUCKETS)} == {1, 2}
    assert {routing.cold_group_with(bucket, BY_THE_MAP) for bucket in range(BUCKETS)} == {0}
    assert finish(state) == (ColdPlacement(1, 2, A),)
    assert {name[:6] for name in state.topology().node_names() if "cold" in name} == {"cold-1", "cold-2"}


@pytest.mark.parametrize("is_turned_back", [False, True])
def test_back_on_disks_the_cluster_is_as_it_was_created(is_turned_back: bool, tmp_path: Path) -> None:
    state = opened(tmp_path)
    begin(state, 1, A)
    if is_turned_back:
        state.scaling.change_cold(turned_back)
    else:
        finish(state)
        begin(state, 1, None)
    assert state.topology().cold_change == "from s3://history/a to disks"
    finish(state)
    back = state.topology()
    assert (back.cold_groups, back.cold_rebalancing, back.cold_placements, back.format) == (1, None, (), FIRST_FORMAT)
    move(state, 2, None)
    assert (state.topology().cold_placements, state.topology().format) == ((), SCALED_FORMAT)


def test_a_move_takes_the_lowest_free_numbers(tmp_path: Path) -> None:
    state = opened(tmp_path, **IN_A)
    assert move(state, 1, B) == (ColdPlacement(1, 1, B),)
    assert move(state, 3, B) == (ColdPlacement(1, 3, B),)
    assert move(state, 2, None) == (ColdPlacement(4, 2),)
    assert state.topology().format == FORMAT, "earlier versions would look for groups 0 and 1"
    assert move(state, 1, B) == (ColdPlacement(0, 1, B),)
    assert opened(tmp_path, **IN_A).topology().goal_prefix == B


def test_a_third_goal_and_an_overlapping_prefix_are_refused(tmp_path: Path) -> None:
    state = opened(tmp_path, **IN_A)
    for url in (A.url, "s3://history", "s3://history/a/group-0"):
        with pytest.raises(InvalidRequest, match="overlaps s3://history/a,"):
            state.scaling.admit_cold_groups(1, [], ObjectPrefix(url, "http://127.0.0.1:2"))
    with pytest.raises(InvalidRequest, match="have not been started"):
        state.topology().moving_cold(1, B)
    begin(state, 1, ObjectPrefix("s3://history/ab"))
    before = state.topology()
    for groups, prefix in ((1, None), (1, B), (2, A)):
        with pytest.raises(InvalidRequest, match="to another store: wait"):
            state.scaling.admit_cold_groups(groups, [], prefix)
    assert state.topology() == before


def test_a_number_goes_to_another_store_only_when_its_nodes_are_gone(tmp_path: Path) -> None:
    state = opened(tmp_path)
    state.scaling.admit_cold_groups(1, [], A)
    state.nodes.register(Address("cold-1-0", actor="cold-1-0"))
    for _ in ("admitted", "withdrawn"):
        for groups, prefix in ((1, B), (2, None)):
            with pytest.raises(InvalidRequest, match="former nodes of cold group 1 still run"):
                state.scaling.admit_cold_groups(groups, [], prefix)
        state.scaling.admit_cold_groups(1, [], None)
    state.nodes.forget_absent()
    assert move(state, 1, B) == (ColdPlacement(1, 1, B),)


def test_a_configuration_follows_a_move_and_never_makes_one(tmp_path: Path) -> None:
    state = opened(tmp_path)
    with pytest.raises(Refused, match=r"cold\.url=s3://history/a, but this cluster has null.*scale --cold-url"):
        opened(tmp_path, **IN_A)
    move(state, 1, A)
    assert opened(tmp_path, block_cache_mb=1).topology().goal_prefix == A, "the old file, with another change"
    with pytest.raises(Refused, match=r"cold\.endpoint=null, but this cluster has http://127"):
        opened(tmp_path, url=A.url)
    assert opened(tmp_path, **IN_A).config.cold.prefix == A
    with pytest.raises(Refused, match=r"cold\.url=null, but this cluster has s3://history/a.*--cold-disks"):
        opened(tmp_path)


def test_the_server_may_get_another_address_and_disks_may_be_prepared(tmp_path: Path) -> None:
    opened(tmp_path, **IN_A)
    cold: dict[str, Any] = {"url": A.url, "endpoint": "http://127.0.0.1:2", "region": "r"}
    state = opened(tmp_path, disks=4, **cold)
    assert (state.topology().goal_prefix, state.topology().cold_disks) == (ObjectPrefix(**cold), 4)
    begin(state, 1, None)
    with pytest.raises(Refused, match=r"cold\.disks=2"):
        opened(tmp_path, disks=2, **cold)


def test_nodes_of_an_object_store_have_a_zone_each_and_no_machine(tmp_path: Path) -> None:
    def places(group: int) -> list[NodePlace]:
        return sorted(
            (state.nodes.places[node] for node in state.topology().cold_nodes(group)), key=lambda one: one.zone
        )

    state = opened(tmp_path, ZONES, **IN_A)
    anywhere = [NodePlace(zone) for zone in "xyz"]
    assert places(0) == anywhere
    with pytest.raises(InvalidRequest, match="needs no refill"):
        state.nodes.lose("cold-0-0")
    move(state, 1, B)
    move(state, 1, None)
    assert places(0) == [NodePlace(zone, f"{zone}0") for zone in "xyz"]
    move(state, 1, B)
    move(state, 1, A)
    assert places(0) == anywhere
