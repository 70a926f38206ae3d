"""The data of a chat, and what its callers do. Every answer is checked."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from random import Random
from typing import NamedTuple

from .clients import PAGE_ITEMS, Client, Message

CHAT = "chat"  # the workload that all callers run together
_ROOMS = 20  # of each kind that is in use
_IDLE_ROOMS = 50  # they fill the cache
_ITEMS = 150
_LONG_ITEMS = 10_000
_PAGES_BACK = 5
_START_US = 1_790_000_000_000_000


class Request(NamedTuple):
    """One request of a caller. `number`: its place in its round."""

    client: Client
    random: Random
    round_number: int
    number: int

    def room(self, kind: str) -> str:
        return f"{kind}-{self.random.randrange(_ROOMS)}"


class Workload(NamedTuple):
    """What a request does, and how many a caller makes in a round."""

    run: Callable[[Request], None]
    requests: int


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


WORKLOADS = {
    "append": Workload(_append, 40),
    "get": Workload(_get, 100),
    "page": Workload(_newest_page, 100),
    "append+page": Workload(_append_and_page, 30),
    "scroll": Workload(_scroll, 6),
    "iterate": Workload(_iterate, 1),
    CHAT: Workload(_chat, 20),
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
