"""A local store runs its sink when that is due, however briefly it is open."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta

import pytest
import timetier
from support.local_stores import host_of, local_in_this_process
from support.markers import files_with
from support.seeds import seeded
from support.waiting import TIMEOUT_S, until
from timetier import AsyncLocalStore, LocalStore
from timetier.cluster.api.connection.local_stores import process_state
from timetier.cluster.operations.router.state.file import read_state, state_path
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.local_store import sink_schedule
from timetier.local_store.clock import Clock

DAY_S = 86_400
CONFIG = {"buckets": 64, "tables": {"short": {"keep_last": 1}, "chats": {"retention": "30d", "cold_after": "7d"}}}
SHORT_PROGRAM = """
import sys, timetier
from timetier.cluster.api.connection.local_stores import find_local_store
store = timetier.local(sys.argv[1])
print(store.table("short").count("a"), find_local_store(store.folder).pid, flush=True)
"""


def runs(folder):
    return [(run["by"], run["state"]) for run in read_state(state_path(folder)).runs]


def due_store(folder, **config):
    """Leave a closed store whose sink is due, and will delete one of two items."""
    with timetier.local(folder, config=CONFIG | config) as store:
        store.table("short").append_many([("a", b"1"), ("a", b"2")])
    state = RouterState.open(folder, "timetier", None, ray_session="0" * 16)
    state.sink.count_schedule_from(time.time() - 2 * DAY_S)
    state.store.folder.close()
    return folder


def run_short_program(folder, ending=""):
    """Return the pid of its helper, once its output has ended."""
    command = [sys.executable, "-c", SHORT_PROGRAM + ending, folder]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    count, helper = done.stdout.split()
    assert (count, done.stderr) == ("2", "")
    return int(helper)


def wait_for_end(helper):
    until(lambda: process_state(helper) == "ended", "the helper has ended")


def wait_for_unattended_start(folder):
    """It opens nothing in the folder, since the helper would wait for that."""
    before = state_path(folder).stat().st_mtime_ns
    until(lambda: state_path(folder).stat().st_mtime_ns != before, "the helper has started the store")


def sink_status(store):
    return store.run(store._twin.router_call("status"))["sink"]


def count_by_command(folder):
    with LocalStore.open(lambda: AsyncLocalStore.open(folder, None, is_guest=True)) as store:
        return store.table("short").count("a")


@pytest.fixture
def let_days_pass(monkeypatch):
    """Moves the machine's clock for the stores of this process."""

    def move(days):
        wall_s, wall_us = Clock.wall_s, Clock.wall_us
        monkeypatch.setattr(Clock, "wall_s", lambda clock: wall_s(clock) + days * DAY_S)
        monkeypatch.setattr(Clock, "wall_us", lambda clock: wall_us(clock) + days * DAY_S * 10**6)

    return move


@pytest.fixture
def starts_at_once(monkeypatch):
    monkeypatch.setattr(sink_schedule, "_SETTLE_S", 0.0)


# ---------------------------------------------------------------- while it is open


def test_a_run_that_was_missed_is_made_by_the_next_program_and_by_no_command(tmp_path, starts_at_once):
    hour = (datetime.now(UTC) + timedelta(hours=12)).hour
    due_store(tmp_path, sink={"cron": f"0 {hour} * * *"})
    with LocalStore.open(lambda: AsyncLocalStore.open(tmp_path, None, is_guest=True)) as command:
        assert sink_status(command)["schedule"] == ""
        assert runs(tmp_path) == []
        with local_in_this_process(tmp_path) as store:
            until(lambda: runs(tmp_path) == [("schedule", "succeeded")], "the sink has run")
            assert store.table("short").count("a") == 1
            assert sink_status(store)["next_at"] > time.time()


@pytest.mark.medium
def test_a_run_by_hand_counts_and_no_schedule_means_no_run(tmp_path):
    with local_in_this_process(due_store(tmp_path / "hand")) as store:
        store.sink()
        assert sink_status(store)["next_at"] > time.time()
    local_in_this_process(due_store(tmp_path / "never", sink={"every": None})).close()
    assert not list(tmp_path.glob("*/*.put-off"))


@pytest.mark.full
def test_the_process_that_takes_a_store_over_follows_the_schedule(tmp_path):
    with timetier.local(tmp_path, config=CONFIG | {"sink": {"every": "1s"}}) as first:
        program = SHORT_PROGRAM + "input()"
        with subprocess.Popen([sys.executable, "-c", program, tmp_path], stdin=-1, stdout=-1) as second:
            assert second.stdout and second.stdout.readline()
            first.table("short").append("a", b"1")
            host = host_of(tmp_path)
            first.close()
            until(lambda: host_of(tmp_path) not in (0, host), "it is taken over")
            before = time.time()
            until(lambda: (read_state(state_path(tmp_path)).scheduled_at or 0) > before, "the sink has run")
            host = host_of(tmp_path)
            second.communicate(b"\n")
    wait_for_end(host)


