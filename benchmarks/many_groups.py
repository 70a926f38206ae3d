"""Computes what grows with the number of groups, by the real code on synthetic topologies. No cluster is started.

A group stands for nine nodes in three zones: three each of storage, cache and cold. The status is that of one new
service of each tier, times the nodes: it lacks what the actors add. Journals are synthetic, and the roster has a
cursor for each worker. A step of a restart is one node of a canary or one wave; gateways are not counted.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import time
import tracemalloc
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any

import click
import msgspec
from timetier.actors.control.restart_waves import next_wave
from timetier.cluster.access.catalog.table_changes import changes_page
from timetier.cluster.access.consumers.membership import Assignment, Membership
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.base.node_names import TIERS, NodeName, node_name
from timetier.cluster.base.support.formatting import size
from timetier.cluster.infra.folders.folder_identity import TOKEN_BITS
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.infra.transports.direct import DirectTransport, host_id
from timetier.cluster.model.config.model import BUCKETS_PER_GROUP, Config, ZonesConfig
from timetier.cluster.model.config.placement import NodePlace, place_nodes
from timetier.cluster.model.messages import OwnersList, TableChanges
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.model.placement.topology_codec import decode_topology
from timetier.cluster.model.timelines.partitions import PARTITIONS

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.machine import describe_machine
from .harness.nodes import SECRET, FixedTopology, make_service, topology_in

GROUPS = (4, 16, 100, 1_000)
ZONES = ["a", "b", "c"]
_REPEATS = 7
_ROWS: dict[str, tuple[str, Callable[[Any], str]]] = {
    "topology_bytes": ("topology", size),
    "push_bytes": ("one changed address, sent to all nodes", size),
    "take_ms": ("a client's CPU to take a topology", "{:.1f} ms".format),
    "client_bytes": ("a client's memory, without connections", size),
    "status_bytes": ("status of all nodes' services", size),
    "changes_calls": ("calls in a round of `changes`", "{:,}".format),
    "cursor_bytes": ("its cursor", size),
    "roster_bytes": (f"roster of {PARTITIONS} workers", size),
    "nodes": ("nodes", "{:,}".format),
    "restart_steps": ("steps of a restart", "{:,}".format),
    "choice_ms": ("CPU to choose a step", "{:.1f} ms".format),
}


def _config(groups: int, folder: Path) -> Config:
    buckets = max(1_024, 1 << (groups * BUCKETS_PER_GROUP - 1).bit_length())
    tiers = {"storage": {"groups": groups}, "cold": {"groups": groups}, "cache": {"nodes": 3}}
    return Config.model_validate({"data_dir": folder, "buckets": buckets, "default_table": {}, **tiers})


def _published(config: Config, folder: Path) -> Topology:
    """Return a topology as the Router of several machines sends it. Its addresses are only encoded, never called."""
    shape, addresses = topology_in(folder, config), {}
    for name in shape.node_names():
        _, group, number = NodeName.parse(name)
        machine, path = f"10.{number}.{group // 250}.{group % 250}", f"/tmp/timetier-00000000/{name}.sock"
        addresses[name] = Address(name, host_id(), path, machine, 40_000 + number, name)
    return msgspec.structs.replace(shape, addresses=addresses, config=config.for_nodes())


def _cpu_ms(work: Callable[[], object]) -> float:
    times = []
    for _ in range(_REPEATS):
        began = time.process_time()
        work()
        times.append(time.process_time() - began)
    return 1_000 * statistics.median(times)


async def _client(topology: Topology) -> Report:
    """Return the memory of a new client, and its CPU time for another topology."""
    encoded = msgspec.msgpack.encode(topology)

    def new_client() -> tuple[DirectTransport, AsyncStore]:
        transport = DirectTransport(bytes.fromhex(SECRET), host_id=host_id())
        return transport, AsyncStore(transport, decode_topology(encoded), FixedTopology())

    await new_client()[1].close()  # builds what all clients of a process share, such as the static map
    tracemalloc.start()
    transport, store = new_client()
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    def take() -> None:
        later = decode_topology(encoded)
        store.view.update(later)
        transport.update(later.addresses)

    async with store:
        return {"client_bytes": held, "take_ms": _cpu_ms(take)}


async def _status_bytes(folder: Path) -> int:
    """Return the size of the statuses of nine nodes."""
    config, total = _config(1, folder), 0
    topology = topology_in(folder, config)
    for tier in TIERS:
        transport = DirectTransport(bytes.fromhex(SECRET), host_id=host_id())
        service = make_service(node_name(tier, 0, 0), folder, config, topology, transport)
        await service.start()
        try:
            total += 3 * len(json.dumps({**service.status(), "counters": service.counters.read()}))
        finally:
            await service.stop()
            await transport.close()
    return total


def _changes(topology: Topology) -> Report:
    """Follow a quiet table whose replicas have up to a million entries in their journals."""
    random = Random(0)
    view = View(topology, now=time.monotonic, random=random)
    listed = OwnersList([], b"", b"", b"", b"", b"", b"", [])

    def page(cursor: str | None) -> tuple[str, int]:
        script, asked = changes_page(view, b"table", cursor), 0
        replies: Any = None
        try:
            while True:
                calls: Any = script.send(replies)
                asked += len(calls)
                boot_ids = [1 << TOKEN_BITS | random.getrandbits(TOKEN_BITS) for _ in calls]
                positions = [(1, boot_id, random.randrange(1_000_000)) for boot_id in boot_ids]
                replies = [TableChanges(at, False, True, [], listed, 0, []) for at in positions]
        except StopIteration as end:
            return end.value.cursor, asked

    cursor, calls = page(page(None)[0])
    workers = [Assignment(1 << number, cursor, random.randbytes(8).hex()) for number in range(PARTITIONS)]
    roster = msgspec.msgpack.encode(Membership(random.randbytes(8).hex(), "all", 0, workers))
    return {"changes_calls": calls, "cursor_bytes": len(cursor), "roster_bytes": len(roster)}


def _restart(topology: Topology) -> Report:
    """Restart healthy nodes."""
    pending, restarted, steps = topology.node_names(), set[str](), 0
    places = _places(pending)
    states: dict[str, Any] = {
        name: {"node": name, "state": "serving", "epoch": topology.epoch, "address": msgspec.to_builtins(address)}
        for name, address in topology.addresses.items()
    }
    began = time.process_time()
    while pending:
        wave = next_wave(pending, restarted, states, topology, places)
        assert wave.nodes, wave
        restarted.update(wave.nodes)
        pending, steps = [name for name in pending if name not in restarted], steps + 1
    return {"restart_steps": steps, "choice_ms": 1_000 * (time.process_time() - began) / steps}


def _places(nodes: Sequence[str]) -> dict[str, NodePlace]:
    """Place each node by itself: that gives the same zones, without weighing the machines of thousands."""
    zones, machines = ZonesConfig(names=ZONES), [NodePlace(zone) for zone in ZONES]
    return {name: place_nodes(zones, [name], machines, {})[name] for name in nodes}


def _measure(numbers: Sequence[int]) -> Report:
    with temporary_folder("groups") as folder:
        status_bytes, found = asyncio.run(_status_bytes(folder)), {}
        for groups in numbers:
            progress(f"{groups:,} groups")
            config = _config(groups, folder)
            topology = _published(config, folder)
            nodes, topology_bytes = len(topology.addresses), len(msgspec.msgpack.encode(topology))
            found[str(groups)] = {
                "nodes": nodes,
                "topology_bytes": topology_bytes,
                "push_bytes": nodes * topology_bytes,
                "status_bytes": groups * status_bytes,
                **asyncio.run(_client(topology_in(folder, config))),
                **_changes(topology),
                **_restart(topology),
            }
        return {"machine": describe_machine(folder), "groups": found}


def _text(report: Report) -> str:
    columns = report["groups"]
    lines = [f"{'groups':<40}" + "".join(f"{int(groups):>12,}" for groups in columns)]
    for name, (title, shown) in _ROWS.items():
        lines.append(f"{title:<40}" + "".join(f"{shown(figures[name]):>12}" for figures in columns.values()))
    return "\n".join(lines)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Only 4 and 16 groups, to check that the benchmark works.")
@output_options()
def main(quick: bool, output: Output) -> None:
    output.run("many_groups", lambda: _measure(GROUPS[:2] if quick else GROUPS), _text)


if __name__ == "__main__":
    main()
