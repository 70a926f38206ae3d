"""The handlers of `watch`: they send an `AsyncWatch` as server-sent events (see `rest/events.py`).

A stream keeps nothing that its client could not bring to another gateway. It takes changes only as fast as they are
read, so a slow reader holds no more than the buffer of its watch, which counts as its token's bytes, and one
large value.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Sequence
from typing import cast

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from ..client.arguments import timeline_of
from ..client.changes import Change, watched_timelines
from ..client.large.whole_values import PAGE_BYTES
from ..client.types import Item
from ..client.watch import OUTAGE_PAUSE_S, AsyncWatch
from ..client.watch_marks import NO_CLUSTER, starts_of
from ..errors import Corrupt, InvalidRequest, TimeTierError, TooLarge, Unauthorized, Unavailable
from ..heads import is_head, length_of
from ..keys import owner_bytes
from ..rest import events, results
from ..rest.errors import problem_of
from ..rest.large_json import Document
from ..rest.names import joined, split
from .requests import Request
from .responses import one_by_one

_HEADERS = {
    "Content-Type": "text/event-stream",
    "Cache-Control": "no-store, no-transform",  # a proxy that compresses would hold events back
    "X-Accel-Buffering": "no",  # and so would nginx
    "X-Content-Type-Options": "nosniff",
}
_PIECE_BYTES = 64 << 10
_CHANGE_BYTES = 300  # memory of a change, apart from its value
_DROPPED = b"]\nevent: %b\n\n" % events.DROPPED.encode()
_encode = msgspec.json.Encoder().encode  # JSON has no line breaks, so no value can end its event


async def get_watch(request: Request) -> web.StreamResponse:
    """Follow the changes of timelines, as server-sent events that `EventSource` resumes.

    First comes a `start` event. Each unnamed event is a list of changes. A `problem` event, an error, is the last.
    Ignore events with other names, which may stand behind their data.
    """
    owners = list(dict.fromkeys(request.allowed(request.query.owner)))
    if len(owners) > (limit := events.MAX_OWNERS_WITH_IDS):
        raise TooLarge(f"GET watches at most {limit} owners: use POST", limit=limit)
    after = request.call.request.headers.get("Last-Event-ID") or request.query.after
    marks = [None] * len(owners) if after is UNSET else events.marks_in(after, owners)
    starts: dict[str | bytes, int | str | None] = dict(zip(owners, marks, strict=True))
    return await _Stream(request, starts, events.checksum(owners), request.query.restart_limit).send()


async def post_watch(request: Request) -> web.StreamResponse:
    """Follow up to 10,000 timelines. The events are those of GET, without ids: resume with each owner's mark."""
    if "Last-Event-ID" in request.call.request.headers:
        raise InvalidRequest("Last-Event-ID is for GET: pass each owner's mark as its `after`")
    marks: dict[str | bytes, int | str | None] = {}
    owners = request.allowed([joined("owner", one.owner, one.owner_base64) for one in request.body.owners])
    for owner, one in zip(owners, request.body.owners, strict=True):
        after = None if one.after is UNSET else one.after
        if marks.setdefault(owner, after) != after:
            raise InvalidRequest(f"owner {owner!r} is named twice, with different `after`: pass one")
    restart_limit = request.body.restart_limit
    request.body = None  # the request lives as long as its stream
    return await _Stream(request, marks, None, restart_limit).send()


def is_event_source(request: web.BaseRequest) -> bool:
    """Return whether a request for a stream may be an EventSource's, which never returns after any status but 200."""
    return request.method == "GET" and request.headers.get("Accept") == "text/event-stream"


def come_again(error: Unavailable) -> web.Response:
    """Return a refusal that an EventSource retries: a stream that ends at once, with the error as a comment."""
    body = _retry(error.retry_after_s or 0.0) + b": %b\n" % _encode(problem_of(error))
    return web.Response(body=body, headers=_HEADERS)


def _retry(at_least_s: float) -> bytes:
    """Return the line that sets the pause before a new connection. It varies, as a gateway's streams end together."""
    return b"retry: %d\n" % (1_000 * max(at_least_s, 0.5) * random.uniform(1.0, 3.0))


