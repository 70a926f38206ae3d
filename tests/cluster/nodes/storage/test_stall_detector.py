"""A storage node that is there and gets nowhere with its writes says so; one that is only slow does not."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from timetier.cluster.base.support.adaptive_timeout import AdaptiveTimeout
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.model.messages import Message, Ping, Pong
from timetier.cluster.nodes.storage.stall_detector import MAX_GAP_S, MAX_WAIT_S, StallDetector

PEERS = ("storage-0-1", "storage-0-2")


class Bench:
    """A node that looks every tenth of a second. `answers`: of the peers that answer a ping."""

    def __init__(self, *answers: str) -> None:
        self.now = 100.0
        self.pings: list[str] = []
        self.answers = answers
        self.flushes_s = dict.fromkeys(PEERS, 0.001)
        self.runnable: tuple[str, ...] = ()  # peers that have work, as the kernel reports
        self.adaptive_timeout = AdaptiveTimeout()
        transport: Any = self
        self.detector = StallDetector(transport, lambda: self.now)

    def begin(self, node: str, message: Message, timeout_s: float, then: Any) -> None:
        assert isinstance(message, Ping)
        self.pings.append(node)
        pong = Pong(flush_us=round(self.flushes_s[node] * 1e6))
        then(pong if node in self.answers else CallError("silence", sent=True))

    def update(self, addresses: Mapping[str, Any]) -> None: ...

    def is_at_work(self, node: str) -> bool:
        return node in self.runnable

    def check(self, seconds: float, *, step_s: float = 0.1, flushing_since: float | None = None) -> str:
        """Reason that is given within so many seconds in which a write waits, "" for none."""
        end = self.now + seconds
        while self.now < end:
            self.now += step_s
            reason = self.detector.check(True, flushing_since, PEERS, self.adaptive_timeout)
            if reason:
                return reason
        return ""


def test_who_hears_nothing_of_its_peers_lets_its_writes_go_on_elsewhere() -> None:
    bench = Bench()
    assert "no message from its peers" in bench.check(2 * MAX_WAIT_S)
    assert set(bench.pings) == set(PEERS)


def test_one_peer_that_is_there_suffices_however_slow_it_is() -> None:
    bench = Bench("storage-0-2")
    assert bench.check(10.0) == ""
    assert len(bench.pings) < 200, "a few a second"


def test_peers_that_take_long_to_answer_a_ping_have_longer_from_then_on() -> None:
    bench = Bench()
    answers: list[Any] = []
    bench.begin = lambda node, message, timeout_s, then: answers.append(then)  # type: ignore[method-assign]
    assert bench.check(2 * MAX_WAIT_S)
    answers[0](Pong())
    assert bench.check(2 * MAX_WAIT_S) == ""


def test_a_silent_peer_that_is_runnable_is_waited_for() -> None:
    bench = Bench()
    bench.runnable = ("storage-0-2",)
    assert bench.check(10.0) == ""
    bench.runnable = ()
    assert bench.check(2 * MAX_WAIT_S)


def test_time_in_which_this_process_had_no_turn_is_nobodys_silence() -> None:
    bench = Bench()
    assert bench.check(0.9 * MAX_WAIT_S / MAX_GAP_S, step_s=1.0) == ""


def test_a_disk_that_hangs_is_told_of() -> None:
    bench = Bench(*PEERS)
    assert "disk" in bench.check(2 * MAX_WAIT_S, flushing_since=100.0)


@pytest.mark.parametrize("slow", [PEERS, PEERS[:1]])
def test_a_write_stays_on_a_slow_disk_until_a_majority_does_far_better(slow: tuple[str, ...]) -> None:
    bench = Bench(*PEERS)
    bench.flushes_s.update(dict.fromkeys(slow, 2.0))
    assert bench.check(7.0, flushing_since=100.0) == ""
    assert bench.detector.majority_flush_s(7.0) == 2.0
    assert "disk" in bench.check(2.0, flushing_since=100.0)


def test_a_write_stays_on_a_slow_disk_that_every_majority_needs() -> None:
    assert Bench(PEERS[0]).check(9.0, flushing_since=100.0) == ""


def test_patience_follows_how_long_decisions_take() -> None:
    bench = Bench()
    bench.adaptive_timeout.note(100.0, 0.5)
    assert bench.check(1.5) == ""
    assert bench.check(2.0)


def test_nothing_is_held_against_peers_while_no_write_waits() -> None:
    bench = Bench()
    bench.now += 0.1
    for _ in range(50):
        bench.now += 0.1
        assert bench.detector.check(False, None, PEERS, bench.adaptive_timeout) == ""
    assert not bench.pings
