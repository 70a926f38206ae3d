"""Rates and latencies over time, from totals that nodes report."""

from __future__ import annotations

import pytest
from support.statuses import actor_status
from timetier.cluster.base.status.nodes import NodeStatus
from timetier.cluster.base.support.latencies import Latencies, quantile_s
from timetier.cluster.operations.dashboard.history import DAY, HOUR, MINUTES, History, NodeLoad, node_loads


def cache(name: str, reads: int, *, hits: int = 0, slow: bool = False, fails: bool = False) -> NodeStatus:
    latencies = Latencies({int: "reads"})
    for at in range(reads):
        latencies.add("reads", 0.1 if slow and at % 10 == 0 else 0.001, failed=at == 0 and fails)
    figures: dict[str, float] = {"requests": reads, "hits": hits, "misses": reads - hits, "items": reads}
    return {
        "node": name,
        "state": "serving",
        "reason": "",
        "tier": "cache",
        "figures": figures,
        "latencies": latencies.read(),
    }


def test_rates_are_the_growth_of_the_totals_of_all_nodes() -> None:
    history = History()
    history.add(1_000.0, [cache("cache-0-0", 50), cache("cache-0-1", 5)])
    history.add(1_010.0, [cache("cache-0-0", 150, hits=80), cache("cache-0-1", 25, hits=10)])
    (point,) = history.points(HOUR)
    assert point.reads_per_s == pytest.approx(12.0), "what was done before the first report does not count"
    assert point.hit_share == pytest.approx(90 / 120)
    assert point.cache_nodes == 2
    assert history.points(DAY) == []


def test_a_node_that_restarts_or_leaves_takes_nothing_back() -> None:
    history = History()
    history.add(0.0, [cache("cache-0-0", 100)])
    history.add(10.0, [cache("cache-0-0", 300)])
    history.add(20.0, [cache("cache-0-0", 50)])
    history.add(30.0, [])
    history.add(40.0, [actor_status("cache-0-0", "unreachable", tier="cache")])
    assert [point.reads_per_s for point in history.points(HOUR)] == [20.0, 5.0, 0.0, 0.0]


def test_a_node_that_hangs_and_delays_the_reports_does_not_change_the_rates() -> None:
    history = History()
    for asked_s, hangs in ((0, False), (10, False), (20, True), (35, True), (50, False), (60, False)):
        steady: NodeStatus = {**cache("cache-0-0", 45 * asked_s), "uptime_s": 100.0 + asked_s}
        other: NodeStatus = {**cache("cache-0-1", 5 * asked_s), "uptime_s": 100.0 + asked_s}
        history.add(asked_s + 5.0 * hangs, [steady, actor_status("cache-0-1", "unreachable") if hangs else other])
    points = history.points(HOUR)
    assert [point.reads_per_s for point in points] == pytest.approx([50, 45, 45, 50, 50])
    assert [point.silent for point in points] == [0, 1, 1, 0, 0]
    history.add(70.0, [actor_status("cache-0-0", "unreachable")])
    assert not history.points(HOUR)[-1].is_known


def test_latencies_are_those_of_the_interval() -> None:
    history = History()
    history.add(0.0, [cache("cache-0-0", 1_000)])
    history.add(10.0, [cache("cache-0-0", 2_000)])
    history.add(20.0, [cache("cache-0-0", 4_000, slow=True)])
    fast, slow = history.points(HOUR)
    assert fast.read_p99_s is not None
    assert 0.0008 < fast.read_p99_s < 0.0013
    assert slow.read_p99_s is not None
    assert 0.08 < slow.read_p99_s < 0.13
    assert quantile_s([], 0.5) is None


def test_only_a_day_is_kept() -> None:
    history = History()
    for step in range(0, 200_000, 10):
        history.add(float(step), [])
    assert len(history.points(MINUTES)) == 60
    assert (History().first_span(), history.first_span()) == (MINUTES, HOUR)
    assert len(history.points(HOUR)) == 360
    assert len(history.points(DAY)) == 288
    assert history.points(DAY)[0].at_s >= 200_000 - 86_400 - 600


def test_the_load_of_a_node_is_that_between_two_reports_of_one_process() -> None:
    def report(name: str, pid: int, uptime_s: float, cpu_s: float, **figures: float) -> NodeStatus:
        return {
            "node": name,
            "state": "serving",
            "reason": "",
            "pid": pid,
            "uptime_s": uptime_s,
            "cpu_s": cpu_s,
            "figures": figures,
        }

    before = [report("a", 1, 10, 4, server_calls=50), report("b", 2, 1, 1), report("c", 3, 1, 1), report("d", 4, 1, 1)]
    after = [
        report("a", 1, 20, 9, server_calls=250),
        report("b", 2, 11, 2),
        report("c", 9, 5, 0),
        actor_status("d", pid=4),
    ]
    assert node_loads(before, after) == {"a": NodeLoad(0.5, 20.0), "b": NodeLoad(0.1, None)}


def test_a_failed_call_is_only_an_error() -> None:
    history = History()
    history.add(0.0, [cache("cache-0-0", 0)])
    history.add(10.0, [cache("cache-0-0", 5, fails=True)])
    assert [(point.reads_per_s, point.errors_per_s) for point in history.points(HOUR)] == [(0.4, 0.1)]


def test_reads_that_storage_nodes_answer_for_a_silent_cache_node_are_shown() -> None:
    history = History()
    for at_s in (0.0, 10.0):
        history.add(at_s, [actor_status("cache-0-0", "unreachable"), actor_status("storage-0-0", figures={})], 300)
    (point,) = history.points(HOUR)
    assert (point.items_read_per_s, point.hit_share, point.miss_share) == (30.0, 0.0, 1.0)
