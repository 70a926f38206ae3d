"""The actor around one HTTP gateway (`cluster/api/http/gateway/`). `control/gateways.py` starts and stops gateways.

A gateway is a client of the cluster. It needs the Router only to start, and then follows changes of the topology and
the secret like any other client. Like a node, it runs its own event loop. If it can't serve, it keeps running so that
its status can report why.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import re
import signal
import threading
import time
from concurrent.futures import Future
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import ray

from ...cluster.base.status.actors import SERVING
from ...cluster.base.status.gateways import GatewayStatus
from ...cluster.base.support.durable_file import make_folder_durably, write_durably
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.base.support.event_loop import new_event_loop
from ...cluster.base.support.garbage_collector import freeze_start
from ...cluster.base.support.process_usage import resident_mb
from ...cluster.errors import ConfigError, TimeTierError
from ...cluster.model.config.model import Config, GatewayConfig
from ...cluster.model.config.placement import NodePlace
from ...cluster.operations.logs.writer import flush_log
from ..router.stub import RouterStub, jittered_backoff
from ..runtime.actor_log import start_actor_log
from ..runtime.metrics import TaggedGauges, export_metrics
from ..runtime.names import GATEWAY, REFUSED, STARTING, STOPPED, place_of_gateway
from ..runtime.process_facts import process_facts
from ..runtime.processes import become_session_leader
from ..runtime.ray_nodes import was_restarted
from .drain import note_process, remove_note

if TYPE_CHECKING:
    from ...cluster.api.http.gateway.server import Gateway

_DRAIN_S = 10.0  # less than `STOP_S`
_OWN_PORT_S = 60.0  # the former process of this actor may outlive its raylet, and hold the port
_PORT_POLL_S = 0.05  # an upgrade hands the port from one process to the next
_GAUGES: Final = ("connections", "streams", "in_flight", "queued_bytes")

logger = logging.getLogger(__name__)


def gateway_fingerprint(config: Config) -> str:
    """Return a short hash of the configuration keys that affect a gateway."""
    text = config.model_dump_json(include={"gateway", "client", "network"}, exclude={"gateway": {"count"}})
    return blake2b(text.encode(), digest_size=6).hexdigest()


class GatewayActor:
    """The actor `gateway-N` or `gateway-ZONE-N` in the cluster's namespace.

    It has no `async` method, or Ray would construct it outside the main thread, where no signal can be handled.
    """

    def __init__(self, name: str, namespace: str, data_dir: str, keeps_port: bool = False) -> None:
        become_session_leader()
        start_actor_log(data_dir, re.sub("[^a-z0-9]", "-", name.lower()))  # a zone's name may have other characters
        self._loop = new_event_loop()
        self._runner = _Runner(name, namespace, data_dir, keeps_port or was_restarted())
        self._running = asyncio.run_coroutine_threadsafe(self._runner.run(), self._loop)
        self._terminating: Future[None] | None = None
        self._rays_handler = signal.signal(signal.SIGTERM, self._on_sigterm)
        threading.Thread(target=self._loop.run_forever, name=name, daemon=True).start()

    def status(self) -> GatewayStatus:
        """Return state, `url` and figures as a JSON object."""
        return asyncio.run_coroutine_threadsafe(self._runner.status(), self._loop).result()

    def check_certificates(self, config: str) -> None:
        """Raise ConfigError if a restart with `config` could not use the TLS files of this machine."""
        from ...cluster.api.http.gateway.tls import server_context

        server_context(Config.of_running_cluster(config).gateway)

    def stop(self) -> None:
        """Take no more connections, and finish the requests under way."""
        self._begin_drain("it was told to stop").result()

    def _begin_drain(self, reason: str) -> Future[None]:
        self._running.cancel()
        return asyncio.run_coroutine_threadsafe(self._runner.drain(reason), self._loop)

    def _on_sigterm(self, number: int, _frame: object) -> None:
        """Drain, and then let Ray end the process. This must not block, because the main thread handles Ray's calls."""
        if self._terminating is None:
            self._terminating = self._begin_drain("it got SIGTERM")
            self._terminating.add_done_callback(lambda _: signal.raise_signal(number))
        elif self._terminating.done():
            signal.signal(number, self._rays_handler)
            signal.raise_signal(number)


