"""The Router's state while the number of storage groups changes, without Ray."""

from __future__ import annotations

import itertools
import json
import zlib
from pathlib import Path

import msgspec
import pytest
from timetier.cluster.errors import ConfigError, InvalidRequest
from timetier.cluster.infra.folders.folder_identity import Refused
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.model.config.placement import NodePlace
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.rebalancing import Rebalancing, moving_buckets
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.model.placement.static_map import load_map
from timetier.cluster.model.placement.topology import FIRST_FORMAT, FORMAT, SCALED_FORMAT
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.cluster.operations.scaling.placement_log import to_groups, turned_back

BUCKETS = 512
MAP = load_map(BUCKETS)
MOVING = len(moving_buckets(MAP, 1, 2))


def config_in(folder: Path, groups: int = 1, **zones: object) -> Config:
    loaded = load_config(None, data_dir=folder).model_copy(update={"namespace": "ns", "buckets": BUCKETS})
    storage = loaded.storage.model_copy(update={"groups": groups})
    changed = json.loads(loaded.model_copy(update={"storage": storage}).to_json())
    return Config.model_validate({**changed, "zones": zones or None})


def open_state(folder: Path, config: Config | None = None) -> RouterState:
    return RouterState.open(folder, "ns", config)


def stored_format(folder: Path) -> int:
    return int(json.loads((folder / "router" / "state.json").read_bytes())["state"]["format"])


def growing(first: int = 1) -> list[Rebalancing]:
    """The states of a change from one group to two, in one batch."""
    begun = Rebalancing(first, 1, 2, turns=((first, 0),))
    return [
        begun,
        msgspec.structs.replace(begun, version=first + 1, batch=MOVING),
        msgspec.structs.replace(begun, version=first + 3, moved=MOVING),
        msgspec.structs.replace(begun, version=first + 4, moved=MOVING, done=True),
    ]


def shrinking(first: int) -> list[Rebalancing]:
    begun = Rebalancing(first, 1, 2, MOVING, back=True, turns=((first, MOVING),))
    return [begun, msgspec.structs.replace(begun, version=first + 1, moved=0, done=True)]


@pytest.fixture
def state(tmp_path: Path) -> RouterState:
    return open_state(tmp_path, config_in(tmp_path))


# ---------------------------------------------------------------- groups


def test_an_admitted_group_owns_nothing_until_buckets_move(state: RouterState, tmp_path: Path) -> None:
    epoch = state.epoch
    assert state.scaling.admit_storage_groups(2, []) == {}
    topology = state.topology()
    assert (topology.storage_groups, topology.epoch) == (2, epoch + 1)
    assert topology.rebalancing is not None
    assert not topology.rebalancing.is_under_way
    assert len(Routing(topology).buckets_of_storage_group(1)) == 0
    assert state.nodes.register(Address("storage-1-0", host="h", unix_path="/x"))
    assert state.nodes.may_format("storage-1-2")
    assert open_state(tmp_path).topology() == state.topology()


def test_admitting_what_is_there_changes_nothing(state: RouterState) -> None:
    before = state.topology()
    state.scaling.admit_storage_groups(1, [])
    assert state.topology() == before
    state.scaling.admit_storage_groups(2, [])
    admitted = state.topology()
    state.scaling.admit_storage_groups(2, [])
    assert state.topology() == admitted


@pytest.mark.parametrize("grew_before", [False, True])
def test_groups_without_any_bucket_can_be_replaced_or_taken_back(
    state: RouterState, tmp_path: Path, grew_before: bool
) -> None:
    """The user may have asked for more nodes than can start."""
    present = 1
    if grew_before:
        state.scaling.admit_storage_groups(2, [])
        for rebalancing in growing():
            state.scaling.publish_rebalancing(rebalancing)
        present = 2
    before = state.topology()
    for count in (present + 1, present + 3, present + 2):
        state.scaling.admit_storage_groups(count, [])
        state = open_state(tmp_path)
        topology = state.topology()
        assert topology.storage_groups == count
        assert topology.rebalancing is not None
        assert (topology.rebalancing.low, topology.rebalancing.high) == (present, count)
        assert len(Routing(topology).buckets_of_storage_group(1)) == MOVING * grew_before
    state.scaling.admit_storage_groups(1, [])
    after = open_state(tmp_path).topology()
    assert (after.storage_groups, after.rebalancing) == (before.storage_groups, before.rebalancing)


