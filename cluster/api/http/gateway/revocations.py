"""The revocation log of a parent token. It is stored in an internal timeline and cached by `Revocations`.

A derived token carries the version that the log had when the token was issued. Any later row for its subject revokes
it. No clock is involved, and a revoked subject can sign in again immediately.

The write that trims the oldest rows also appends a *floor*. All tokens issued before that version are refused, so
trimming never makes a revoked token valid again. These tokens have expired anyway, unless a clock is wrong or the log
was full.
"""

from __future__ import annotations

import hashlib
import time
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from ....access.requests.records import Scan
from ....access.requests.spans import TimelineSpan
from ....access.requests.write_requests import WriteRequest
from ....infra.scripting.drive import drive
from ....model.keys import item_key
from ....model.messages import APPEND, ERASE, WIPE
from ....model.timelines.deleted_spans import span_key
from ....model.timelines.internal import Internal
from ....model.timelines.revocation_rows import INSTANT, RevocationRow
from ..schema.types import MAX_TOKEN_LIFE_S

if TYPE_CHECKING:
    from ....access.requests.keyed_writes import IdempotencyKey
    from ....model.timelines.packed_items import Item
    from ...client.store import AsyncStore

MAX_ROWS = 100_000  # each gateway that serves the parent's users keeps all rows in memory
RETENTION_S = MAX_TOKEN_LIFE_S + 3_600
_SEGMENT_ROWS, _SEGMENT_S = 1_000, 3_600
_PAGE = 1_000
_CLOSED = 1 << 62  # a floor above all versions


@dataclass(slots=True)
class _Segment:
    """Consecutive rows that are trimmed together. `end` is the key after the last row, `version` that row's version."""

    subjects: list[bytes]
    first_s: float
    last_s: float = 0.0
    end: bytes = b""
    version: int = 0


class Revocations:
    """A cached copy of the revocation log of the parent token with this `digest`.

    `catch_up` refreshes the copy. Errors of the store's reads and writes are passed on.
    """

    def __init__(self, store: AsyncStore, digest: bytes) -> None:
        self._store = store
        self._timeline = Internal.REVOKED.timeline(store.buckets, digest[:16].hex().encode())
        self._revoked_at: dict[bytes, int] = {}  # by the hash of a subject: the version of its last row
        self._segments: deque[_Segment] = deque()
        self.version = 0  # of the last row in the copy
        self._floor = 0
        self._end = b""
        self._is_trimming = False

    def has_revoked(self, subject: str, issued_at: int) -> bool:
        """Return whether a subject's token, issued at log version `issued_at`, is revoked."""
        return issued_at < max(self._floor, self._revoked_at.get(hash_of(subject), 0))

    async def read_version(self) -> int:
        """Read the log's current version. With a stale version, an earlier revocation could apply to a new token."""
        return (await self._store.read_page(self._timeline, b"", 1)).version

    async def catch_up(self) -> None:
        """Read the new rows, oldest first. If rows are trimmed meanwhile, this order still finds their floor."""
        scan = Scan(self._store.view, TimelineSpan(self._timeline, self._end, b"", oldest=True), _PAGE)
        while page := await drive(scan.next_page(), self._store.transport):
            for item in page.items:
                self._add(item)

    async def revoke(self, subject: str, key: IdempotencyKey | None = None) -> None:
        """Revoke all current tokens of a subject, after trimming old rows from the log."""
        if not self._is_trimming:
            self._is_trimming = True
            try:
                await self._trim()
            finally:
                self._is_trimming = False
        row = RevocationRow(subject=hash_of(subject)).encode()
        await self._store.write_one(WriteRequest(self._timeline, bytes((APPEND,)), [INSTANT], [row]), key)

    async def remove_all(self) -> None:
        """Empty the log of a revoked or expired parent. A floor remains for gateways that still have it cached."""
        if await self.read_version():
            await self._remove(WIPE, b"", _CLOSED)

    async def _trim(self) -> None:
        rows, last = sum(len(segment.subjects) for segment in self._segments), None
        for segment in self._segments:
            if rows < MAX_ROWS and segment.last_s > time.time() - RETENTION_S:
                break
            rows, last = rows - len(segment.subjects), segment
        if last is not None:
            await self._remove(ERASE, span_key(b"", last.end), max(last.version, self._floor))

    async def _remove(self, kind: int, key: bytes, floor: int) -> None:
        row = RevocationRow(floor=floor).encode()
        await self._store.write_one(WriteRequest(self._timeline, bytes((kind, APPEND)), [key, INSTANT], [b"", row]))
        self._raise_floor(floor)

    def _add(self, item: Item) -> None:
        try:
            row = msgspec.msgpack.decode(item.value, type=RevocationRow)
        except msgspec.DecodeError:  # written by a later release, so assume that it revokes everybody
            row = RevocationRow(floor=item.version)
        written_s = item.written_us / 1e6
        segment = self._segments[-1] if self._segments else None
        if segment is None or len(segment.subjects) >= _SEGMENT_ROWS or written_s > segment.first_s + _SEGMENT_S:
            self._segments.append(segment := _Segment([], written_s))
        segment.subjects.append(row.subject)
        segment.last_s = max(segment.last_s, written_s)
        self._end = segment.end = item_key(item.timestamp, item.id) + b"\x00"
        self._revoked_at[row.subject] = segment.version = self.version = item.version
        self._raise_floor(row.floor)

    def _raise_floor(self, floor: int) -> None:
        self._floor = max(self._floor, floor)
        while self._segments and self._segments[0].version <= self._floor:
            for subject in self._segments.popleft().subjects:
                if self._revoked_at.get(subject, 0) <= self._floor:
                    self._revoked_at.pop(subject, None)


def hash_of(subject: str) -> bytes:
    return hashlib.sha256(subject.encode()).digest()[:16]
