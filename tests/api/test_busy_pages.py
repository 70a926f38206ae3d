"""A page that takes several reads is of one instant, whatever happens between them."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import pytest
from support.old_chunks import put_in_chunks
from timetier import AsyncTable
from timetier.cluster.access.requests.spans import TimelineSpan, read_span
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.nodes.cache import spans as cache_spans

from .checked import Checked
from .cluster import Shape
from .interleaving import run_with
from .model import GREATEST

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # of times in other units

T = TypeVar("T")
TABLE = "unlisted"
SHAPE = Shape(buckets=2)


@contextmanager
def running() -> Iterator[Checked]:
    """Run a cluster without comparing it with the model at the end: these tests write past the model."""
    api = Checked(SHAPE)
    try:
        with api.watching_logs():
            yield api
    finally:
        api._end()


def fill_queue(api: Checked) -> None:
    """Make a timeline that begins with three blocks of deleted items, and is too long to be cached as a whole."""
    api.put_many(TABLE, [("q", at, b"done") for at in range(10, 22)])
    api.sink(TABLE, GREATEST)
    table = api.store.table(TABLE)
    table.delete_many([("q", at) for at in range(10, 22)])
    table.put_many([("q", at, b"waiting") for at in range(100, 400)])


async def beside_writers(table: AsyncTable, read: Coroutine[Any, Any, T]) -> T:
    reading = asyncio.ensure_future(read)

    async def write() -> None:
        while not reading.done():
            await table.put("q", 399, b"waiting")

    await asyncio.gather(write(), write(), write())
    return await reading


def test_a_busy_queue_shows_its_first_item_behind_deleted_blocks() -> None:
    with running() as api:
        fill_queue(api)
        table = api.store.table(TABLE)
        span = TimelineSpan(timeline_key(TABLE.encode(), b"q", SHAPE.buckets), b"", b"", oldest=True)
        versions: list[int] = []
        script = read_span(api.client.view, span, 1, 10.0)
        page = run_with(api, script, lambda _: versions.append(table.put("q", 399, b"waiting")))
        assert [item.timestamp for item in page.items] == [100] and [page.version] == versions


def test_a_search_that_runs_out_of_time_ends_in_an_empty_page_with_a_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache_spans, "SEARCH_SHARE", 0.0)
    with running() as api:
        fill_queue(api)
        table = api.store.table(TABLE)
        span = TimelineSpan(timeline_key(TABLE.encode(), b"q", SHAPE.buckets), b"", b"", oldest=True)
        versions: list[int] = []
        script = read_span(api.client.view, span, 1, 10.0)
        page = run_with(api, script, lambda _: versions.append(table.put("q", 399, b"waiting")))
        assert page.items == [] and page.version == versions[-2] and page.next is not None
        table.put_many([("q", 13, b"passed"), ("q", 13, b"next", b"\x00")])
        assert table.timeline("q", after=page.next, oldest_first=True).items[0].value == b"next"


@pytest.mark.medium
def test_a_value_in_chunks_is_read_beside_writers_that_never_pause() -> None:
    with running() as api:
        table = api.store.table(TABLE).asynchronous
        put_in_chunks(api.store.table(TABLE), "q", 500, bytes(100))
        page = api.loop.run(beside_writers(table, table.timeline("q", limit=1)))
        assert [item.value for item in page.items] == [bytes(100)]
