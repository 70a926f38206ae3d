"""Log records and hidden rows go by age, and no request is applied twice for that."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from unittest.mock import Mock

import msgspec
import pytest
from clusters.storage_cluster import topology
from fakes.memory_engine import MemoryEngine
from groups.cold_links import commit, link_of
from groups.digests import digest_at
from groups.replica_group import ReplicaGroup, key_of, write_message
from groups.scripted_group import ALICE, BUCKET, FIRST, SECOND, SYSTEM, THIRD, ScriptedGroup, open_accept, rid
from support.client_settings import client_settings
from timetier.cluster.infra.scripting.digest_reports import DIFFERS, EQUAL, DigestReport, verdict
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.keys import MIN_TIMESTAMP, item_key
from timetier.cluster.model.messages import (
    DELETE,
    ERASE,
    OK,
    STALE,
    WIPE,
    Ages,
    AskAges,
    AskRows,
    BeginRestore,
    Fetch,
    Restore,
    State,
    TimelineState,
    WatchChanges,
    WatchedChanges,
    Written,
    pack_i64,
    pack_u32,
)
from timetier.cluster.model.timelines.deleted_spans import DeletedSpan, span_key
from timetier.cluster.model.timelines.id_kinds import LAST_STAMP, stamp_at, stamp_of
from timetier.cluster.nodes.replica.queries.slices import PinnedTimeline, in_one_slice
from timetier.cluster.nodes.replica.query_dispatch import slices as slices_of
from timetier.cluster.nodes.replica.state.rows import (
    TimelineMeta,
    decode_record,
    encode_record,
    log_key,
    prefix_end,
    version_of,
)
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.state.trim_queue import SWEPT_KEY

KEEP_S = 2.0
SETTINGS = ReplicaSettings(log_keep_s=KEEP_S, slice_rows=3)
ALL = FIRST, SECOND, THIRD


def stamped(second: int, number: int = 0) -> bytes:
    return stamp_at(second) + number.to_bytes(10, "big")


def work(group: ReplicaGroup, seconds: float = 1.5 * KEEP_S, numbers: tuple[int, ...] = ALL) -> None:
    """Let time pass, with the background work of some replicas."""
    for _ in range(round(seconds / 0.25)):
        group.run(0.25)
        for number in numbers:
            if group.members[number].replica is not None:
                while group.replica(number).run_maintenance(group.now):
                    pass
                group.pump(number)


def rows(group: ReplicaGroup, number: int, prefix: bytes) -> dict[bytes, bytes]:
    return dict(group.members[number].engine.scan(prefix, prefix_end(prefix)))


def kinds_of(group: ReplicaGroup, number: int, timeline: bytes = ALICE) -> str:
    """Return a letter for each row of a timeline."""
    return "".join(kind * len(rows(group, number, kind.encode() + timeline)) for kind in "CLMRVW")


def change(group: ScriptedGroup, kind: int, key: bytes, timeline: bytes = ALICE, request_id: bytes = b"") -> None:
    version = group.chosen(FIRST, timeline)
    message = write_message(timeline, request_id or rid(500 + version), [(0, b"", b"")], seen=version)
    message.kinds, message.keys = bytes((kind,)), [key]
    answer = group.call(FIRST, message)
    assert isinstance(answer, Written) and answer.outcomes[0] == OK


def restart(group: ScriptedGroup, *numbers: int) -> None:
    for number in numbers:
        group.members[number].engine.sync()
        group.crash(number)
        group.start(number)
    group.run_until(lambda: all(map(group.votes, numbers)))


def without_a_log(away: int | None = None) -> ScriptedGroup:
    """Return a group in which request `stamped(100)` was applied as entry 1, and the log is gone at version 2."""
    group = ScriptedGroup(1, SETTINGS)
    if away is not None:
        group.cut_off(away)
    assert group.put(FIRST, ALICE, stamped(100), [(1, b"", b"x")]) == (OK, 1)
    change(group, WIPE, b"", request_id=stamped(90))
    work(group)
    assert kinds_of(group, FIRST) == "MV"
    group.cut = set()
    return group


def catch_up(group: ScriptedGroup, timeline: bytes = ALICE) -> None:
    """Have the third replica fetch what it has missed."""
    group.cut = set()
    assert group.replica(THIRD).note_behind(group.now, FIRST, timeline, group.chosen(FIRST, timeline))
    group.pump(THIRD)
    group.run(2.0)


# ---- what goes


@pytest.mark.parametrize("how", ["sunk", "items", "spans", "wiped"])
def test_a_timeline_without_items_ends_as_its_meta_row(how: str) -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.put_many(FIRST, 1, 8)
    if how == "sunk":
        commit(group, FIRST, link_of(8), 100, 0)
    for timestamp in range(1, 9):
        if how == "items":
            change(group, DELETE, item_key(timestamp))
        elif how == "spans":
            change(group, ERASE, span_key(item_key(timestamp), item_key(timestamp) + b"\x00"))
    if how == "wiped":
        change(group, WIPE, b"")
    version = group.chosen(FIRST)
    work(group, 0.5 * KEEP_S)
    assert kinds_of(group, FIRST).count("L") == version, "young records stay"
    restart(group, SECOND)
    work(group)
    restart(group, THIRD)
    for number in ALL:
        assert kinds_of(group, number) == ("M" if how == "sunk" else "MV")
        assert len(rows(group, number, b"M" + ALICE)[b"M" + ALICE]) < 40
        assert not rows(group, number, b"T") and not rows(group, number, b"L")
        assert (group.chosen(number), group.shown(number)) == (version, {})


def test_entries_of_live_items_stay_for_watches_until_one_is_replaced() -> None:
    def followed(version: int) -> tuple[int, int]:
        answer = group.call(FIRST, WatchChanges(rid(version), True, [ALICE], pack_i64([version]), 100))
        assert isinstance(answer, WatchedChanges)
        return answer.timelines[0].outcome, len(answer.timelines[0].entries)

    group = ScriptedGroup(1, SETTINGS)
    group.put_many(FIRST, 1, 3)
    work(group)
    assert followed(0) == (OK, 3) and not rows(group, FIRST, b"T")
    assert group.put(FIRST, ALICE, rid(4), [(2, b"", b"new")]) == (OK, 4)
    group.put_many(FIRST, 5, 5)
    work(group)
    assert kinds_of(group, FIRST) == "LMRRRR" and group.shown(FIRST)[item_key(2)] == b"new"
    assert (followed(3), followed(4)) == ((STALE, 0), (OK, 1))


def test_rows_are_not_read_while_a_short_log_has_only_new_items(monkeypatch: pytest.MonkeyPatch) -> None:
    group = ScriptedGroup(1, SETTINGS)
    engine = group.members[FIRST].engine
    monkeypatch.setattr(engine, "scan", scan := Mock(wraps=engine.scan))
    for first in (1, 3):
        group.put_many(FIRST, first, first + 1)
        scan.reset_mock()
        work(group)
        assert group.replica(FIRST).core.timelines.of(ALICE).checked == first + 1
        assert scan.called and not any(call.args[0].startswith(b"R" + ALICE) for call in scan.call_args_list)


def test_a_replaced_row_goes_whichever_checked_entry_has_written_it() -> None:
    for replaced in range(1, 6):  # more entries than a slice reads
        group = ScriptedGroup(1, SETTINGS)
        group.put_many(FIRST, 1, 5)
        work(group)
        assert group.put(FIRST, ALICE, rid(6), [(replaced, b"", b"new")]) == (OK, 6)
        work(group)
        assert kinds_of(group, FIRST).count("R") == 5


def test_a_change_after_a_visit_was_planned_gets_its_own() -> None:
    group = ScriptedGroup(1, SETTINGS)
    for entry in range(1, 30):
        assert group.put(FIRST, ALICE, rid(entry), [(1, b"", b"%d" % entry)], seen=entry - 1) == (OK, entry)
        work(group, 0.25)
        assert kinds_of(group, SECOND).count("R") <= 13
    work(group)
    assert kinds_of(group, SECOND) == "MR"


@pytest.mark.parametrize("ahead_s", [1.5, 1e6])
def test_a_clock_that_was_ahead_keeps_nothing_for_good(ahead_s: float) -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.replica(FIRST).core.wall_us = lambda: int((group.now + 1 + ahead_s) * 1e6)
    group.put_many(FIRST, 1, 2)
    change(group, WIPE, b"")
    restart(group, FIRST)
    work(group, 4 * KEEP_S)
    assert [kinds_of(group, number) for number in ALL] == ["MV"] * 3


def test_a_replica_without_peers_removes_old_entries_too() -> None:
    group = ReplicaGroup(1, replicas=1, settings=SETTINGS)
    for entry in (1, 2):
        assert group.put(0, ALICE, rid(entry), [(1, b"", b"x")]) == (OK, entry)
    work(group, numbers=(0,))
    assert kinds_of(group, 0) == "MR" and not rows(group, 0, b"J")


def test_links_that_were_replaced_or_deleted_go() -> None:
    group = ScriptedGroup(1, SETTINGS)
    for version, link in enumerate([link_of(1), link_of(1, generation=2), link_of(1, window=(100, 200))]):
        commit(group, FIRST, link, 100 + version, version)
    change(group, DELETE, link.key, SYSTEM)
    work(group)
    assert kinds_of(group, SECOND, SYSTEM) == "MR"
    assert [one.generation for one in group.replica(SECOND).links.of_table(BUCKET, b"t").links] == [2]


def test_a_slice_reads_few_large_links(monkeypatch: pytest.MonkeyPatch) -> None:
    def counted(low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
        for row in scan(low, high):
            read[-1] += len(row[1])
            yield row

    group = ScriptedGroup(1, replace(SETTINGS, slice_rows=250))
    for version in range(16):
        link = msgspec.structs.replace(link_of(1, window=(100 * version, 100 * version + 100)), run="r" * 400_000)
        commit(group, FIRST, link, 100 + version, version)
    change(group, DELETE, link.key, SYSTEM)
    group.run(1.5 * KEEP_S)
    scan, read = group.members[FIRST].engine.scan, [0]
    monkeypatch.setattr(group.members[FIRST].engine, "scan", counted)
    while group.replica(FIRST).old_entries.run(group.now):
        read.append(0)
    assert max(read) < 3 << 20 and kinds_of(group, FIRST, SYSTEM) == "M" + 15 * "R"


@pytest.mark.parametrize("apart", [1, 20], ids=["side by side", "far apart"])
def test_a_slice_reads_few_large_values(monkeypatch: pytest.MonkeyPatch, apart: int) -> None:
    def counted(low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
        for row in scan(low, high):
            read[-1] += len(row[1])
            yield row

    group = ScriptedGroup(1, replace(SETTINGS, slice_rows=250))
    assert group.put(FIRST, ALICE, rid(1), [(at, b"", b"x") for at in range(16 * apart)]) == (OK, 1)
    work(group)
    large = [(at * apart, b"", bytes(400_000)) for at in range(2, 16)]
    assert group.put(FIRST, ALICE, rid(2), [(0, b"id", b"x"), *large]) == (OK, 2)
    group.run(1.5 * KEEP_S)
    scan, read = group.members[FIRST].engine.scan, [0]
    monkeypatch.setattr(group.members[FIRST].engine, "scan", counted)
    while group.replica(FIRST).old_entries.run(group.now):
        read.append(0)
    assert max(read) < 3 << 20 and kinds_of(group, FIRST).count("R") == 16 * apart + 1


def test_hidden_rows_of_a_state_go() -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.cut_off(THIRD)
    for entry in (1, 2, 3):
        assert group.put(FIRST, ALICE, rid(entry), [(1, b"", b"%d" % entry)]) == (OK, entry)
    group.replica(FIRST).core.timelines.of(ALICE).floor = 1
    group.cut = set()
    group.replica(THIRD).note_behind(group.now, FIRST, ALICE, 3)
    group.pump(THIRD)
    group.run_until(lambda: group.chosen(THIRD) == 3)
    assert kinds_of(group, THIRD) == "LLLMR"
    for name, row in rows(group, FIRST, b"R").items():  # earlier releases installed the replaced rows too
        group.members[THIRD].engine.put(name, row)
    assert kinds_of(group, THIRD) == "LLLMRRR"
    work(group)
    assert kinds_of(group, THIRD) == "MR" and group.shown(THIRD) == {item_key(1): b"3"}


def test_timelines_that_are_copied_from_another_group_are_visited() -> None:
    old, new = ScriptedGroup(1, SETTINGS), ScriptedGroup(2, SETTINGS)
    for entry in (1, 2):
        assert old.put(FIRST, ALICE, rid(entry), [(1, b"", b"x")]) == (OK, entry)
    core = new.replica(FIRST).core
    owned, core.owned, core.coming = core.owned, core.owned - {BUCKET}, {BUCKET}
    new.replica(FIRST).handover.put_rows(old.replica(FIRST).handover.rows(AskRows(pack_u32([BUCKET]), b""))[0])
    work(new)
    assert kinds_of(new, FIRST) == "LLMRR", "not while it is copied"
    core.owned, core.coming = owned, set()
    work(new)
    assert kinds_of(new, FIRST) == "MR"


def test_an_entry_that_stays_open_is_settled() -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.put_many(FIRST, 1, 1)
    group.run(0.1)
    open_accept(group, SECOND, (1, group.replica(THIRD).core.boot_id), b"a")
    group.cut = {frozenset((SECOND, THIRD))}
    work(group)
    assert group.chosen(SECOND) == 2


def test_a_deletion_that_was_not_chosen_leaves_no_chore() -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.put_many(FIRST, 1, 1)
    group.run(0.1)
    group.cut_off(FIRST)
    wipe = write_message(ALICE, rid(10), [(0, b"", b"")], kinds=bytes((WIPE,)), timeout_ms=50)
    wipe.keys = [b""]
    group.send(FIRST, wipe)
    group.run(0.2)
    assert "C" in kinds_of(group, FIRST)
    group.put_many(SECOND, 2, 2)
    group.cut = set()
    work(group)
    assert group.chosen(FIRST) == 2 and "C" not in kinds_of(group, FIRST)


def test_an_open_link_that_a_state_replaces_leaves_no_chore() -> None:
    """A purge waits for all chores of chosen entries, so it would not end before a restart."""
    group = ScriptedGroup(1, SETTINGS)
    commit(group, FIRST, link_of(1), 100, 0)
    commit(group, FIRST, link_of(1, generation=2), 101, 1)
    group.run(0.1)
    group.cut_off(FIRST)
    lost = write_message(SYSTEM, rid(10), [(0, b"", b"")], kinds=bytes((DELETE,)), seen=2, timeout_ms=50)
    lost.keys = [link_of(1).key]
    group.send(FIRST, lost)
    group.run(0.2)
    assert group.replica(FIRST).core.timelines.of(SYSTEM).record is not None
    for version in (2, 3):
        commit(group, SECOND, link_of(1, generation=version + 1), 100 + version, version)
    work(group)
    group.cut = set()
    group.replica(FIRST).note_behind(group.now, SECOND, SYSTEM, 4)
    work(group)
    assert group.replica(FIRST).core.counters.read()["states_installed"] == 1
    assert group.chosen(FIRST, SYSTEM) == 4 and "C" not in kinds_of(group, FIRST, SYSTEM)


# ---- tombstones


def test_a_block_that_is_linked_after_its_tombstones_went_stays_hidden() -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.put_many(FIRST, 1, 1)
    change(group, DELETE, item_key(1))
    group.put_many(FIRST, 3, 3)
    work(group)
    assert kinds_of(group, FIRST) == "LMRV" and group.shown(FIRST) == {item_key(3): b"x"}
    commit(group, FIRST, link_of(1), 100, 0)
    work(group, 0.25)
    restart(group, FIRST)
    assert group.replica(FIRST).core.timelines.of(ALICE).hides(item_key(1), 1)
    assert "W" in kinds_of(group, FIRST), "the sink is told to rewrite the block"


@pytest.mark.parametrize("has_sunk", [False, True])
def test_a_count_is_not_exact_if_a_dropped_tombstone_may_not_have_sunk(has_sunk: bool) -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.put_many(FIRST, 1, 1)
    before = group.replica(FIRST).core.wall_us()
    change(group, DELETE, item_key(1))
    work(group)
    cut_off = group.replica(FIRST).core.wall_us() if has_sunk else before
    commit(group, FIRST, msgspec.structs.replace(link_of(2, generation=2), written_before=cut_off, emptied=b""), 100, 0)
    floors = pack_i64([2]), pack_i64([MIN_TIMESTAMP])
    question = AskAges(b"t", pack_u32([BUCKET]), b"", timelines=[ALICE], versions=floors[0], horizons=floors[1])
    answer = in_one_slice(slices_of(group.replica(FIRST), question))[0]
    assert isinstance(answer, Ages) and not answer.is_behind and answer.is_vague != has_sunk


@pytest.mark.parametrize("how", ["restart", "purge"])
def test_tombstones_go_after_a_visit_was_interrupted(how: str) -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.put_many(FIRST, 1, 8)
    for timestamp in range(1, 9):
        change(group, DELETE, item_key(timestamp))
    group.put_many(FIRST, 17, 17)
    group.run(1.5 * KEEP_S)
    while not group.replica(FIRST).core.timelines.of(ALICE).wiped:
        group.replica(FIRST).old_entries.run(group.now)
    if how == "restart":
        restart(group, FIRST)
    else:
        group.replica(FIRST).old_entries.hurry()
    work(group)
    assert kinds_of(group, FIRST) == "LMRV"


def test_a_tombstone_goes_that_a_state_has_brought_from_a_clock_ahead() -> None:
    """Its log record has the receiver's time, so that is old first."""
    group = ScriptedGroup(1, SETTINGS)
    for number in (FIRST, SECOND):
        group.replica(number).core.wall_us = lambda: int((group.now + 1 + 0.9 * KEEP_S) * 1e6)
    group.cut_off(THIRD)
    group.put_many(FIRST, 1, 1)
    change(group, DELETE, item_key(1))
    group.replica(FIRST).core.timelines.of(ALICE).floor = 1
    group.cut = set()
    group.replica(THIRD).note_behind(group.now, FIRST, ALICE, 2)
    group.pump(THIRD)
    group.run_until(lambda: group.chosen(THIRD) == 2)
    assert group.replica(THIRD).core.counters.read()["states_installed"] == 1
    work(group, 5 * KEEP_S)
    assert kinds_of(group, THIRD) == "MV"