def test_a_number_of_groups_that_cannot_be_is_refused(state: RouterState) -> None:
    before = state.topology()
    for count in (0, -1, MAP.max_groups + 1):
        with pytest.raises(InvalidRequest):
            state.scaling.admit_storage_groups(count, [])
    assert state.topology() == before


def test_no_group_is_added_beyond_those_of_a_change_that_lasts(state: RouterState) -> None:
    state.scaling.admit_storage_groups(2, [])
    state.scaling.publish_rebalancing(growing()[1])
    with pytest.raises(InvalidRequest, match="between 1 and 2 storage groups"):
        state.scaling.admit_storage_groups(3, [])
    state.scaling.publish_rebalancing(growing()[-1])
    state.scaling.admit_storage_groups(3, [])
    topology = state.topology()
    assert topology.storage_groups == 3
    sizes = [len(Routing(topology).buckets_of_storage_group(group)) for group in range(3)]
    assert sizes == [BUCKETS - MOVING, MOVING, 0]


@pytest.mark.parametrize("order", list(itertools.permutations(range(4))))
@pytest.mark.medium
def test_the_latest_published_state_counts_in_any_order(tmp_path: Path, order: tuple[int, ...]) -> None:
    state = open_state(tmp_path, config_in(tmp_path))
    state.scaling.admit_storage_groups(2, [])
    states = growing()
    latest = -1
    for number in order:
        epoch = state.epoch
        assert state.scaling.publish_rebalancing(states[number]) == (number > latest)
        assert state.epoch == epoch + (number > latest)
        latest = max(latest, number)
        assert state.topology().rebalancing == states[latest]
    assert open_state(tmp_path).topology().rebalancing == states[-1]


def test_the_end_of_a_shrink_removes_the_emptied_group_and_its_addresses(state: RouterState, tmp_path: Path) -> None:
    state.scaling.admit_storage_groups(2, [])
    for rebalancing in growing():
        state.scaling.publish_rebalancing(rebalancing)
    for name in ("storage-0-0", "storage-1-0", "cache-1-0"):
        state.nodes.register(Address(name, host="h", unix_path=f"/{name}"))
    begun, done = shrinking(state.topology().rebalancing.version + 1)  # type: ignore[union-attr]
    state.scaling.publish_rebalancing(begun)
    assert state.topology().storage_groups == 2, "it serves until it is empty"
    state.scaling.publish_rebalancing(done)
    topology = state.topology()
    assert not [name for name in topology.node_names() if name.startswith(("storage-1", "cache-1"))]
    assert "storage-1-0" in topology.addresses, "calls in flight can complete"
    assert state.nodes.forget_absent()
    assert list(state.topology().addresses) == ["storage-0-0"]
    with pytest.raises(InvalidRequest, match="storage-1-0"):
        state.nodes.register(Address("storage-1-0", host="h", unix_path="/x"))
    assert open_state(tmp_path).topology() == state.topology()


def test_groups_that_grew_in_vain_are_removed_after_a_roll_back(state: RouterState) -> None:
    state.scaling.admit_storage_groups(2, [])
    begun = to_groups(Routing(state.topology()), 2)(None)
    state.scaling.publish_rebalancing(begun)
    back = turned_back(begun)
    state.scaling.publish_rebalancing(back)
    state.scaling.publish_rebalancing(msgspec.structs.replace(back, version=back.version + 1, done=True))
    assert state.topology().storage_groups == 1


# ---------------------------------------------------------------- formats


def test_the_format_stays_the_first_one_until_the_number_of_groups_changes(state: RouterState, tmp_path: Path) -> None:
    state.nodes.register(Address("storage-0-0", host="h", unix_path="/x"))
    state.scaling.publish_cache_nodes(2)
    assert (stored_format(tmp_path), state.topology().format) == (FIRST_FORMAT, FIRST_FORMAT)
    state.scaling.admit_storage_groups(2, [])
    assert (stored_format(tmp_path), state.topology().format) == (SCALED_FORMAT, SCALED_FORMAT)
    for rebalancing in [*growing(), *shrinking(9)]:
        state.scaling.publish_rebalancing(rebalancing)
    assert stored_format(tmp_path) == SCALED_FORMAT, "one group again, but a version of its own for the placement"