class _Stream:
    """One response. `checksum`: of the owners; None if events have no ids."""

    def __init__(
        self,
        request: Request,
        marks: dict[str | bytes, int | str | None],
        checksum: str | None,
        restart_limit: int | UnsetType,
    ) -> None:
        self._request = request
        store, table = request.store, request.table_name
        timelines = watched_timelines(table.encode(), store.buckets, marks)
        starts = starts_of(table.encode(), store.buckets, timelines, marks)
        limit = None if restart_limit is UNSET else restart_limit
        watch = store.open_watch(table, timelines, starts, events.HEARTBEAT_S, restart_limit=limit, heads=True)
        self._watch = cast(AsyncWatch, watch)
        self._sending = 0  # bytes of the changes of the current event
        self._owners = len(marks)
        self._checksum = checksum
        self._cluster = request.store.view.routing.topology.cluster_id

    async def send(self) -> web.StreamResponse:
        request = self._request
        request.call.reserve_stream(self._owners)
        async with contextlib.aclosing(self._watch):
            await self._watch.begin()  # before the headers, so that its error has a status
            self._response: web.StreamResponse = await request.call.open_stream(_HEADERS, self._owners)
            request.call.backlog = lambda: self._sending + self._watch.buffered_bytes
            forget = request.verdicts.on_end(request.rights, self._end)
            try:
                # Maybe in the middle of an event, so nothing more can be said: the next connection learns why.
                with contextlib.suppress(ConnectionError, Unauthorized, Unavailable):
                    await self._write(self._start())
                    while await self._send_next():
                        pass
            finally:
                forget()
        return self._response

    def _end(self) -> None:
        call = self._request.call
        call.end_stream()
        if call.connection.writing_paused:  # else what waits to be sent would still be read
            call.connection.cut()

    def _start(self) -> bytes:
        """Return the first event. With its id, a stream that breaks before any change resumes where it began."""
        marks = self._watch.marks.items()
        owners = [events.Watched(*split(owner_bytes(owner)), mark) for owner, mark in marks]
        return _retry(0.0) + _named(events.START, events.Start(self._cluster, owners)) + self._event_end()

    def _event_end(self) -> bytes:
        if self._checksum is None:
            return b"\n\n"
        marks = list(self._watch.marks.values())
        return b"\nid: %b\n\n" % events.event_id(marks, self._cluster, self._checksum).encode()

    async def _send_next(self) -> bool:
        """Send an event or a heartbeat. Return whether the stream goes on."""
        try:
            if not await self._watch.wait():
                return False
        except TimeoutError:
            await self._write(b":\n")
        except Unavailable:  # in a restart, which a new connection would have to begin anew
            await asyncio.sleep(OUTAGE_PAUSE_S)
            await self._write(b":\n")
        except TooLarge:  # the replicas are full, maybe of others' watches: without a `problem`, the client resumes
            await asyncio.sleep(OUTAGE_PAUSE_S)
            return False
        except TimeTierError as error:
            await self._write(_named(events.PROBLEM, problem_of(error)) + b"\n\n")
            return False
        else:
            return await self._send_changes(self._take_event())
        return True

    def _take_event(self) -> list[Change]:
        """Take the changes that are ready: whole versions, or a part of a restart, whose pages can stand for 64 GiB."""
        changes, large_bytes = [], 0
        for change in iter(self._watch.take, None):
            changes.append(change)
            if is_head(change.value) and (large_bytes := large_bytes + length_of(change.value)) >= PAGE_BYTES:
                if self._watch.marks[change.owner].endswith(f"@{NO_CLUSTER}"):
                    break
                large_bytes = 0
        return changes

    async def _send_changes(self, changes: Sequence[Change]) -> bool:
        """Send one event, in pieces: the JSON of a version can have over 1 GB. Return whether the stream goes on."""
        piece, comma = bytearray(b"data: ["), b""
        self._sending = sum([len(change.value) + _CHANGE_BYTES for change in changes])
        try:
            for change in changes:
                is_large = is_head(change.value)
                if piece and (is_large or len(piece) > _PIECE_BYTES):
                    await self._write(bytes(piece))
                    piece.clear()
                if not is_large:
                    piece += comma + _encode(_change(change))
                elif not await self._send_large(comma, change):
                    await self._write(_DROPPED)
                    return True
                comma = b","
            await self._write(bytes(piece) + b"]" + self._event_end())
        except Corrupt as error:
            await self._write(_DROPPED + _named(events.PROBLEM, problem_of(error)) + b"\n\n")
            return False
        finally:
            self._sending = 0
        return True

    async def _send_large(self, comma: bytes, change: Change) -> bool:
        """Send a change with its whole value. If the parts of that are gone, begin a restart and return False."""
        request = self._request
        timeline = timeline_of(request.table_name.encode(), change.owner, request.store.buckets)
        try:
            value = await self._whole_value(timeline, change)
            if value is None:
                self._watch.restart(timeline)
                return False
            async for piece in one_by_one(Document(_change(change._replace(value=value))).pieces()):
                if piece:
                    await self._write(comma + piece)
                    comma = b""
            return True
        finally:
            request.call.release_large()

    async def _whole_value(self, timeline: bytes, change: Change) -> bytes | None:
        """Read a large value. An outage or a lack of room only means waiting."""
        call, stored = self._request.call, Item(change.timestamp, change.value, change.id, 0, 0)
        while True:
            try:
                await call.hold_large(length_of(change.value), events.HEARTBEAT_S)
                found = await self._request.store.whole_values.join([(timeline, stored)])
                return found[0].value if found else None
            except Unavailable:
                call.release_large()
                await self._write(b" ")  # the heartbeat within an event
                await asyncio.sleep(OUTAGE_PAUSE_S)

    async def _write(self, data: bytes) -> None:
        await self._request.verdicts.confirm(self._request.rights)  # the previous write may have waited for long
        await self._response.write(data)


def _named(name: str, data: object) -> bytes:
    return b"event: %b\ndata: %b" % (name.encode(), _encode(data))


def _change(one: Change) -> events.Change:
    names = *split(owner_bytes(one.owner)), *split(one.id), *results.value_fields(one.value)
    found = events.Change(one.kind, one.version, one.is_last, str(one.timestamp), one.written_us, *names)
    if one.end is not None:
        found.end_timestamp = str(one.end[0])
        found.end_id, found.end_id_base64 = split(one.end[1])
    return found