def test_tombstones_stay_above_live_items_and_blocks() -> None:
    for has_sunk in (False, True):
        group = ScriptedGroup(1, SETTINGS)
        group.put_many(FIRST, 1, 3)
        if has_sunk:
            commit(group, FIRST, link_of(3), 100, 0)
        change(group, DELETE, item_key(2))
        work(group)
        timeline = group.replica(FIRST).core.timelines.of(ALICE)
        assert kinds_of(group, FIRST) == ("MR" if has_sunk else "MRRR") and not timeline.hides(item_key(1), 1)


def test_a_repair_takes_back_what_a_damaged_replica_took_for_deleted() -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.put_many(FIRST, 1, 2)
    change(group, DELETE, item_key(2))
    group.members[THIRD].engine.delete(min(rows(group, THIRD, b"R" + ALICE)))
    work(group)
    timeline = group.replica(THIRD).core.timelines.of(ALICE)
    assert timeline.wiped == 2
    group.replica(THIRD).catch_up.repair(timeline, FIRST, group.now)
    group.pump(THIRD)
    work(group, 0.25)
    assert group.shown(THIRD) == {item_key(1): b"x"} and "V" not in kinds_of(group, THIRD)


# ---- retries


def test_a_retry_of_a_removed_entry_is_refused() -> None:
    group = without_a_log()
    for _ in range(2):
        for number in ALL:
            for request_id in (stamped(100), stamped(90), rid(7)):  # the last one has no stamp
                assert group.put(number, ALICE, request_id, [(1, b"", b"x")]) == (STALE, 2)
        restart(group, *ALL)


