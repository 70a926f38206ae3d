"""The short cuts for the usual reads ask and answer what the general code does."""

from __future__ import annotations

import itertools
import random

import pytest
from timetier.cluster.infra.scripting.votes import Votes
from timetier.cluster.model.keys import MIN_TIMESTAMP, item_key, timeline_key
from timetier.cluster.model.messages import DELETE, POINT, PUT
from timetier.cluster.nodes.cache.pages.page import CachedPage, TimelineRows
from timetier.cluster.nodes.cache.reader.answer_builder import AnswerBuilder, plain_answer
from timetier.cluster.nodes.cache.reader.requests import Read, RowAnswer, TimelineRead

TIMELINE = timeline_key(b"t", b"alice", 16)
READS = [(item_key(7), 0), (item_key(2), 0), (b"", 2), (b"", 9), (item_key(7), 1)]  # key and limit


def rows_of(timestamps: list[int]) -> TimelineRows:
    count = len(timestamps)
    return TimelineRows(list(map(item_key, timestamps)), bytes([PUT] * count), [b"v"] * count, timestamps, timestamps)


def slot_of(page: CachedPage | None, reads: list[Read], *, warm: bool) -> TimelineRead:
    slot = TimelineRead(TIMELINE, ["a", "b", "c"], page, reads, Votes(3))
    slot.plan_rows(4, fetch_page=warm)
    return slot


def facts(page: CachedPage | None) -> object:
    return page is not None and (page.version, page.low, page.high, page.horizon, page.keys, page.packed, page.starts)


def test_a_single_read_asks_for_the_rows_that_two_equal_ones_ask_for() -> None:
    pages = [
        CachedPage.of(rows_of([8, 7, 6]), version=9, low=low, high=high, horizon=MIN_TIMESTAMP)
        for low, high in itertools.product([b"", item_key(6)], [b"", item_key(8)])
    ]
    for page, (key, limit), warm in itertools.product([None, *pages], READS, [False, True]):
        read = Read(TIMELINE, key, limit, 1.0)
        assert slot_of(page, [read], warm=warm).rows == slot_of(page, [read, read], warm=warm).rows


@pytest.mark.parametrize(("key", "limit"), READS[:4])
def test_a_plain_answer_and_its_page_are_those_of_the_answer_builder(key: bytes, limit: int) -> None:
    rng = random.Random(limit)
    plain = 0
    for _ in range(200):
        read = Read(TIMELINE, key, limit, 1.0, rng.choice([1, 999]))
        slot = slot_of(None, [read], warm=rng.random() < 0.5)
        timestamps = sorted(rng.sample(range(1, 10), rng.randrange(6)), reverse=True)
        slot.data, slot.data_version, slot.horizon = [], 9, rng.choice([MIN_TIMESTAMP, 1, 5])
        wiped = rng.choice([0, 0, 3])
        for row in slot.rows:
            rows = rows_of([at for at in timestamps if row.want != POINT or item_key(at) == key])
            if rows.keys and rng.random() < 0.1:
                rows.kinds = bytes([DELETE]) + rows.kinds[1:]
            floor = rng.choice([b"", *rows.keys[-1:]]) if row.want != POINT else b""
            slot.data.append(RowAnswer(row.want, rows, wiped, slot.horizon, floor))
        answer, page = plain_answer(slot, read)
        if answer is not None:
            plain += 1
            work = AnswerBuilder(slot, lambda ref, owner: None)
            assert work.answer(0.0) == [read] and read.answer == answer
            assert facts(page) == facts(work.base)
    assert plain > 30


@pytest.mark.parametrize(("key", "limit"), [(item_key(2), 0), (item_key(7), 1)])
def test_a_read_is_not_answered_with_the_item_of_one_that_has_expired_since_the_rows_were_planned(
    key: bytes, limit: int
) -> None:
    expired, read = Read(TIMELINE, item_key(7), 0, 0.0), Read(TIMELINE, key, limit, 1.0, 999)
    slot = slot_of(None, [expired, read], warm=False)
    slot.reads, slot.data_version = [read], 9
    slot.data = [
        RowAnswer(row.want, rows_of([at]), 0, MIN_TIMESTAMP, b"") for row, at in zip(slot.rows, (7, 2), strict=True)
    ]
    assert plain_answer(slot, read) == (None, None)
