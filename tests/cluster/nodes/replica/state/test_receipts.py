"""Receipts: a request with an idempotency key is applied once, whichever replica gets it, and whenever."""

from __future__ import annotations

from dataclasses import replace

import pytest
from groups.append_requests import appending, merged
from groups.replica_group import key_of, write_message
from groups.scripted_group import ALICE, FIRST, SECOND, THIRD, ScriptedGroup, open_accept, rid
from timetier.cluster.model.keys import priority
from timetier.cluster.model.messages import (
    DELETE,
    INVALID,
    KEY_REUSED,
    OK,
    TOO_MANY_KEYS,
    UNAVAILABLE,
    UNCHANGED,
    Fetch,
    State,
    Write,
    Written,
    unpack_i64,
)
from timetier.cluster.model.timelines.fences import NO_ITEM_KEY
from timetier.cluster.model.timelines.holds import Hold
from timetier.cluster.model.timelines.id_kinds import HOLD, KEYED, TAG
from timetier.cluster.nodes.replica.state.receipts import DELETED_ONE
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings

SETTINGS = ReplicaSettings(request_id_entries=3, log_keep_entries=3, transfer_bytes=1_500, slice_rows=4)
HOUR_S = 3_600


def keyed(number: int) -> bytes:
    return KEYED + number.to_bytes(14)


def call(group: ScriptedGroup, replica: int, message: Write) -> Written:
    answer = group.call(replica, message)
    assert isinstance(answer, Written)
    return answer


def put(group: ScriptedGroup, replica: int, key: int) -> tuple[int, int]:
    return group.put(replica, ALICE, keyed(key), [(1, b"", b"x")])


def popping(key: int, read_at: int) -> Write:
    message = write_message(ALICE, keyed(key), [(1, b"", b"")], if_version=read_at, kinds=bytes((DELETE,)))
    message.by_item, message.popped = b"\x01", [b"the item"]
    return message


def finding_nothing(key: int) -> Write:
    message = write_message(ALICE, keyed(key), [(1, b"", b"")], kinds=bytes((DELETE,)))
    message.keys = [NO_ITEM_KEY]
    return message


def rows(group: ScriptedGroup, replica: int, kinds: bytes = b"IKP") -> int:
    return sum(name[0] in kinds for name, _ in group.members[replica].engine.scan(b"A", b"Z"))


def sweep_after(group: ScriptedGroup, seconds: float) -> None:
    group.run(0.1)
    for step_s in (0.0, seconds):  # a sweep that is under way ends first
        group.now += step_s
        for number in range(3):
            while group.replica(number).run_maintenance(group.now):
                pass


def restart(group: ScriptedGroup, number: int) -> None:
    """Kill a replica's process, and lose all that it has not flushed."""
    group.members[number].replica = None
    group.members[number].engine.crash(keep=0)
    group.start(number)
    group.run_until(lambda: group.votes(number))


def test_receipts_are_written_for_whole_accept_batches_and_for_shared_entries() -> None:
    group = ScriptedGroup(1, SETTINGS)
    timelines = [key for key in map(key_of, "abcdefghijklmnop") if priority(key, 3)[0] == FIRST]
    message = merged(*[appending(keyed(key), b"x", timeline=one) for key in range(3) for one in timelines])
    answer = call(group, FIRST, message)
    assert set(unpack_i64(answer.versions)) == {1, 2} and group.replica(FIRST).core.counters.totals["flights"]
    for version in range(2, 12):
        call(group, FIRST, merged(*[appending(rid(version), b"", timeline=one, seen=version) for one in timelines]))
    assert [call(group, replica, message) for replica in range(3)] == [answer] * 3


def test_a_deletion_in_an_accept_batch_gets_the_receipt_of_a_deletion() -> None:
    group = ScriptedGroup(1, SETTINGS)
    timelines = [key for key in map(key_of, "abcdefghijklmnop") if priority(key, 3)[0] == FIRST]
    deletions = [write_message(one, keyed(1), [(1, b"", b"")], kinds=bytes((DELETE,))) for one in timelines]
    call(group, FIRST, merged(*deletions))
    group.run(1)
    assert group.replica(FIRST).core.counters.totals["flights"]
    receipts = [group.replica(number).core.receipts.get(one, 1) for number in range(3) for one in timelines]
    assert {receipt and receipt.effect for receipt in receipts} == {DELETED_ONE}


def test_a_receipt_that_a_crash_has_lost_is_written_again() -> None:
    group = ScriptedGroup(1, SETTINGS)
    assert put(group, FIRST, 1) == (OK, 1)
    group.run(0.1)
    for number in range(3):
        restart(group, number)
    assert [put(group, replica, 1) for replica in range(3)] == [(OK, 1)] * 3


