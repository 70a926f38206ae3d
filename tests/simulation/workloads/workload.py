"""The clients of the simulated cluster, which use the production client."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from timetier.cluster.infra.transports.base import CallError, Transport
from timetier.cluster.model.keys import (
    is_internal,
    is_system,
    split_item_key,
    split_timeline,
    timeline_hash,
    timeline_key,
)
from timetier.cluster.model.messages import Settle, pack_i64
from timetier.cluster.model.timelines.fences import NO_ITEM_KEY

from ..environment.loop import Boot
from ..histories.history import Expire, Recorder, Write, append, delete, key_of, wipe
from ..plan import BASE_US, BUCKETS, TABLE, PlannedOperation, stream
from ..world import World
from .consumer_lag import LagObserver
from .consumers import SimConsumers
from .gateways import TwoGateways
from .indexer import SimIndexer
from .jobs import Jobs
from .scanner import start_scanners
from .session import Session
from .turns import FairConsumers
from .watchers import SimWatcher, watch_all

SETTLE_ATTEMPTS = 9


class Client:
    """One client process, over all its boots: if killed, another one continues with the remaining operations."""

    def __init__(self, number: int, planned: list[PlannedOperation]) -> None:
        self.number = number
        self.left = planned
        self.boots = 0
        self.boot: Boot | None = None
        self.done = False

    @property
    def name(self) -> str:
        return f"client-{self.number}"


class Workload:
    """Runs the planned operations, and records them."""

    def __init__(self, world: World) -> None:
        self.history = Recorder(world.loop.time)
        self.jobs = Jobs(world)
        self.watchers: list[SimWatcher | SimIndexer] = []
        self.consumers: SimConsumers | None = None
        self.lag = LagObserver(world)
        self._world = world
        world.checks.expiry.on_chosen = self._expired
        world.clocks.on_wipe = self._wiped
        world.clocks.on_fence = self._fenced
        shape = world.plan.shape
        self._clients = [
            Client(number, [one for one in world.plan.operations if one.client == number])
            for number in range(shape.clients)
        ]

    def names(self) -> list[str]:
        """Return the names of the clients in the network."""
        return [client.name for client in self._clients]

    @property
    def done(self) -> bool:
        """Whether all clients and all jobs have ended."""
        return not self.jobs.running and all(client.done for client in self._clients)

    # ------------------------------------------------------------ clients

    def begin(self) -> None:
        """Start the clients."""
        for client in self._clients:
            self._start(client)
        if self._world.plan.shape.follows:
            self.watchers += watch_all(self._world)
        if self._world.plan.shape.has_indexer:
            self.watchers.append(SimIndexer(self._world))
        if self._world.plan.shape.has_scanners:
            start_scanners(self._world, self.jobs)
        if self._world.plan.shape.has_consumers:
            self.consumers = (FairConsumers if self._world.plan.shape.turns else SimConsumers)(self._world)
            self.lag.start()

    def kill_client(self, name: str) -> None:
        """Kill a client and start another in its place; its pending operations may or may not take effect."""
        for client in self._clients:
            if client.name == name and client.boot is not None and not client.done:
                self._world.end_boot(client.boot)
                self._world.trace.note(name, "is killed")
                self._start(client)

    def _start(self, client: Client) -> None:
        client.boots += 1
        random = stream(self._world.plan.seed, f"{client.name}, life {client.boots}")
        client.boot = self._world.new_boot(client.name, random)
        session = Session(self._world, self.history, f"{client.name}.{client.boots}")
        self._world.loop.spawn(client.boot, self._live(client, client.boot, session, random))

    async def _live(self, client: Client, boot: Boot, session: Session, random: Any) -> None:
        store = self._world.connect(boot, random)
        if self._world.plan.shape.has_keys:
            stores, shape = [store, self._world.connect(boot, random)], self._world.plan.shape
            store = TwoGateways(stores, random, self._world.report, reuses_keys=shape.reuses_keys)
        session.open(store)
        while client.left:
            planned = client.left.pop(0)
            await asyncio.sleep(max(0.0, planned.at_s - self._world.loop.now))
            if self._world.plan.shape.has_disk_caches and planned.kind in ("get", "page", "span", "count"):
                await self._read_together(client, store, planned, random)
            else:
                await session.do(planned)
        client.done = True

    async def _read_together(self, client: Client, store: Any, planned: PlannedOperation, random: Any) -> None:
        """Several callers read at once, so that their reads share a message, and some are sent again."""
        reads = []
        for number, owner in enumerate(random.choices(self._world.plan.shape.owners, k=4)):
            session = Session(self._world, self.history, f"{client.name}.{client.boots}.{number}")
            session.open(store)
            reads.append(session.do(replace(planned, owners=(owner,))))
        await asyncio.gather(*reads)

    def audit(self, owners: Sequence[str]) -> asyncio.Task[bool]:
        """Write to every timeline and read all of it. Return whether every operation succeeded."""
        random = stream(self._world.plan.seed, "audit")
        boot = self._world.new_boot("auditor", random)
        session = Session(self._world, self.history, "auditor")
        timestamp = BASE_US if self._world.plan.shape.time_bound_us else 0

        async def look() -> bool:
            store = self._world.connect(boot, random)
            session.open(store)
            await self._settle_links(store.transport)
            for number, owner in enumerate(owners):
                key, value = (timestamp, b"audit"), f"audit.{number}".encode()
                await session.do(PlannedOperation(-1, 0, 0, "put", (owner,), (key,), (value,)))
                await session.do(PlannedOperation(-1, 0, 0, "walk", (owner,), limit=3, pages=1_000))
                await session.do(PlannedOperation(-1, 0, 0, "page", (owner,), limit=1_000))
            return not session.refused

        return self._world.loop.spawn(boot, look())

    def place_appends(self) -> None:
        """Add the keys of appended items whose caller had no answer to the history, from what was chosen."""
        for operation in self.history.operations:
            arguments = operation.arguments
            if not operation.is_unknown or not isinstance(arguments, Write):
                continue
            if any(mutation.key is None and mutation.action == "append" for mutation in arguments.mutations):
                timeline = timeline_key(TABLE.encode(), operation.timeline.encode(), BUCKETS)
                keys = self._world.checks.truth.of(timeline).keys_of_values()
                mutations = tuple(
                    append(
                        m.value, key_of(*split_item_key(key)) if (key := keys.get(m.value.encode("latin-1"))) else None
                    )
                    if m.action == "append"
                    else m
                    for m in arguments.mutations
                )
                operation.arguments = Write(mutations, arguments.if_version, arguments.keep_last)

    async def _settle_links(self, transport: Transport) -> None:
        """Settle the last entries of timelines that only the sink writes.

        If no replica knows that such an entry is chosen, this would otherwise stay open until the next run of the sink.
        """
        for timeline, history in sorted(self._world.checks.truth.timelines.items()):
            if is_system(timeline) or is_internal(split_timeline(timeline)[1]):
                question = Settle([timeline], pack_i64([max(history.entries, default=0)]), 2_000)
                for attempt in range(SETTLE_ATTEMPTS):  # some messages are lost even at rest, as on any network
                    with contextlib.suppress(CallError):
                        await transport.call(self._world.voters(timeline)[attempt % 3], question, 5.0)
                        break

    def _wiped(self, job: str, owner: str, since_s: float) -> None:
        """Record that a job's deletion of a timeline was chosen between `since_s` and now."""
        self.history.happened(job, owner, "wipe", Write((wipe(),)), since_s)

    def _fenced(self, job: str, owner: str, since_s: float) -> None:
        """Record a job's fence, which takes a version and changes no item."""
        self.history.happened(job, owner, "no change", Write((delete(*split_item_key(NO_ITEM_KEY)),)), since_s)

    def _expired(self, bucket: int, horizon: int, lowers: bool, since_s: float) -> None:
        """Record a retention horizon that was chosen between `since_s` and now."""
        for owner in self._world.plan.shape.owners:
            if timeline_hash(TABLE.encode(), owner.encode()) % BUCKETS == bucket:
                self.history.happened("sink", owner, "expire", Expire(horizon, lowers), since_s)
