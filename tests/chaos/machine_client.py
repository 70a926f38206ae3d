"""A client of `tests/machines.py`: a light load of `workload.py`, with its history in a file.

    python -m tests.chaos.machine_client HISTORY STARTED_AT

Each line of its input is a JSON list: the name of a method of `Client`, and its arguments. It prints the result as a
line of JSON, and ends with its input.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from pathlib import Path
from random import Random
from typing import IO, Any

import msgspec
from timetier.actors.client.connection import connect_async
from timetier.actors.runtime.blocking_calls import in_thread
from timetier.cluster.api.connection.cluster_store import ClusterStore
from timetier.cluster.errors import Unavailable

from ..simulation.histories.history import Recorder
from .settings import TABLE
from .workload import Timing, Workload

_WORKERS = 4  # each waits for its call, so an outage leaves the checker few writes of unknown outcome
_PAUSE_S = 0.25
_LONGEST_PAUSE_S = 0.6  # on a slow machine, where each event lasts that much longer
_PAUSE_IN_CALLS = 50
_STATUS_S = 10.0


class Client:
    """Writes and reads until `stop`."""

    def __init__(self, store: ClusterStore, recorder: Recorder, name: str, started_at: float) -> None:
        self._store = store
        self._timings: list[Timing] = []
        self._load = Workload(store.table(TABLE), recorder, name, Random(name), started_at, self._timings.append, False)
        self._is_stopped = False
        self._workers = [asyncio.create_task(self._work()) for _ in range(_WORKERS)]

    async def calls(self) -> list[Timing]:
        """Return the calls that have ended since the last time."""
        ended = self._timings.copy()
        self._timings.clear()
        return ended

    async def status(self) -> dict[str, Any]:
        """Return the status of this client, and of the nodes as it reaches them."""
        return await self._store.status(timeout_s=_STATUS_S)

    async def router(self, method: str) -> Any:
        """Return the result of a method of the Router; None while it is away."""
        try:
            return await self._store.router_call(method)
        except Unavailable:
            return None

    async def machines(self) -> int:
        """Return how many machines Ray holds to be alive."""
        import ray  # only after TimeTier has applied Ray's settings

        return sum(node["Alive"] for node in await in_thread(ray.nodes))

    async def stop(self) -> dict[str, str]:
        """End the load. Return the errors that no fault explains, by kind of call."""
        self._is_stopped = True
        await asyncio.gather(*self._workers)
        return self._load.wrong

    async def read_all(self, owners: list[str]) -> None:
        """Read timelines from end to end."""
        await self._load.read_all(owners)

    async def _work(self) -> None:
        while not self._is_stopped:
            began = time.monotonic()
            await self._load.one()
            await asyncio.sleep(min(max(_PAUSE_S, _PAUSE_IN_CALLS * (time.monotonic() - began)), _LONGEST_PAUSE_S))


async def serve(history: Path, started_at: float, results: IO[bytes]) -> None:
    """Connect, and follow the orders of the input."""
    with contextlib.closing(Recorder(time.monotonic, history)) as recorder:
        async with await connect_async() as store:
            client = Client(store, recorder, history.stem, started_at)
            while line := await in_thread(sys.stdin.readline):
                method, *arguments = msgspec.json.decode(line)
                results.write(msgspec.json.encode(await getattr(client, method)(*arguments)) + b"\n")
                results.flush()


if __name__ == "__main__":
    output = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # Ray prints remarks on dead nodes
    asyncio.run(serve(Path(sys.argv[1]), float(sys.argv[2]), output))
