"""A copy of a data folder is a cluster of its own: whatever is done with it, the original does not notice."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from timetier.actors.nodes.cold import _claim
from timetier.actors.runtime.local_ray import LocalRay, find_local_ray, remark_on_copy, stop_local_ray
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.folders.sockets import socket_path
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.topology_codec import decode_topology_file, encode_topology_file
from timetier.cluster.operations.router.state.router_state import RouterState


@pytest.mark.parametrize("copied", [["ray"], ["ray/head.json", "ray/token"]])
def test_no_ray_is_found_or_ended_by_way_of_a_copy(local_ray: LocalRay, tmp_path: Path, copied: list[str]) -> None:
    original, copy = Path(os.environ["RAY_AUTH_TOKEN_PATH"]).parent.parent, tmp_path / "copy"
    for name in copied:
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        if (original / name).is_dir():
            shutil.copytree(original / name, copy / name)
        else:
            shutil.copy2(original / name, copy / name)
    assert find_local_ray(copy) is None
    assert str(original) in remark_on_copy(copy)
    assert not stop_local_ray(copy)
    assert find_local_ray(original) == local_ray, "it runs"
    assert Path(local_ray.temp_dir).exists()


def test_a_folder_may_have_many_names(local_ray: LocalRay, tmp_path: Path) -> None:
    original = Path(os.environ["RAY_AUTH_TOKEN_PATH"]).parent.parent
    (tmp_path / "other").symlink_to(original)
    assert find_local_ray(tmp_path / "other") == local_ray
    assert remark_on_copy(original) == remark_on_copy(tmp_path / "other") == ""


def test_a_ray_is_found_without_its_lock_file(local_ray: LocalRay) -> None:
    marker = Path(os.environ["RAY_AUTH_TOKEN_PATH"]).with_name("running")
    aside = marker.rename(marker.with_name("aside"))
    try:
        assert find_local_ray(marker.parent.parent) == local_ray
    finally:
        aside.rename(marker)


def test_a_cluster_that_begins_in_another_ray_does_not_speak_to_the_nodes_of_before(tmp_path: Path) -> None:
    """They may be those of the original, of which this folder is a copy, on this machine or another one."""
    original, copy = tmp_path / "original", tmp_path / "copy"
    first = RouterState.open(original, "ns", None, ray_session="one")
    first.nodes.register(Address("storage-0-1", tcp_host="10.0.0.1", tcp_port=7))
    shutil.copytree(original, copy)
    second = RouterState.open(copy, "ns", None, ray_session="two")
    assert second.cluster_id == first.cluster_id, "the data are the same"
    before, after = first.topology(), second.topology()
    assert after.secret != before.secret
    assert after.addresses == {}
    assert after.epoch > before.epoch
    assert RouterState.open(copy, "ns", None, ray_session="two").topology() == after, "a restarted Router keeps them"
    assert RouterState.open(original, "ns", None, ray_session="one").topology() == before

    paths = [socket_path(bytes.fromhex(shape.secret), "storage-0-1") for shape in (before, after)]
    assert paths[0] != paths[1]
    for path in paths:
        path.parent.rmdir()


def test_a_node_goes_by_its_own_topology_in_the_ray_in_which_it_was_kept(tmp_path: Path) -> None:
    topology = RouterState.open(tmp_path, "ns", None, ray_session="one").topology()
    kept = encode_topology_file(topology, "one")
    assert decode_topology_file(kept, "one") == topology
    with pytest.raises(Unavailable, match="another Ray session"):
        decode_topology_file(kept, "two")


def test_disks_outside_of_the_data_folder_belong_to_one_cold_node_at_a_time(tmp_path: Path) -> None:
    first = _claim(tmp_path / "cold-0-0")
    assert first is not None
    assert _claim(tmp_path / "cold-0-0") is None
    other = _claim(tmp_path / "cold-0-1")
    assert other is not None
    other.close()
    first.close()
    again = _claim(tmp_path / "cold-0-0")
    assert again is not None
    again.close()
