"""Visits and evictions of short timelines share a slice and an engine batch, and never use rows of an earlier slice."""

from __future__ import annotations

import itertools
import random
from typing import Any
from unittest import mock

import msgspec
import numpy as np
from groups.cold_links import BUCKET, commit, link_of, rid
from groups.replica_group import ReplicaGroup, key_of
from timetier.cluster.model.blocks.link import Carried, Link
from timetier.cluster.model.keys import bucket_of, split_timeline, timeline_hash
from timetier.cluster.model.messages import DELETE, OK, PUT, STALE, pack_i64
from timetier.cluster.model.timelines.id_kinds import stamp_at
from timetier.cluster.nodes.replica.state.row_kinds import ITEM, LOG, META
from timetier.cluster.nodes.replica.state.rows import TimelineMeta, log_entry, meta_key, prefix_end, rows_prefix
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.upkeep.old_entries import OldEntries
from timetier.cluster.nodes.replica.upkeep.plain_evictions import PlainEvictions

KEEP_S = 2.0
SETTINGS = ReplicaSettings(log_keep_s=KEEP_S)
_KEYS = (key_of(f"owner-{number}") for number in itertools.count())
TIMELINES = sorted(itertools.islice((key for key in _KEYS if bucket_of(key) == BUCKET), 64))


class Lone(ReplicaGroup):
    """A group of one replica, which does background work only when the test calls for it."""

    def __init__(self) -> None:
        super().__init__(1, replicas=1, settings=SETTINGS)
        self.core = self.replica(0).core
        self.replica(0).run_maintenance = mock.Mock()  # type: ignore[method-assign]
        self._requests = itertools.count(1)

    def write(self, key: bytes, timestamps: range, value: bytes = b"x") -> None:
        items, seen = [(at, b"", value) for at in timestamps], self.core.timelines.of(key).chosen
        assert self.put(0, key, rid(next(self._requests)), items, seen=seen) == (OK, seen + 1)

    def empty_memory(self) -> None:
        for timeline in list(self.core.timelines._evictable()):
            self.core.timelines.evict(timeline)

    def rows(self, key: bytes) -> int:
        return sum(1 for _ in self.core.engine.scan(rows_prefix(key), prefix_end(rows_prefix(key))))

    def meta(self, key: bytes) -> TimelineMeta:
        return TimelineMeta.decode(self.core.engine.get(meta_key(key)) or b"")

    def visit(self) -> bool:
        return self.replica(0).old_entries.run(self.now)

    def evict(self) -> bool:
        return self.replica(0).maintenance.run(self.now)

    def entries(self, key: bytes) -> list[int]:
        return [log_entry(name) for name, _ in self.core.engine.scan(LOG + key, prefix_end(LOG + key))]

    def visit_all(self) -> None:
        self.core.engine.commit()
        self.run(2 * KEEP_S)
        while self.visit():
            pass

    def evict_by(self, *links: Link) -> None:
        for version, one in enumerate(links):
            commit(self, 0, one, 2_000 + version, version)
        while self.evict():
            pass


def columns(versions: dict[bytes, int]) -> tuple[bytes, bytes]:
    pairs = sorted((timeline_hash(*split_timeline(key)[1:]), version) for key, version in versions.items())
    return np.array([one for one, _ in pairs], "<u8").tobytes(), pack_i64([version for _, version in pairs])


def link(versions: dict[bytes, int], event_before: int = 100) -> Link:
    owners, packed = columns(versions)
    return msgspec.structs.replace(link_of(1, event_before=event_before), owners=owners, versions=packed)


def test_visits_of_appends_need_few_engine_batches_and_still_find_a_replaced_item() -> None:
    group, replaced = Lone(), TIMELINES[10]
    for key in TIMELINES:
        group.write(key, range(3))
        group.write(key, range(2 if key == replaced else 3, 6))
    group.run(2 * KEEP_S)
    group.empty_memory()
    before = group.core.engine.commit()
    while group.visit():
        pass
    assert group.core.engine.commit() - before < len(TIMELINES) // 4
    assert not any(map(group.core.timelines.holds, TIMELINES))
    assert {(group.meta(key).checked, group.rows(key)) for key in TIMELINES} == {(2, 6)}


