"""The calls whose work is counted. Each is made alone, on open connections, and followed by a pause.

An operation begins after a rest, in which the timers of the one before run out. Its first calls set the timers that a
series of calls shares, and are not counted. Most of these fire only after the series; the others hit a single round,
so each cell has the round with the least work.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections import Counter
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, NamedTuple

from support import virtual_time
from timetier.cluster.api.client.table import AsyncTable

from .cluster import START_US, TABLE, as_part, running_cluster
from .meter import CLIENT, MEASURES, PARTS, Meter, Work

PAGE_ITEMS = 20
FEED_OWNERS = 20
MANY_OWNERS, MANY_ITEMS = 25, 250

_VALUE = bytes(100)
_REST_S = 15.0
_PAUSE_S = 0.07  # what a call leaves to be done, such as the notice that its entry was chosen, is its work too
_WARM_UPS, _ROUNDS = 2, 3
_STORED_ITEMS = 30  # of a timeline that pages and feeds read
_FEED = [f"followed-{number}" for number in range(FEED_OWNERS)]
_UNREAD = [f"unread-{number}" for number in range(_WARM_UPS + _ROUNDS)]
_MANY_KEYS = [(f"read-{number % MANY_OWNERS}", START_US - number) for number in range(MANY_ITEMS)]


class Operation(NamedTuple):
    """`call`: gets the number of the round. `items`: what the table divides its work by."""

    call: Callable[[AsyncTable, int], Coroutine[Any, Any, None]]
    items: int = 1


async def _append(table: AsyncTable, _: int) -> None:
    await table.append("writer", _VALUE)


async def _keyed_append(table: AsyncTable, number: int) -> None:
    await table.append("keyed-writer", _VALUE, idempotency_key=f"key-{number}")


async def _get(table: AsyncTable, _: int) -> None:
    assert await table.get(_FEED[0], START_US) is not None


async def _cached_page(table: AsyncTable, _: int) -> None:
    assert len((await table.timeline(_FEED[0], limit=PAGE_ITEMS)).items) == PAGE_ITEMS


async def _first_page(table: AsyncTable, number: int) -> None:
    assert len((await table.timeline(_UNREAD[number], limit=PAGE_ITEMS)).items) == PAGE_ITEMS


async def _cached_feed(table: AsyncTable, _: int) -> None:
    assert len((await table.feed(_FEED, limit=PAGE_ITEMS)).items) == PAGE_ITEMS


async def _put_many(table: AsyncTable, number: int) -> None:
    first = START_US + number * MANY_ITEMS
    await table.put_many([(f"written-{at % MANY_OWNERS}", first + at, _VALUE) for at in range(MANY_ITEMS)])


async def _get_many(table: AsyncTable, _: int) -> None:
    assert all(item is not None for item in await table.get_many(_MANY_KEYS))


OPERATIONS = {
    "append": Operation(_append),
    "keyed_append": Operation(_keyed_append),
    "get": Operation(_get),
    "cached_page": Operation(_cached_page),
    "first_page": Operation(_first_page),
    "cached_feed": Operation(_cached_feed),
    "put_many_item": Operation(_put_many, MANY_ITEMS),
    "get_many_item": Operation(_get_many, MANY_ITEMS),
}


def count_work() -> dict[str, Work]:
    """Start a cluster, and return the work of one call of each operation."""
    with tempfile.TemporaryDirectory(prefix="counts") as folder:
        return virtual_time.run(_count_all(Path(folder)))


async def _count_all(folder: Path) -> dict[str, Work]:
    meter = Meter()
    async with running_cluster(folder, meter) as store:
        table = store.table(TABLE)
        await as_part(CLIENT, _fill(table))
        return {name: await _count(operation, table, meter) for name, operation in OPERATIONS.items()}


async def _fill(table: AsyncTable) -> None:
    """Write what the reads need. The cache node gets all pages but those of `_UNREAD`."""
    keys = [(owner, START_US - age) for owner in _FEED + _UNREAD for age in range(_STORED_ITEMS)] + _MANY_KEYS
    await table.put_many([(owner, timestamp, _VALUE) for owner, timestamp in keys])
    await asyncio.sleep(_PAUSE_S)
    await asyncio.gather(*map(table.timeline, _FEED + [owner for owner, _ in _MANY_KEYS[:MANY_OWNERS]]))


async def _count(operation: Operation, table: AsyncTable, meter: Meter) -> Work:
    """Return the work of one call in a series."""

    async def call(number: int) -> None:
        await as_part(CLIENT, operation.call(table, number))
        await asyncio.sleep(_PAUSE_S)

    await asyncio.sleep(_REST_S)
    for number in range(_WARM_UPS):
        await call(number)
    rounds = []
    for number in range(_WARM_UPS, _WARM_UPS + _ROUNDS):
        with meter.counting() as work:
            await call(number)
        rounds.append(work)
    return {
        (part, measure): min((work[part, measure] for work in rounds), key=Counter.total)
        for part in PARTS
        for measure in MEASURES
    }