def test_a_retry_is_refused_among_common_requests() -> None:
    group = without_a_log()
    assert group.put(FIRST, ALICE, stamped(200), [(2, b"", b"x")]) == (OK, 3)  # loads the ids
    assert group.put(FIRST, ALICE, stamped(100), [(1, b"", b"x")]) == (STALE, 3)


def test_a_retry_is_refused_by_a_replica_that_got_a_state() -> None:
    group = without_a_log(away=THIRD)
    for request_id in (stamped(100), stamped(90)):
        assert group.put(THIRD, ALICE, request_id, [(1, b"", b"x")]) == (STALE, 2)
    assert group.put(THIRD, ALICE, stamped(90), [(1, b"", b"x")], seen=1) == (STALE, 2)
    assert group.put(THIRD, ALICE, stamped(101), [(1, b"", b"x")]) == (OK, 3)


def test_a_retry_is_refused_after_a_restore() -> None:
    group = ScriptedGroup(1, SETTINGS)
    state = TimelineState(ALICE, 2, 1, [], 0, False, [], [])
    for number in ALL:
        group.replica(number).begin_restore(group.now, 0, BeginRestore("r"), 1, True)
        group.replica(number).restore(group.now, 0, Restore("r", [state]))
    assert group.put(FIRST, ALICE, stamped(100), [(1, b"", b"x")]) == (STALE, 2)
    assert group.put(FIRST, ALICE, stamped(100), [(1, b"", b"x")], seen=2) == (OK, 3)


