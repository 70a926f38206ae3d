"""Authentication against an in-memory cache of all tokens.

The cache's age counts from the start of the last successful read. After `REFRESH_AFTER_S`, the next request triggers a
background refresh, which is one small read unless the tokens have changed. After `MAX_AGE_S`, requests wait for the
refresh, and fail if it fails.

An unknown token may have just been created, so its request waits for a read that starts after the request arrived.
Waiting requests share one read, reads are rate-limited, and unknown tokens are not cached. A flood of invalid tokens
therefore neither fills the memory nor overloads the storage nodes.

A derived token is checked against its parent and the parent's revocation log, which is cached in the same way.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from cachetools import FIFOCache

from ....base.support.backoff import Backoff
from ....base.support.task_runner import TaskRunner
from ....errors import TimeTierError, Unauthorized, Unavailable
from .derived_tokens import looks_derived, verify
from .revocations import Revocations
from .rights import DerivedRights, Rights
from .subject_rates import StoredRates, SubjectRates
from .tokens import TOKEN, digest_of, read_tokens, read_version

if TYPE_CHECKING:
    from ...client.store import AsyncStore

_log = logging.getLogger(__name__)

MAX_AGE_S = 4.0  # the documented limit for a revocation to take effect is 5 seconds
REFRESH_AFTER_S = 1.0
MIN_READ_INTERVAL_S = 0.05  # between the starts of two reads
MAX_WAITING = 4_000  # requests that may wait for a read; applies separately to known and unknown tokens
MAX_VERIFIED_CHARACTERS = 2 << 20  # total length of the derived tokens cached as verified: about 6,000 tokens
_REFUSED = "the token is unknown, revoked or expired: `timetier token create` makes one"
_NO_TOKEN = "what was sent is no token, which begins with tt_ or ttd_: `timetier token create` makes one"
_REVOKED = "the token is unknown or revoked: ask its issuer for a new one"
_EXPIRED = "the token has expired: ask its issuer for a new one"


class _Refresher:
    """Tracks the age of a cache and refreshes it by calling `update`, one call at a time. `what` names it in logs."""

    def __init__(self, what: str, update: Callable[[], Awaitable[None]], now: Callable[[], float]) -> None:
        self._what = what
        self._update = update
        self._now = now
        self._as_of = self._began = -math.inf  # start of the last read that succeeded, and of the last read
        self._waiting = {True: 0, False: 0}  # numbers of waiting requests, by whether their token is known
        self._is_failing = False
        self.read_task: asyncio.Task[bool] | None = None

    async def refresh(self) -> None:
        now = self._now()
        if now - self._as_of > REFRESH_AFTER_S:
            self.current_read()
            await self.read_since(now - MAX_AGE_S, is_known=True)

    async def read_since(self, since: float, *, is_known: bool) -> None:
        """Wait, without a time-out, until a read that began after `since` has refreshed the cache."""
        while self._as_of <= since:
            if self._waiting[is_known] >= MAX_WAITING:
                raise Unavailable("too many requests wait for the check of their tokens", retry_after_s=1.0)
            self._waiting[is_known] += 1
            try:
                is_read = await asyncio.shield(self.current_read())
            finally:
                self._waiting[is_known] -= 1
            if not is_read:  # hide the cause, which names nodes, from a caller who is not authenticated
                raise Unavailable("the token can't be checked, since the store does not answer", retry_after_s=1.0)

    def current_read(self) -> asyncio.Task[bool]:
        if self.read_task is None or self.read_task.done():
            self.read_task = asyncio.create_task(self._read())
        return self.read_task

    async def _read(self) -> bool:
        """Refresh the cache, and return whether that succeeded."""
        await asyncio.sleep(max(0.0, self._began + MIN_READ_INTERVAL_S - self._now()))
        self._began = self._now()
        try:
            await self._update()
        except TimeTierError as error:
            if not self._is_failing:
                _log.warning("%s can't be read, so requests are refused until they can: %s", self._what, error)
            self._is_failing = True
            return False
        self._as_of, self._is_failing = self._began, False
        return True


class _Family(NamedTuple):
    revocations: Revocations
    refresher: _Refresher
    rates: SubjectRates


class TokenCache:
    """Checks tokens for one gateway. It reads only on demand. Use it on the event loop of `store`."""

    def __init__(self, store: AsyncStore, now: Callable[[], float] = time.monotonic) -> None:
        self._store = store
        self._now = now
        self._known: dict[bytes, Rights] = {}  # by the digest of each secret
        self._stored: dict[bytes, Rights] = {}  # by family
        self._parents: dict[str, Rights] = {}  # the tokens that may issue others, by name
        self._version = -1
        self._refresher = _Refresher("the tokens", self._update, now)
        self._families: dict[bytes, _Family] = {}
        self._verified: FIFOCache[str, tuple[DerivedRights, int]] = FIFOCache(MAX_VERIFIED_CHARACTERS, itemgetter(1))
        self._listeners: dict[Rights, set[Callable[[], object]]] = {}
        self._is_notifying = False
        self.tasks = TaskRunner("gateway")

    async def check(self, token: str) -> Rights:
        """Return the rights of a token. Raises Unauthorized, or Unavailable if the tokens can't be read."""
        if not TOKEN.fullmatch(token):
            derived = known[0] if (known := self._verified.get(token)) else await self._verify(token)
            await self.revalidate(derived)
            return derived
        digest = digest_of(token)
        if digest in self._known:
            await self._refresher.refresh()
        else:
            await self._refresher.read_since(self._now(), is_known=False)
        rights = self._known.get(digest)
        if rights is None or rights.has_expired(time.time()):
            raise Unauthorized(_REFUSED)
        return rights

    async def revalidate(self, rights: Rights) -> None:
        """Check that a token is still valid, for example after a slow upload or before sending an event.

        Raises the same errors as `check`, and rarely has to wait.
        """
        await self._refresher.refresh()
        if isinstance(rights, DerivedRights) and rights.family in self._stored:
            await self.refresh_revocations(rights)
        if why := self._refusal_reason(rights):
            raise Unauthorized(why)

    def revocations_of(self, rights: Rights) -> Revocations:
        """Return the cached revocation log of a stored token, or of a derived token's parent."""
        return self._family(rights).revocations

    async def refresh_revocations(self, rights: Rights) -> None:
        """Wait until the cached revocation log is fresh enough to trust. Raises Unavailable."""
        await self._family(rights).refresher.refresh()

    async def record_rates(self, parent: Rights, issued: DerivedRights) -> None:
        """Make the links of a new token's subject obey its rates. Raises Unavailable."""
        await self._family(parent).rates.record(issued)

    async def rates_of(self, rights: Rights, subject: str, *, is_fresh: bool = False) -> StoredRates | None:
        """Return the rates for the links of a subject in this token's family, if it has any. Raises Unavailable."""
        family = self._family(rights)
        found = await family.rates.latest(subject, is_fresh=is_fresh) if subject else None
        if found is None or found.expires <= time.time():
            return None
        if is_fresh and await family.revocations.read_version() > max(found.issued_at, family.revocations.version):
            await family.refresher.read_since(self._now(), is_known=True)
        return None if family.revocations.has_revoked(subject, found.issued_at) else found

    def on_invalidated(self, rights: Rights, callback: Callable[[], object]) -> Callable[[], None]:
        """Call `callback` once when the token is revoked or expires. Return a function that unregisters it.

        This closes idle streams. It misses revocations while the store is unreadable, so call `revalidate` before
        sending any data.
        """
        callbacks = self._listeners.setdefault(rights, set())
        callbacks.add(callback)
        if not self._is_notifying:
            self._is_notifying = True
            self.tasks.repeat("token-watch", self._notify_listeners, backoff=Backoff(REFRESH_AFTER_S, REFRESH_AFTER_S))
        return lambda: callbacks.discard(callback)

    async def close(self) -> None:
        """Cancel the background tasks. Call this after the last request."""
        reads = [family.refresher.read_task for family in self._families.values()]
        tasks = [task for task in (*self.tasks.cancel(), self._refresher.read_task, *reads) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._is_notifying = False

    async def _verify(self, token: str) -> DerivedRights:
        """Verify the signature of a derived token, and cache the result."""
        if not looks_derived(token):
            if not token:
                raise Unauthorized("no token: send the header `Authorization: Bearer TOKEN`")
            raise Unauthorized(_REFUSED if token.startswith(("tt_", "ttd_")) else _NO_TOKEN)
        if (rights := verify(token, self._parents)) is None:  # its parent may be new
            await self._refresher.read_since(self._now(), is_known=False)
            if (rights := verify(token, self._parents)) is None:
                raise Unauthorized(_REVOKED)
        self._verified[token] = rights, len(token)
        return rights

    def _refusal_reason(self, rights: Rights) -> str:
        """Return why the token is invalid according to the caches, or "" if it is valid."""
        now_s = time.time()
        if not isinstance(rights, DerivedRights):
            known = self._known.get(rights.digest)
            return _REFUSED if known is None or known.has_expired(now_s) else ""
        if rights.has_expired(now_s):
            return _EXPIRED
        parent = self._stored.get(rights.family)
        is_gone = parent is None or parent.has_expired(now_s)
        return _REVOKED if is_gone or self.revocations_of(rights).has_revoked(rights.subject, rights.issued_at) else ""

    def _family(self, rights: Rights) -> _Family:
        if rights.family not in self._families:
            revocations = Revocations(self._store, rights.family)
            refresher = _Refresher(f"the revocations of token {rights.name!r}", revocations.catch_up, self._now)
            self._families[rights.family] = _Family(revocations, refresher, SubjectRates(self._store, rights.family))
        return self._families[rights.family]

    async def _update(self) -> None:
        if await read_version(self._store) != self._version:
            self._version, tokens = await read_tokens(self._store)
            self._known = {digest: one for rights in tokens for digest, one in rights.by_secret().items()}
            self._stored = {rights.family: rights for rights in tokens}
            self._parents = {rights.name: rights for rights in tokens if rights.signing_key}
        for family, (_, refresher, _) in list(self._families.items()):
            if family not in self._stored and (refresher.read_task is None or refresher.read_task.done()):
                del self._families[family]

    async def _notify_listeners(self) -> float | None:
        if not self._listeners:
            self._is_notifying = False
            return None
        copies = {self._family(rights).refresher for rights in self._listeners if isinstance(rights, DerivedRights)}
        reads = [refresher.current_read() for refresher in (self._refresher, *copies)]
        await asyncio.wait(reads, timeout=REFRESH_AFTER_S)  # tokens expire during a slow read, too
        for rights, callbacks in list(self._listeners.items()):
            if not callbacks or self._refusal_reason(rights):
                del self._listeners[rights]
                while callbacks:
                    asyncio.get_running_loop().call_soon(callbacks.pop())
        return REFRESH_AFTER_S
