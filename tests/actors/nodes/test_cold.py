"""Numbers of cold groups are used again, so a cold node may find the folder of a node of the other kind."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from support.topologies import small_topology
from timetier.actors.nodes import cold
from timetier.actors.nodes.cold import ColdNode
from timetier.actors.nodes.node_actor import NodeActor, NodeSpec
from timetier.actors.router.stub import TOPOLOGY_FILE
from timetier.cluster.base.support.own_folder import OwnFolder
from timetier.cluster.model.placement.cold_placement import ColdPlacement, ObjectPrefix
from timetier.cluster.model.placement.topology import Topology

ON_DISKS = small_topology(cold_groups=1)
IN_STORE = replace(ON_DISKS, cold_placements=(ColdPlacement(0, 1, ObjectPrefix("s3://b/p")),))


def opened(folder: Path, topology: Topology, monkeypatch: pytest.MonkeyPatch) -> ColdNode:
    """Return a node without its process, which has opened its folder. Its Router allows it to format one."""

    async def call_router(self: NodeActor, method: str, *arguments: Any) -> bool:
        return method == "may_format"

    monkeypatch.setattr(NodeActor, "__init__", lambda self, spec: None)
    monkeypatch.setattr(NodeActor, "_call_router", call_router)
    monkeypatch.setattr("timetier.actors.nodes.node_actor.ray_session", lambda: "session")
    spec = NodeSpec("cold-0-0", 0, 0, "test", "")
    node = ColdNode(spec)
    config = Mock(cold=Mock(disk_dirs=None, rejoin=False), data_dir=str(folder.parent))
    vars(node).update(spec=spec, folder=folder, topology=topology, config=config, transport=Mock())
    vars(node).update(identity=None, _plain_folder=OwnFolder(folder), _server=None, _service=None)
    asyncio.run(node._open_folder())
    return node


def test_a_node_with_disks_formats_what_a_node_of_an_object_store_has_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "cold-0-0"
    first = opened(folder, IN_STORE, monkeypatch)
    assert first.identity is None and not folder.exists()
    first._save_topology()
    identity = opened(folder, ON_DISKS, monkeypatch).identity
    assert identity is not None
    identity.close()


def test_a_node_restarts_if_its_saved_topology_was_of_another_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, end = opened(tmp_path / "cold-0-0", IN_STORE, monkeypatch), Mock()
    monkeypatch.setattr(os, "_exit", end)
    monkeypatch.setattr(cold, "flush_log", lambda: None)
    node._update_topology(replace(IN_STORE, epoch=IN_STORE.epoch + 1))
    assert not end.called
    node._update_topology(replace(ON_DISKS, epoch=IN_STORE.epoch + 2))
    assert end.called and b"s3://" not in (node.folder / TOPOLOGY_FILE).read_bytes()


@pytest.mark.parametrize("topology", [ON_DISKS, IN_STORE])
def test_a_node_neither_saves_into_nor_retires_a_folder_that_has_taken_its_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, topology: Topology
) -> None:
    node = opened(tmp_path / "cold-0-0", topology, monkeypatch)
    vars(node).update(stop=AsyncMock())
    node._save_topology()
    node.folder.rename(tmp_path / "aside")
    node._save_topology()
    node.folder.mkdir()
    (node.folder / TOPOLOGY_FILE).write_bytes(b"another's")
    node._save_topology()
    asyncio.run(node.retire())
    assert (node.folder / TOPOLOGY_FILE).read_bytes() == b"another's"
