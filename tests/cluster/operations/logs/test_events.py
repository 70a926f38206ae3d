"""The events that are found by watching: states, peers, slow calls, changes of the topology."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import pytest
from support import virtual_time
from support.statuses import actor_status
from support.topologies import small_topology
from timetier.cluster.base.support.latencies import Latencies
from timetier.cluster.base.support.task_runner import TaskRunner
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import Message, Pong, ReadItems, Write
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.cold_rebalancing import ColdRebalancing
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.operations.logs import slow_calls
from timetier.cluster.operations.logs.node_events import FIRST_CONTACT_S, StateLog, peers_of, watch_peer
from timetier.cluster.operations.logs.slow_calls import SlowCalls
from timetier.cluster.operations.logs.topology_changes import topology_changes


@pytest.fixture(autouse=True)
def _info(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "timetier")


def test_a_state_or_alarm_is_logged_when_more_than_its_numbers_change(caplog: pytest.LogCaptureFixture) -> None:
    statuses: list[dict[str, Any]] = [
        {"state": "voting", "reason": "", "suspected": ["cold-0-1"]},
        {"state": "voting", "reason": "", "alarms": ["9 blocks are damaged"]},
        {"state": "learning", "reason": "1.5 MB left", "alarms": ["1,000 blocks are damaged"]},
        {"state": "learning", "reason": "1 MB left", "alarms": []},
    ]
    log = StateLog((actor_status("storage-0-0", **fields) for fields in statuses).__next__, {"voting"})
    for _ in statuses:
        log.check()
    assert [(record.levelname, record.message) for record in caplog.records] == [
        ("INFO", "is voting"),
        ("WARNING", "lost its peer cold-0-1: reads get no response from it"),
        ("WARNING", "alarm: 9 blocks are damaged"),
        ("INFO", "found its peer cold-0-1 again"),
        ("WARNING", "is learning: 1.5 MB left"),
        ("INFO", "the alarm is over: 1,000 blocks are damaged"),
    ]


@pytest.mark.parametrize("late_s", [5.5, FIRST_CONTACT_S + 5.5])
def test_a_peer_is_lost_and_found_once_and_may_start_late(caplog: pytest.LogCaptureFixture, late_s: float) -> None:
    class Network:
        is_up = False

        async def call(self, *_: object) -> Message:
            if not self.is_up:
                raise CallError("refused")
            return Pong()

    async def main() -> None:
        network: Any = Network()
        watch_peer(watching := TaskRunner("cold-0-0"), network, "cold-0-1")
        for pause_s in (late_s, 10, 20, 10):
            await asyncio.sleep(pause_s)
            network.is_up = not network.is_up
        watching.cancel()

    virtual_time.run(main())
    lost, found = "lost its peer cold-0-1: refused", "found its peer cold-0-1"
    first = [found] if late_s < FIRST_CONTACT_S else [lost, f"{found} after 36 seconds"]
    assert caplog.messages == [*first, lost, f"{found} after 21 seconds"]


def test_the_peers_of_each_tier() -> None:
    assert peers_of("storage-2-1", small_topology()) == ["storage-2-0", "storage-2-2"]
    assert peers_of("cache-1-7", small_topology()) == []
    assert peers_of("cold-0-0", small_topology(cold_replicas=1)) == []


def test_the_slowest_calls_are_kept_for_ten_minutes_and_only_slow_ones_logged(caplog: pytest.LogCaptureFixture) -> None:
    latencies, now_s = Latencies({ReadItems: "reads"}), 0.0
    slow = SlowCalls(latencies, lambda: now_s)
    request = ReadItems(1, [timeline_key(b"t", b"a\n\xff", 64), b"x"], [], 0)
    for milliseconds in [*range(1, 100), 2_000]:
        latencies.add("reads", milliseconds / 1_000, failed=False, request=request)
    assert [round(call["seconds"] * 1_000) for call in slow.read()] == [2_000, *range(99, 90, -1)]
    assert latencies.slow_s == 0.091, "faster calls cost one comparison"
    assert caplog.messages == [r"slow read: took 2 s; 2 timelines, first: table 't', owner 'a\n\\xff'"]
    latencies.add("reads", 0.9, failed=True, request=ReadItems(1, [timeline_key(b"_timetier", b"a", 64)], [], 0))
    assert {call["owner_hex"] for call in slow.read()} == {"610aff"}, "exactly, and only of applications"
    now_s = 540.0
    assert len(slow.read()) == slow_calls.KEPT
    latencies.add("reads", 0.001, failed=True, request=ReadItems(1, [], [], 0))
    now_s = 600.0
    assert [(call["seconds"], call["failed"], call["owner"]) for call in slow.read()] == [(0.001, True, "")]


def test_a_server_reports_a_slow_write_without_its_value(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slow_calls, "LOGGED_S", 0.0)
    latencies = Latencies({Write: "writes"})
    slow = SlowCalls(latencies)

    async def handle(message: Message) -> Message:
        return Pong()

    async def main() -> None:
        server = DirectServer(handle, bytes(32), name="node", tcp_host="127.0.0.1", latencies=latencies)
        transport = DirectTransport(bytes(32), host_id="")
        transport.update({"node": await server.start()})
        write = Write(1, [timeline_key(b"t", b"ann", 64)], [], b"", b"", b"", b"", [], [b"private"], 0)
        await transport.call("node", write, 300)
        await transport.close()
        await server.stop()

    asyncio.run(main())
    assert [(call["call"], call["table"], call["owner"]) for call in slow.read()] == [("write", "t", "ann")]
    assert "slow write: took" in caplog.text
    assert "private" not in caplog.text + str(slow.read())


def test_changes_of_the_topology_but_not_the_steps_of_a_move() -> None:
    def at(port: int) -> dict[str, Address]:
        return {"cold-0-0": Address("cold-0-0", tcp_host="h", tcp_port=port)}

    topologies = [
        small_topology(),
        small_topology(addresses=at(1)),
        small_topology(addresses=at(2), cache_nodes=1),
        small_topology(cache_nodes=1, rebalancing=Rebalancing(1, 1, 2)),
        small_topology(cache_nodes=1, rebalancing=Rebalancing(2, 1, 2, moved=5)),
        small_topology(cache_nodes=1, rebalancing=Rebalancing(3, 1, 2, paused=True)),
        small_topology(cache_nodes=1, cold_rebalancing=ColdRebalancing(1, 1, 2, 2)),
    ]
    assert [line for lines in map(topology_changes, topologies, topologies[1:]) for line in lines] == [
        "cold-0-0 has joined at h:1",
        "cold-0-0 has a new address: h:2",
        "1 cache node per storage group instead of 0",
        "cold-0-0 has left the cluster",
        "the move of buckets to 2 storage groups is under way",
        "the move of buckets to 2 storage groups is paused",
        "the move of blocks to 2 cold groups is done",
    ]