def test_a_new_request_needs_no_further_round_trip() -> None:
    group = without_a_log()
    for number in ALL:
        core = group.replica(number).core
        core.timelines.evict(core.timelines.of(ALICE))
    assert group.put(FIRST, ALICE, stamped(101), [(1, b"", b"x")]) == (OK, 3)
    assert not group.replica(FIRST).core.counters.totals["prepares"], "the meta row has the right to round 0"
    assert group.put(SECOND, ALICE, stamped(101), [(1, b"", b"x")]) == (OK, 3)
    assert group.put(FIRST, ALICE, stamped(5), [(2, b"", b"x")], seen=2) == (OK, 4), "a late clock needs the version"


def test_the_ids_of_a_client_differ_and_have_its_time() -> None:
    clock = iter([1000.9, -5.0, 1e12])
    view = View(topology(), now=lambda: 0.0, random=Random(1), wall_s=lambda: next(clock), settings=client_settings())
    ids = [*view.next_request_ids(2), *view.next_request_ids(1), *view.next_request_ids(1)]
    assert [stamp_of(one) for one in ids] == [1000, 1000, 0, LAST_STAMP]
    assert len({one[6:] for one in ids}) == 4 and {len(one) for one in ids} == {16}


def test_a_link_that_is_being_read_does_not_outlive_its_tombstone() -> None:
    group = ScriptedGroup(1, replace(SETTINGS, transfer_bytes=1))
    for version, window in enumerate([(0, 100), (100, 200)]):
        commit(group, FIRST, link_of(1, window=window), 100 + version, version)
    change(group, DELETE, link_of(1).key, SYSTEM)
    replica = group.replica(FIRST)
    system = replica.core.timelines.of(SYSTEM)
    pinned = PinnedTimeline(replica.core, system, system, system.chosen)
    replica.catch_up.on_fetch(system, SECOND, Fetch(SYSTEM, 0))
    installment = replica.core.outbox.messages.pop()[2]
    assert isinstance(installment, State) and [version_of(name) for name in installment.row_keys] == [1, 3]
    work(group, 3 * KEEP_S)
    assert kinds_of(group, FIRST, SYSTEM) == "MR" and not pinned.holds()


