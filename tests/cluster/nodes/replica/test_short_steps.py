"""What one step of a replica reads does not grow with the timeline: all other calls wait for it."""

from __future__ import annotations

import pytest
from fakes.counting_engine import CountingEngine
from groups import replica_group
from groups.replica_group import ReplicaGroup, key_of
from timetier.cluster.model.keys import priority, timestamp_floor
from timetier.cluster.model.messages import OK, Fetch, State
from timetier.cluster.model.timelines.deleted_spans import DeletedSpan
from timetier.cluster.nodes.replica.paxos import catch_up
from timetier.cluster.nodes.replica.queries.dumps import _Installment
from timetier.cluster.nodes.replica.queries.slices import in_one_slice
from timetier.cluster.nodes.replica.queries.visible_rows import VisibleRows
from timetier.cluster.nodes.replica.state.rows import rows_prefix
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.state.sink_bounds import table_prefix_of
from timetier.cluster.nodes.replica.upkeep import maintenance

ALICE = key_of("alice")
FIRST, SECOND, _ = priority(ALICE, 3)
ITEMS = 20  # of an entry


@pytest.fixture(autouse=True)
def counted_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_group, "MemoryEngine", CountingEngine)


def engine_of(group: ReplicaGroup) -> CountingEngine:
    engine = group.members[FIRST].engine
    assert isinstance(engine, CountingEngine)
    return engine


def put(group: ReplicaGroup, entry: int, first: int) -> None:
    items = [(first + at, b"", b"x") for at in range(ITEMS)]
    assert group.put(FIRST, ALICE, entry.to_bytes(16, "big"), items, seen=entry - 1) == (OK, entry)


def filled(entries: int) -> ReplicaGroup:
    group = ReplicaGroup(1, settings=ReplicaSettings(slice_rows=50))
    for entry in range(1, entries + 1):
        put(group, entry, entry * ITEMS)
    return group


@pytest.mark.parametrize(
    "settings",
    [ReplicaSettings(log_keep_entries=40, request_id_entries=8), ReplicaSettings(log_keep_bytes=40 * 15 * ITEMS)],
    ids=["by number", "by bytes"],
)
@pytest.mark.medium
def test_a_tail_of_many_items_is_trimmed_in_parts(monkeypatch: pytest.MonkeyPatch, settings: ReplicaSettings) -> None:
    monkeypatch.setattr(maintenance, "TRIM_ITEMS", ITEMS)
    group = ReplicaGroup(1, settings=settings)
    engine, most = engine_of(group), 0
    for entry in range(1, 200):
        before = engine.rows_read
        put(group, entry, entry % 50 * ITEMS)
        most = max(most, engine.rows_read - before)
    assert most < 20 * ITEMS
    timeline = group.replica(FIRST).core.timelines.of(ALICE)
    assert 40 <= timeline.chosen - timeline.floor < 130
    rows = list(engine.scan(rows_prefix(ALICE), rows_prefix(ALICE) + b"\xff"))
    assert len(rows) == (50 + timeline.chosen - timeline.floor) * ITEMS, "one row of each item, and those of the tail"


def test_a_state_whose_rows_are_hidden_is_sent_in_installments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catch_up, "ROWS_PER_INSTALLMENT", 100)
    group = filled(30)
    replica, engine = group.replica(FIRST), engine_of(group)
    timeline = replica.core.timelines.of(ALICE)
    timeline.wiped = 29
    fetch, sent = Fetch(ALICE, 0), 0
    while True:
        before = engine.rows_read
        replica.catch_up.on_fetch(timeline, SECOND, fetch)
        assert engine.rows_read - before < 150
        installment = replica.core.outbox.messages.pop()[2]
        assert isinstance(installment, State)
        sent += len(installment.rows)
        if not installment.next:
            break
        fetch = Fetch(ALICE, 0, installment.next, installment.version)
    assert sent == ITEMS


def test_an_installment_of_a_dump_that_may_not_be_interrupted_ends_at_its_limit() -> None:
    group = filled(30)
    replica, engine = group.replica(FIRST), engine_of(group)
    installment, before = _Installment(replica.core, VisibleRows(replica.core), ALICE, -1, b"", 2_000), engine.rows_read
    assert in_one_slice(installment._read(whole=True))
    assert installment.next_row
    assert engine.rows_read - before < 200


def test_timelines_with_many_deleted_spans_are_checked_a_few_at_a_time() -> None:
    wipes = ReplicaGroup(1).replica(FIRST).core.wipes
    spans = tuple(DeletedSpan(timestamp_floor(2 * at), timestamp_floor(2 * at + 1), 1) for at in range(1_000))
    keys = [key for number in range(600) if (key := key_of(str(number)))[:4] == ALICE[:4]]
    for key in keys:
        wipes.note(key, 0, spans, [])
    assert len(list(wipes.check_all(table_prefix_of(ALICE), []))) == len(keys) > 2