def rewrite(folder: Path, **changes: object) -> None:
    """Change fields of the stored state; None removes one."""
    path = folder / "router" / "state.json"
    fields = {**json.loads(path.read_bytes())["state"], **changes}
    text = json.dumps({name: value for name, value in fields.items() if value is not None})
    path.write_text(f'{{"crc":{zlib.crc32(text.encode())},"state":{text}}}')


def test_a_file_of_the_first_format_opens_unchanged(state: RouterState, tmp_path: Path) -> None:
    rewrite(tmp_path, storage_groups=None, rebalancing=None, format=None)  # as versions without rebalancing wrote it
    path = tmp_path / "router" / "state.json"
    before = path.read_bytes()
    assert open_state(tmp_path).topology() == state.topology()
    assert path.read_bytes() == before


def test_a_state_of_a_later_format_is_refused(state: RouterState, tmp_path: Path) -> None:
    rewrite(tmp_path, format=FORMAT + 1)
    with pytest.raises(Refused, match=f"format {FORMAT + 1}.* use a newer TimeTier"):
        open_state(tmp_path)


# ---------------------------------------------------------------- configuration


def test_the_configured_number_of_groups_may_follow_or_stay(state: RouterState, tmp_path: Path) -> None:
    state.scaling.admit_storage_groups(2, [])
    for rebalancing in growing():
        state.scaling.publish_rebalancing(rebalancing)
    kept = config_in(tmp_path)
    changed = kept.model_copy(update={"client": kept.client.model_copy(update={"timeout_s": 7.0})})
    for config in (kept, changed, config_in(tmp_path, groups=2), config_in(tmp_path, groups=2), None):
        assert open_state(tmp_path, config).topology().storage_groups == 2
    for groups in (1, 3):  # it followed, so the former number is as wrong as any other
        with pytest.raises(Refused, match=f"storage.groups={groups}.* has 2.*--storage-groups"):
            open_state(tmp_path, config_in(tmp_path, groups=groups))
    assert open_state(tmp_path).topology().storage_groups == 2


def test_the_configuration_may_have_the_number_that_a_change_leads_to(state: RouterState, tmp_path: Path) -> None:
    state.scaling.admit_storage_groups(2, [])
    for rebalancing in growing():
        state.scaling.publish_rebalancing(rebalancing)
    open_state(tmp_path, config_in(tmp_path, groups=2)).scaling.publish_rebalancing(shrinking(9)[0])
    opened = open_state(tmp_path, config_in(tmp_path, groups=1))
    assert opened.topology().storage_groups == 2, "the second group still has buckets"
    opened.scaling.publish_rebalancing(shrinking(9)[1])
    assert open_state(tmp_path).topology().storage_groups == 1


def test_another_configured_number_never_changes_a_cluster(state: RouterState, tmp_path: Path) -> None:
    with pytest.raises(Refused, match=r"storage.groups=2.* has 1"):
        open_state(tmp_path, config_in(tmp_path, groups=2))
    assert open_state(tmp_path).topology().storage_groups == 1


# ---------------------------------------------------------------- zones


def test_new_groups_are_placed_in_the_zones_and_find_their_places_again(tmp_path: Path) -> None:
    machines = [NodePlace(zone, f"{zone}{number}") for zone in "abc" for number in (1, 2)]
    config = config_in(tmp_path, names=list("abc"), host_label="host")
    state = RouterState.open(tmp_path, "ns", config, machines)
    first = state.nodes.places
    with pytest.raises(ConfigError, match="zone 'c'"):
        state.scaling.admit_storage_groups(2, [machine for machine in machines if machine.zone != "c"])
    assert (state.topology().storage_groups, state.nodes.places) == (1, first)
    grown = state.scaling.admit_storage_groups(2, machines)
    assert [grown[f"storage-1-{replica}"].zone for replica in range(3)] == ["b", "c", "a"]
    assert first.items() <= grown.items()
    assert grown == state.nodes.places
    for rebalancing in [*growing(), *shrinking(9)]:
        state.scaling.publish_rebalancing(rebalancing)
    assert state.nodes.places == first
    assert RouterState.open(tmp_path, "ns", None).scaling.admit_storage_groups(2, []) == grown, "its folders are there"
