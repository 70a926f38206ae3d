"""Base of all node actors: a thin wrapper around a service of `cluster/`.

The actor starts its service, listens, registers its address with the Router, follows the topology, and exports metrics.
Three rules:

- The node runs on its own event loop (`cluster/base/support/event_loop.py`), in its own thread. Calls through Ray are
  forwarded to that loop.
- It needs the Router only for changes. The topology is saved beside the data, so a node that has served before can
  restart and serve without the Router.
- A node that must not serve (its data folder is refused, or its disk fails) keeps running and reports this in `status`.
  If it exited, Ray would restart it forever.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, TypeVar, cast

import msgspec

from ...cluster.base.status.actors import SERVING, SERVING_STATES
from ...cluster.base.status.nodes import NodeStatus, StartOutcome
from ...cluster.base.status.storage import STALLED
from ...cluster.base.support.counters import Counters
from ...cluster.base.support.disk_probes import DiskProbes, why_hung
from ...cluster.base.support.durable_file import write_durably
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.base.support.event_loop import new_event_loop
from ...cluster.base.support.garbage_collector import collect_rarely
from ...cluster.base.support.latencies import Latencies
from ...cluster.base.support.open_files import allowed_connections
from ...cluster.base.support.own_folder import FolderLost, OwnFolder
from ...cluster.base.support.process_usage import LoopLoad, loop_times, resident_mb
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.errors import TimeTierError, Unavailable
from ...cluster.infra.folders.folder_identity import (
    FolderGone,
    FolderLocked,
    Identity,
    Refused,
    has_identity,
    open_identity,
)
from ...cluster.infra.folders.sockets import remove_socket_folder, socket_path
from ...cluster.infra.transports.base import Reply, answer_frame
from ...cluster.infra.transports.direct import DirectServer, DirectTransport, host_id
from ...cluster.infra.transports.reserved_places import OTHER_FILES
from ...cluster.infra.transports.tls import Certificates, certificate_ends_at
from ...cluster.model.config.budget import budget_mb, queued_mb, sends_mb
from ...cluster.model.config.changes import fingerprint
from ...cluster.model.config.model import Config
from ...cluster.model.config.placement import selector
from ...cluster.model.messages import (
    Message,
    Ping,
    Pong,
    ReadFeed,
    ReadItems,
    ReadPages,
    ReadSpan,
    ReadSpans,
    Status,
    StatusRequest,
    Write,
)
from ...cluster.model.placement.address import Address
from ...cluster.model.placement.topology import Topology
from ...cluster.model.placement.topology_codec import decode_topology, decode_topology_file, encode_topology_file
from ...cluster.nodes.service import Service, answer_ping
from ...cluster.operations.logs.busiest import CALLS, Counts, Sampler
from ...cluster.operations.logs.node_events import StateLog, peers_of, watch_peer
from ...cluster.operations.logs.slow_calls import SlowCalls
from ...cluster.operations.logs.writer import flush_log
from ...cluster.version import OLDEST_CLUSTER_VERSION, release_facts, why_too_old
from ..router.stub import TOPOLOGY_FILE, RouterStub, jittered_backoff
from ..runtime.actor_classes import plain_class
from ..runtime.actor_log import start_actor_log
from ..runtime.blocking_calls import in_thread
from ..runtime.metrics import CountersExporter, Exporter, LatencyExporter, export_metrics
from ..runtime.names import AWAY, FINAL_STATES, REFUSED, STARTING, STOPPED
from ..runtime.process_facts import with_process_facts
from ..runtime.processes import become_session_leader
from ..runtime.ray_nodes import own_host, own_machine, ray_session, was_restarted
from .home_watch import PAUSE_S, HomeWatch, move

T = TypeVar("T")

_SETTLE_POLL_S = 0.02
_NEWS_S = 3.0  # how long a start waits for the Router, if it has a saved topology
_RETRY_AFTER_S = 0.2  # hint for callers of a node that does not serve yet
_BLOCKED_S = 1.0  # after which a status that the node's loop has not given is checked for a disk that hangs
_REPORTED_BY_ACTOR = frozenset({"name", "counters"})  # as `node` and `figures`

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """Constructor argument of a node actor.

    `number`: of the replica or cache node. `config`: as JSON. `zone`: "" without zones.
    """

    name: str
    group: int
    number: int
    namespace: str
    config: str
    zone: str = ""


class NodeActor:
    """Base class of the node actors; the class of each tier creates its service. Actors are started by `launch.py`."""

    tier: ClassVar[str]
    keeps_identity: ClassVar[bool] = False
    """Whether the node stores data, and therefore has a folder with an identity."""

    def __init__(self, spec: NodeSpec) -> None:
        become_session_leader()
        self.spec = spec
        self.config = Config.of_running_cluster(spec.config)
        self._was_restarted = was_restarted()
        self._certificates: Certificates | None = None
        self.folder = Path(self.config.data_dir) / spec.name
        self._plain_folder = OwnFolder(self.folder)  # of a node without an identity
        start_actor_log(self.config.data_dir, spec.name)
        self._state_log = StateLog(self._status, SERVING_STATES | {STARTING, "joining"})
        self.counters = Counters()
        self._latencies = Latencies(
            {**dict.fromkeys((ReadFeed, ReadItems, ReadPages, ReadSpan, ReadSpans), "reads"), Write: "writes"}
        )
        self._sampler = Sampler()
        self._slow_calls = SlowCalls(self._latencies)
        self.transport: DirectTransport
        self.topology: Topology
        self.identity: Identity | None = None
        self._service: Service | None = None
        self._server: DirectServer | None = None
        self._address = Address(spec.name, actor=spec.name)
        self._state, self._reason = STARTING, "starting"
        self._load: LoopLoad
        self._ping_s: dict[str, Callable[[], float]] = {}  # by peer
        self._last_status: NodeStatus | None = None
        self._probes = DiskProbes()
        self._probes.watch([str(self.folder)] * self.keeps_identity)
        self._router = RouterStub(spec.namespace)
        self._tasks = TaskRunner(spec.name)
        self._loop = new_event_loop()
        self._loop.call_soon(self._tasks.spawn, "start", self._run())
        threading.Thread(target=self._loop.run_forever, name=spec.name, daemon=True).start()

    # ------------------------------------------------------------ hooks of the tiers

    def make_service(self) -> Service:
        """Create the service of this tier, from `topology`, `transport`, `config` and `identity`.

        It is started later.
        """
        raise AssertionError("each tier makes its own")

    async def may_learn(self) -> bool:
        """Return whether the node may copy its data from its peers if its folder was formatted before but is empty."""
        return False

    def allow_votes(self) -> None:
        """Allow the service to vote, because the Router has recorded the folder's identity."""

    def _why_stalled(self) -> str:
        """Return what has blocked the node's loop for long, if that is its disk. Called in another thread."""
        return ""

    # ------------------------------------------------------------ called through Ray

    async def call(self, frame: bytes) -> bytes:
        """Handle one frame of the Ray transport; return the response (b"" for none). Raises ProtocolError."""
        return await _run_on(self._loop, answer_frame(partial(_handle_from_ray, self), frame))

    async def settled(self, timeout_s: float) -> StartOutcome:
        """Wait for a final state, for up to `timeout_s` seconds, and return the state reached."""
        deadline = time.monotonic() + timeout_s
        status = await self.status()
        while status["state"] not in {*FINAL_STATES, AWAY} and time.monotonic() < deadline:
            await asyncio.sleep(_SETTLE_POLL_S)
            status = await self.status()
        cluster_id = self.topology.cluster_id if hasattr(self, "topology") else ""
        return {"state": status["state"], "reason": status["reason"], **release_facts(), "cluster_id": cluster_id}

    async def status(self) -> NodeStatus:
        """Return state and metrics as a JSON object; the last known metrics, if a disk blocks the node's loop."""

        async def read() -> NodeStatus:
            return self._status()

        current = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(read(), self._loop))
        try:
            while not (await asyncio.wait([current], timeout=_BLOCKED_S))[0]:
                probes = self._probes.status()
                reason = self._why_stalled() or "; ".join(filter(None, map(why_hung, probes)))
                if self._last_status is not None and reason:
                    return {**self._last_status, "state": STALLED, "reason": reason, "disk_probes": probes}
            return current.result()
        finally:
            current.cancel()

    async def take_sample(self) -> Counts:
        """Return how often timelines were read and written since the last call, which only the dashboard makes."""

        async def take() -> Counts:
            return self._sampler.take()

        return await _run_on(self._loop, take())

    async def check_certificates(self, config: str) -> bool:
        """Return whether a restart with `config` would read other TLS files. Raises ConfigError if unusable."""
        network = Config.of_running_cluster(config).network
        found = Certificates(network, own_host(network))
        found.check(self._certificates)
        return self._certificates is not None and found.digest != self._certificates.digest

    async def known_topology(self) -> bytes:
        """Return the node's topology, encoded, once its status has an `epoch`: for when the Router is away."""
        return msgspec.msgpack.encode(self.topology)

    async def stop(self) -> None:
        """Stop the background tasks and the service, and close the data folder."""
        await _run_on(self._loop, self._stop())
        logger.info("stopped")
        await asyncio.to_thread(flush_log)

    async def retire(self) -> None:
        """Stop, and rename the data folder, since this node leaves the cluster: if it returns, it starts empty."""
        logger.info("leaves the cluster")
        found = [] if self.identity is None else await asyncio.to_thread(self.data_folders)
        folders = [await asyncio.to_thread(OwnFolder(path).open) for path in found]
        await self.stop()
        for folder in folders:
            await asyncio.to_thread(self._set_aside, folder)

    def _set_aside(self, folder: OwnFolder) -> None:
        now = time.strftime("%Y%m%d-%H%M%S", time.gmtime())
        with contextlib.closing(folder), contextlib.suppress(FolderLost), folder.entered() as anchor:
            renamed = folder.path.rename(folder.path.with_name(f"{folder.path.name}.removed-{now}"))
            self.discard(renamed if anchor == folder.path else anchor)

    def discard(self, folder: Path) -> None:
        """Delete the files of a retired data folder that must not be kept."""

    def data_folders(self) -> list[Path]:
        """Return all folders with data of this node, and none that has taken the place of one."""
        return [self.folder] if self.identity is not None and self.identity.is_in_place() else []

    def measure(self) -> None:
        """Set the gauges that are not kept up to date anyway."""
        self.counters.set("memory_bytes", resident_mb() << 20)
        if self._service is not None:
            self._service.status()  # sets those of the service

    # ------------------------------------------------------------ start-up

    async def _run(self) -> None:
        self._load = LoopLoad()
        self._state_log.start(self._tasks)
        try:
            await self._bring_up()
        except Exception as error:
            # After any error the node keeps running to report it, and does not serve.
            self._state = REFUSED
            self._reason = root_cause(error)
            logger.exception("%s does not serve", self.spec.name)
            if self.identity is not None:
                self.identity.close()

    async def _refuse(self, reason: str) -> None:
        """Stop serving for good, but keep running to report why."""
        logger.error("%s does not serve: %s", self.spec.name, reason)
        await self._stop()
        self._service = self._server = None
        self._state, self._reason = REFUSED, reason

    async def _stop(self) -> None:
        self._state, self._reason = STOPPED, "the cluster was stopped"
        self._tasks.cancel()
        self._probes.watch(())
        if self._server is not None:
            await self._server.stop()
            remove_socket_folder(Path(self._address.unix_path))
        if self._service is not None:
            await self._service.stop()
            await self.transport.close()
        if self.identity is not None:
            self.identity.close()

    async def _bring_up(self) -> None:
        await self._find_topology()
        if reason := why_too_old(self.topology.cluster_version):
            raise Refused(reason)
        if self._was_restarted and self.topology.config:  # `spec` has that of the first start
            self.config = Config.of_running_cluster(self.topology.config)
        if self.keeps_identity and not (self.tier == "cold" and self.topology.prefix_of(self.spec.group)):
            await self._wait_until_home()
        self._certificates = Certificates(self.config.network, own_host(self.config.network))
        secret = bytes.fromhex(self.topology.secret)
        self.transport = DirectTransport(
            secret,
            host_id=host_id(),
            max_queue_bytes=sends_mb(self.tier, self.config) << 20,
            tls=self._certificates.client,
            compress=self.config.network.compresses,
        )
        self.transport.update(self.topology.addresses)
        await self._listen(self._certificates)
        can_wait = self.tier != "cache"  # the mover notifies storage nodes directly
        self._router.follow(self._tasks, self.topology.epoch, self._update_topology, self._register, can_wait=can_wait)
        export_metrics(self._tasks, self._metrics(), self.measure)
        if self.keeps_identity:
            await self._open_folder()
            self.topology = self._with_folder_format(self.topology)
        service = self.make_service()
        await self._start(service)
        service.update(self.topology)  # it may have changed meanwhile
        self._service = service
        self._save_topology()
        if self.identity is not None:
            if not self.identity.formatted:
                self._reason = "waiting for the Router to record the formatted folder"
                await self._call_router("formatted", self.spec.name)
                await asyncio.to_thread(self.identity.mark_formatted)
            self.allow_votes()
        self._state, self._reason = SERVING, ""
        with contextlib.suppress(Exception):  # its task reports an error that lasts; the node serves all the same
            self._state_log.check()
        for peer in peers_of(self.spec.name, self.topology):
            self._ping_s[peer] = watch_peer(self._tasks, self.transport, peer)

    async def _wait_until_home(self) -> None:
        """Return once the node may use this machine's disk; see `home_watch.py`."""
        watch = HomeWatch(self.folder, self.topology.cluster_id)
        if await in_thread(watch.has_data) or await self._is_new():
            await in_thread(watch.settle)
            return
        zones = self.config.zones
        place = None if zones is None else (await self._call_router("places")).get(self.spec.name)
        labels = {} if zones is None or place is None else selector(zones, place)
        is_home = asyncio.Event()

        async def look() -> float | None:
            # A node that has begun with an empty folder still moves if its data turn up before it has got others.
            if is_home.is_set() and (self._status()["state"] in SERVING_STATES or await in_thread(watch.has_data)):
                return None
            home = await in_thread(watch.find, labels)
            if home.machine == own_machine():
                is_home.set()
            elif home.has_data or (home.machine and not is_home.is_set()):
                await in_thread(move, plain_class(self), self.spec, home.machine, labels)
            elif not is_home.is_set():
                self._state, self._reason = STARTING if home.is_unsure else AWAY, watch.why_away(home)
            return PAUSE_S

        self._reason = "looking for the machine with its data"
        self._tasks.repeat("home-watch", look, within_s=math.inf)  # calls to Ray block while its head is away
        await is_home.wait()
        self._state, self._reason = STARTING, "starting"
        await in_thread(watch.settle)
        await self._ask_for_news()
        if self.topology.config:
            self.config = Config.of_running_cluster(self.topology.config)

    async def _is_new(self) -> bool:
        """Return whether the node has never had a folder."""
        return not await in_thread(has_identity, self.folder) and await self._call_router("may_format", self.spec.name)

    async def _find_topology(self) -> None:
        """Read the topology saved beside the data, or else request it from the Router, however long that takes."""
        path = self.folder / TOPOLOGY_FILE
        try:
            self.topology = decode_topology_file(await asyncio.to_thread(path.read_bytes), ray_session())
            await self._ask_for_news()
        except FileNotFoundError:
            self.topology = decode_topology(await self._call_router("topology", -1, 1.0))
        except Unavailable as error:
            logger.warning("%s: %s; requesting the topology from the Router instead", path, error.message)
            self.topology = decode_topology(await self._call_router("topology", -1, 1.0))

    async def _ask_for_news(self) -> None:
        """Prefer the Router's topology: secret and configuration may have changed while this node was away."""
        with contextlib.suppress(TimeTierError):
            found = decode_topology(await self._router.call("topology", -1, 1.0, timeout_s=_NEWS_S))
            if found.cluster_id == self.topology.cluster_id and found.epoch > self.topology.epoch:
                self.topology = found

    async def _open_folder(self) -> None:
        backoff = jittered_backoff()
        while self.identity is None:
            may_format = not await asyncio.to_thread(has_identity, self.folder)
            if may_format:
                may_format = bool(await self._call_router("may_format", self.spec.name))
            try:
                self.identity = await asyncio.to_thread(
                    open_identity,
                    self.folder,
                    self.topology.cluster_id,
                    self.spec.name,
                    may_format=may_format,
                    may_learn=await self.may_learn(),
                )
            except (FolderLocked, FolderGone) as error:
                # The previous process of this actor may still be ending, or a disk may be being replaced.
                self._reason = error.message
                await asyncio.sleep(backoff.next_s())
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                self._reason = f"{self.folder}: the disk is full, so the node can't start: free some space"
                await asyncio.sleep(backoff.next_s())

    async def _start(self, service: Service) -> None:
        """Start the service, and retry while its disk fails: a node that gave up would need manual intervention."""
        backoff = jittered_backoff()
        while True:
            try:
                await service.start()
                collect_rarely()
                return
            except Unavailable as error:
                self._reason = error.message
                logger.warning("%s can't start yet: %s", self.spec.name, self._reason)
                await asyncio.sleep(backoff.next_s())

    async def _listen(self, certificates: Certificates) -> None:
        """Listen on the port of the known topology if possible, so that peers can reconnect immediately."""
        known = self.topology.addresses.get(self.spec.name)
        ports = [known.tcp_port, 0] if known is not None and known.tcp_port else [0]
        for port in ports:
            server = DirectServer(
                partial(_handle, self),
                bytes.fromhex(self.topology.secret),
                begin=partial(_begin, self),
                name=self.spec.name,
                unix_path=str(socket_path(bytes.fromhex(self.topology.secret), self.spec.name)),
                tcp_host=own_host(self.config.network),
                tcp_port=port,
                max_connections=allowed_connections(self.config.network.max_connections, OTHER_FILES),
                max_reply_bytes=queued_mb(self.tier, self.config) << 20,
                tls=certificates.server,
                latencies=self._latencies,
                compress=self.config.network.compresses,
            )
            server.accept(*_secrets_of(self.topology))
            try:
                await server.start()
            except OSError as error:
                if port == ports[-1]:
                    raise
                logger.info("%s changes its port from %d: %s", self.spec.name, port, error)
                continue
            self._server = server
            self._address = msgspec.structs.replace(server.address, actor=self.spec.name)
            return

    async def _call_router(self, method: str, *arguments: Any) -> Any:
        """Call the Router, and retry until it responds. Raises the errors that it returns."""
        backoff = jittered_backoff()
        while True:
            try:
                return await self._router.call(method, *arguments)
            except Unavailable as error:
                self._reason = f"waiting for the Router: {error.message}"
                await asyncio.sleep(backoff.next_s())

    async def _register(self) -> None:
        await self._router.call("register", msgspec.msgpack.encode(self._address))

    # ------------------------------------------------------------ work

    def _update_topology(self, topology: Topology) -> None:
        if topology.cluster_id != self.topology.cluster_id:
            # The Router has lost its state and created another cluster, which this node's data does not belong to.
            raise Unavailable(f"the Router belongs to another cluster ({topology.cluster_id})")
        if reason := why_too_old(topology.cluster_version):  # it has started from its saved topology
            self._tasks.spawn("refusal", self._refuse(reason))
            return
        topology = self._with_folder_format(topology)
        known, self.topology = self.topology, topology
        if self._server is not None and _secrets_of(topology) != _secrets_of(known):
            self._server.accept(*_secrets_of(topology))
            self.transport.use_secret(bytes.fromhex(topology.secret))
        self.transport.update(topology.addresses)
        if self._service is not None:
            self._service.update(topology)
            if not _only_buckets_moved(known, topology):
                self._save_topology()

    def _with_folder_format(self, topology: Topology) -> Topology:
        """Give the folder the format of the cluster's version, before the service sees open gates.

        If the disk fails, return the topology with its gates closed: the next topology or start tries again.
        """
        if self.identity is not None:
            try:
                self.identity.raise_format(topology.cluster_version)
            except OSError as error:
                logger.warning("%s can't give its folder the new format yet: %s", self.spec.name, error)
                return msgspec.structs.replace(topology, cluster_version=self.identity.cluster_version)
        return topology

    def _save_topology(self) -> None:
        """Save the topology beside the data. It only speeds up the next start, so a failure is only logged."""
        try:
            with (self.identity or self._plain_folder.open(create=True)).entered() as anchor:
                write_durably(anchor / TOPOLOGY_FILE, encode_topology_file(self.topology, ray_session()))
        except OSError as error:
            logger.warning("%s can't save its topology: %s", self.spec.name, error)

    def _status(self) -> NodeStatus:
        version = self.topology.cluster_version if hasattr(self, "topology") else OLDEST_CLUSTER_VERSION
        status: NodeStatus = {
            "node": self.spec.name,
            "tier": self.tier,
            "zone": self.spec.zone,
            "state": self._state,
            "reason": self._reason,
            "pid": os.getpid(),
            "folder": str(self.folder),
            "niceness": os.getpriority(os.PRIO_PROCESS, 0),
            "rss_mb": resident_mb(),
            "budget_mb": budget_mb(self.tier, self.config),
            "loop": loop_times(),
            "lacks_cpu": self._load.lacks_cpu,
            "ping_s": {peer: round(ping_s(), 6) for peer, ping_s in self._ping_s.items()},
            "address": msgspec.to_builtins(self._address),
            "config": fingerprint(self.config, version),
            "former_connections": 0 if self._server is None else self._server.former_connections(),
        }
        if hasattr(self, "topology"):
            status["epoch"], status["cluster_version"] = self.topology.epoch, self.topology.cluster_version
        if self.identity is not None:
            status["incarnation"], status["boot"] = self.identity.incarnation, self.identity.boot
        if self._service is not None:
            inner = self._service.status()
            if self._state == SERVING:
                status["state"], status["reason"] = inner.get("state", SERVING), inner.get("reason", "")
            added = {k: v for k, v in inner.items() if k not in status and k not in _REPORTED_BY_ACTOR}
            status.update(cast("NodeStatus", added))
        self._add_probes(status)
        status["tasks"] = [*status.get("tasks", ()), *self._tasks.status()]
        status["latencies"] = self._latencies.read()
        status["slow_calls"] = self._slow_calls.read()
        status["figures"] = self._figures()
        self._last_status = status = with_process_facts(status)
        return status

    def _add_probes(self, status: NodeStatus) -> None:
        """Have the disks probed that a status shows in use, and add the results. If all hang, the node is stalled."""
        if not self.keeps_identity or status["state"] in (STOPPED, REFUSED, "failed"):
            self._probes.watch(())
        elif "disks" in status:
            self._probes.watch(disk["folder"] for disk in status["disks"] if disk["state"] == SERVING)
        else:
            self._probes.watch([str(self.folder)])
        status["disk_probes"] = self._probes.status()
        if status["state"] != STALLED and (hung := list(map(why_hung, status["disk_probes"]))) and all(hung):
            status["state"], status["reason"] = STALLED, "; ".join(hung)

    def _figures(self) -> dict[str, float]:
        figures = self.counters.read()
        if self._server is not None:
            figures.update({f"server_{name}": value for name, value in self._server.counters.read().items()})
        if hasattr(self, "transport"):
            figures.update({f"carrier_{name}": value for name, value in self.transport.counters.read().items()})
        return figures

    def _metrics(self) -> list[Exporter]:
        assert self._server is not None, "it listens before it exports"
        self.counters.set("memory_budget_bytes", budget_mb(self.tier, self.config) << 20)
        if (ends_at := certificate_ends_at(self.config.network)) is not None:
            self.counters.set("certificate_ends_at", ends_at)
        sources = {"": self.counters, "server_": self._server.counters, "carrier_": self.transport.counters}
        found: list[Exporter] = [CountersExporter(self.tier, self.spec.name, *source) for source in sources.items()]
        if self.tier != "cold":  # clients don't call cold nodes
            found.append(LatencyExporter(self.tier, self.spec.name, self._latencies))
        return found