def test_a_meta_row_without_a_log_keeps_all_facts() -> None:
    rest = (DeletedSpan(b"a", b"b", 3),), 7, 1 << 31, 1 << 50, (1, 2, 1 << 40)
    meta = TimelineMeta(7, 7, 8, 2, 8, (3, (2, 1, 9)), 8, 0, *rest)
    assert TimelineMeta.decode(meta.encode()) == meta
    meta = TimelineMeta(9, 7, 8, 2, 10, (3, (2, 1, 9)), 8, 50, *rest[:-1])
    assert TimelineMeta.decode(meta.encode()) == meta


# ---- comparing, purging, upgrading


def test_replicas_that_trim_at_different_times_are_equal() -> None:
    def compared() -> str:
        digests = [digest_at(group.replica(n), ALICE, 4) for n in ALL]
        assert None not in digests
        return verdict({n: DigestReport(4, 0, digest or b"") for n, digest in zip(ALL, digests, strict=True)}, 3)

    group = ScriptedGroup(1, SETTINGS)
    group.put_many(FIRST, 1, 1)
    change(group, DELETE, item_key(1))
    group.put_many(FIRST, 3, 4)
    work(group, numbers=(FIRST,))
    assert kinds_of(group, FIRST) != kinds_of(group, SECOND) and compared() == EQUAL
    work(group)
    assert compared() == EQUAL
    record = decode_record(rows(group, THIRD, b"L")[log_key(ALICE, 4)])
    record.request_ids = [rid(99)]
    group.members[THIRD].engine.put(log_key(ALICE, 4), encode_record(record))
    assert compared() == DIFFERS


