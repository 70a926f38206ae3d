"""The rates of a parent's subjects, which their links obey. They are stored in an internal timeline.

A link may be followed at a gateway that has never seen a token of its subject. So issuing a token that may read and has
rates leaves a row. Its timestamp is the number of the day, and its id the hash of the subject. No token lives longer
than a day, so only the rows of today and yesterday count, and a gateway's first write of a day removes the others.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

import msgspec

from ....access.requests.write_requests import WriteRequest
from ....errors import OutcomeUnknown, Unavailable
from ....model.keys import item_key, timestamp_floor
from ....model.messages import ERASE, PUT, WIPE
from ....model.timelines.deleted_spans import span_key
from ....model.timelines.internal import Internal
from ..schema.types import MAX_TOKEN_LIFE_S
from .revocations import hash_of
from .rights import DerivedRights

if TYPE_CHECKING:
    from ...client.store import AsyncStore

CACHED_S = 1.0  # so that the refusals of a link cost the store next to nothing


class StoredRates(msgspec.Struct, frozen=True, array_like=True):
    """These fields of a token's `DerivedRights`."""

    requests_per_s: float | None
    bytes_per_s: int | None
    issued_at: int
    expires: float


class SubjectRates:
    """The rows of the parent token with this `digest`. Errors of the store's reads and writes are passed on."""

    def __init__(self, store: AsyncStore, digest: bytes) -> None:
        self._store = store
        self._timeline = Internal.RATES.timeline(store.buckets, digest[:16].hex().encode())
        self._trimmed_day = 0
        self._cached: dict[str, StoredRates | None] = {}
        self._cached_until = 0.0

    async def record(self, rights: DerivedRights) -> None:
        """Store the rates of a new token, if it has any and may read."""
        if not ("read" in rights.verbs and (rights.requests_per_s or rights.bytes_per_s)):
            return
        assert rights.expires is not None
        day, row = _today(), StoredRates(rights.requests_per_s, rights.bytes_per_s, rights.issued_at, rights.expires)
        try:
            if day != self._trimmed_day:
                await self._write(ERASE, span_key(b"", timestamp_floor(day - 1)))
                self._trimmed_day = day
            await self._write(PUT, item_key(day, hash_of(rights.subject)), msgspec.msgpack.encode(row))
        except OutcomeUnknown:
            raise Unavailable("no token was issued, since its rates can't be stored", retry_after_s=1.0) from None
        self._cached.pop(rights.subject, None)

    async def latest(self, subject: str, *, is_fresh: bool) -> StoredRates | None:
        """Return the subject's last row, whose token may have ended. Unless `is_fresh`, it may be `CACHED_S` old."""
        if (now := time.monotonic()) >= self._cached_until:
            self._cached, self._cached_until = {}, now + CACHED_S
        cached = self._cached
        if is_fresh or subject not in cached:
            day = _today()
            keys = [item_key(one, hash_of(subject)) for one in (day, day - 1)]
            found = await asyncio.gather(*[self._store.read_with_version(self._timeline, key) for key in keys])
            rows = [msgspec.msgpack.decode(item.value, type=StoredRates) for item, _ in found if item is not None]
            cached[subject] = rows[0] if rows else None
        return cached[subject]

    async def remove_all(self) -> None:
        """Remove the rows of a revoked or expired parent."""
        if (await self._store.read_page(self._timeline, b"", 1)).version:
            await self._write(WIPE, b"")

    async def _write(self, kind: int, key: bytes, value: bytes = b"") -> None:
        await self._store.write_one(WriteRequest(self._timeline, bytes((kind,)), [key], [value]))


def _today() -> int:
    return int(time.time() // MAX_TOKEN_LIFE_S)
