"""The rows of many timelines for another group, in answers that keep a replica busy only for a moment."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from unittest.mock import Mock

import pytest
from groups.rebalancing_groups import MOVING, RebalancingGroups, moving_key
from timetier.cluster.infra.scripting.effects import CallFailed
from timetier.cluster.model.keys import bucket_prefix, item_key
from timetier.cluster.model.messages import PUT, AskMoving, AskRows, Message, pack_u32, unpack_i64
from timetier.cluster.nodes.replica.state.rows import encode_row, row_key
from timetier.cluster.nodes.replica.upkeep.bucket_rows import (
    ROWS_OF_ONE,
    ROWS_PER_ANSWER,
    WHOLE_PER_ANSWER,
    all_meta_rows,
)

LARGE = 3


@pytest.mark.medium
def test_each_answer_takes_few_rows_and_all_together_every_timeline_but_large_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    groups = RebalancingGroups()
    keys = sorted(moving_key(number) for number in range(3 * WHOLE_PER_ANSWER))
    for key in keys:
        groups.write((0, 0), key, b"a" * 16)
    for key, size in ((keys[-2], 100_000), (keys[-1], 300_000)):
        groups.replica((0, 0)).core.engine.put(row_key(key, item_key(7), 1), encode_row(7, PUT, bytes(size)))
    assert 3 * ROWS_PER_ANSWER > ROWS_OF_ONE
    for version in range(1, 3 * ROWS_PER_ANSWER):
        groups.write((0, 0), keys[LARGE], b"%032d" % version, seen=version, request_id=b"%016d" % version)
    replica = groups.replica((0, 0))
    engine, read = replica.core.engine, 0
    scan = engine.scan

    def counted(low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        nonlocal read
        for row in scan(low, high, reverse=reverse):
            read += 1
            yield row

    monkeypatch.setattr(engine, "scan", counted)
    found: Counter[bytes] = Counter()
    cursor, answers = b"", 0
    while answers == 0 or cursor:
        read = 0
        answer, _ = replica.handover.rows(AskRows(pack_u32(MOVING), cursor))
        assert read < 3 * (ROWS_PER_ANSWER + WHOLE_PER_ANSWER)
        found.update(name[1:] for name in answer.names if name.startswith(b"M"))
        assert answer.next_cursor == b"" or answer.next_cursor > cursor
        cursor, answers = answer.next_cursor, answers + 1
    assert found == Counter(key for key in keys[:-1] if key != keys[LARGE])


def test_a_slice_ends_also_among_meta_rows_of_buckets_that_stay() -> None:
    engine = RebalancingGroups().replica((0, 0)).core.engine
    wanted = list(range(0, 1_000, 2))
    for bucket in [*range(1, 1_000, 2), 500, 998]:
        engine.put(b"M" + bucket_prefix(bucket) + b"name", b"%d" % bucket)
    slices = list(all_meta_rows(engine, wanted, 50))
    assert len(slices) >= 10
    assert [row for meta_rows in slices for row in meta_rows.values()] == [b"500", b"998"]


def test_a_final_list_is_read_once_for_each_seal(monkeypatch: pytest.MonkeyPatch) -> None:
    groups, key = RebalancingGroups(), moving_key(0)
    replica = groups.replica((0, 0))

    def listed() -> list[int]:
        answer, _ = replica.handover.moving_list(AskMoving(groups.rebalancing.version, True, pack_u32(MOVING)))
        return unpack_i64(answer.chosen)

    groups.write((0, 0), key, b"first")
    groups.move()
    assert listed() == [1]
    with monkeypatch.context() as patch:
        patch.setattr(replica.core.engine, "scan", Mock(side_effect=AssertionError("read again")))
        assert listed() == [1]
    groups.turn()
    groups.move()
    groups.write((0, 0), key, b"second", seen=1)
    groups.turn()
    groups.seal()
    assert listed() == [2]


def test_a_slow_replica_is_asked_for_its_final_list_again_if_it_is_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    groups, key = RebalancingGroups(), moving_key(0)
    groups.write((0, 0), key, b"first")
    groups.seal()
    ask, silent = groups.ask, ["storage-0-0", "storage-0-1"]

    def late_once(node: str, message: Message) -> Message | CallFailed:
        return CallFailed(silent.pop(0), "silent", sent=True) if node in silent else ask(node, message)

    monkeypatch.setattr(groups, "ask", late_once)
    groups.copy((1, 0))
    assert groups.replica((1, 0)).core.timelines.chosen_of([key]) == [1]