def test_a_purge_deletes_young_values_and_keeps_request_ids() -> None:
    group = ScriptedGroup(1, replace(SETTINGS, log_keep_s=600.0))
    assert group.put(FIRST, ALICE, rid(1), [(1, b"", b"secret"), (2, b"", b"secret")]) == (OK, 1)
    assert group.put(FIRST, ALICE, rid(2), [(1, b"", b"new")]) == (OK, 2)
    group.holds = lambda _source, target, message: target == SECOND and "Chosen" in type(message).__name__
    change(group, DELETE, item_key(2))
    group.run(0.1)
    replica = group.replica(SECOND)
    assert group.chosen(SECOND) == 2, "it does not know that the deletion is chosen"
    ticket = replica.begin_purge()
    assert not replica.has_purged(ticket)
    work(group, 3.0)
    assert replica.has_purged(ticket) and not replica.has_purged(replica.begin_purge())
    assert not [row for row in rows(group, SECOND, b"R").values() if b"secret" in row]
    assert group.put(SECOND, ALICE, rid(1), [(1, b"", b"secret")]) == (OK, 1)


@pytest.mark.parametrize("slices", range(1, 8))
def test_a_purge_deletes_the_values_that_a_state_brings_meanwhile(slices: int) -> None:
    group = ScriptedGroup(1, replace(SETTINGS, log_keep_s=600.0))
    for entry, value in enumerate((b"secret", b"new"), 1):
        assert group.put(FIRST, ALICE, rid(entry), [(at, b"", value) for at in range(30)]) == (OK, entry)
    group.run(0.1)
    replica = group.replica(SECOND)
    ticket = replica.begin_purge()
    for _ in range(slices):
        replica.run_maintenance(group.now)
    assert not replica.has_purged(ticket)
    replica.catch_up.repair(replica.core.timelines.of(ALICE), FIRST, group.now)
    group.pump(SECOND)
    group.run(0.1)
    assert replica.core.counters.totals["states_installed"] == 1
    work(group, 3.0)
    assert replica.has_purged(ticket)
    assert not [row for row in rows(group, SECOND, b"R").values() if b"secret" in row]