def test_a_timeline_that_is_written_after_it_was_read_ahead_keeps_its_version() -> None:
    group, (long, short) = Lone(), TIMELINES[:2]
    for _ in range(2):
        group.write(long, range(2 * SETTINGS.slice_rows))
    for _ in range(2):  # it replaces an item, so it needs a visit
        group.write(short, range(1))
    group.run(2 * KEEP_S)
    group.empty_memory()
    assert group.visit() and not group.meta(short).checked
    for at in (1, 2):
        group.write(short, range(at, at + 1))
    group.empty_memory()
    while group.visit():
        pass
    assert (group.meta(short).chosen, group.meta(short).checked) == (4, 2)


def test_checking_many_timelines_at_once_leaves_what_visits_would() -> None:
    def outcome(seed: int) -> list[tuple[bytes, bytes]]:
        group, choose, keys, rows = Lone(), random.Random(seed), TIMELINES[:24], list[tuple[bytes, bytes]]()
        for turn in range(4):
            for key in keys:
                kinds = bytes(DELETE if choose.random() < 0.05 else PUT for _ in range(choose.choice([1, 3])))
                items = [(at, b"", b"") for at in choose.sample(range(60), len(kinds))]
                assert group.put(0, key, rid(turn + 1), items, kinds=kinds, seen=turn)[0] == OK
                if choose.random() < 0.2:
                    group.replica(0).acceptor.promise(group.core.timelines.of(key), (turn + 1, group.core.boot_id))
            group.core.engine.commit()
            group.run(KEEP_S * (2 if turn < 2 else 0.8))  # the last entry is young when the one before is visited
            if turn != seed:
                group.empty_memory()
            while group.visit():
                pass
            group.core.meta_rows.save_all()
            prefixes = [kind + key for kind in (ITEM, LOG, META) for key in keys]
            rows.extend(row for prefix in prefixes for row in group.core.engine.scan(prefix, prefix_end(prefix)))
        return rows

    for seed in range(3):
        with mock.patch.object(OldEntries, "_check_new", return_value=set()), counted_visits() as all_visits:
            expected = outcome(seed)
        with counted_visits() as visits:
            assert outcome(seed) == expected
        assert visits.call_count < all_visits.call_count


def counted_visits() -> Any:
    return mock.patch.object(OldEntries, "_visit", autospec=True, side_effect=OldEntries._visit)


