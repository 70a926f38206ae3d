"""Writes that depend on whether an item exists: `put(if_absent=True)` and `pop`.

Only a strong read can tell that, as the item may be cold or expired. The write that follows is applied if no entry
since the read's version has touched the item (`messages.Write.by_item`), so writes of other items never hold it up. It
is an ordinary request, which is applied once however often it is sent.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any

from msgspec.structs import replace

from ..errors import Unavailable, VersionConflict
from .store_interface import TableStore
from .transport.batch import describe_timeline
from .transport.write_requests import WriteRequest
from .types import Item

ROUNDS = 30
_PAUSE_S = 0.002  # times the number of rounds that were lost


async def write_if(store: TableStore, request: WriteRequest, *, exists: bool) -> tuple[Item[Any] | None, int]:
    """Apply a request of one item if that `exists`, or if it does not. Return the item before, and the version now."""
    for lost in range(ROUNDS):
        item, version = await store.read_with_version(request.timeline, request.keys[0])
        if (item is not None) != exists:
            return item, version
        try:
            return item, await store.write_one(replace(request, if_version=version, by_item=True))
        except VersionConflict:
            await asyncio.sleep(random.uniform(0, _PAUSE_S * lost))
    raise Unavailable(
        f"{describe_timeline(request.timeline)}: others changed the item {ROUNDS} times between a read and the write; "
        "the write was not applied",
        retry_after_s=_PAUSE_S * ROUNDS,
    )
