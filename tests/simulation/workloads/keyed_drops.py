"""Drops with an idempotency key, whose attempts run in several processes: side by side, stalled, killed, and late."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from timetier.cluster.errors import OutcomeUnknown
from timetier.cluster.infra.transports.base import Then
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import PUT, WIPE, AskOwners, Message, Write

from ..plan import BUCKETS, TABLE, stream
from ..world import World
from .jobs import Jobs

_ATTEMPTS = 4
_FREE_S = 0.005  # after a stall


class KeyedDrop:
    """One call of `drop_table`. It gets one answer, and deletes nothing that was written after that."""

    def __init__(self, world: World, jobs: Jobs, name: str) -> None:
        self._world = world
        self._jobs = jobs
        self._name = name
        self._before = self._versions()
        self._answer: Any = None
        self._at_answer: dict[bytes, int] = {}
        self._on_wipe = world.clocks.on_wipe
        world.clocks.on_wipe = self._wiped

    def start(self) -> None:
        """Start the attempts. The first ones stall or die midway, so that a later one overtakes them."""
        random = stream(self._world.plan.seed, self._name)
        for number in range(_ATTEMPTS):
            is_last = number == _ATTEMPTS - 1
            delay_s = random.uniform(0.5, 1.5) if is_last else number * random.choice([0.0, 0.01, 0.05])
            stalls = number < _ATTEMPTS - 2
            killed_after_s = random.uniform(0.005, 0.1) if stalls and random.random() < 0.2 else 0.0
            self._jobs.start(f"{self._name}.{number}", partial(self._attempt, delay_s, stalls), killed_after_s)

    async def _attempt(
        self, delay_s: float, stalls: bool, store: Any, random: Random, _end: Callable[[], None]
    ) -> None:
        await asyncio.sleep(delay_s)
        if stalls:
            store.transport = _Stalling(store.transport, random)
        try:
            answer = await store.drop_table(TABLE, idempotency_key=self._name)
        except OutcomeUnknown as error:
            self._world.trace.note(self._name, f"gives up: {error}")
            return
        if self._answer is None:
            self._answer, self._at_answer = answer, self._versions()
            self._world.counters["keyed drops"] += 1
            self._jobs.check_dropped(self._name, self._before)
        elif answer != self._answer:
            self._world.report("one key, one answer", f"attempts of {self._name} got {self._answer} and {answer}")

    def _wiped(self, job: str, owner: str, since_s: float) -> None:
        self._on_wipe(job, owner, since_s)
        if self._answer is None or not job.startswith(f"{self._name}."):
            return
        key = timeline_key(TABLE.encode(), owner.encode(), BUCKETS)
        entries = self._world.checks.truth.of(key).entries
        later = [one for number, one in entries.items() if number > self._at_answer[key]]
        if any(PUT in entry.kinds and WIPE not in entry.kinds for entry in later):
            self._world.report("a keyed drop spares later writes", f"{job} has wiped {owner} after the answer")

    def _versions(self) -> dict[bytes, int]:
        keys = [timeline_key(TABLE.encode(), owner.encode(), BUCKETS) for owner in self._world.plan.shape.owners]
        return {key: self._world.checks.truth.of(key).version for key in keys}


class _Stalling:
    """A transport that now and then holds back all calls for long, mostly just as a listing or a wipe is to leave."""

    def __init__(self, transport: Any, random: Random) -> None:
        self._transport = transport
        self._random = random
        self._until_s = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        loop = asyncio.get_running_loop()
        is_wipe = isinstance(message, Write) and WIPE in message.kinds
        share = 0.4 if is_wipe else 0.1 if isinstance(message, AskOwners) else 0.0
        if loop.time() > self._until_s + _FREE_S and self._random.random() < share:
            self._until_s = loop.time() + self._random.uniform(0.05, 0.6)
        loop.call_at(max(loop.time(), self._until_s), self._transport.begin, node, message, timeout_s, then)