def test_visits_that_read_much_do_not_share_a_slice() -> None:
    group, keys = Lone(), TIMELINES[:8]
    for key, _ in itertools.product(keys, range(2)):
        group.write(key, range(1), bytes(SETTINGS.slice_bytes // 2))
    group.run(2 * KEEP_S)
    left = [sum(map(group.rows, keys))]
    while group.visit():
        left.append(sum(map(group.rows, keys)))
    assert left == list(range(16, 7, -1))


def test_evictions_need_few_engine_batches_and_follow_the_rule_of_each_timeline() -> None:
    group, (carried, unlinked, long, *others) = Lone(), TIMELINES[::-1]
    for key in TIMELINES:
        group.write(key, range(10))
    for name in range(3):
        items = [(0, b"%d-%d" % (name, number), b"x") for number in range(SETTINGS.slice_rows)]
        assert group.put(0, long, rid(1_000 + name), items, seen=1 + name)[0] == OK
    made = link({**dict.fromkeys(others, 1), long: 4, carried: 0}, event_before=4)
    earlier = Carried(7, made.written_before, *columns({carried: 1}))
    commit(group, 0, msgspec.structs.replace(made, carried=[earlier]), 2_000, 0)
    group.empty_memory()
    before = group.core.engine.commit()
    while group.evict():
        pass
    assert group.core.engine.commit() - before < len(TIMELINES) // 4
    assert [group.rows(key) for key in (carried, unlinked, long)] == [3, 10, 6]
    assert set(map(group.rows, others)) == {6}


def test_an_entry_that_arrives_during_an_eviction_is_evicted_too() -> None:
    group, (first, behind) = Lone(), TIMELINES[:2]
    for key in (first, behind):
        group.write(key, range(3))
    commit(group, 0, link({first: 1, behind: 2}), 2_000, 0)
    while group.rows(first):
        group.evict()
    group.write(behind, range(2, 5))
    for _ in range(3):
        while group.evict():
            pass
        group.run(1.0)
    assert (group.rows(behind), group.replica(0).maintenance.pending) == (0, 0)


def written_long_ago() -> Lone:
    """Return a group whose timelines have three old, visited entries, with items at 0, 1 and 2."""
    group = Lone()
    for key, at in itertools.product(TIMELINES[:4], range(3)):
        assert group.put(0, key, stamp_at(100 + at) + bytes(10), [(at, b"", b"x")], seen=at) == (OK, at + 1)
    group.visit_all()
    group.empty_memory()
    return group


def test_old_log_records_go_with_their_rows_and_a_late_retry_is_refused() -> None:
    group, key = written_long_ago(), TIMELINES[0]
    with mock.patch.object(group.core.trim_queue, "note") as visit:
        group.evict_by(link({key: 3}, event_before=2))
    assert (group.rows(key), group.entries(key), group.meta(key).floor) == (1, [3], 2)
    assert not visit.called and not group.core.timelines.holds(key)
    assert group.put(0, key, stamp_at(101) + bytes(10), [(1, b"", b"x")]) == (STALE, 3)
    assert group.put(0, key, stamp_at(102) + bytes(10), [(2, b"", b"x")], seen=2) == (OK, 3)


def test_young_log_records_outlast_their_rows() -> None:
    group, key = Lone(), TIMELINES[0]
    group.write(key, range(1))
    group.replica(0).old_entries.hurry()  # a purge checks young entries too
    while group.visit():
        pass
    group.evict_by(link({key: 1}))
    assert (group.rows(key), group.entries(key)) == (0, [1])
    assert group.put(0, key, rid(1), [(0, b"", b"x")]) == (OK, 1)
    group.visit_all()
    assert group.entries(key) == []


def test_evicting_many_timelines_at_once_leaves_what_single_evictions_and_visits_would() -> None:
    def outcome(seed: int) -> list[tuple[bytes, bytes]]:
        group, choose, keys = Lone(), random.Random(seed), TIMELINES[:24]
        for turn in range(4):
            for key in keys:
                kinds = bytes((DELETE if choose.random() < 0.1 else PUT,))
                items = [(choose.randrange(200), b"", b"")]
                assert group.put(0, key, stamp_at(100 + turn) + bytes(10), items, kinds=kinds, seen=turn)[0] == OK
            if turn < 3 or seed % 2:
                group.visit_all()
        group.empty_memory()
        first = link({key: choose.choice([2, 4, 4]) for key in keys}, choose.choice([60, 100]))
        if seed == 2:
            first = msgspec.structs.replace(first, written_before=group.core.wall_us() - int(KEEP_S * 1e6))
        group.evict_by(first, msgspec.structs.replace(first, window_start=100, window_end=200, event_before=150))
        group.visit_all()
        group.empty_memory()
        prefixes = [kind + key for kind in (ITEM, LOG, META) for key in keys]
        return [row for prefix in prefixes for row in group.core.engine.scan(prefix, prefix_end(prefix))]

    for seed in range(4):
        with mock.patch.object(PlainEvictions, "evict", lambda _, found: found):
            expected = outcome(seed)
        assert outcome(seed) == expected
