"""Cold nodes on a network in memory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fakes.memory_network import MemoryNetwork
from support import virtual_time
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.nodes.cold.service import ColdService


async def start_cold_node(
    network: MemoryNetwork, folder: Path, replica: int, topology: Topology, **settings: Any
) -> ColdService:
    """Start a replica of the first cold group, below `folder`. `settings`: further arguments of the service."""
    name = f"cold-0-{replica}"
    usual = {"disks": topology.cold_disks, "read_threads": 2, "counters": Counters(), "clock": virtual_time.clock()}
    node = ColdService(name, 0, replica, folder / name, topology, network.transport(name), **{**usual, **settings})
    await node.start()
    network.register(name, node.handle)
    return node


def flip(path: Path, offset: int) -> None:
    """Flip a bit of a file."""
    data = bytearray(path.read_bytes())
    data[offset] ^= 16
    path.write_bytes(data)
