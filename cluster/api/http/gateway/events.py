"""The handlers of `watch`: they send an `AsyncWatch` as server-sent events (see `schema/events.py`).

A stream has no state of its own, so its client can resume at any gateway. It applies back-pressure, taking changes only
as fast as the client reads them. Data that several streams send is stored and charged only once: log entries
(`backlogs.py`), their changes, large values, and encoded JSON (`event_json.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Hashable
from functools import partial

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from ....access.requests.changes import Change
from ....errors import Corrupt, InvalidRequest, TimeTierError, TooLarge, Unauthorized, Unavailable
from ....model.keys import owner_bytes
from ....model.timelines.heads import is_head, is_whole, length_of
from ....model.timelines.packed_items import Item
from ...client.arguments import timeline_of
from ...client.changes import watched_timelines
from ...client.watch_marks import NO_CLUSTER, starts_of
from ...client.watches.newer_items import NewerItems
from ...client.watches.watch import OUTAGE_PAUSE_S, PAGE_ITEMS, STEPS_PER_TURN, AsyncWatch
from ...client.whole_values import PAGE_BYTES
from ..schema import events
from ..schema.errors import problem_of
from ..schema.names import joined, split
from .backlogs import Backlog
from .counted_reads import page_bytes, scan_slot
from .event_json import CHANGE_BYTES, LargeValue, encode_run, runs_of
from .requests import Request

_HEADERS = {
    "Content-Type": "text/event-stream",
    "Cache-Control": "no-store, no-transform",  # a proxy that compresses would hold events back
    "X-Accel-Buffering": "no",  # and so would nginx
    "X-Content-Type-Options": "nosniff",
}
_SHORT_BYTES = 8 << 10  # data up to this size is copied for each stream, within its connection's allowance
_DROPPED = b"]\nevent: %b\n\n" % events.DROPPED.encode()
_encode = msgspec.json.Encoder().encode  # JSON has no line breaks, so no value can end its event


async def get_watch(request: Request) -> web.StreamResponse:
    """Follow the changes of up to 250 timelines as server-sent events.

    The stream begins with a `start` event. Each unnamed event carries a list of changes. A `problem` event reports an
    error and ends the stream. Ignore other events. An event's name may come after its data. A browser's `EventSource`
    resumes automatically.
    """
    owners = list(dict.fromkeys(request.require_owners(request.query.owner)))
    if len(owners) > (limit := events.MAX_OWNERS_WITH_IDS):
        raise TooLarge(f"GET watches at most {limit} owners: use POST", limit=limit)
    after = request.call.request.headers.get("Last-Event-ID") or request.query.lastEventId or request.query.after
    marks = [None] * len(owners) if after is UNSET else events.marks_in(after, owners)
    starts: dict[str | bytes, int | str | None] = dict(zip(owners, marks, strict=True))
    return await _Stream(request, starts, events.checksum(owners), request.query.restart_limit).send()


async def post_watch(request: Request) -> web.StreamResponse:
    """Follow the changes of up to 10,000 timelines as server-sent events.

    The events are the same as for GET, but have no ids. To resume, pass each owner's last mark as its `after`.
    """
    if "Last-Event-ID" in request.call.request.headers:
        raise InvalidRequest("Last-Event-ID is for GET: pass each owner's mark as its `after`")
    marks: dict[str | bytes, int | str | None] = {}
    owners = request.require_owners([joined("owner", one.owner, one.owner_base64) for one in request.body.owners])
    for owner, one in zip(owners, request.body.owners, strict=True):
        after = None if one.after is UNSET else one.after
        if marks.setdefault(owner, after) != after:
            raise InvalidRequest(f"owner {owner!r} is named twice, with different `after`: pass one")
    restart_limit = request.body.restart_limit
    request.body = None  # free the body, since the request lives as long as the stream
    stream = _Stream(request, marks, None, restart_limit)
    del marks, owners
    return await stream.send()


def is_event_source(request: web.BaseRequest) -> bool:
    """Return whether the client may be an EventSource, which stops reconnecting after any status other than 200."""
    return request.method == "GET" and request.headers.get("Accept") == "text/event-stream"


def retry_response(error: Unavailable) -> web.Response:
    """Make an EventSource reconnect later: return status 200 and a stream that only has the error as a comment."""
    body = _retry_line(error.retry_after_s or 0.0) + b": %b\n" % _encode(problem_of(error))
    return web.Response(body=body, headers=_HEADERS)


def _retry_line(at_least_s: float) -> bytes:
    """Return the SSE line that sets the reconnection delay. Jitter keeps clients from all reconnecting at once."""
    return b"retry: %d\n" % (1_000 * max(at_least_s, 0.5) * random.uniform(1.0, 3.0))


class _Stream:
    """One event stream. `checksum` identifies the list of owners in event ids, and is None if events have no ids."""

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
        self._backlog = backlog = Backlog(request)
        newer_items = NewerItems(store, partial(scan_slot, request.call, page_bytes(PAGE_ITEMS, PAGE_BYTES)))
        self._watch = AsyncWatch(
            store, timelines, starts, events.HEARTBEAT_S, backlog.read_page, newer_items, None, limit, backlog
        )
        self._as_json = request.query.values == "json"
        self._unsent = b""  # short parts of the current event
        self._is_within_event = self._has_token_ended = False
        self._events = 0
        self._owners = len(marks)
        self._checksum = checksum
        self._cluster = request.store.view.routing.topology.cluster_id

    async def send(self) -> web.StreamResponse:
        request = self._request
        await request.call.reserve_stream(self._owners)
        async with contextlib.aclosing(self._watch):
            await self._watch.begin()  # start before sending headers, so that an error can set the status
            start = self._start()
            request.call.set_reserved(len(start) if len(start) > _SHORT_BYTES else 0)
            self._response: web.StreamResponse = await request.call.open_stream(_HEADERS)
            forget = request.token_cache.on_invalidated(request.rights, self._end_for_token)
            try:
                await self._add(start)
                del start
                request.call.set_reserved(0)
                await self._finish(self._event_end())
                while await self._send_next():
                    pass
            except (ConnectionError, Unavailable):  # send no `problem` event, so that the client reconnects
                pass
            except Unauthorized:
                self._has_token_ended = True
            finally:
                forget()
                if self._has_token_ended:
                    await self._send_token_error()
        return self._response

    def _end_for_token(self) -> None:
        if not self._has_token_ended:
            self._has_token_ended = True
            self._request.call.end_stream()

    async def _send_token_error(self) -> None:
        """Send a `problem` event for an expired or revoked token. A lagging client finds out when it reconnects."""
        request = self._request
        with contextlib.suppress(ConnectionError, Unavailable):
            try:
                await request.token_cache.revalidate(request.rights)
            except Unauthorized as error:
                last = _DROPPED * self._is_within_event + _problem(error)
                await request.call.request.writer.write(last, drain=False)  # type: ignore[call-arg]

    def _start(self) -> bytes:
        """Return the `start` event, whose id lets a client resume even if it has not received a change yet."""
        marks = self._watch.marks.items()
        owners = [events.Watched(*split(owner_bytes(owner)), mark) for owner, mark in marks]
        return _retry_line(0.0) + _named(events.START, events.Start(self._cluster, owners))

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
            await self._finish(b":\n")
        except Unavailable:  # keep the stream open, because reconnecting would repeat a restart from its beginning
            await asyncio.sleep(OUTAGE_PAUSE_S)
            await self._finish(b":\n")
        except TooLarge:  # the replicas have too many watches; send no `problem` event, so that the client reconnects
            await asyncio.sleep(OUTAGE_PAUSE_S)
            return False
        except TimeTierError as error:
            await self._finish(_problem(error))
            return False
        else:
            return await self._send_ready()
        return True

    async def _send_ready(self) -> bool:
        """Send the changes that are ready. Return whether the stream goes on."""
        call, quota = self._request.call, self._request.call.limits.bytes
        while changes := self._take_event():
            shared = None
            if (size := CHANGE_BYTES * len(changes)) > _SHORT_BYTES:  # the backlog already accounts for the values
                shared = quota.join(call, changes) or call.share(changes, changes, size)
                changes = shared.content
            try:
                await self._send_event(changes)
            except Corrupt as error:
                await self._finish(_DROPPED + _problem(error))
                return False
            if shared is not None:
                quota.leave(call, shared)
        self._backlog.release_sent()
        self._events += 1
        if self._events % STEPS_PER_TURN == 0:
            await asyncio.sleep(0)
        return True

    def _take_event(self) -> tuple[Change, ...]:
        """Take the changes for the next event.

        An event has only whole versions. A restart may be split, because one page can refer to 64 GiB of large values.
        """
        changes, large_bytes = [], 0
        for change in iter(self._watch.take, None):
            changes.append(change)
            if is_head(change.value) and (large_bytes := large_bytes + length_of(change.value)) >= PAGE_BYTES:
                if self._watch.marks[change.owner].endswith(f"@{NO_CLUSTER}"):
                    break
                large_bytes = 0
        return tuple(changes)

    async def _send_event(self, changes: tuple[Change, ...]) -> None:
        """Send one event, in pieces: the JSON of a version can have over 1 GB."""
        for number, (run, size) in enumerate(runs_of(changes)):
            self._unsent += b"," if number else b"data: ["
            if is_whole(run[0].id, run[0].value):
                await self._add_shared((run, self._as_json), size, partial(encode_run, run, self._as_json))
            elif not await self._add_large(run[0]):
                await self._finish(_DROPPED)
                return
        await self._finish(b"]" + self._event_end())

    async def _add_large(self, change: Change) -> bool:
        """Send a change with its large value. If the value's parts are gone, restart the timeline and return False."""
        request = self._request
        timeline = timeline_of(request.table_name.encode(), change.owner, request.store.buckets)
        await self._flush()
        try:
            value = await self._whole_value(timeline, change)
            if value is None:
                self._watch.restart(timeline)
                return False
            self._unsent += value.opening(change)
            for span in value.spans:
                await self._add_shared((timeline, change.value, span), CHANGE_BYTES, partial(value.encode, span))
            self._unsent += b'"}'
            return True
        finally:
            request.call.release_large()

    async def _whole_value(self, timeline: bytes, change: Change) -> LargeValue | None:
        """Read a large value, or share another stream's copy. Keep retrying during an outage or a lack of quota."""
        call, stored = self._request.call, Item(change.timestamp, change.value, change.id, 0, 0)
        quota, key = call.limits.large, (timeline, change.value)
        while True:
            try:
                while (shared := quota.join(call, key)) is None:
                    await call.acquire_queued(quota, length_of(change.value), events.HEARTBEAT_S, key)
                shared.content = value = shared.content or LargeValue()
                async with asyncio.timeout(events.HEARTBEAT_S):
                    await value.lock.acquire()
                try:
                    if not value.spans:
                        found = await self._request.store.whole_values.join([(timeline, stored)])
                        if not found:
                            return None
                        await value.set(found[0].value)
                    return value
                finally:
                    value.lock.release()
            except (Unavailable, TimeoutError):
                self._unsent += b" "  # inside an event, white space serves as the heartbeat
                await self._flush()
                await asyncio.sleep(OUTAGE_PAUSE_S)

    async def _add_shared(self, key: Hashable, key_bytes: int, encode: Callable[[], bytes]) -> None:
        """Add a piece to the event, and encode it only if no other stream has just done so."""
        call, quota = self._request.call, self._request.call.limits.bytes
        shared = quota.join(call, key)
        if shared is None:
            piece = call.limits.piece_cache.get(key, key_bytes, encode)
            if len(piece) <= _SHORT_BYTES:
                await self._add(piece)
                return
            shared = call.share(key, piece, key_bytes + len(piece))
        await self._add(shared.content)
        await asyncio.sleep(0)  # writing to a fast client never yields to other tasks
        quota.leave(call, shared)

    async def _add(self, data: bytes) -> None:
        """Add to the current event. Short parts are sent together."""
        if len(self._unsent) + len(data) > _SHORT_BYTES:
            await self._flush()
        if len(data) > _SHORT_BYTES:
            await self._write(data, is_end=False)
        else:
            self._unsent += data

    async def _flush(self) -> None:
        data, self._unsent = self._unsent, b""
        if data:
            await self._write(data, is_end=False)

    async def _finish(self, end: bytes) -> None:
        """End the current event. The data fits into one write, so a `problem` event cannot follow a partial id."""
        data, self._unsent = self._unsent + end, b""
        await self._write(data, is_end=True)

    async def _write(self, data: bytes, *, is_end: bool) -> None:
        # The token may have been revoked while the previous write was blocked.
        await self._request.token_cache.revalidate(self._request.rights)
        self._is_within_event = not is_end
        await self._request.call.send(self._response, data)


def _problem(error: TimeTierError) -> bytes:
    return _named(events.PROBLEM, problem_of(error)) + b"\n\n"


def _named(name: str, data: object) -> bytes:
    return b"event: %b\ndata: %b" % (name.encode(), _encode(data))