@pytest.mark.full
def test_after_a_long_stop_expiry_waits_for_a_confirmation_and_erasure_does_not(tmp_path, let_days_pass, caplog):
    secret = seeded.randbytes(32)
    with local_in_this_process(tmp_path, CONFIG) as store:
        store.table("chats").append("ann", b"for 30 days")
        store.table("notes").put("eve", 1, secret)
        store.sink(before=2, by_event_time=True)
        store.erase_owner("eve")
    let_days_pass(40)
    with local_in_this_process(tmp_path) as store:
        until(lambda: runs(tmp_path)[-1] == ("schedule", "succeeded"), "the sink has run")
        assert files_with(tmp_path, secret) == []
        assert store.table("chats").count("ann") == 1
        assert "--confirm" in caplog.text
        store.confirm_clock()
    let_days_pass(1)
    with local_in_this_process(tmp_path) as store:
        until(lambda: store.table("chats").count("ann") == 0, "the item has expired")


# ---------------------------------------------------------------- short programs


@pytest.mark.full
@pytest.mark.parametrize("ending", ["", "import os; os.kill(os.getpid(), 9)"], ids=["exits", "killed"])
def test_the_helper_makes_the_run_after_a_short_program(tmp_path, ending):
    helper = run_short_program(due_store(tmp_path), ending)
    assert runs(tmp_path) == []
    wait_for_end(helper)
    assert runs(tmp_path) == [("schedule", "succeeded")]
    assert count_by_command(tmp_path) == 1


@pytest.mark.medium
def test_a_closed_folder_stays_as_it_is_while_it_is_copied(tmp_path):
    folder = due_store(tmp_path / "data")
    timetier.local(folder).close()
    with state_path(folder).open("rb") as slow_copy:
        before = slow_copy.read()
        time.sleep(3.5)
        shutil.copytree(folder, tmp_path / "copy")
        assert state_path(folder).read_bytes() == before
    wait_for_unattended_start(folder)
    until(lambda: runs(folder) == [("schedule", "succeeded")], "the sink has run")
    assert count_by_command(folder) == 1
    assert count_by_command(tmp_path / "copy") == 2


@pytest.mark.full
def test_a_folder_that_is_moved_at_once_is_left_alone_and_its_run_stays_due(tmp_path):
    helper = run_short_program(due_store(tmp_path / "data"))
    moved = (tmp_path / "data").rename(tmp_path / "moved")
    wait_for_end(helper)
    assert (list(tmp_path.iterdir()), runs(moved)) == ([moved], [])
    with timetier.local(moved) as store:
        until(lambda: store.table("short").count("a") == 1, "the sink has run")


@pytest.mark.full
def test_the_helper_makes_way_for_a_program_with_another_configuration(tmp_path):
    helper = run_short_program(due_store(tmp_path))
    wait_for_unattended_start(tmp_path)
    with timetier.local(tmp_path, config=CONFIG | {"erase_within": "8d"}) as store:
        assert host_of(tmp_path) != helper
        wait_for_end(helper)
        until(lambda: store.table("short").count("a") == 1, "the sink has run")


@pytest.mark.medium
def test_a_program_makes_the_run_itself_once_no_helper_has_for_too_long(tmp_path, let_days_pass, caplog):
    due_store(tmp_path)
    for _ in range(2):
        local_in_this_process(tmp_path).close()
    assert ("schedule", "succeeded") not in runs(tmp_path)
    let_days_pass(1)
    local_in_this_process(tmp_path).close()
    assert runs(tmp_path)[-1] == ("schedule", "succeeded")
    assert "never open for long enough" in caplog.text
    assert count_by_command(tmp_path) == 1


# ---------------------------------------------------------------- tests of applications


@pytest.mark.medium
def test_policies_and_erasure_are_applied_when_a_move_of_the_clock_returns():
    secret = seeded.randbytes(32)
    with timetier.local(config=CONFIG | {"sink": {"cron": "30 3 * * *"}}) as store:
        assert sink_status(store)["schedule"] == "every 1d"
        chats = store.table("chats")
        chats.append("ann", b"for 30 days")
        store.table("notes").put("eve", 1, secret)
        store.advance_clock("23h")
        assert runs(store.folder) == []
        store.erase_owner("eve")
        store.advance_clock("28d")
        assert (chats.count("ann"), files_with(store.folder, secret)) == (1, [])
        store.advance_clock("3d")
        assert chats.count("ann") == 0
        assert runs(store.folder) == [("schedule", "succeeded")] * 2
