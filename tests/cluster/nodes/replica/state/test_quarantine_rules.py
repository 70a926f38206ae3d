"""The rules of the quarantine in a pure replica. `storage/test_quarantine.py` has errors in real nodes."""

from __future__ import annotations

import random
from typing import Any

import pytest
from fakes.memory_engine import MemoryEngine
from groups.replica_group import BUCKETS, key_of
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.keys import bucket_of, item_key, system_timeline
from timetier.cluster.model.messages import ERASE, NO_BALLOT, PUT, Value
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.nodes.replica.replica import Replica
from timetier.cluster.nodes.replica.state import quarantine
from timetier.cluster.nodes.replica.state import timeline as timeline_module
from timetier.cluster.nodes.replica.state.quarantine import ALARMS_SHOWN, Quarantine
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.state.version_cache import DIRTY

ALICE, BOB = key_of("alice"), key_of("bob")
BALLOT = (1, (1, 1, 1))
ERROR = ZeroDivisionError("planted")


def replica_with(kept: Quarantine | None, engine: MemoryEngine | None = None, **more: Any) -> Replica:
    return Replica(
        replica=0,
        replicas=3,
        boot_id=(0, 1, 1),
        buckets=BUCKETS,
        owned=range(BUCKETS),
        engine=engine or MemoryEngine(),
        settings=ReplicaSettings(),
        rng=random.Random(1),
        wall_us=lambda: 1,
        counters=Counters(),
        quarantine=kept,
        **more,
    )


def install(replica: Replica, key: bytes, kind: int = PUT, ballot: Any = BALLOT) -> None:
    item = item_key(1) if kind == PUT else span_key(b"", item_key(5))
    value = Value(BALLOT[1], 1, [bytes(16)], bytes((kind,)), [item], [b""])
    replica.acceptor.install(replica.core.timelines.of(key), ballot, value)


def fail(*_: Any) -> None:
    raise ERROR


def test_beyond_a_limit_whole_buckets_go_and_the_alarms_stay_few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quarantine, "MAX_TIMELINES", 20)
    core = replica_with(Quarantine()).core
    keys = [key_of(str(number)) for number in range(2_000)]
    for key in keys:
        core.timelines.of(key)
    for key in keys:
        core.isolation.isolate(key, ValueError("x" * 10_000))
    assert (len(core.quarantine), core.timelines.in_memory()) == (20 + BUCKETS, 0)
    assert all(map(core.quarantine.covers, keys))
    alarms = core.quarantine.alarms()
    assert len(alarms) == ALARMS_SHOWN + 1
    assert max(map(len, alarms)) < 400


@pytest.mark.parametrize("key", [ALICE, system_timeline(bucket_of(ALICE))], ids=["timeline", "bucket"])
def test_what_was_in_memory_gives_no_vote_and_no_meta_row(key: bytes) -> None:
    replica = replica_with(Quarantine())
    core = replica.core
    install(replica, ALICE)
    install(replica, BOB)
    replica.durable(0.0, core.engine.commit())
    assert core.versions.look_up([ALICE, BOB]) == [1, 1]
    core.timelines.of(ALICE).chosen = 7
    core.isolation.isolate(key, ERROR)
    core.meta_rows.save_all()
    assert core.versions.look_up([ALICE, BOB]) == [DIRTY, 1]
    assert core.timelines.chosen_of([ALICE, BOB]) == [0, 1]
    assert [timeline is None for timeline in core.timelines.find_all([ALICE, BOB])] == [True, False]
    for find in (core.timelines.of, core.timelines.read_only, core.timelines.owned):
        with pytest.raises(Unavailable, match="is in quarantine"):
            find(ALICE)


def test_a_meta_row_that_fails_does_not_keep_the_others_from_being_written() -> None:
    replica = replica_with(Quarantine())
    install(replica, ALICE)
    install(replica, BOB)
    replica.core.timelines.of(ALICE).stamp = -1
    replica.core.meta_rows.save_all()
    assert list(replica.core.quarantine.keys) == [ALICE]
    replica.core.timelines.evict(replica.core.timelines.of(BOB))
    assert replica.core.timelines.chosen_of([ALICE, BOB]) == [0, 1]


def test_an_entry_that_may_have_replaced_a_vote_is_not_written_without_its_meta_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    core = (replica := replica_with(Quarantine())).core
    monkeypatch.setattr(timeline_module, "with_span", fail)  # of `Timeline.delete_older`
    with pytest.raises(ZeroDivisionError):
        install(replica, ALICE, ERASE, NO_BALLOT)
    for key in (ALICE, system_timeline(bucket_of(ALICE))):  # the work for the entry, and the work around that
        with pytest.raises(ZeroDivisionError):
            core.isolation.isolate(key, ERROR)
    assert list(core.quarantine.keys) == [ALICE]


def test_a_read_is_not_to_blame_for_the_commit_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    core = replica_with(Quarantine()).core
    monkeypatch.setattr(core.journal, "write_row", fail)
    with pytest.raises(ZeroDivisionError):
        core.timelines.of(ALICE)
    assert (core.is_half_written, len(core.quarantine)) == (True, 0)


def test_a_restart_compares_what_the_quarantine_has_left_out() -> None:
    engine = MemoryEngine()
    core = replica_with(Quarantine(), engine).core
    core.journal.compared(1, (1, 1, 5))
    core.isolation.isolate(ALICE, ERROR)
    core.journal.compared(1, (1, 1, 9))
    assert core.journal.question(1).since == (1, 1, 9)
    assert replica_with(Quarantine(), engine).core.journal.question(1).since == (1, 1, 5)


def test_a_learner_leaves_nothing_out_until_it_votes() -> None:
    kept = Quarantine()
    kept.add(BOB, ERROR)
    replica = replica_with(kept, learner=True)
    with pytest.raises(ZeroDivisionError):
        replica.core.isolation.isolate(ALICE, ERROR)
    assert not kept
    replica.begin_voting()
    replica.core.isolation.isolate(ALICE, ERROR)
    assert list(kept.keys) == [ALICE]
