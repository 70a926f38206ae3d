"""A cluster on the three hosts, without Ray: a process for each storage node and cache node.

It has two storage groups, the second one empty. A node gets topologies and is asked for its state through a pipe, which
costs no bytes between the hosts, and ends when that is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import multiprocessing
import os
import shutil
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path

import msgspec
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.base.support.event_loop import new_event_loop
from timetier.cluster.base.support.garbage_collector import collect_rarely
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.infra.scripting.view import settings_of
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport
from timetier.cluster.model.config.budget import queued_mb, sends_mb
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.nodes.storage.service import StorageService

from ..harness.nodes import SECRET, FixedTopology, make_service
from ..harness.processes import WorkerError, cpu_seconds, ignoring_signals
from .network import ADDRESSES, Hosts, inside

CLIENT_HOST, CACHE_HOST = 0, 1
_ANSWER_S = 120.0
_FORKS = multiprocessing.get_context("forkserver")  # a new interpreter for each node would take most of the run


class Cluster:
    """The nodes and a client, within `async with` in `CLIENT_HOST`. Nodes listen at ports from `first_port` up."""

    def __init__(self, hosts: Hosts, folder: Path, config: Config, first_port: int) -> None:
        self._hosts = hosts
        self._folder = folder
        self._config = config
        shape = config.topology(cluster_id="c", namespace="n", epoch=1, addresses={}, secret=SECRET)
        names = [name for name in shape.node_names() if not name.startswith("cold")]
        addresses = {
            name: Address(name, str(_host_of(name)), str(folder / f"{name}.s"), ADDRESSES[_host_of(name)], port)
            for port, name in enumerate(names, first_port)
        }
        self._topology = msgspec.structs.replace(shape, addresses=addresses, rebalancing=Rebalancing(0, 1, 2))
        self._nodes: dict[str, tuple[BaseProcess, Connection]] = {}

    async def __aenter__(self) -> Cluster:
        self._folder.mkdir()
        _FORKS.set_forkserver_preload([__name__])
        try:
            for name in self._topology.addresses:
                self._start(name, is_wiped=False)
            for name in self._nodes:
                self.state(name)
        except BaseException:
            self._kill_all()
            raise
        transport = DirectTransport(
            bytes.fromhex(SECRET), host_id=str(CLIENT_HOST), compress=self._config.network.compresses
        )
        self.store = AsyncStore(transport, self._topology, FixedTopology(), settings=settings_of(self._config.client))
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self.store.close()
        finally:
            self._kill_all()

    def cpu_s(self) -> float:
        """Return the CPU time of the nodes that run, and of this process."""
        return cpu_seconds([os.getpid(), *(process.pid for process, _ in self._nodes.values() if process.pid)])

    def state(self, name: str, topology: Topology | None = None) -> str:
        """Return the state of a node, after it has applied a topology. Raises WorkerError."""
        pipe = self._nodes[name][1]
        with contextlib.suppress(OSError, EOFError):
            pipe.send(topology)
            if pipe.poll(_ANSWER_S):
                return str(pipe.recv())
        raise WorkerError(f"{name} has ended, or does not respond")

    def wipe(self, name: str) -> None:
        """Kill a storage node, and start it again without its data."""
        self._kill(name)
        shutil.rmtree(self._folder / name)
        self._start(name, is_wiped=True)
        self.state(name)

    async def publish(self, rebalancing: Rebalancing) -> None:
        """Tell client and nodes where buckets are, as the Router does."""
        self._topology = msgspec.structs.replace(
            self._topology, rebalancing=rebalancing, epoch=self._topology.epoch + 1
        )
        self.store.view.update(self._topology)
        for name in self._nodes:
            self.state(name, self._topology)

    def _start(self, name: str, *, is_wiped: bool) -> None:
        ours, theirs = _FORKS.Pipe()
        namespace = self._hosts.namespace(_host_of(name))
        arguments = (namespace, name, self._folder, self._config.to_json(), self._topology, is_wiped, theirs)
        process = _FORKS.Process(target=_run_node, args=arguments, daemon=True)
        with theirs:
            process.start()
        self._nodes[name] = process, ours

    def _kill(self, name: str) -> None:
        process, pipe = self._nodes.pop(name)
        process.kill()
        process.join()
        pipe.close()

    def _kill_all(self) -> None:
        with ignoring_signals():
            for name in list(self._nodes):
                self._kill(name)


def _host_of(name: str) -> int:
    tier, group, number = name.split("-")
    return CACHE_HOST if tier == "cache" else (int(group) + int(number)) % len(ADDRESSES)


def _run_node(
    namespace: Path, name: str, folder: Path, config: str, topology: Topology, is_wiped: bool, pipe: Connection
) -> None:
    os.setsid()  # Ctrl-C does not reach it, and Linux divides its cores among sessions first
    logging.basicConfig(filename=folder / f"{name}.log")
    if is_wiped:
        open_identity(folder / name, topology.cluster_id, name, may_format=False, may_learn=True).close()
    with inside(namespace), asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(_serve(name, folder, Config.from_json(config), topology, pipe))


async def _serve(name: str, folder: Path, config: Config, topology: Topology, pipe: Connection) -> None:
    tier, address, secret = name.partition("-")[0], topology.addresses[name], bytes.fromhex(SECRET)
    compress = config.network.compresses
    transport = DirectTransport(
        secret, host_id=address.host, max_queue_bytes=sends_mb(tier, config) << 20, compress=compress
    )
    transport.update(topology.addresses)
    service = make_service(name, folder, config, topology, transport)
    server = DirectServer(
        service.handle,
        secret,
        begin=service.begin,
        name=name,
        unix_path=address.unix_path,
        tcp_host=address.tcp_host,
        tcp_port=address.tcp_port,
        max_reply_bytes=queued_mb(tier, config) << 20,
        compress=compress,
    )
    await service.start()
    collect_rarely()
    if isinstance(service, StorageService):
        service._node.identity.mark_formatted()
        service.allow_votes()
    await server.start()
    with contextlib.suppress(EOFError, ConnectionError):
        while True:
            if (later := await asyncio.to_thread(pipe.recv)) is not None:
                service.update(later)
            pipe.send(service.status().get("state"))
    os._exit(0)  # the benchmark has died, and nobody needs the data
