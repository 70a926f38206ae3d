"""The data of a chat, and what its callers do. Every answer is checked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from random import Random
from typing import Any, NamedTuple, cast

import timetier

from .clients import PAGE_ITEMS, Client, Message, TimeTier

CHAT = "chat"  # the workload that all callers run together
_ROOMS = 20  # of each kind that is in use
_IDLE_ROOMS = 50  # they fill the cache
_ITEMS = 150
_LONG_ITEMS = 10_000
_PAGES_BACK = 5
_CROWD = 64
_CROWD_PAGES = 9  # that each of them reads, beside one append
_START_US = 1_790_000_000_000_000

_threads = ThreadPoolExecutor(_CROWD)  # they start at their first use


class Request(NamedTuple):
    """One request of a caller. `number`: its place in its round."""

    client: Client
    random: Random
    round_number: int
    number: int

    def room(self, kind: str) -> str:
        return f"{kind}-{self.random.randrange(_ROOMS)}"

    @property
    def table(self) -> timetier.Table[Any]:
        return cast(TimeTier, self.client).table


class Workload(NamedTuple):
    """What a request does, and how many a caller makes in a round. `has_sql`: it runs on the other systems too."""

    run: Callable[[Request], None]
    requests: int
    has_sql: bool = True


def _message(number: int) -> Message:
    return {"n": number, "from": f"user-{number % 97}", "text": "some words of a message " * 6, "seen": False}


def _expect(found: object, wanted: object) -> None:
    if found != wanted:
        raise RuntimeError(f"a call has returned {found!r} instead of {wanted!r}")


def _append(request: Request) -> None:
    request.client.append(request.room("log"), _message(request.number))


def _get(request: Request) -> None:
    wanted = _ITEMS - 1 - request.random.randrange(PAGE_ITEMS)
    _expect(request.client.get(request.room("still"), _START_US + wanted), _message(wanted))


def _newest_page(request: Request) -> None:
    rows, _ = request.client.page(request.room("still"))
    _expect(rows[-1][1]["n"], _ITEMS - PAGE_ITEMS)


def _append_and_page(request: Request) -> None:
    room = request.room("busy")
    timestamp = request.client.append(room, _message(request.number))
    rows, _ = request.client.page(room)
    _expect(rows[0][0] >= timestamp, True)


def _scroll(request: Request) -> None:
    """Open a room that nobody has read, and go back."""
    before = None
    for _ in range(1 + _PAGES_BACK):
        rows, before = request.client.page(f"old-{request.round_number}-{request.number}", before)
    _expect(rows[-1][1]["n"], _ITEMS - (1 + _PAGES_BACK) * PAGE_ITEMS)


def _iterate(request: Request) -> None:
    _expect(sum([row[1]["n"] for row in request.client.iterate("long")]), sum(range(_LONG_ITEMS)))


def _chat(request: Request) -> None:
    """Of ten requests, two send and show a message, one gets an item, and seven show a room: one of them two pages."""
    place = request.number % 10
    if place in (0, 5):
        _append_and_page(request)
    elif place == 7:
        _get(request)
    else:
        room = request.room("busy")
        rows, before = request.client.page(room)
        if place == 2:
            rows, _ = request.client.page(room, before)
        _expect(len(rows), PAGE_ITEMS)


def _keyed_append(request: Request) -> None:
    key = f"{request.round_number}/{request.number}"
    request.table.append(request.room("log"), _message(request.number), idempotency_key=key)


def _put_and_pop(request: Request) -> None:
    room = request.room("log")
    request.table.put(room, _START_US, _message(request.number), if_absent=True)
    _expect(request.table.pop(room, _START_US) is None, False)


def _count(request: Request) -> None:
    _expect(request.table.count(request.room("still")), _ITEMS)


def _feed(request: Request) -> None:
    _expect(len(request.table.feed([request.room("still") for _ in range(10)]).items), PAGE_ITEMS)


def _get_many(request: Request) -> None:
    keys = [(request.room("still"), _START_US + _ITEMS - 1) for _ in range(10)]
    _expect(None in request.table.get_many(keys), False)


def _tasks(request: Request) -> None:
    """Many tasks on one store each append a message, and read pages."""
    table = request.table.asynchronous

    async def work() -> None:
        await table.append(request.room("log"), _message(request.number))
        for _ in range(_CROWD_PAGES):
            _expect(len((await table.timeline(request.room("still"))).items), PAGE_ITEMS)

    async def crowd() -> None:
        await asyncio.gather(*[work() for _ in range(_CROWD)])

    request.table.store.run(crowd())


def _many_threads(request: Request) -> None:
    """Threads do the same."""

    def work(_: int) -> None:
        _append(request)
        for _ in range(_CROWD_PAGES):
            _newest_page(request)

    list(_threads.map(work, range(_CROWD)))


WORKLOADS = {
    "append": Workload(_append, 40),
    "get": Workload(_get, 100),
    "page": Workload(_newest_page, 100),
    "append+page": Workload(_append_and_page, 30),
    "scroll": Workload(_scroll, 6),
    "iterate": Workload(_iterate, 1),
    CHAT: Workload(_chat, 20),
    "keyed-append": Workload(_keyed_append, 40, has_sql=False),
    "put+pop": Workload(_put_and_pop, 15, has_sql=False),
    "count": Workload(_count, 100, has_sql=False),
    "feed": Workload(_feed, 60, has_sql=False),
    "get-many": Workload(_get_many, 60, has_sql=False),
    f"{_CROWD}-tasks": Workload(_tasks, 1, has_sql=False),
    f"{_CROWD}-threads": Workload(_many_threads, 1, has_sql=False),
}


def fill(client: Client, rounds: int) -> None:
    """Write the rooms for so many rounds, and read those that are in use."""
    read = [f"idle-{number}" for number in range(_IDLE_ROOMS)]
    read += [f"{kind}-{number}" for kind in ("still", "busy") for number in range(_ROOMS)]
    unread = [
        f"old-{round_number}-{at}" for round_number in range(rounds) for at in range(WORKLOADS["scroll"].requests)
    ]
    sizes = dict.fromkeys(read + unread, _ITEMS) | {"long": _LONG_ITEMS}
    rows: Iterator[tuple[str, int, Message]] = (
        (room, _START_US + at, _message(at)) for room, size in sizes.items() for at in range(size)
    )
    while some := list(islice(rows, 2_000)):
        client.load(some)
    client.finish_loading()
    for room in read:
        client.page(room)
    for number in range(_ROOMS):
        client.append(f"log-{number}", _message(0))
