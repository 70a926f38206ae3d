"""A local store that is opened rarely applies its retention, if the uptime confirms how long it was closed."""

from __future__ import annotations

import warnings

import pytest
from support.local_stores import local_in_this_process
from timetier.local_store import clock
from timetier.local_store.clock import Clock

pytestmark = pytest.mark.medium

WEEK_S = 7 * 86_400
STATES = [b"%d" % number for number in range(80)]  # more than a log keeps
CONFIG = {"buckets": 64, "tables": {"t": {"retention": "2d", "cold_after": "1d"}}}


@pytest.mark.parametrize(("cause", "left"), [("time", 0), ("a jump", 1), ("a reboot", 1)])
def test_only_the_uptime_of_the_same_boot_confirms_a_week(tmp_path, monkeypatch, cause, left):
    with local_in_this_process(tmp_path, CONFIG) as store:
        store.table("t").append("ann", b"x")
    wall_s, wall_us, uptime_s = Clock.wall_s, Clock.wall_us, Clock.uptime_s
    monkeypatch.setattr(Clock, "wall_s", lambda one: wall_s(one) + WEEK_S)
    monkeypatch.setattr(Clock, "wall_us", lambda one: wall_us(one) + WEEK_S * 10**6)
    if cause != "a jump":
        monkeypatch.setattr(Clock, "uptime_s", lambda one: uptime_s(one) + WEEK_S)
    if cause == "a reboot":
        monkeypatch.setattr(clock, "host_id", lambda: "another")
    for _ in range(2):  # opening it confirms nothing for the next time
        with local_in_this_process(tmp_path) as store, warnings.catch_warnings(action="ignore"):
            store.sink()
            assert store.table("t").count("ann") == left


@pytest.mark.parametrize(("cause", "got"), [("a jump", STATES), ("time", STATES[-1:])])
def test_changes_wait_for_a_group_if_the_uptime_shows_that_no_week_has_passed(tmp_path, monkeypatch, cause, got):
    with local_in_this_process(
        tmp_path, {"buckets": 64, "storage": {"log_keep_entries": 16, "request_id_entries": 16}}
    ) as store:
        table = store.table("t")
        assert not list(table.consume("job", drain=True, timeout_s=120))
        for value in STATES:
            table.put("ann", 1, value)
    wall_s, wall_us, uptime_s = Clock.wall_s, Clock.wall_us, Clock.uptime_s
    monkeypatch.setattr(Clock, "wall_s", lambda one: wall_s(one) + WEEK_S)
    monkeypatch.setattr(Clock, "wall_us", lambda one: wall_us(one) + WEEK_S * 10**6)
    if cause == "time":
        monkeypatch.setattr(Clock, "uptime_s", lambda one: uptime_s(one) + WEEK_S)
    with local_in_this_process(tmp_path) as store, warnings.catch_warnings(action="ignore"):
        values = []
        for work in store.table("t").consume("job", drain=True, timeout_s=120):
            values += [change.value for change in work.changes]
            work.done()
        assert values == got