async def _run_on(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the loop of another thread, and return its result."""
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))


async def _handle(node: NodeActor, message: Message) -> Message | None:
    """Handle a request to a node.

    This is not a method, because Ray wraps each method of an actor's class for tracing, which costs as much as a small
    response.
    """
    if isinstance(message, StatusRequest):
        return Status(json.dumps(node._status()).encode())
    if isinstance(message, Ping):
        return Pong() if node._service is None else await answer_ping(node._service, node._load)
    if node._service is None or node._state == STOPPED:
        hint_s = _RETRY_AFTER_S if node._state == STARTING else None
        raise Unavailable(f"{node.spec.name} is {node._state}: {node._reason}", retry_after_s=hint_s)
    return await node._service.handle(message)


async def _handle_from_ray(node: NodeActor, message: Message) -> Message | None:
    """Handle a request that has come through Ray, and so has not passed `_begin`."""
    if type(message) in CALLS:
        node._sampler.note(message)
    return await _handle(node, message)


def _begin(node: NodeActor, message: Message, reply: Reply) -> bool:
    """Pass a request to the service's synchronous fast path (`Service.begin`); return False if it did not take it."""
    if type(message) in CALLS:
        node._sampler.note(message)
    return node._service is not None and node._state != STOPPED and node._service.begin(message, reply)


def _secrets_of(topology: Topology) -> list[bytes]:
    """Return the secrets that a node accepts, first the one in use."""
    return [bytes.fromhex(secret) for secret in (topology.secret, topology.other_secret) if secret]


def _only_buckets_moved(old: Topology, new: Topology) -> bool:
    """Return whether the only change is the progress of a rebalancing, which is not worth a durable write."""
    if (
        old.rebalancing is None
        or new.rebalancing is None
        or new.rebalancing.done
        or not new.rebalancing.continues(old.rebalancing)
    ):
        return False
    return msgspec.structs.replace(new, epoch=old.epoch, rebalancing=old.rebalancing) == old
