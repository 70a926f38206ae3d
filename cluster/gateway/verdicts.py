"""`Verdicts`: which tokens a gateway accepts at this moment.

It keeps a copy of all tokens, whose age counts from the start of the read that confirmed it. Once the copy is a second
old, the next request has it confirmed in the background: by one small read, unless the tokens have changed. A copy that
is too old to trust makes requests wait for a read, and fail if that fails.

An unknown token may have been created just now, so it waits for a read that began after it came. All share one read at
a time, with a gap between two, and nothing is remembered of unknown tokens: a flood costs neither memory nor storage.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from ..errors import TimeTierError, Unauthorized, Unavailable
from .rights import Rights
from .tokens import TOKEN, digest_of, read_tokens, read_version

if TYPE_CHECKING:
    from ..client.store import AsyncStore

_log = logging.getLogger(__name__)

TRUST_S = 4.0  # users are promised 5
RENEW_S = 1.0
GAP_S = 0.05  # between the starts of two reads
MAX_WAITING = 4_000  # for a read: requests with unknown tokens, and as many with known ones
_REFUSED = "the token is unknown, revoked or expired: `timetier token create` makes one"


class Verdicts:
    """The tokens of the cluster of `store`, for its event loop. It reads nothing while nobody asks."""

    def __init__(self, store: AsyncStore, now: Callable[[], float] = time.monotonic) -> None:
        self._store = store
        self._now = now
        self._known: dict[bytes, Rights] = {}  # by digest
        self._version = -1
        self._as_of = self._began = -math.inf  # start of the last read that succeeded, and of the last read
        self._waiting = {True: 0, False: 0}  # by whether their token is known
        self._is_failing = False
        self._listeners: dict[bytes, set[Callable[[], object]]] = {}  # by digest
        self._reading: asyncio.Task[bool] | None = None
        self._telling: asyncio.Task[None] | None = None

    async def check(self, token: str) -> Rights:
        """Return the rights of a token. Raises Unauthorized, or Unavailable if the tokens can't be read."""
        if not TOKEN.fullmatch(token):
            raise Unauthorized(_REFUSED if token else "no token: send the header `Authorization: Bearer TOKEN`")
        digest = digest_of(token)
        if digest in self._known:
            await self._refresh()
        else:
            await self._read_since(self._now(), is_known=False)
        return self._valid(digest)

    async def confirm(self, rights: Rights) -> None:
        """Check a token again: after a slow body, before events are sent. Raises like `check`, and rarely waits."""
        await self._refresh()
        self._valid(rights.digest)

    def on_end(self, rights: Rights, callback: Callable[[], object]) -> Callable[[], None]:
        """Call `callback` once, when the token is found revoked or expired. Returns a function that cancels this.

        It is for idle streams, and can't tell while the tokens can't be read: `confirm` guards what is sent.
        """
        callbacks = self._listeners.setdefault(rights.digest, set())
        callbacks.add(callback)
        if self._telling is None or self._telling.done():
            self._telling = asyncio.create_task(self._tell_listeners())
        return lambda: callbacks.discard(callback)

    async def close(self) -> None:
        """End the work in the background. Call it after the last request."""
        tasks = [task for task in (self._telling, self._reading) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _valid(self, digest: bytes) -> Rights:
        rights = self._known.get(digest)
        if rights is None or rights.has_expired(time.time()):
            raise Unauthorized(_REFUSED)
        return rights

    async def _refresh(self) -> None:
        now = self._now()
        if now - self._as_of > RENEW_S:
            self._current_read()
            await self._read_since(now - TRUST_S, is_known=True)

    async def _read_since(self, since: float, *, is_known: bool) -> None:
        """Wait until the copy is confirmed by a read that began after `since`, however long that takes."""
        while self._as_of <= since:
            if self._waiting[is_known] >= MAX_WAITING:
                raise Unavailable("too many requests wait for the check of their tokens", retry_after_s=1.0)
            self._waiting[is_known] += 1
            try:
                is_read = await asyncio.shield(self._current_read())
            finally:
                self._waiting[is_known] -= 1
            if not is_read:  # without the cause, which names nodes: the caller may be anybody
                raise Unavailable("the token can't be checked, since the store does not answer", retry_after_s=1.0)

    def _current_read(self) -> asyncio.Task[bool]:
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._read())
        return self._reading

    async def _read(self) -> bool:
        """Bring the copy up to date. Returns whether that succeeded."""
        await asyncio.sleep(max(0.0, self._began + GAP_S - self._now()))
        self._began = self._now()
        try:
            if await read_version(self._store) != self._version:
                self._version, tokens = await read_tokens(self._store)
                self._known = {rights.digest: rights for rights in tokens}
        except TimeTierError as error:
            if not self._is_failing:
                _log.warning("the tokens can't be read, so requests are refused until they can: %s", error)
            self._is_failing = True
            return False
        self._as_of, self._is_failing = self._began, False
        return True

    async def _tell_listeners(self) -> None:
        while self._listeners:
            await asyncio.wait([self._current_read()], timeout=RENEW_S)  # tokens expire during a slow read, too
            for digest, callbacks in list(self._listeners.items()):
                rights = self._known.get(digest)
                if not callbacks or rights is None or rights.has_expired(time.time()):
                    del self._listeners[digest]
                    while callbacks:
                        asyncio.get_running_loop().call_soon(callbacks.pop())
            await asyncio.sleep(RENEW_S)
