"""Reads request bodies. Most are read in one go, but bodies with large values are streamed.

A raw value is forwarded to the store as it arrives. The values of a batch are buffered until the body is complete,
because the last item may be invalid or forbidden, and a value may come before its owner. Only the decoded values are
buffered, not their JSON.

Memory is charged as the bytes arrive. Merely declaring a large Content-Length takes no quota from other tokens.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, TypeVar

from msgspec import UNSET

from ....errors import TooLarge
from ....model.keys import MAX_BATCH_ITEMS, MAX_CALL_BYTES, MAX_LARGE_VALUE_BYTES, MAX_VALUE_BYTES
from ....model.timelines.heads import PART_BYTES
from ...client.arguments import append_time, timeline_of
from ..schema import json_values, types
from ..schema.large_json import MAX_DOCUMENT_BYTES, MAX_FRAME_BYTES, PIECE_BYTES, DocumentReader
from ..schema.names import joined
from .limits import TRANSFER_BYTES, UNCOUNTED_BYTES, Call, check_json
from .requests import Request, parsed_body

T = TypeVar("T")

_WITH_VALUES = (types.PutBody, types.AppendBody, types.BatchBody)
_ELEMENT_BYTES = 1 << 10  # memory of an item, a key or an owner of a batch, with its result


class _StreamedBody(NamedTuple):
    """A body that is too long to read in one go. `buffered` has the bytes that were received but not yet consumed."""

    call: Call
    buffered: bytearray

    async def read(self, size: int) -> bytes:
        """Return the next `size` bytes; fewer only at the end."""
        buffer = self.buffered
        while len(buffer) < size and (piece := await self.call.receive()):
            buffer.extend(piece)
        data = bytes(memoryview(buffer)[:size])
        del buffer[:size]
        return data


async def read_body(call: Call, kind: Any) -> Any:
    """Read the body and decode it as type `kind`. Raises InvalidRequest or TooLarge.

    If `kind` is `bytes`, the result may be a stream. Pass it on with `write_value`.
    """
    if kind is bytes:
        call.expect_body(MAX_LARGE_VALUE_BYTES, is_value=True)
        return await _read_short(call, MAX_VALUE_BYTES)
    call.expect_body(MAX_DOCUMENT_BYTES if kind in _WITH_VALUES else MAX_FRAME_BYTES)
    body = await _read_short(call, MAX_FRAME_BYTES)
    if not isinstance(body, bytes):
        return await _read_batch(body, kind)
    await call.reserve(_parsed_bytes(body))
    parsed = _parsed(body, kind)
    if len(body) > UNCOUNTED_BYTES and kind in _WITH_VALUES:
        for one in _with_values(parsed):
            if one.value is not UNSET and one.value_base64 is UNSET:  # a str can take four times the memory of bytes
                one.value, one.value_base64 = UNSET, one.value.encode()
    return parsed


async def write_value(request: Request, at: int | str | None, write: Callable[[bytes], Awaitable[T]]) -> T:
    """Call `write` with the raw body. `write` must put or append it for the request's owner, at the time `at`."""
    body, store = request.body, request.store
    if isinstance(body, bytes):
        return await write(body)
    timeline = timeline_of(request.table_name.encode(), request.owner, store.buckets)
    key = append_time(at, request.table.policy.per_second)
    await request.call.admit_upload(TRANSFER_BYTES)
    await _receive(request.call, body.buffered, PART_BYTES)
    await request.call.reserve_large(TRANSFER_BYTES)
    request.call.set_reserved(0)
    async with store.whole_values.streamed(timeline, key, lambda: body.read(PART_BYTES)) as value:
        await request.token_cache.revalidate(request.rights)  # the token may have been revoked during a slow upload
        return await write(value)


async def _read_short(call: Call, most: int) -> bytes | _StreamedBody:
    body = bytearray()
    if (call.request.content_length or 0) <= most and await _receive(call, body, most):
        return bytes(body)
    return _StreamedBody(call, body)


async def _receive(call: Call, body: bytearray, most: int) -> bool:
    """Receive into `body` until it is longer than `most` bytes. Return True if the body ends first."""
    while len(body) <= most:
        if not (piece := await call.receive()):
            return True
        body += piece
        if len(body) > UNCOUNTED_BYTES:
            await call.reserve(len(body))
    return False


async def _read_batch(body: _StreamedBody, kind: Any) -> Any:
    most = MAX_CALL_BYTES + MAX_FRAME_BYTES
    call, reader, held = body.call, DocumentReader(os.urandom(16)), 0
    await call.admit_upload(min(call.request.content_length or most, most) + PART_BYTES)
    await _receive(call, body.buffered, PIECE_BYTES)
    while piece := await body.read(PIECE_BYTES):
        if (more := reader.size + PART_BYTES - held) > 0:  # PART_BYTES covers the pieces in transit
            await call.reserve_large(more)
            held += more
        reader.feed(piece)
        await asyncio.sleep(0)  # reading a buffered piece does not yield to other tasks
    call.set_reserved(_parsed_bytes(frame := reader.frame()))
    batch = _parsed(frame, kind)
    for one in _with_values(batch):
        if one.value_json is not UNSET:  # the reader would have replaced any field named `value` inside it
            message = f"a body with `value_json` has at most {MAX_FRAME_BYTES} bytes: split the call"
            raise TooLarge(message, limit=MAX_FRAME_BYTES)
        one.value, one.value_base64 = UNSET, reader.value_for(joined("value", one.value, one.value_base64))
    return batch


def _with_values(batch: Any) -> list[Any]:
    elements = batch.operations if isinstance(batch, types.BatchBody) else batch.items
    return [one for one in elements if hasattr(one, "value")]


def _parsed_bytes(data: bytes) -> int:
    """Estimate the memory for this JSON body, including the parsed form, the store's requests and their results."""
    return 2 * len(data) + _ELEMENT_BYTES * min(data.count(b"{"), MAX_BATCH_ITEMS)


def _parsed(data: bytes, kind: Any) -> Any:
    if kind in _WITH_VALUES and json_values.FIELD in data:
        json_values.check_item_count(data)
    else:
        check_json(data)
    return parsed_body(data, kind)
