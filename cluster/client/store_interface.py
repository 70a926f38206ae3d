"""What tables and watches need of their store. `AsyncStore` creates them, so they can't import it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Protocol

from ..carriers.base import Carrier
from ..errors import InvalidRequest, TimeTierError
from ..scripting.view import View
from .transport.read_requests import PageResults, ReadQueries, ReadResults
from .transport.reads_and_writes import WriteRequest
from .types import Item, Page


class TableStore(Protocol):
    """The part of a store that its tables use; see `AsyncStore`."""

    view: View
    carrier: Carrier

    async def write_all(self, requests: Sequence[WriteRequest]) -> list[int | TimeTierError]: ...

    async def write_one(self, request: WriteRequest) -> int: ...

    async def read_all_pages(self, queries: ReadQueries) -> PageResults: ...

    async def read_all_items(self, queries: ReadQueries) -> ReadResults[Item[Any] | None]: ...

    async def read_item(self, timeline: bytes, key: bytes) -> ReadResults[Item[Any] | None]: ...

    async def read_with_version(self, timeline: bytes, key: bytes) -> tuple[Item | None, int]: ...

    async def read_page(self, timeline: bytes, bound: bytes, limit: int) -> Page[Any]: ...


def check_loop(own: asyncio.AbstractEventLoop | None) -> None:
    """Raise InvalidRequest if the caller runs on another event loop than `own`; None allows any.

    A store's sockets, timers and queues belong to one event loop: a call from another one would wait forever.
    """
    running = asyncio._get_running_loop()
    if running is not own and running is not None and own is not None:
        raise InvalidRequest(
            f"this store belongs to another event loop{', which has ended' if own.is_closed() else ''}: call "
            "timetier.connect_async() on each loop, or share one timetier.connect() among threads"
        )
