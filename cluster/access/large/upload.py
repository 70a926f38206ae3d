"""Writes a request with large values. *Pure* (scripts, see `effects.py`).

1. Write the parts, a few in each entry of the parts' timeline, each time with the upload's manifest.
2. Read the version of the item's timeline, and then mark the manifest as *sealed*.
3. *Commit*: write the request itself with heads for its large values, guarded by that version (`fences.py`). This is
   the only entry in the item's timeline, so conditions and the order of appends are as for any write.
4. Mark the manifest as *settled*. From then on the collector deletes the parts of a value whose item lacks its head.

**No head is ever without its parts.** The collector may take a slow writer for dead at any moment. It then writes a
fence into the parts' timeline. Steps 1 and 2 are guarded, each by the write before it, so the writer gets no further
there. If the manifest was sealed already, the collector also writes a fence into the item's timeline. That fence is
later than the version of step 2, so the commit is either before it, where the collector sees the heads, or refused.

A fence may be meant for another upload. So a writer that meets one looks at its own manifest, and goes on if it may.
"""

from __future__ import annotations

from contextlib import suppress

import xxhash
from msgspec.structs import replace

from ...errors import OutcomeUnknown, Rejected, TimeTierError, TooLarge, Unavailable
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import (
    MAX_BATCH_BYTES,
    MAX_LARGE_VALUE_BYTES,
    MAX_VALUE_BYTES,
    parts_timeline,
    split_item_key,
)
from ...model.messages import APPEND, PUT
from ...model.timelines.fences import NO_GUARD
from ...model.timelines.heads import (
    HEAD_BYTES,
    MANIFEST_TIMESTAMP,
    PART_BYTES,
    UPLOAD_ID_BYTES,
    Head,
    is_head,
    part_key,
)
from ..requests.batch import MAX_TIMEOUT_FACTOR, describe_timeline
from ..requests.reads_and_writes import write_with_doubt
from ..requests.single_calls import read_stored, read_version, write_one
from ..requests.write_requests import OutdatedGuard, UnsureConflict, WriteRequest
from .manifests import UNKNOWN_PLACE, Manifest, Stage, UploadedValue, decode_manifest

ENTRY_BYTES = 1 << 20  # parts are sent once they have this size: other timelines wait while a node writes them
_ENTRY_PARTS = 1_000
_INSTANTS = 4_096  # up to that of its items, of which an upload takes one for its parts
_TIDY_TIMEOUT_S = 1.0  # for what the collector would do otherwise
_UNIT_BYTES = 4  # of the key of an append at the store's time, see `messages.Write`


def large_in(request: WriteRequest) -> list[int]:
    """Return the indices of the values of a request that have to be stored in parts."""
    values = request.values
    large = {index for index, value in enumerate(values) if len(value) > MAX_VALUE_BYTES or is_head(value)}
    size = sum(map(len, request.keys)) + sum(map(len, values)) - sum([len(values[at]) - HEAD_BYTES for at in large])
    if size > MAX_BATCH_BYTES:
        rest = sorted((len(value), index) for index, value in enumerate(values) if index not in large)
        while size > MAX_BATCH_BYTES:
            length, index = rest.pop()
            large.add(index)
            size -= length - HEAD_BYTES
    return sorted(large)


def write_large(view: View, request: WriteRequest, timeout_s: float, *, any_time: bool = False) -> Script[int]:
    """Apply a request whose values are as the user gave them, and return its version. Raises its error.

    The request is left with heads in place of its large values. `any_time`: see `messages.Write`.
    """
    large = large_in(request)
    if not large:
        return (yield from write_one(view, request, timeout_s, any_time=any_time))
    timestamp = max(timestamp_for_parts(view, request.keys[index]) for index in large)
    upload, values = Upload(view, request.timeline, timestamp, timeout_s), list(request.values)
    for index in large:
        yield from upload.add(values[index])
        values[index] = upload.end_value().encode()
    request.values, request.known_size_bytes = values, -1
    return (yield from upload.commit(request, any_time=any_time))


