"""A purge ends, and so does the comparison after a rejoin, even if writers make work faster than it is done."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from groups.replica_group import key_of, write_message
from groups.scripted_group import ALICE, FIRST, SECOND, SYSTEM, THIRD, ScriptedGroup, link_message, rid
from support.play_script import play_script
from timetier.cluster.infra.scripting.effects import Call, Sleep
from timetier.cluster.model.keys import item_key, timestamp_floor
from timetier.cluster.model.messages import (
    ERASE,
    OK,
    PUT,
    WIPE,
    AskDigests,
    Digests,
    Written,
    pack_i64,
    unpack_i64,
)
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.nodes.replica.state.copy_record import CopyRecord
from timetier.cluster.nodes.replica.state.held_versions import HOLD_S
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.upkeep import maintenance
from timetier.cluster.nodes.storage.copy_check import CopyCheck

SETTINGS = ReplicaSettings(log_keep_s=600.0, slice_rows=3)
CLEAR, SHORTEN = (WIPE, b""), (ERASE, span_key(timestamp_floor(1), timestamp_floor(9)))
TIMELINES = [key_of(f"owner-{number}") for number in range(4)]


class BusyGroup(ScriptedGroup):
    """Its third replica does background work only when the test lets it."""

    def __init__(self, settings: ReplicaSettings = SETTINGS) -> None:
        super().__init__(1, settings)
        self.slow = self.replica(THIRD)
        self.run_slice = self.slow.run_maintenance
        self.slow.run_maintenance = lambda now: False  # type: ignore[method-assign]

    def rewrite(self, value: bytes, *deletions: tuple[int, bytes], timeline: bytes = ALICE, at: int = 1) -> None:
        """Write one entry with some deletions and an item."""
        changes = [*deletions, (PUT, item_key(at))]
        items = [(0, b"", value if kind == PUT else b"") for kind, _ in changes]
        message = write_message(timeline, rid(self.tokens + 1), items, seen=self.chosen(FIRST, timeline))
        message.kinds, message.keys = bytes(kind for kind, _ in changes), [key for _, key in changes]
        answer = self.call(FIRST, message)
        assert isinstance(answer, Written) and answer.outcomes[0] == OK

    def has_secret(self, number: int) -> bool:
        return any(b"secret" in row for _, row in self.members[number].engine.scan(b"R", b"T"))

    def purge_beside(self, write: Callable[[], None]) -> None:
        """Purge the third replica, with writes before each slice of its work."""
        assert self.has_secret(THIRD)
        ticket = self.slow.begin_purge()
        for _ in range(400):
            write()
            self.run_slice(self.now)
            self.pump(THIRD)
            if self.slow.has_purged(ticket):
                assert not self.has_secret(THIRD)
                return
        raise AssertionError("the purge does not end")

    def has_digest(self, number: int, version: int) -> bool:
        answer = self.call(number, AskDigests(0, b"", [ALICE], pack_i64([version])))
        assert isinstance(answer, Digests)
        return unpack_i64(answer.versions) == [version]


def test_a_purge_ends_while_entries_keep_getting_old() -> None:
    group = BusyGroup(replace(SETTINGS, log_keep_s=0.01, slice_rows=500))
    group.rewrite(b"secret")
    group.rewrite(b"new")

    def write() -> None:
        for timeline in TIMELINES:
            group.rewrite(b"x", timeline=timeline)
        group.run(0.02)

    write()
    group.purge_beside(write)


def test_a_purge_ends_while_a_timeline_is_cleared_again_and_again() -> None:
    for deletion in (CLEAR, SHORTEN):
        group = BusyGroup(replace(SETTINGS, slice_rows=500))
        group.rewrite(b"secret", at=2)
        group.run(0.1)
        earlier = group.slow.begin_purge()  # after this one, no visit looks at the item again
        while not group.slow.has_purged(earlier):
            group.run_slice(group.now)

        def write(group: BusyGroup = group, deletion: tuple[int, bytes] = deletion) -> None:
            for _ in range(2):
                group.rewrite(b"x", deletion)
            group.run(0.05)

        write()
        group.purge_beside(write)


def test_a_purge_ends_while_states_arrive_and_they_bring_no_replaced_value() -> None:
    for transfer_bytes in (1 << 20, 1):  # in one installment, and with an installment for each row
        group = BusyGroup(replace(SETTINGS, transfer_bytes=transfer_bytes))
        group.rewrite(b"secret")
        group.rewrite(b"new")
        group.run(0.1)

        def fall_behind(group: BusyGroup = group) -> None:
            group.cut_off(THIRD)
            group.rewrite(b"x", at=2)
            group.replica(FIRST).core.timelines.of(ALICE).floor = group.chosen(FIRST)  # as if its log had been trimmed
            group.cut = set()
            group.slow.note_behind(group.now, FIRST, ALICE, group.chosen(FIRST))
            group.pump(THIRD)
            group.run(0.1)

        group.purge_beside(fall_behind)
        assert group.slow.core.counters.totals["states_installed"] > 1 and group.has_secret(FIRST)
        assert group.shown(THIRD) == {item_key(1): b"new", item_key(2): b"x"}


def test_a_purge_includes_an_open_entry_that_is_chosen_during_its_visit() -> None:
    group = BusyGroup()
    for at in range(12):
        group.rewrite(b"secret" if at == 1 else b"x", at=at)
    group.run(0.1)
    group.holds = lambda _source, target, message: target == THIRD and "Chosen" in type(message).__name__
    group.rewrite(b"new")
    group.run(0.1)
    assert group.chosen(THIRD) == 12

    def learn_late() -> None:
        if group.slow.core.timelines.of(ALICE).checked:
            group.release()
        group.run(0.1)

    group.purge_beside(learn_late)


def test_the_task_of_a_link_is_not_overtaken_for_good(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "MAX_IN_MEMORY", 4)
    group = BusyGroup(replace(SETTINGS, slice_rows=500))
    group.rewrite(b"secret", at=2)

    def write() -> None:
        for _ in range(5):
            group.rewrite(b"x", CLEAR)
        group.run(0.1)

    write()
    group.call(FIRST, link_message(0))
    group.run_until(lambda: group.chosen(THIRD, SYSTEM) == 1)
    group.purge_beside(write)


def test_arriving_buckets_do_not_multiply_the_tasks_that_wait() -> None:
    group = BusyGroup()
    for timeline in TIMELINES:
        group.rewrite(b"x", CLEAR, timeline=timeline)
    group.run(0.1)
    pending = []
    for _ in range(3):  # as for each batch of a move
        group.slow.maintenance.recover()
        pending.append(group.slow.maintenance.pending)
    assert pending[0] == pending[-1] >= len(TIMELINES)


def verify_beside(deletion: tuple[int, bytes]) -> None:
    """Have the third replica compare itself with the first, while each request is followed by a deletion."""
    group = BusyGroup()
    group.rewrite(b"stays", at=100)
    group.run(0.1)
    node: Any = SimpleNamespace(name=str(THIRD), peers=lambda: {FIRST: str(FIRST), SECOND: str(SECOND)})
    check, record = CopyCheck(node, life_cycle=node, steps=node), CopyRecord(SECOND, 1, 0, unproven={ALICE: False})

    def carry_out(effect: list[Call] | Sleep) -> Any:
        assert isinstance(effect, list) and group.chosen(FIRST) < 100, "the comparison does not end"
        assert not any(record.unproven.values()), "the replicas are equal"
        group.rewrite(b"x", deletion)
        group.run(0.02)
        found = [group.call(int(call.node), call.message) for call in effect]
        group.rewrite(b"y", deletion)
        return found

    while record.unproven:
        play_script(check._compare_again(group.slow, record), carry_out)


def test_a_rejoin_verifies_a_timeline_that_is_cleared_again_and_again() -> None:
    for deletion in (CLEAR, SHORTEN):
        verify_beside(deletion)


def test_a_held_timeline_keeps_its_deleted_rows_only_until_a_purge_or_for_a_while() -> None:
    group = BusyGroup()
    group.rewrite(b"x")
    group.rewrite(b"secret", CLEAR, at=2)
    group.run(0.1)
    assert not group.has_digest(SECOND, 1) and not group.has_digest(THIRD, 1)
    group.rewrite(b"new", CLEAR)
    group.purge_beside(lambda: group.run(0.1))
    assert not group.has_digest(THIRD, 2)
    assert group.has_secret(SECOND) and not group.has_secret(FIRST)
    group.now += HOLD_S
    group.run(1.0)
    assert not group.has_secret(SECOND)
