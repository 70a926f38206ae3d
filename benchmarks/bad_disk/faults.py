"""A cluster in which each node has a disk of its own and may have a link of its own, and the faults of these."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from timetier.cluster.model.config.model import Config

from ..harness.nodes import BEHIND_RELAY, NodeProcesses, topology_in
from ..harness.processes import StartError, start_module
from ..harness.slow_disk import Delays, SlowDisk

SLOW_FLUSH_S = 0.3
_FOR_EVER_US = 10**12
_PERIOD_S, _RUNNING_S = 0.1, 0.01  # of a process that is short of processor time, like one under a quota


class FaultyCluster(NamedTuple):
    """The processes of the nodes, and their disks and links by name."""

    nodes: NodeProcesses
    disks: dict[str, SlowDisk]
    relays: dict[str, subprocess.Popen[bytes]]


@contextlib.contextmanager
def faulty_cluster(folder: Path, config: Config, *, with_links: bool) -> Iterator[FaultyCluster]:
    """Start the nodes. `with_links`: each storage node is behind a relay. Raises StartError."""
    folder.mkdir()
    names = topology_in(folder, config).node_names()
    disks = {name: SlowDisk.create(folder / f"{name}.disk") for name in names}
    prefixes = {name: disk.prefix for name, disk in disks.items()}
    with contextlib.ExitStack() as stack:
        relays = {}
        for name in names:
            if with_links and name.startswith("storage-"):
                front, back = folder / f"{name}.s", folder / f"{name}.back"
                relay = start_module("benchmarks.bad_disk.relay", [str(front), str(back)], folder / f"{name}.relay.log")
                relays[name] = stack.enter_context(relay)
                if relay.stdout is None or not relay.stdout.readline():
                    raise StartError(f"the relay of {name} did not start")
                prefixes[name] = [*prefixes[name], f"{BEHIND_RELAY}={back}"]
        yield FaultyCluster(stack.enter_context(NodeProcesses(folder, config, prefixes=prefixes)), disks, relays)


Inflict = Callable[[FaultyCluster, str], Coroutine[Any, Any, None]]
"""Lets a fault of a node last until it is cancelled."""


def _disk(delays: Delays, *, on_s: float = 3_600.0, off_s: float = 0.0) -> Inflict:
    async def inflict(cluster: FaultyCluster, node: str) -> None:
        while True:
            cluster.disks[node].delay(delays)
            try:
                await asyncio.sleep(on_s)
            finally:
                cluster.disks[node].delay(Delays())
            await asyncio.sleep(off_s)

    return inflict


def _link(delay_s: float, lost: float) -> Inflict:
    def tell(relay: subprocess.Popen[bytes], *figures: float) -> None:
        assert relay.stdin is not None
        relay.stdin.write(f"{' '.join(map(str, figures))}\n".encode())
        relay.stdin.flush()

    async def inflict(cluster: FaultyCluster, node: str) -> None:
        tell(cluster.relays[node], delay_s, lost)
        try:
            await asyncio.Event().wait()
        finally:
            tell(cluster.relays[node], 0, 0)

    return inflict


async def _starve(cluster: FaultyCluster, node: str) -> None:
    pid = cluster.nodes.pids[node]
    while True:
        os.kill(pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(_PERIOD_S - _RUNNING_S)
        finally:
            os.kill(pid, signal.SIGCONT)
        await asyncio.sleep(_RUNNING_S)


class Fault(NamedTuple):
    """`tier`: of its node. `calls`: those that meet it; see `run.py`. `cycle_s`: after this time it repeats itself."""

    what: str
    tier: str
    calls: str
    inflict: Inflict
    needs_link: bool = False
    cycle_s: float = 0.0


FAULTS = {
    "slow-flush": Fault("each flush takes 300 ms", "storage", "new", _disk(Delays(0, round(SLOW_FLUSH_S * 1e6)))),
    "hung-flush": Fault("flushes hang", "storage", "new", _disk(Delays(0, _FOR_EVER_US))),
    "stalls": Fault(
        "flushes stall for 1 s in 10", "storage", "new", _disk(Delays(0, _FOR_EVER_US), on_s=1, off_s=9), cycle_s=10
    ),
    "slow-read": Fault("each read takes 50 ms", "storage", "stored", _disk(Delays(50_000))),
    "hung-read": Fault("reads hang", "storage", "stored", _disk(Delays(_FOR_EVER_US))),
    "cpu": Fault("it runs for 10 ms in 100", "storage", "new", _starve),
    "slow-link": Fault("its link adds 50 ms each way", "storage", "new", _link(0.05, 0.0), needs_link=True),
    "lossy-link": Fault("its link loses 10 %", "storage", "new", _link(0.0, 0.1), needs_link=True),
    "slow-cache": Fault("it runs for 10 ms in 100", "cache", "new", _starve),
    "slow-cold": Fault("each read takes 300 ms", "cold", "sunk", _disk(Delays(300_000))),
    "hung-cold": Fault("reads hang", "cold", "sunk", _disk(Delays(_FOR_EVER_US))),
}