def test_a_folder_of_an_earlier_format_is_swept_once_over_restarts() -> None:
    group = ScriptedGroup(1, SETTINGS)
    for entry in (1, 2):
        assert group.put(FIRST, ALICE, rid(entry), [(1, b"", b"x")]) == (OK, entry)
    group.run(2 * KEEP_S)
    engine = MemoryEngine()
    for owner in range(600):  # rows as formats 2 and 3 have them
        for kind in (b"L", b"R"):
            for name, row in rows(group, FIRST, kind + ALICE).items():
                engine.put(name.replace(ALICE, key_of(f"o{owner}")), row)
        engine.put(b"M" + key_of(f"o{owner}"), TimelineMeta(chosen=2).encode())
    for name, row in rows(group, FIRST, b"Nlife").items():
        engine.put(name, row)
    group.members[FIRST].engine = engine
    restart(group, FIRST)
    while engine.get(SWEPT_KEY) is None:
        group.replica(FIRST).run_maintenance(group.now)
    assert len(rows(group, FIRST, b"L")) > 600
    restart(group, FIRST)
    work(group, 0.25)
    assert (len(rows(group, FIRST, b"L")), len(rows(group, FIRST, b"R"))) == (0, 600)
    restart(group, FIRST)
    assert not group.replica(FIRST).run_maintenance(group.now)