def timestamp_for_parts(view: View, key: bytes) -> int:
    """Return about the timestamp that a put or append with this key gives its item. It only decides when parts sink."""
    if len(key) == _UNIT_BYTES:
        return int(view.wall_s() * int.from_bytes(key, "big"))
    return split_item_key(key)[0]


class Upload:
    """The large values of one request to a `timeline`: `add` and `end_value` for each of them, and then `commit`.

    It holds about two parts in memory. After an error it can't be used again. If its user just stops, without calling
    `abandon`, the collector deletes the parts.
    """

    def __init__(self, view: View, timeline: bytes, timestamp: int, timeout_s: float) -> None:
        self._view = view
        self._timeline = timeline
        self._parts_timeline = parts_timeline(timeline)
        self._timeout_s = timeout_s
        upload = view.random.randbytes(UPLOAD_ID_BYTES)
        # The sink holds the parts of one instant in memory together, and many items may have the same timestamp.
        above_manifests = max(timestamp, MANIFEST_TIMESTAMP + _INSTANTS) - int.from_bytes(upload) % _INSTANTS
        self._manifest = Manifest(upload, above_manifests, Stage.OPEN, parts=0)
        self._guard = NO_GUARD  # a version of the parts' timeline at which the upload was not stopped
        self._heads: list[Head] = []
        self._unsent: list[bytes] = []  # complete parts
        self._may_be_committed = False
        # Of the value that is being added:
        self._pieces: list[memoryview] = []  # of its last part
        self._length = 0
        self._checksum = xxhash.xxh3_128()

    def add(self, data: bytes) -> Script[None]:
        """Add the next bytes of a value. Raises Unavailable or TooLarge."""
        if self._length + len(data) > MAX_LARGE_VALUE_BYTES:
            yield from self.abandon()
            raise TooLarge(f"value has more than {MAX_LARGE_VALUE_BYTES} bytes", limit=MAX_LARGE_VALUE_BYTES)
        rest = memoryview(data)
        while rest:
            if len(self._unsent) >= _ENTRY_PARTS or sum(map(len, self._unsent)) >= ENTRY_BYTES:
                yield from self._send()
            room = PART_BYTES - self._length % PART_BYTES
            piece, rest = rest[:room], rest[room:]
            self._pieces.append(piece)
            self._length += len(piece)
            if len(piece) == room:
                self._end_part()

    def end_value(self) -> Head:
        """End a value, and return the head that stands for it in the request."""
        if self._pieces:
            self._end_part()
        first = self._heads[-1].first + self._heads[-1].parts if self._heads else 0
        head = Head(self._manifest.upload, first, self._manifest.timestamp, self._length, self._checksum.digest())
        self._heads.append(head)
        self._length = 0
        self._checksum.reset()
        return head

    def commit(self, request: WriteRequest, *, any_time: bool = False, keep_parts: bool = False) -> Script[int]:
        """Apply a request that has each head once, and return its version. Raises its error.

        `keep_parts`: the caller may commit again after a VersionConflict, and has to call `abandon` in the end.
        """
        self._manifest = replace(self._manifest, stage=Stage.SEALED, values=self._values_in(request))
        try:
            version, may_arrive_again = yield from self._seal_and_write(request, any_time)
        except (Rejected, Unavailable):
            self._may_be_committed = False
            if not keep_parts:
                yield from self.abandon()
            raise
        if may_arrive_again and version <= request.guard:
            # An earlier call with this key was applied. Once the key expires, only a fence stops these heads.
            return version
        settled = replace(self._manifest, stage=Stage.SETTLED, values=self._values_in(request))
        with suppress(TimeTierError):
            yield from write_one(self._view, settled.put(self._parts_timeline), _TIDY_TIMEOUT_S)
        return version

    def abandon(self) -> Script[None]:
        """Delete the parts at once, unless a commit may need them. It never fails: the collector finds what is left."""
        if self._may_be_committed or not self._manifest.parts:
            return
        with suppress(TimeTierError):
            emptied = replace(self._manifest, values=())
            for request in emptied.deletions(self._parts_timeline, range(emptied.parts)):
                yield from write_one(self._view, request, _TIDY_TIMEOUT_S)

    def _end_part(self) -> None:
        part, self._pieces = b"".join(self._pieces), []
        self._checksum.update(part)
        self._unsent.append(part)

    def _seal_and_write(self, request: WriteRequest, any_time: bool) -> Script[tuple[int, bool]]:
        deadline = self._deadline()
        while True:
            request.guard = yield from read_version(self._view, self._timeline, self._timeout_s)
            is_current = not request.by_item or (yield from self._renew_condition(request))
            yield from self._send()
            self._may_be_committed = True
            try:
                return (yield from write_with_doubt(self._view, request, self._timeout_s, any_time=any_time))
            except OutdatedGuard:
                if not is_current:  # the log may be too short for the condition, and would stay so
                    message = f"{describe_timeline(self._timeline)}: the item may have changed"
                    raise UnsureConflict(message, version=request.guard) from None
                self._check_time(deadline)

    def _renew_condition(self, request: WriteRequest) -> Script[bool]:
        """Move a condition on an item to the present, if it still holds: the log may not reach back over an upload."""
        found = yield from read_stored(self._view, [self._timeline], request.keys, self._timeout_s)
        (item,), (version,) = found.items, found.versions
        holds = request.if_absent if item is None else item.version <= request.if_version
        if holds:
            request.if_version = max(request.if_version, version)
        return holds

    def _send(self) -> Script[None]:
        """Write the manifest and the complete parts, unless the upload was stopped. Raises Unavailable."""
        parts, self._unsent, first = self._unsent, [], self._manifest.parts
        manifest = self._manifest = replace(self._manifest, parts=first + len(parts))
        request = manifest.put(self._parts_timeline)
        request.kinds += bytes((PUT,)) * len(parts)
        request.keys += [part_key(manifest.upload, manifest.timestamp, at) for at in range(first, manifest.parts)]
        request.values += parts
        deadline = self._deadline()
        while True:
            try:
                self._guard = yield from write_one(self._view, replace(request, guard=self._guard), self._timeout_s)
                return
            except OutdatedGuard:
                self._check_time(deadline)
                yield from self._renew_guard()
            except OutcomeUnknown as error:  # to go on would be wrong: this write could still undo the seal
                raise self._not_applied("a part of a large value was not confirmed in time") from error

    def _renew_guard(self) -> Script[None]:
        found = yield from read_stored(self._view, [self._parts_timeline], [self._manifest.key], self._timeout_s)
        (item,) = found.items
        if item is None or not decode_manifest(item.value).is_under_way:
            raise self._not_applied("the upload of a large value paused for so long that the sink has removed it")
        self._guard = found.versions[0]

    def _values_in(self, request: WriteRequest) -> tuple[UploadedValue, ...]:
        """Return the values with the keys of their items, as far as the request knows them."""
        appended, keys = iter(request.appended or ()), {}
        for kind, key, value in zip(request.kinds, request.keys, request.values, strict=True):
            place = next(appended, UNKNOWN_PLACE) if kind == APPEND else key
            if is_head(value):
                keys[value] = place
        return tuple(UploadedValue(head.first, head.parts, keys[head.encode()]) for head in self._heads)

    def _deadline(self) -> float:
        return self._view.now() + MAX_TIMEOUT_FACTOR * self._timeout_s

    def _check_time(self, deadline: float) -> None:
        if self._view.now() > deadline:
            raise self._not_applied("the timeline changes faster than its writes arrive")

    def _not_applied(self, reason: str) -> Unavailable:
        message = f"{describe_timeline(self._timeline)}: {reason}; the write was not applied"
        return Unavailable(message, retry_after_s=self._view.settings.back_off_max_s)