@pytest.mark.parametrize("entries", [2, 30], ids=["by the log", "by a state"])
def test_a_replica_that_was_away_gets_receipts_and_popped_items(entries: int) -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.cut_off(THIRD)
    put(group, FIRST, 1)
    popped = call(group, FIRST, popping(2, read_at=1))
    for key in range(3, entries + 1):
        put(group, FIRST, key)
    group.cut, group.double = set(), 0.5
    assert popped.popped == {0: b"the item"} and call(group, THIRD, finding_nothing(2)) == popped
    assert all(put(group, THIRD, key) == (OK, key) for key in (1, *range(3, entries + 1)))


def test_only_the_receipts_that_a_replica_lacks_are_sent_and_none_are_skipped() -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.cut_off(THIRD)
    for key in range(1, 21):
        put(group, FIRST, key)
    group.cut, group.holds = set(), lambda _source, _target, message: isinstance(message, State)
    group.inject(THIRD, FIRST, Fetch(ALICE, 1, receipts_to=18))  # as from a boot that has lost them since
    (state,) = group.held[0][2].messages
    assert isinstance(state, State) and state.receipts and [row[0] for row in state.receipts.rows] == [19, 20]
    group.inject(FIRST, THIRD, state)
    group.release()
    group.run_until(lambda: group.chosen(THIRD) == 20)
    assert put(group, THIRD, 1) == (OK, 1)


def test_an_entry_that_was_not_chosen_leaves_no_receipt() -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.cut_off(FIRST)
    assert put(group, FIRST, 1)[0] != OK and put(group, SECOND, 2) == (OK, 1)
    group.cut = set()
    assert put(group, FIRST, 1) == (OK, 2)


def test_a_pop_that_found_nothing_stops_its_delayed_twin() -> None:
    group = ScriptedGroup(1, SETTINGS)
    others = [write_message(ALICE, rid(number), [(1, b"", b"x")]) for number in range(2)]
    assert call(group, FIRST, merged(others[0], finding_nothing(1), others[1])).outcomes[1] == UNCHANGED
    assert call(group, SECOND, popping(1, read_at=3)).outcomes[0] == UNCHANGED
    assert list(group.shown(FIRST).values()) == [b"x"]


def test_attempts_on_other_terms_do_not_share_an_answer() -> None:
    group = ScriptedGroup(1, SETTINGS)
    put(group, FIRST, 1)
    group.send(FIRST, popping(2, read_at=1))
    assert call(group, FIRST, finding_nothing(2)).outcomes[0] == UNAVAILABLE


def test_a_pop_beside_an_accept_batch_brings_its_item_to_the_peers() -> None:
    group = ScriptedGroup(1, SETTINGS)
    other = next(key for key in map(key_of, "abcdefghijklmnop") if priority(key, 3)[0] == FIRST)
    call(group, FIRST, merged(appending(rid(1), b"x"), appending(rid(1), b"x", timeline=other)))
    message = merged(popping(2, read_at=1), appending(rid(2), b"x", timeline=other))
    message.by_item, message.popped = b"\x01\x00", [b"the item", b""]
    call(group, FIRST, message)
    assert call(group, SECOND, finding_nothing(2)).popped == {0: b"the item"}


def test_a_condition_on_an_item_survives_the_loss_of_its_entry() -> None:
    """A conflict would be taken for final, while another replica may still apply an earlier attempt."""
    group = ScriptedGroup(1, SETTINGS)
    group.put_many(FIRST, 1, 1)
    group.run(0.1)
    for number, peer in ((SECOND, THIRD), (THIRD, SECOND)):
        open_accept(group, number, (1, group.replica(peer).core.boot_id), b"o")
    message = write_message(ALICE, rid(2), [(1, b"", b"y")], seen=1, if_version=1)
    message.by_item = b"\x01"
    assert call(group, FIRST, message).outcomes[0] == OK


def test_keys_last_for_their_time_and_then_leave_no_row() -> None:
    group = ScriptedGroup(1, replace(SETTINGS, popped_for_s=HOUR_S))
    for key in range(1, 10):
        put(group, FIRST, key)
    call(group, FIRST, popping(10, read_at=9))
    sweep_after(group, 23.9 * HOUR_S)
    assert put(group, SECOND, 1) == (OK, 1) and [rows(group, replica, b"P") for replica in range(3)] == [0] * 3
    assert call(group, SECOND, finding_nothing(10)).outcomes[0] == OK
    sweep_after(group, 0.2 * HOUR_S)  # too soon for another sweep
    assert put(group, SECOND, 1) == (OK, 11)
    sweep_after(group, 2 * HOUR_S)
    assert put(group, THIRD, 1) == (OK, 11) and [rows(group, replica) for replica in range(3)] == [2] * 3
    restart(group, THIRD)  # it has lost the last receipt, and writes it with the present time
    sweep_after(group, 25 * HOUR_S)
    assert [rows(group, replica) for replica in range(3)] == [0] * 3


