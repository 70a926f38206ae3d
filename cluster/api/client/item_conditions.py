"""Writes that depend on whether an item exists: `put(if_absent=True)` and `pop`.

Only a strong read can tell that, as the item may be cold or expired. The write that follows is applied if no entry
since the read's version has touched the item (`messages.Write.by_item`), so writes of other items never hold it up. It
is an ordinary request, which is applied once however often it is sent.

With an idempotency key, an attempt may read what an earlier one has left. So whatever it has read, it sends a request
under the id of the call, and takes its answer from the attempt that the log has chosen (`keyed_writes.py`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from ...access.requests.batch import describe_timeline
from ...access.requests.keyed_writes import IdempotencyKey, after_doubt, nothing_instead_of
from ...access.requests.work_attempts import one_in_attempt
from ...access.requests.write_requests import UnsureConflict, WriteRequest
from ...errors import ItemExists, OutcomeUnknown, TimeTierError, Unavailable, VersionConflict
from ...model.keys import split_item_key
from ...model.timelines.heads import is_whole
from ...model.timelines.packed_items import Item
from .store_interface import TableStore
from .whole_values import WholeValues

ReadStored = Callable[[bytes, bytes], Awaitable[tuple[Item[Any] | None, int]]]
"""`read_with_version`, with the head in place of a large value."""

ROUNDS = 30  # without a pause: a round is lost to a write that has succeeded
_RETRY_AFTER_S = 0.05


async def write_if(store: TableStore, request: WriteRequest, *, exists: bool) -> tuple[Item[Any] | None, int]:
    """Apply a request of one item if that `exists`, or if it does not. Return the item before, and the version now."""
    for _ in range(ROUNDS):
        item, version = await store.read_with_version(request.timeline, request.keys[0], heads=not exists)
        if (item is not None) != exists:
            return item, version
        with suppress(VersionConflict):
            return item, await store.write_one(replace(request, if_version=version, by_item=True, if_absent=not exists))
    raise _too_busy(request)


def item_exists(request: WriteRequest, version: int) -> ItemExists:
    """Return the error of a put that has found its item."""
    timestamp, item_id = split_item_key(request.keys[0])
    found = f"an item with timestamp={timestamp} and id={item_id!r}"
    return ItemExists(f"{describe_timeline(request.timeline)} already has {found}", version=version)


async def put_if_absent_once(store: TableStore, read: ReadStored, request: WriteRequest, key: IdempotencyKey) -> int:
    """Apply a PUT unless its item exists, under a key. Return its version. Raises ItemExists."""

    async def prepare() -> WriteRequest:
        item, version = await read(request.timeline, request.keys[0])
        return replace(request, if_version=version, if_absent=True) if item is None else nothing_instead_of(request)

    async def put() -> int:
        attempt, version = await _attempt_once(store, request, key, prepare)
        if attempt.is_unchanged:
            raise item_exists(request, version)
        return version

    return await one_in_attempt(key.written, store.view.routing.topology.cluster_id, request, put)


async def pop_once(
    store: TableStore, read: ReadStored, values: WholeValues, request: WriteRequest, key: IdempotencyKey
) -> Item[Any] | None:
    """Apply a DELETE if its item exists, under a key. Return that item."""
    stored: Item[Any] | None = None
    whole: list[Item[Any]] = []

    async def joined(item: Item[Any]) -> list[Item[Any]]:
        return [item] if is_whole(item.id, item.value) else await values.join([(request.timeline, item)])

    async def prepare() -> WriteRequest:
        nonlocal stored, whole
        while True:
            stored, version = await read(request.timeline, request.keys[0])
            if stored is None:
                return nothing_instead_of(request)
            if whole := await joined(stored):  # else it was replaced and collected meanwhile
                await values.keep_for_pop(request.timeline, stored)
                return replace(request, if_version=version, popped=msgspec.msgpack.encode(stored), known_size_bytes=-1)

    send = partial(_attempt_once, store, request, key, prepare)
    attempt, version = await one_in_attempt(key.written, store.view.routing.topology.cluster_id, request, send)
    if attempt.is_unchanged:
        return None
    popped = msgspec.msgpack.decode(attempt.popped, type=Item) if attempt.popped else None
    try:
        found = [] if popped is None else whole if popped == stored else await joined(popped)
    except Unavailable as error:
        raise OutcomeUnknown(f"the item was popped, but {error.message}: retry with the same key") from None
    if not found:
        message = f"the item was popped, as version {version} of the timeline, but its value has been erased since"
        raise OutcomeUnknown(message, version=version)
    return found[0]


async def _attempt_once(
    store: TableStore, request: WriteRequest, key: IdempotencyKey, prepare: Callable[[], Awaitable[WriteRequest]]
) -> tuple[WriteRequest, int]:
    """Give a request its id, and send attempts of it until one is answered. Return that one, and the version."""

    async def send(attempt: WriteRequest) -> tuple[WriteRequest, int]:
        version = await store.write_one(attempt)
        key.note_answer(differed=attempt.differed)
        return attempt, version

    request.by_item = True
    key.applied_to([request], store.view.routing.topology)
    is_in_doubt = False
    try:
        if key.refusal is not None:
            return await send(nothing_instead_of(request))
        for _ in range(ROUNDS):
            attempt = await prepare()
            try:
                return await send(attempt)
            except VersionConflict as conflict:
                is_in_doubt |= isinstance(conflict, UnsureConflict)
        raise _too_busy(request)
    except TimeTierError as error:
        raise after_doubt(key.error_for(error)) if is_in_doubt else key.error_for(error) from None


def _too_busy(request: WriteRequest) -> Unavailable:
    return Unavailable(
        f"{describe_timeline(request.timeline)}: others changed the item {ROUNDS} times between a read and the write",
        retry_after_s=_RETRY_AFTER_S,
    )
