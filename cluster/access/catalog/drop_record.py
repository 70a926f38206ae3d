"""What the attempts of a `drop_table` with an idempotency key know of each other. *Pure* (scripts).

They share one item of an internal timeline. Any number may run at once, and the first to finish writes its answer
there. No wipe of another attempt can then hit a later write:

* An attempt reads the item after it has listed timelines, and wipes these only at the versions that it has listed.
* A wipe with a guard in place of the version is announced in the item. Whoever replaces or deletes the announcement of
  another attempt first stops those wipes by fences.

The answer is written under the key, and holds as long as the replicas have its receipt. Each drop deletes a few items
that have none.
"""

from __future__ import annotations

from functools import partial

import msgspec

from ...errors import TimeTierError, VersionConflict
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.view import View
from ...model.keys import item_key
from ...model.messages import DELETE, ONLY_REPLAY, PUT
from ...model.timelines.fences import NO_ITEM_KEY
from ...model.timelines.id_kinds import FENCE
from ...model.timelines.internal import Internal
from ...model.timelines.packed_items import Item
from ..requests.keyed_writes import IdempotencyKey
from ..requests.reads_and_writes import WriteRequest, write
from ..requests.records import update
from ..requests.single_calls import read_item, write_one
from ..requests.spans import TimelineSpan, read_span

_CHECKED_ITEMS = 8  # by each drop, which adds one


class DropAnswer(msgspec.Struct, array_like=True, tag=0):
    """The fields of a `DroppedTable`, or in `refusal` the message that there was no such table."""

    timelines: int = 0
    expired_before: int | None = None
    refusal: str = ""


class _GuardedWipes(msgspec.Struct, array_like=True, tag=1):
    attempt: bytes
    timelines: list[bytes]


class AlreadyAnswered(Exception):
    """An attempt has finished the drop."""

    def __init__(self, answer: DropAnswer) -> None:
        self.answer = answer


_decode = msgspec.msgpack.Decoder(DropAnswer | _GuardedWipes).decode


def drops_timeline(buckets: int) -> bytes:
    """Return the key of the timeline with an item for each drop. Its id is the request id of the answer."""
    return Internal.DROPS.timeline(buckets)


class DropRecord:
    """One attempt's access to the item of its drop. All scripts raise TimeTierError."""

    def __init__(self, view: View, table: bytes, key: IdempotencyKey) -> None:
        self._view = view
        self._timeout_s = view.settings.timeout_s
        self._timeline = drops_timeline(view.routing.topology.buckets)
        self._id = key.request_id_for(("drop", table))
        self._key = item_key(0, self._id)
        self._attempt = view.random.randbytes(16)
        self._meetings = 0  # with the announcements of other attempts

    def require_unanswered(self) -> Script[None]:
        """Raise AlreadyAnswered if an attempt has finished."""
        yield from self._read()

    def announce(self, timelines: list[bytes]) -> Script[None]:
        """Note that wipes follow, after their guards are chosen and earlier ones are over. Raises AlreadyAnswered."""

        def attempt() -> Script[None]:
            request = yield from self._replacement(_GuardedWipes(self._attempt, timelines))
            yield from write_one(self._view, request, self._timeout_s)

        return update(self._view, attempt)

    def finish(self, answer: DropAnswer) -> Script[DropAnswer]:
        """Record an answer, and return the one that holds: that of another attempt, if it was first."""
        try:
            yield from update(self._view, partial(self._write_answer, answer))
        except AlreadyAnswered as first:
            return first.answer
        stored, _ = yield from self._stored()
        return stored if isinstance(stored, DropAnswer) else answer

    def _write_answer(self, answer: DropAnswer) -> Script[None]:
        request = yield from self._replacement(answer)
        outdated = yield from self._outdated_keys()
        request.request_id = self._id
        request.kinds += bytes((DELETE,)) * len(outdated)
        request.keys += outdated
        request.values += [b""] * len(outdated)
        yield from write_one(self._view, request, self._timeout_s)

    def _stored(self) -> Script[tuple[DropAnswer | _GuardedWipes | None, int]]:
        item, version = yield from read_item(self._view, self._timeline, self._key, self._timeout_s)
        return None if item is None else _decode(item.value), version

    def _read(self) -> Script[tuple[DropAnswer | _GuardedWipes | None, int]]:
        stored, version = yield from self._stored()
        if isinstance(stored, DropAnswer) and (yield from self._has_receipt(self._id)):
            current, _ = yield from self._stored()  # the first one may have been of a key that had expired
            raise AlreadyAnswered(current if isinstance(current, DropAnswer) else stored)
        return stored, version

    def _replacement(self, new: DropAnswer | _GuardedWipes) -> Script[WriteRequest]:
        """Return a conditional write of the item. Raises AlreadyAnswered."""
        stored, version = yield from self._read()
        yield from self._stop_wipes(stored)
        return WriteRequest(self._timeline, bytes((PUT,)), [self._key], [msgspec.msgpack.encode(new)], version)

    def _outdated_keys(self) -> Script[list[bytes]]:
        """Return the keys of items that can go, among those below the own one. Ids are hashes, so all get a turn."""
        items: list[Item] = []
        for low, high in ((b"", self._key), (self._key + b"\x00", b"")):
            if (left := _CHECKED_ITEMS - len(items)) > 0:
                span = TimelineSpan(self._timeline, low, high)
                items += (yield from read_span(self._view, span, left, self._timeout_s)).items
        outdated = []
        for item in items:
            if not (yield from self._has_receipt(item.id)):
                yield from self._stop_wipes(_decode(item.value))
                outdated.append(item_key(0, item.id))
        return outdated

    def _has_receipt(self, request_id: bytes) -> Script[bool]:
        try:
            yield from write_one(self._view, _empty_write(self._timeline, ONLY_REPLAY, request_id), self._timeout_s)
        except VersionConflict:
            return False
        return True

    def _stop_wipes(self, stored: DropAnswer | _GuardedWipes | None) -> Script[None]:
        if isinstance(stored, _GuardedWipes) and stored.attempt != self._attempt:
            # Attempts that stopped each other at once would never end, so the other one gets some time first.
            self._meetings += 1
            yield Sleep(self._view.back_off_s(self._meetings))
            fences = [_empty_write(one, -1, FENCE.random_id(self._view.random)) for one in stored.timelines]
            for outcome in (yield from write(self._view, fences, self._timeout_s, any_time=True)):
                if isinstance(outcome, TimeTierError):
                    raise outcome


def _empty_write(timeline: bytes, if_version: int, request_id: bytes) -> WriteRequest:
    return WriteRequest(timeline, bytes((DELETE,)), [NO_ITEM_KEY], [b""], if_version, request_id)