class _Runner:
    """The part of the actor that runs on its event loop."""

    def __init__(self, name: str, namespace: str, data_dir: str, keeps_port: bool) -> None:
        self._name, self._namespace = name, namespace
        self._keeps_port = keeps_port
        self._zone = place_of_gateway(name)[0]
        self._router = RouterStub(namespace)
        self._places: dict[str, NodePlace] = {}
        self._port_file = Path(data_dir) / "gateways" / name
        self._process_file = self._port_file.with_name(f"{name}.pid")
        self._facts: GatewayStatus = {"node": name, "tier": GATEWAY, "state": STARTING, "reason": STARTING, "url": ""}
        self._gateway: Gateway | None = None
        self._metrics = TaggedGauges()
        self._draining = asyncio.Lock()

    async def run(self) -> None:
        try:
            await self._serve()
        except Exception as error:  # report any error: if the process exited, Ray would restart it forever
            self._facts |= {"state": REFUSED, "reason": root_cause(error)}
            logger.error("does not serve: %s", self._facts["reason"], exc_info=not isinstance(error, TimeTierError))
            return
        assert self._gateway is not None, "it serves"
        export_metrics(self._gateway.tasks, [self._metrics], self._measure)

    async def _serve(self) -> None:
        # Not at the top: Ray imports this module in each process that looks up the actor, such as `timetier status`.
        from ...cluster.api.http.gateway.server import Gateway
        from ..client.connection import connect_async

        backoff, store = jittered_backoff(), None
        while store is None:
            try:
                if self._zone:
                    # Fetch these in advance, because readiness probes also arrive while the head is down.
                    self._places = await self._router.call("places")
                store = await connect_async(namespace=self._namespace)
            except TimeTierError as error:
                self._facts["reason"] = f"waiting for the Router: {error.message}"
                await asyncio.sleep(backoff.next_s())
        self._facts["config"] = gateway_fingerprint(store.config)
        gateway = Gateway(store, store.config.gateway)
        gateway.api.health.in_own_zone = self._in_own_zone if self._zone else None
        freeze_start()  # and no more: see `restore_thresholds`
        port = await self._listen(gateway, store.config.gateway)
        self._gateway = gateway
        try:
            make_folder_durably(self._port_file.parent)
            write_durably(self._port_file, str(port).encode())
            note_process(self._process_file)
        except OSError as error:
            logger.warning("can't note its port and process in %s: %s", self._port_file.parent, error.strerror)
        self._facts |= {"state": SERVING, "reason": "", "url": _url(store.config.gateway, port)}
        logger.info("serves at %s", self._facts["url"])

    async def _in_own_zone(self, nodes: list[str]) -> list[str]:
        """Return the nodes in this gateway's zone, and those whose zone is unknown because the Router is down."""
        if not self._places.keys() >= set(nodes):
            with contextlib.suppress(TimeTierError):
                self._places = await self._router.call("places")
        return [node for node in nodes if node not in self._places or self._places[node].zone == self._zone]

    async def _listen(self, gateway: Gateway, settings: GatewayConfig) -> int:
        """Listen, and return the port. Raises ConfigError.

        It waits for a busy port only if this gateway had that port before. Otherwise it could take the port of another
        cluster's gateway while that gateway restarts.
        """
        own = 0
        with contextlib.suppress(OSError, ValueError):
            if not self._keeps_port:
                self._port_file.unlink()
            own = int(self._port_file.read_text())
        port = settings.port + place_of_gateway(self._name)[1] if settings.port else own
        deadline = time.monotonic() + (_OWN_PORT_S if port == own else 0)
        while True:
            try:
                return await gateway.start(port)
            except (OSError, OverflowError) as error:
                is_taken = getattr(error, "errno", None) == errno.EADDRINUSE
                why = "another program or gateway has that port: end it, or change gateway.port"
                self._facts["reason"] = (
                    f"can't listen on port {port} of {settings.host}: "
                    f"{why if is_taken else f'{error}: change gateway.host or gateway.port'}"
                )
                if not is_taken or time.monotonic() >= deadline:
                    raise ConfigError(self._facts["reason"]) from None
            await asyncio.sleep(_PORT_POLL_S)

    async def drain(self, reason: str) -> None:
        self._facts |= {"state": STOPPED, "reason": reason}
        async with self._draining:  # a second caller must not end the process before the first has drained
            if self._gateway is not None:
                await self._gateway.drain(_DRAIN_S)
        logger.info("stopped: %s", reason)
        await asyncio.to_thread(flush_log)
        with contextlib.suppress(OSError):
            remove_note(self._process_file)

    async def status(self) -> GatewayStatus:
        figures: dict[str, float] = {}
        if self._gateway is not None:
            found = self._gateway.figures()
            figures = {name: found[name] for name in _GAUGES}
            figures["refused_connections"] = found["refused_connections"]
            figures["server_calls"] = sum(sum(counts.values()) for counts in found["requests"].values())
        runners = () if self._gateway is None else (self._gateway.tasks, self._gateway.api.token_cache.tasks)
        tasks = [task for runner in runners for task in runner.status()]
        own: GatewayStatus = {**self._facts, "pid": os.getpid(), **process_facts(), "rss_mb": resident_mb()}
        return {**own, "figures": figures, "tasks": tasks}

    def _measure(self) -> None:
        assert self._gateway is not None
        found, own, put = self._gateway.figures(), {"tier": GATEWAY, "node": self._name}, self._metrics.put
        for name in _GAUGES:
            put(f"gateway_{name}", [(own, found[name])])
        put("memory_bytes", [(own, resident_mb() << 20)])
        put("gateway_refused_connections_total", [(own, found["refused_connections"])])
        put("gateway_seconds_total", [(own | {"route": route}, sum_s) for route, sum_s in found["seconds"].items()])
        counts = [(route, *count) for route, by_status in found["requests"].items() for count in by_status.items()]
        put("gateway_requests_total", [(own | {"route": route, "status": code}, n) for route, code, n in counts])


def _url(settings: GatewayConfig, port: int) -> str:
    util: Any = ray.util
    host = util.get_node_ip_address() if settings.host in ("0.0.0.0", "::") else settings.host
    scheme = "http" if settings.tls_cert is None else "https"
    return f"{scheme}://{f'[{host}]' if ':' in host else host}:{port}"
