"""Writes that depend on whether an item exists: `put(if_absent=True)` and `pop`.

Only a strong read can tell that, as the item may be cold or expired. The write that follows is applied if no entry
since the read's version has touched the item (`messages.Write.by_item`), so writes of other items never hold it up. It
is an ordinary request, which is applied once however often it is sent.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from ..errors import Unavailable, VersionConflict
from .store_interface import TableStore
from .transport.batch import describe_timeline
from .transport.write_requests import WriteRequest
from .types import Item

ROUNDS = 30  # without a pause: a round is lost to a write that has succeeded
_RETRY_AFTER_S = 0.05


async def write_if(store: TableStore, request: WriteRequest, *, exists: bool) -> tuple[Item[Any] | None, int]:
    """Apply a request of one item if that `exists`, or if it does not. Return the item before, and the version now."""
    for _ in range(ROUNDS):
        item, version = await store.read_with_version(request.timeline, request.keys[0])
        if (item is not None) != exists:
            return item, version
        with suppress(VersionConflict):
            return item, await store.write_one(replace(request, if_version=version, by_item=True))
    raise Unavailable(
        f"{describe_timeline(request.timeline)}: others changed the item {ROUNDS} times between a read and the write; "
        "the write was not applied",
        retry_after_s=_RETRY_AFTER_S,
    )
