"""`ClusterStore`: a store that knows its Router, whether that is an actor or a part of a local store."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from ...access.catalog.erasure_records import OUTSIDE_S, THE_ROUTER
from ...access.catalog.unit_change import change_units
from ...access.explain.explanation import SinkOutlook
from ...base.status.router import RouterStatus
from ...base.status.sink_runs import SinkRun, SinkStatus
from ...base.support import formatting
from ...errors import ConfigError, TimeTierError
from ...infra.scripting.subtasks import Connection, Runner
from ...infra.scripting.view import settings_of
from ...infra.transports.base import Transport
from ...infra.transports.direct import DirectTransport
from ...infra.transports.tls import client_tls
from ...model.config.model import Config, SinkConfig
from ...model.placement.topology import Topology
from ...model.placement.topology_codec import decode_topology
from ..client.store import AsyncStore
from ..client.store_interface import TableStore
from ..client.types import GatewayAccess
from .router_calls import RouterCalls

_ISSUING_AT_ONCE = 4  # each such call has a connection to the gateway
_SLACK_S = 5.0  # added to the time that the Router itself may wait

logger = logging.getLogger(__name__)


class RouterSource:
    """Source of a client's topology: long polls to the Router (see `cluster/access/requests/topology_poller.py`).

    `known`: the client's first topology. `on_config`: gets the configuration whenever it has been replaced.
    """

    def __init__(self, stub: RouterCalls, known: Topology, on_config: Callable[[Config], None]) -> None:
        self._stub = stub
        self._cluster_id = known.cluster_id
        self._config = known.config
        self._on_config = on_config

    async def fetch(self, known_epoch: int, timeout_s: float) -> Topology | None:
        """Return the topology once its epoch exceeds `known_epoch`, or None after `timeout_s`. Raises Unavailable."""
        data = await self._stub.call("topology", known_epoch, timeout_s, timeout_s=timeout_s + _SLACK_S)
        if data is None:
            return None
        topology = decode_topology(data)
        if topology.config != self._config and topology.cluster_id == self._cluster_id:
            self._on_config(Config.of_running_cluster(await self._stub.call("config")))
            self._config = topology.config
        return topology


class ClusterStore(AsyncStore):
    """An `AsyncStore` that also gives jobs access to the Router. `config`: the cluster's configuration."""

    is_in_ray = False
    own_gateway: GatewayAccess | None = None  # of a temporary cluster

    def __init__(self, transport: Transport, topology: Topology, stub: RouterCalls, config: Config) -> None:
        source = RouterSource(stub, topology, self._reconfigure)
        super().__init__(transport, topology, source, settings=settings_of(config.client))
        self.config = config
        self._direct = transport if isinstance(transport, DirectTransport) else None
        self._stub = stub
        self._issuing = asyncio.Semaphore(_ISSUING_AT_ONCE)

    async def _running_gateway(self) -> GatewayAccess | None:
        """Return the gateway whose token this store may use, if there is one."""
        return self.own_gateway

    @asynccontextmanager
    async def _issuer(self, call: str) -> AsyncIterator[TableStore]:
        self._check_open()
        async with self._issuing:
            access = await self._running_gateway()
            issuer = super()._issuer(call) if access is None else await self._connect_to(access)
            async with issuer as store:
                yield store

    async def _connect_to(self, gateway: GatewayAccess) -> TableStore:
        """Connect anew, which also brings the current tables."""
        from ..http.client.store import connect  # few stores need it

        certificate = self.config.gateway.tls_cert
        return await connect(gateway.url, gateway.token, None if certificate is None else str(certificate))

    def _reconfigure(self, config: Config) -> None:
        """Follow a replaced configuration. The limits of batches and queues stay as they were."""
        if self._direct is not None and config.network != self.config.network:
            try:
                self._direct.tls = client_tls(config.network)
            except ConfigError as error:
                logger.warning("continuing with the former certificate authority: %s", error.message)
        self.config = config
        self.view.settings = settings_of(config.client)

    async def change_policy(
        self, name: str, changes: dict[str, Any] | None, *, is_empty: bool, corrects_unit: bool = False
    ) -> None:
        """Change a table's policy; see `TableOverrides.set_table`. `corrects_unit`: its data was always in the new one.

        Raises InvalidRequest, Unavailable, OutcomeUnknown.
        """
        before, after = await self.router_call("plan_table", name, changes, is_empty or corrects_unit)
        has_other_unit = before and after and before["timestamp_unit"] != after["timestamp_unit"]

        async def commit(written: set[str]) -> int:
            may_change_unit = corrects_unit or (is_empty and name not in written)
            return int(await self.router_call("set_table", name, changes, may_change_unit))

        await self.refresh_topology()
        await change_units(self.view, self.transport, [name] if has_other_unit else [], commit)

    async def _unset_policy(self, name: str, *, keep_unit: bool) -> None:
        await self.router_call("unset_table", name, keep_unit)
        await self.refresh_topology()  # so that this store no longer lists the table

    async def _spread_erasures(self) -> dict[str, str]:
        try:
            return dict(await self.router_call("spread_erasures", timeout_s=OUTSIDE_S + _SLACK_S))
        except TimeTierError as error:
            return {THE_ROUTER: error.message}

    async def runner(self, note: Callable[[str], None]) -> Runner:
        """Return what does the subtasks of a job. `note`: gets lines for the operator."""
        return Runner(Connection(self.view, self.transport))

    async def refresh_topology(self) -> None:
        """Take the Router's current topology at once. Raises Unavailable."""
        self._topology_poller.take(await self.router_topology())

    async def router_report(self, report: SinkRun) -> None:
        """Report the progress of a sink run to the Router: `run` (id), `state` and figures. Raises Unavailable."""
        await self._stub.call("report_run", report)

    async def router_call(self, method: str, *arguments: Any, timeout_s: float = 10.0) -> Any:
        """Call a method of the Router. Raises Unavailable when it does not respond."""
        return await self._stub.call(method, *arguments, timeout_s=timeout_s)

    async def router_topology(self) -> Topology:
        """Return the Router's current topology. Raises Unavailable."""
        return decode_topology(await self._stub.call("topology", -1, 1.0))

    async def sink_outlook(self) -> SinkOutlook:
        """Return when the sink runs next, and how its last run ended, from the Router."""
        try:
            status = await self._stub.call("status")
        except TimeTierError as error:
            return SinkOutlook(reason=f"the Router does not respond: {error.message}")
        return outlook_of(status, self.config.sink)