# ---- states of many installments

SMALL_INSTALLMENTS = replace(SETTINGS, transfer_bytes=1_000)


def with_a_large_timeline() -> ScriptedGroup:
    """Return a group whose third replica is cut off at version 1."""
    group = ScriptedGroup(1, SMALL_INSTALLMENTS)
    assert group.put(FIRST, ALICE, rid(1), [(at, b"", bytes(50)) for at in range(0, 400, 2)]) == (OK, 1)
    group.run(0.2)
    group.cut_off(THIRD)
    return group


@pytest.mark.parametrize("seed", range(5))
def test_a_large_timeline_catches_up_without_the_log(seed: int) -> None:
    group, random = with_a_large_timeline(), Random(seed)
    for entry, at in enumerate(random.sample(range(400), 4), 2):
        assert group.put(FIRST, ALICE, rid(entry), [(at, b"", b"new")]) == (OK, entry)
    change(group, DELETE, item_key(2 * random.randrange(200)))
    change(group, ERASE, span_key(item_key(300), item_key(340)))
    work(group)
    catch_up(group)
    assert group.replica(THIRD).core.counters.totals["states_installed"] == 1
    restart(group, THIRD)
    assert rows(group, THIRD, b"R" + ALICE) == rows(group, FIRST, b"R" + ALICE)
    assert group.chosen(THIRD) == 7 and group.shown(THIRD) == group.shown(FIRST)


def test_many_links_catch_up_without_the_log() -> None:
    group = ScriptedGroup(1, SMALL_INSTALLMENTS)
    links = [link_of(0, window=(100 * at, 100 * at + 100)) for at in range(40)]
    for version, link in enumerate(links):
        commit(group, FIRST, link, 100 + version, version)
    group.run(0.2)
    group.cut_off(THIRD)
    change(group, DELETE, links[35].key, SYSTEM)
    work(group)
    catch_up(group, SYSTEM)
    assert group.chosen(THIRD, SYSTEM) == 41
    assert rows(group, THIRD, b"R" + SYSTEM) == rows(group, FIRST, b"R" + SYSTEM)


def test_a_value_that_is_accepted_during_a_large_transfer_is_not_kept() -> None:
    group = with_a_large_timeline()
    assert group.put(FIRST, ALICE, rid(2), [(0, b"", b"new")]) == (OK, 2)
    work(group)
    group.holds = lambda _source, _target, message: isinstance(message, State) and not message.next
    catch_up(group)
    open_accept(group, THIRD, (5, group.replica(SECOND).core.boot_id), b"w")
    assert b"w" in [row[-1:] for row in rows(group, THIRD, b"R" + ALICE).values()]
    group.release()
    group.run(0.2)
    assert rows(group, THIRD, b"R" + ALICE) == rows(group, FIRST, b"R" + ALICE)
