"""Connect to a cluster without Ray, by the topology that the running nodes of this machine keep beside their data."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from ...cluster.api.client.store import AsyncStore
from ...cluster.errors import Unavailable
from ...cluster.infra.folders.folder_identity import is_in_use
from ...cluster.infra.scripting.view import settings_of
from ...cluster.infra.transports.direct import DirectTransport, host_id
from ...cluster.infra.transports.tls import client_tls
from ...cluster.model.config.model import Config
from ...cluster.model.placement.topology import Topology
from ...cluster.model.placement.topology_codec import decode_topology_file
from ..router.stub import TOPOLOGY_FILE


def saved_topology(data_dir: Path, namespace: str) -> Topology | None:
    """Return the latest topology of the nodes that run in a data folder; None if there are none.

    A folder that no node has open may be a copy, whose topology would lead to the original.
    """
    found = []
    for path in data_dir.glob(f"*/{TOPOLOGY_FILE}"):
        with suppress(OSError, Unavailable):
            if is_in_use(path.parent):
                found.append(decode_topology_file(path.read_bytes(), None))
    return max((one for one in found if one.namespace == namespace), key=lambda one: one.epoch, default=None)


def open_store(topology: Topology) -> AsyncStore:
    """Return a store for a short task on the running loop: it hears of no later topology."""
    config = Config.of_running_cluster(topology.config)
    secret, network = bytes.fromhex(topology.secret), config.network
    transport = DirectTransport(secret, host_id=host_id(), tls=client_tls(network), compress=network.compresses)
    return AsyncStore(transport, topology, _NoRouter(), settings=settings_of(config.client))


class _NoRouter:
    async def fetch(self, known_epoch: int, timeout_s: float) -> None:
        await asyncio.sleep(timeout_s)
