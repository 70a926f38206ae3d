"""Sends an item's value, or a `Range` of it, as a raw body. Large values are streamed part by part."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from contextlib import nullcontext

import xxhash
from aiohttp import web

from ....errors import Corrupt, Unavailable
from ....model.keys import MAX_VALUE_BYTES, table_in
from ....model.timelines.heads import PART_BYTES, Head, head_of, is_in_chunks, length_of
from ....model.timelines.packed_items import Item
from ....model.timelines.version_bases import VersionBases
from ...client.arguments import item_address
from ...client.table import AsyncTable
from ..schema import types
from ..schema.errors import BadRange, NoItem
from .conditional_reads import UnchangedVersions
from .counted_reads import ReadReservation
from .limits import TRANSFER_BYTES, UNCOUNTED_BYTES
from .requests import Request
from .responses import VALUE_HEADERS, StreamedResponse, not_modified

_PIECE_S = 4  # a download with a `bytes_per_s` reads at once what it sends in this time
_one_range = re.compile(r"bytes=([0-9]{0,100})-([0-9]{0,100})", re.IGNORECASE).fullmatch
_strong_etag = re.compile(r'"([0-9]{1,19})"').fullmatch


async def item_response(
    request: Request, table: AsyncTable, address: tuple[bytes, int | str, bytes]
) -> web.StreamResponse:
    """Return the response for the item with this owner, time and id. Raises NoItem."""
    # `table.get` does not return the timeline's version, which clients need for If-Match.
    store = request.store
    timeline, key = item_address(table.name.encode(), store.buckets, address, table.policy.per_second)
    while True:
        async with ReadReservation(request.call, MAX_VALUE_BYTES):
            item, version = await store.read_with_version(timeline, key, heads=True)
            if item is not None and len(item.value) > UNCOUNTED_BYTES:
                await request.call.reserve(len(item.value))
        if item is None:
            raise NoItem("there is no item with this timestamp and id", version=version)
        if is_in_chunks(item.id, item.value):
            await store.whole_values.join([(timeline, item)])  # converts it
            continue
        if (known := request.unchanged_since(item.version, version, _base_of(request, timeline))) is not None:
            return not_modified(known)
        if (response := await _value_response(request, timeline, item, version)) is not None:
            return response
        request.call.release_large()


def _base_of(request: Request, timeline: bytes) -> int:
    bases = request.store.view.routing.topology.version_bases
    return VersionBases(bases).of_table(table_in(timeline)) if bases else 0


async def _value_response(request: Request, timeline: bytes, item: Item, version: int) -> web.StreamResponse | None:
    """Return the response for an item that was read at `version` of its timeline.

    Return None if the value is large and has been replaced or deleted since. The caller then reads the item again.
    """
    http, length = request.call.request, length_of(item.value)
    facts = {types.VERSION_HEADER: str(item.version), types.WRITTEN_HEADER: str(item.written_us)}
    headers = {**VALUE_HEADERS, "ETag": f'"{version}"', types.TIMESTAMP_HEADER: str(item.timestamp), **facts}
    status, span = 200, range(length)
    if "Range" in http.headers and http.method == "GET":
        etag = http.headers.get("If-Range", headers["ETag"])
        # The ETag is the timeline's version, so writes to other items change it. They must not restart a download.
        known = _strong_etag(etag)
        is_same = known is not None and int(known[1]) in UnchangedVersions(
            item.version, version, _base_of(request, timeline)
        )
        if is_same and (asked := byte_range(http.headers["Range"], length)):
            status, span = 206, asked
            headers |= {"ETag": etag, "Content-Range": f"bytes {span[0]}-{span[-1]}/{length}"}
    head = head_of(item.value)
    if head is None:
        return web.Response(status=status, body=item.value[span.start : span.stop], headers=headers)
    download = _Download(request, timeline, item, head, span)
    if http.method == "GET":
        await request.call.reserve_large(download.held_bytes)
        if not await download.read_next():  # read before sending headers, so that an error can set the status
            return None
    return StreamedResponse(download.pieces(), status, headers, length=len(span))


def byte_range(header: str, length: int) -> range | None:
    """Parse a `Range` header. Return None for a header that is to be ignored, as HTTP allows. Raises BadRange.

    >>> [byte_range(header, 10) for header in ("bytes=2-3", "bytes=8-99", "bytes=-3", "bytes=0-1,4-5")]
    [range(2, 4), range(8, 10), range(7, 10), None]
    """
    found = _one_range(header)
    first, last = found.groups() if found else ("", "")
    if not (first or last) or (first and last and int(last) < int(first)):
        return None
    if not first and int(last):
        return range(length)[-int(last) :] or None
    if not first or int(first) >= length:
        raise BadRange(f"Range: the value has {length} bytes, and none of them is in this range", limit=length)
    return range(length)[int(first) : int(last) + 1 if last else None]


class _Download:
    """Reads a byte range of a large value, keeping one part in memory at a time.

    One with a low `bytes_per_s` may last an hour. It keeps less, so that it does not take the memory of other callers.
    """

    def __init__(self, request: Request, timeline: bytes, item: Item, head: Head, span: range) -> None:
        self._request, self._timeline, self._item, self._head = request, timeline, item, head
        self._unread = span
        self._piece = b""
        self._piece_bytes = min([PART_BYTES, *[rate * _PIECE_S for rate in request.call.byte_rates]])
        self._is_slowed = self._piece_bytes < PART_BYTES
        self.held_bytes = 2 * self._piece_bytes if self._is_slowed else TRANSFER_BYTES
        self._checksum = xxhash.xxh3_128() if len(span) == head.length else None

    async def read_next(self) -> bool:
        """Read the next part. Return False if the item has changed, and its parts are gone."""
        span = self._unread[: min(PART_BYTES - self._unread.start % PART_BYTES, self._piece_bytes)]
        async with ReadReservation(self._request.call, TRANSFER_BYTES) if self._is_slowed else nullcontext():
            piece = await self._request.store.whole_values.read_range(self._timeline, self._item, span)
        if piece is None:
            return False
        self._piece, self._unread = piece, self._unread[len(span) :]
        if self._checksum is not None:
            self._checksum.update(piece)
            if not self._unread and self._checksum.digest() != self._head.checksum:
                raise Corrupt("the parts of a large value don't match its checksum")
        return True

    async def pieces(self) -> AsyncGenerator[bytes, None]:
        """Yield the part that was read, and then all others."""
        yield self._piece
        while self._unread:
            # The token may be revoked during a slow download.
            await self._request.token_cache.revalidate(self._request.rights)
            if not await self.read_next():
                raise Unavailable("the item was replaced or deleted during the download")
            yield self._piece
