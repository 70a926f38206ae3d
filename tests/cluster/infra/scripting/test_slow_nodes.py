"""Which node counts as slow, when it is taken back, and what that does to the order of nodes."""

from __future__ import annotations

import asyncio
from itertools import groupby
from typing import Any

import pytest
from clusters.storage_cluster import topology
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.base.support.wait_times import WaitTimes
from timetier.cluster.infra.scripting.health.slow_nodes import LONGEST_HOLD_S, GroupSpeeds, delay_s, group_of
from timetier.cluster.infra.scripting.health.speed_watch import SpeedWatch
from timetier.cluster.infra.scripting.health.suspicion import Health, Suspicion
from timetier.cluster.model.messages import Ping, Pong, Settle, Write

NODES = A, B, C = ("storage-0-0", "storage-0-1", "storage-0-2")
QUICK = (0.001, 0.001, 0.001)
SLOW_B = (0.001, 0.3, 0.001)


class Rounds:
    def __init__(self) -> None:
        self.speeds, self.now = GroupSpeeds(NODES), 0.0

    def run(self, delays: tuple[float, ...], seconds: float) -> list[tuple[str, float]]:
        """Return the verdict after each round."""
        verdicts = []
        for _ in range(round(seconds / 0.125)):
            self.now += 0.125
            self.speeds.note(self.now, dict(zip(NODES, delays, strict=True)))
            verdicts.append((self.speeds.slow, self.speeds.returned))
        return verdicts

    def seconds_until_back(self) -> float:
        return 0.125 * self.run(QUICK, 100).index(("", 0.0))


def test_a_node_is_left_within_a_second_and_taken_back_step_by_step() -> None:
    rounds = Rounds()
    rounds.run(QUICK, 5)
    assert rounds.run(SLOW_B, 1)[-1] == (B, 0.0)
    shares = [share for slow, share in rounds.run(QUICK, 20) if slow]
    assert shares == sorted(shares) and len(set(shares)) > 10 and not rounds.speeds.slow


@pytest.mark.parametrize("delays", [(0.3, 0.3, 0.3), (0.3, 0.3, 0.001), (0.1, 0.3, 0.001), (0.0001, 0.008, 0.0001)])
def test_nobody_is_avoided_unless_it_is_far_slower_than_both_peers(delays: tuple[float, ...]) -> None:
    assert set(Rounds().run(delays, 30)) == {("", 0.0)}


def test_a_hiccup_moves_nothing() -> None:
    rounds = Rounds()
    assert set(rounds.run(SLOW_B, 0.375) + rounds.run(QUICK, 5)) == {("", 0.0)}


def test_each_relapse_holds_a_node_off_for_longer_up_to_a_limit() -> None:
    rounds, waits = Rounds(), []
    for _ in range(5):
        rounds.run(SLOW_B, 1)
        waits.append(rounds.seconds_until_back())
    assert waits[0] < waits[1] < waits[2] < waits[3] == waits[4] < LONGEST_HOLD_S + 10


def test_a_node_that_is_slow_every_few_seconds_does_not_flap() -> None:
    rounds = Rounds()
    verdicts = [one for _ in range(30) for one in rounds.run(SLOW_B, 1) + rounds.run(QUICK, 9)]
    assert len(list(groupby(verdicts, lambda verdict: verdict == (B, 0.0)))) <= 6


def test_a_queue_at_a_busy_node_does_not_count_but_its_disk_does() -> None:
    assert delay_s(Pong(1_000), 0.2) > 0.2
    assert delay_s(Pong(1_000, is_busy=True), 0.2) == 0
    assert delay_s(Pong(300_000, is_busy=True), 0.2) > 0.2


def test_a_lone_cache_node_is_measured_by_the_storage_nodes_and_never_the_other_way() -> None:
    nodes = group_of("cache-0-0", topology(cache_nodes=1))
    assert nodes == ("cache-0-0", *NODES) and group_of(A, topology()) == NODES
    speeds = GroupSpeeds(nodes)
    for at in range(16):
        speeds.note(at, dict.fromkeys(nodes, 0.001) | {B: 0.3})
    assert not speeds.slow
    assert group_of(A, topology(storage_replicas=1)) == group_of("storage-7-0", topology()) == ()


def test_a_slow_node_comes_last_unless_a_peer_is_down_or_it_has_got_the_timeline_back() -> None:
    suspicion = Suspicion(lambda: 0.0, first_s=1.0, longest_s=8.0)
    suspicion.avoid(A, NODES)
    assert suspicion.last(NODES) == [B, C, A] and A in suspicion and not suspicion.is_clean(A)
    suspicion.avoid(A, NODES, returned=0.25)
    assert 200 < sum(suspicion.last(NODES, b"timeline %d" % n)[0] == A for n in range(1_000)) < 300
    suspicion.suspect(B)
    assert suspicion.last(NODES) == [A, C, B] and A not in suspicion


def test_a_node_passes_through_all_states_of_health() -> None:
    now = 0.0
    suspicion = Suspicion(lambda: now, first_s=1.0, longest_s=8.0)
    left = []
    for _ in range(4):
        now += 0.25
        left.append(suspicion.note_round(NODES, dict(zip(NODES, SLOW_B, strict=True))))
    assert left == ["", "", B, ""]
    assert suspicion.health(B) is Health.SLOW
    suspicion.rest(B, 5.0)
    suspicion.suspect(B)
    assert suspicion.health(B) is Health.SUSPECTED
    suspicion.trust(B)
    assert suspicion.health(B) is Health.RESTING
    now += 5
    assert suspicion.health(B) is Health.SLOW
    suspicion.forget_group(NODES)
    assert suspicion.health(B) is Health.RECOVERING and B not in suspicion
    now += 60
    assert suspicion.health(B) is Health.HEALTHY


def test_the_delay_of_a_disk_shows_a_hang_and_repeated_stalls_but_no_past_hiccup() -> None:
    now = [0.0]
    times = WaitTimes(lambda: now[0])

    def access(seconds: float, count: int = 1) -> float:
        for _ in range(count):
            wait = times.begin()
            now[0] += seconds
            times.end(wait)
        return times.delay_s()

    assert access(0.001, 20) == pytest.approx(0.001)
    assert access(1.0) == pytest.approx(0.001)
    access(0.001, 100)
    access(1.0)
    assert access(0.001, 100) == pytest.approx(0.1)
    now[0] += 60
    assert times.delay_s() == 0
    times.begin()
    now[0] += 7
    assert times.delay_s() == pytest.approx(7)


class SlowDiskOfB:
    """A transport on which only pings are answered."""

    def begin(self, node: str, message: Any, timeout_s: float, then: Any) -> None:
        if isinstance(message, Ping):
            asyncio.get_running_loop().call_soon(then, Pong(disk_us=9_000_000 if node == B else 0))


def test_a_write_in_flight_keeps_waiting_for_a_slow_node_while_other_calls_move_on() -> None:
    async def main() -> None:
        now, nodes = asyncio.get_running_loop().time, topology()
        transport: Any = SlowDiskOfB()
        watch = SpeedWatch(transport, Suspicion(now, first_s=1.0, longest_s=8.0), lambda: nodes, now)
        write = Write(0, [], [], b"", b"", b"", b"", [], [], 1_000)
        written: list[Any] = []
        settled: list[Any] = []
        watch.begin(B, write, 60.0, written.append)
        watch.begin(B, Settle([], b"", 1_000), 60.0, settled.append)
        await wait_for(lambda: bool(settled), "the verdict")
        watch.stop()
        assert "much slower" in str(settled[0])
        assert not written

    virtual_time.run(main())