def outlook_of(status: RouterStatus, config: SinkConfig) -> SinkOutlook:
    sink = status.get("sink", SinkStatus(schedule="", next_at=None, alarm=""))
    runs = status.get("runs", [])
    last = runs[-1] if runs else SinkRun(run="", state="")
    failed = [run for run in runs if run.get("errors")]
    error = str(failed[-1]["errors"][0]).strip() if failed else ""
    waits = ""
    if config.min_block_kb:
        waits = (
            f"a window sinks when it has {config.min_block_kb} KiB of rows that may sink, or when its oldest row has "
            f"waited for {formatting.duration(config.max_wait)}"
        )
    if sink.get("schedule") and config.max_wait:
        turns = f"scheduled runs take each bucket within {formatting.duration(config.max_wait)}"
        waits = f"{waits}; {turns}" if waits else turns
    return SinkOutlook(
        schedule=sink.get("schedule") or "by hand only: `timetier sink`",
        next_at_us=_us(sink.get("next_at")),
        last_run=last["run"],
        last_state=last["state"],
        last_ended_us=_us(last.get("ended_at")),
        last_error=f"{failed[-1]['run']}: {error}" if failed else "",
        waits=waits,
        reason=sink.get("alarm", ""),
    )


def _us(time_s: float | None) -> int | None:
    return None if time_s is None else round(time_s * 1_000_000)
