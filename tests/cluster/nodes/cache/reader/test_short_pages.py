"""A full cache fetches only the items that a read asks for, and a whole page once a read wants more."""

from __future__ import annotations

import pytest
from fakes.model_reader import ModelReader, T, assert_true
from fakes.storage_model import key_of
from timetier.cluster.model.keys import item_key

ITEMS, WHOLE = 30, 8


def reader_of_items(budget_bytes: int = 20_000) -> ModelReader:
    bench = ModelReader(budget_bytes=budget_bytes)
    for timestamp in range(ITEMS):
        bench.world.put(T, timestamp)
    return bench


def read_others(bench: ModelReader, prefix: str = "other") -> None:
    """Read more timelines than the cache holds."""
    for number in range(50):
        timeline = key_of(f"{prefix}{number}")
        bench.world.put(timeline, 0)
        bench.run(bench.page_read(timeline=timeline))


def cached_items(bench: ModelReader) -> int:
    return len(bench.reader.cache.pages[T])


def test_a_cache_with_room_fetches_a_whole_page() -> None:
    bench = reader_of_items()
    bench.page(limit=2)
    assert cached_items(bench) == WHOLE


def test_a_full_cache_keeps_what_was_asked_for_and_answers_from_it() -> None:
    bench = reader_of_items()
    read_others(bench)
    reads = [bench.page_read(2), bench.page_read(3)]
    bench.run(*reads)
    for read in reads:
        assert_true(bench.world, read, ITEMS)
    bench.page(limit=3)
    bench.item(ITEMS - 1)
    assert cached_items(bench) == 3
    assert bench.reader.counters.read()["hits"] == 2


@pytest.mark.parametrize("has_changed", [False, True])
@pytest.mark.parametrize("wanted", ["an older item", "a longer page", "the next page"])
def test_a_read_beyond_a_short_page_fetches_the_whole_one(wanted: str, has_changed: bool) -> None:
    bench = reader_of_items()
    read_others(bench)
    bench.page(limit=2)
    if has_changed:
        bench.world.put(T, ITEMS)
        bench.page(limit=2)
    read = {
        "an older item": bench.item_read(ITEMS - 5),
        "a longer page": bench.page_read(5),
        "the next page": bench.page_read(2, item_key(ITEMS - 2)),
    }[wanted]
    bench.run(read)
    assert_true(bench.world, read, ITEMS + has_changed)
    assert cached_items(bench) == WHOLE
    assert bench.reader.is_resident(read)
    assert not bench.reader.cache.short, "reads beyond the whole page must not fetch it again"


@pytest.mark.parametrize("budget_bytes", [0, 20_000])
def test_nothing_is_remembered_of_a_short_page_that_is_not_cached(budget_bytes: int) -> None:
    bench = reader_of_items(budget_bytes)
    read_others(bench)
    bench.page(limit=2)
    assert bench.reader.cache.short == ({T} if budget_bytes else set())
    read_others(bench, "later")
    assert not bench.reader.cache.short
