"""The sink deletes timelines that nobody has written for `idle_after`, and no others."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest
from timetier.cluster.access.requests.write_requests import wipe_of
from timetier.cluster.infra.scripting.effects import Call
from timetier.cluster.nodes.storage.service import StorageService
from timetier.cluster.operations.sink import auto_delete
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.script import TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings

from .checked import Checked, checked
from .cluster import Shape
from .interleaving import once, run_with, wipes
from .model import DAY_S, GREATEST, LEAST, POLICIES, START_S

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # of times in other units

TABLE = "short"
POLICY = msgspec.structs.replace(POLICIES[TABLE], idle_after=10 * DAY_S, keep_last=0)
SMALL = Shape(buckets=2)


def delete_idle(api: Checked, *, ahead_days: int = 0, before: Callable[[list[Call]], None] = lambda _: None) -> int:
    """Run a sink that moves no rows. Return the number of timelines that it has deleted."""
    api.wait()
    tasks = [TableSink(TABLE.encode(), POLICY, CutOffs(LEAST, LEAST))]
    now_us = api._now_us() + ahead_days * DAY_S * 1_000_000
    report = run_with(api, sink(api.client.view, tasks, run="own", now_us=now_us, settings=SinkSettings()), before)
    assert not report.errors
    return report.idle_timelines


def expect_deleted(api: Checked, *owners: str) -> None:
    """Check that only these timelines have changed, by one wipe each."""
    for owner in owners:
        api.model.write(TABLE, owner, span=api.model.timeline(TABLE, owner).rows)
    api.read_all()


@pytest.mark.medium
def test_the_time_of_the_last_write_decides_and_a_timeline_is_deleted_once() -> None:
    with checked(SMALL) as api:
        api.put_many(TABLE, [(owner, START_S, b"") for owner in ("sunk", "again", "deleted from")])
        api.put_run(TABLE, "shortened", START_S, 1, 5)
        api.sink(TABLE, GREATEST)
        api.put(TABLE, "future", GREATEST, b"")
        api.pass_days(6)
        api.put(TABLE, "again", 0, b"with an old timestamp")
        api.delete(TABLE, "deleted from", 1)
        api.delete_range(TABLE, "shortened", keep_last=2)
        api.sink(TABLE, GREATEST)
        api.wait()
        api.cluster.steps.clear()
        assert (delete_idle(api), api.cluster.steps["blocks"]) == (0, 0)
        api.pass_days(5)
        assert delete_idle(api) == 3
        expect_deleted(api, "sunk", "future", "shortened")
        api.put(TABLE, "sunk", START_S, b"anew")
        assert delete_idle(api) == 0
        api.pass_days(6)
        assert delete_idle(api) == 2
        expect_deleted(api, "again", "deleted from")


@pytest.mark.long
def test_the_time_of_the_last_write_outlasts_rows_log_and_restarts() -> None:
    def sink_all_and_lose_the_log() -> None:
        api.sink(TABLE, GREATEST)
        for _ in range(2):  # first the rows go, then their records
            api.wait()
            api.pass_days(1)
            api.wait(2.0)
        for node in api.cluster.nodes.values():
            for kind in (b"L", b"R") if isinstance(node, StorageService) else ():
                assert node._life_cycle.engine is not None
                names = [name for name, _ in node._life_cycle.engine.scan(kind, kind + b"\xff")]
                assert not [name for name in names if name[6:].startswith(TABLE.encode())]
        api.restart()

    with checked(SMALL) as api:
        api.put_many(TABLE, [(owner, START_S + at, b"") for owner in ("shortened", "again") for at in range(3)])
        sink_all_and_lose_the_log()
        api.pass_days(4)
        api.put(TABLE, "again", 0, b"")
        api.delete_range(TABLE, "shortened", keep_last=1)
        sink_all_and_lose_the_log()
        assert delete_idle(api) == 0  # on day 8
        api.pass_days(3)
        assert delete_idle(api) == 1
        expect_deleted(api, "shortened")
        api.pass_days(6)
        assert delete_idle(api) == 1
        expect_deleted(api, "again")


def test_a_restored_timeline_is_idle_from_the_restore_on() -> None:
    with checked(SMALL) as api:
        api.put(TABLE, "a", START_S, b"")
        api.backup()
        api.pass_days(20)
        api.restore()
        api.pass_days(9)
        assert delete_idle(api) == 0
        api.pass_days(2)
        assert delete_idle(api) == 1
        expect_deleted(api, "a")


@pytest.mark.parametrize("is_conditional", [True, False], ids=["as it is", "planted: no condition"])
@pytest.mark.medium
def test_a_write_between_listing_and_deletion_keeps_the_timeline(
    is_conditional: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_conditional:
        monkeypatch.setattr(auto_delete, "wipe_of", lambda timeline, _: wipe_of(timeline, -1))
    with checked(SMALL) as api:
        api.put_many(TABLE, [("back", START_S, b"old"), ("gone", START_S, b"old")])
        api.pass_days(11)
        deleted = delete_idle(api, before=once(wipes, lambda: api.append(TABLE, "back", b"just in time")))
        assert (deleted, api.store.table(TABLE).count("back")) == ((1, 2) if is_conditional else (2, 0))
        expect_deleted(api, "gone", *([] if is_conditional else ["back"]))


def test_a_clock_that_runs_ahead_deletes_nothing() -> None:
    with checked(SMALL) as api:
        api.put(TABLE, "a", START_S, b"")
        assert delete_idle(api, ahead_days=11) == 0
        api.pass_days(11)  # now the storage nodes are ahead of the sink
        assert delete_idle(api, ahead_days=-11) == 0
        assert delete_idle(api) == 1
        expect_deleted(api, "a")


def test_a_replica_that_has_missed_the_last_write_deletes_nothing() -> None:
    with checked(SMALL) as api:
        api.put(TABLE, "a", START_S, b"")
        api.pass_days(11)
        api.stop("storage-0-0")
        api.put(TABLE, "a", START_S + 1, b"")
        api.loop.run(api.cluster.start())
        api.loop.run(api.cluster.stop_nodes("storage-0-1"))
        assert delete_idle(api) == 0