@pytest.mark.parametrize("error_s", [-48 * HOUR_S, 10_000 * HOUR_S])
def test_a_proposer_with_a_wrong_time_neither_shortens_a_key_nor_keeps_it(error_s: int) -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.replica(FIRST).core.wall_us = lambda: int((group.now + error_s) * 1e6)
    put(group, FIRST, 1)
    sweep_after(group, 23 * HOUR_S)
    assert put(group, SECOND, 1) == (OK, 1)
    sweep_after(group, 25 * HOUR_S)
    assert rows(group, SECOND) == 0


def with_alias(number: int, alias: bytes) -> Write:
    message = write_message(ALICE, keyed(number), [(1, b"", b"x")])
    message.aliases = [alias]
    return message


def test_a_tag_finds_its_key_on_every_replica_and_leaves_no_row() -> None:
    group, key = ScriptedGroup(1, SETTINGS), TAG + bytes(range(10))
    assert call(group, FIRST, with_alias(1, key + b"same")).outcomes[0] == OK
    group.run(0.1)
    for replica in range(3):
        same, other = (call(group, replica, with_alias(2, key + content)) for content in (b"same", b"else"))
        assert (same.outcomes[0], other.outcomes[0], unpack_i64(same.versions + other.versions)) == (
            OK,
            KEY_REUSED,
            [1, 1],
        )
    sweep_after(group, 25 * HOUR_S)
    assert [rows(group, replica) for replica in range(3)] == [0] * 3


def test_a_held_receipt_stays_until_the_holds_of_all_its_requests_have_ended() -> None:
    group, holds = ScriptedGroup(1, SETTINGS), [Hold(ALICE, b"position", at, b"record", "0123") for at in (1, 2)]
    messages = [with_alias(at, keyed(100 + at) + hold.listed()) for at, hold in enumerate(holds)]
    put(group, FIRST, 9)
    both = merged(with_alias(8, b""), *messages)  # the first one keeps the others waiting, so they share an entry
    both.aliases = [b"", *[one.aliases[0] for one in messages]]
    assert unpack_i64(call(group, FIRST, both).versions) == [2, 3, 3]
    sweep_after(group, 1_000 * HOUR_S)
    for replica in range(3):
        assert unpack_i64(call(group, replica, with_alias(7, keyed(101))).versions) == [3]
        sweeps = group.replica(replica).old_receipts
        name, found = sweeps.held.popitem()
        assert found == set(holds) and not sweeps.held
        sweeps.released[name] = group.replica(replica).core.wall_us()
    sweep_after(group, 0.9 * HOUR_S)
    assert put(group, SECOND, 1) == (OK, 3)
    sweep_after(group, 1.1 * HOUR_S)
    assert [rows(group, replica) for replica in range(3)] == [0] * 3


@pytest.mark.parametrize("alias", [bytes(TAG), 2 * TAG.ljust(16), HOLD.ljust(16), keyed(2) + HOLD.ljust(16), bytes(16)])
def test_a_malformed_alias_is_refused(alias: bytes) -> None:
    assert call(ScriptedGroup(1, SETTINGS), FIRST, with_alias(1, alias)).outcomes[0] == INVALID


def test_a_full_timeline_takes_keys_again_when_old_ones_expire() -> None:
    group = ScriptedGroup(1, replace(SETTINGS, max_keyed_versions=3))
    assert [put(group, FIRST, key)[0] for key in range(4)] == [OK, OK, OK, TOO_MANY_KEYS]
    sweep_after(group, 25 * HOUR_S)
    assert [put(group, FIRST, key)[0] for key in range(4, 8)] == [OK, OK, OK, TOO_MANY_KEYS]


def test_a_replica_that_is_behind_does_not_refuse_a_key_that_was_applied() -> None:
    group = ScriptedGroup(1, SETTINGS)
    group.settings = replace(group.settings, max_keyed_versions=1)
    restart(group, THIRD)
    put(group, FIRST, 1)
    group.run(0.1)
    group.cut_off(THIRD)
    put(group, FIRST, 2)
    group.run(0.1)
    group.cut = set()
    assert [put(group, THIRD, key) for key in (2, 3)] == [(OK, 2), (TOO_MANY_KEYS, 1)]
