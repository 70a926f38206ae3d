"""`Quota` shares a limited resource, such as memory or streams, fairly among tokens.

Each request is charged to an *account*: a stored token, or one subject of derived tokens. Each account belongs to a
*family*: a stored token together with all tokens that it has issued. No account gets more than a fixed share.

When the total is used up, a request evicts requests of a family that holds more than its own family, or of an account
in its own family that holds more than its own account. This is max-min fairness on two levels.

Accounts that neither hold quota nor wait for it take no memory.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from typing import Any, Protocol

from ....errors import Unavailable
from ..schema.errors import RateLimited

# Once the queue has been blocked for this long, an account that holds nothing may evict others even if they hold no
# more than it asks for.
STARVATION_TICKS = 10
_TRIES_PER_TICK = 16


class Holder(Protocol):
    """The part of `limits.Call` that a quota uses."""

    family: Hashable
    account: Hashable
    is_receiving: bool

    @property
    def is_evictable(self) -> bool: ...

    @property
    def is_stalled(self) -> bool: ...

    @property
    def is_behind(self) -> bool: ...

    def evict(self, error: Unavailable) -> None: ...


class SharedAllocation:
    """Data that several requests use but only one, the `payer`, is charged for.

    When the payer leaves, the charge passes to another user. It ends up with the slowest user.
    """

    __slots__ = ("content", "key", "payer", "size", "users")

    def __init__(self, key: Hashable, content: Any, size: int, payer: Holder) -> None:
        self.key, self.content, self.size, self.payer = key, content, size, payer
        self.users: dict[Holder, None] = {}


_Waiters = OrderedDict[Holder, tuple[int, Hashable, asyncio.Future[None]]]


class Quota:
    """A resource with a `total` limit, and a limit of `share` for each account.

    A request may exceed a limit if no other request counts against it. Otherwise a large request could never run.
    """

    def __init__(self, what: str, total: int, share: int) -> None:
        self._what, self._total, self._share = what, total, share
        self.used = 0
        self.held: dict[Holder, int] = {}
        self._accounts: dict[Hashable, int] = {}
        self._families: dict[Hashable, int] = {}
        self._shared: dict[Hashable, SharedAllocation] = {}
        self._uses: dict[Holder, set[SharedAllocation]] = {}
        self._queue: OrderedDict[Hashable, OrderedDict[Hashable, _Waiters]] = OrderedDict()  # by family and account
        self._blocked_ticks = 0  # ticks since the queue has moved
        self._next: set[asyncio.Future[None]] = set()  # the head of each account's queue at the last tick
        self._is_evicting = False

    def has_headroom(self, holder: Holder, amount: int) -> bool:
        """Return whether half of the total and of the share would stay free. Optional read-ahead requires this."""
        account = self._accounts.get(holder.account, 0)
        return 2 * (self.used + amount) <= self._total and 2 * (account + amount) <= self._share

    def is_below_fair_share(self, holder: Holder, amount: int) -> bool:
        """Return whether the holder, even with `amount` more, would be within its share and hold less than others."""
        return not self._exceeds_share(holder, amount) and bool(self._larger_users(holder, amount))

    def try_acquire(self, holder: Holder, amount: int) -> bool:
        """Acquire `amount` if it is free and the queue is empty. Return whether it was acquired."""
        account = self._accounts.get(holder.account, 0) + amount
        if account > self._share or self.used + amount > self._total or self._queue:
            return False
        self.add(holder, amount)
        return True

    def acquire_nowait(self, holder: Holder, amount: int) -> None:
        """Acquire `amount` immediately, evicting other requests if necessary.

        Raises RateLimited if the account's share is used up, or Unavailable if the total is.
        """
        if self.try_acquire(holder, amount):
            return
        try:
            if not self._make_room(holder, amount, amount):
                raise self._refusal(holder, amount)
            self.add(holder, amount)
        finally:
            self._grant()

    def add(self, holder: Holder, amount: int) -> None:
        """Add `amount`, which may be negative, to the holder's usage without checking any limit."""
        if amount:
            held, accounts, families = self.held, self._accounts, self._families
            self.used += amount
            if now := held.pop(holder, 0) + amount:
                held[holder] = now
            if now := accounts.pop(holder.account, 0) + amount:
                accounts[holder.account] = now
            if now := families.pop(holder.family, 0) + amount:
                families[holder.family] = now

    def release_part(self, holder: Holder, amount: int) -> None:
        """Release `amount`, unless an eviction has already released it."""
        self.add(holder, -min(amount, self.held.get(holder, 0)))
        self._grant()

    def release(self, holder: Holder) -> None:
        """Release everything that the holder has."""
        if holder in self._uses:
            for shared in self._uses.pop(holder):
                self._remove_user(shared, holder)
        if holder in self.held:
            self.add(holder, -self.held[holder])
        if self._queue:
            self._grant()

    def _exceeds_share(self, holder: Holder, amount: int) -> bool:
        held = self._accounts.get(holder.account, 0)
        return held + amount > self._share and held > self.held.get(holder, 0)

    def _exceeds_total(self, holder: Holder, amount: int) -> bool:
        return self.used + amount > self._total and self.used > self.held.get(holder, 0)

    def _fits(self, holder: Holder, amount: int) -> bool:
        return not (self._exceeds_share(holder, amount) or self._exceeds_total(holder, amount))

    def _refusal(self, holder: Holder, amount: int) -> Unavailable:
        if self._exceeds_share(holder, amount):
            return RateLimited(f"a token may have {self._share} {self._what} at a gateway", retry_after_s=1.0)
        return Unavailable(f"the gateway is at its limit of {self._total} {self._what}", retry_after_s=1.0)

    # ------------------------------------------------------------ shared allocations

    def join(self, holder: Holder, key: Hashable) -> SharedAllocation | None:
        """Start using the allocation under `key`, until `leave` or `release`. Return None if there is none."""
        shared = self._shared.get(key)
        if shared is not None:
            shared.users[holder] = None
            self._uses.setdefault(holder, set()).add(shared)
        return shared

    def offer(self, holder: Holder, key: Hashable, content: Any, size: int) -> SharedAllocation:
        """Create a shared allocation under a new key, and join it. The holder must already have acquired `size`."""
        shared = self._shared[key] = SharedAllocation(key, content, size, holder)
        self.join(holder, key)
        return shared

    def leave(self, holder: Holder, shared: SharedAllocation) -> None:
        if holder in shared.users:
            self._uses[holder].remove(shared)
            self._remove_user(shared, holder)
            self._grant()

    def _remove_user(self, shared: SharedAllocation, holder: Holder) -> None:
        del shared.users[holder]
        if shared.payer is holder:
            self.add(holder, -shared.size)
            if shared.users:
                shared.payer = next(reversed(shared.users))
                self.add(shared.payer, shared.size)
            else:
                del self._shared[shared.key]

    # ------------------------------------------------------------ eviction

    def _make_room(self, holder: Holder, amount: int, claim: int) -> bool:
        """Evict other requests until `amount` fits, and return whether it does.

        `claim` is added to the holder's usage when that is compared with the usage of others.
        """
        self._is_evicting = True  # keep queued requests from taking the freed quota
        try:
            while not self._fits(holder, amount):
                if not (
                    self._evict_own_slow(holder, amount)
                    or self._evict_larger_users(holder, amount, claim)
                    or self._evict_shorter_upload(holder)
                ):
                    return False
            return True
        finally:
            self._is_evicting = False

    def _evict_own_slow(self, holder: Holder, amount: int) -> bool:
        """Evict stalled or lagging requests of the holder's own account, since many browsers may share one token."""
        held, wanted = self.held, self.held.get(holder, 0) + amount
        own = [one for one in held if one.account == holder.account and one is not holder]
        slow = [one for one in own if one.is_stalled or (held[one] > wanted and one.is_behind)]
        for one in sorted(slow, key=held.__getitem__, reverse=True):
            if not self._fits(holder, amount):
                self._evict(one)
        return bool(slow)

    def _evict_larger_users(self, holder: Holder, amount: int, claim: int) -> bool:
        if self._exceeds_share(holder, amount):
            return False
        candidates = [one for one in self._larger_users(holder, claim) if one.is_evictable]
        candidates.sort(key=self._eviction_priority)
        for one in reversed(candidates):
            if self._fits(holder, amount):
                break
            if self._has_more(one, holder, claim):
                self._evict(one)
        return bool(candidates)

    def _eviction_priority(self, one: Holder) -> tuple[int, int, bool, int]:
        """Return a sort key. The request with the highest key is evicted first.

        Among an account's uploads, the one that has received least goes first. Otherwise no upload might ever finish.
        """
        held = -self.held[one] if one.is_receiving else self.held[one]
        return self._families[one.family], self._accounts[one.account], one.is_stalled, held

    def _evict_shorter_upload(self, holder: Holder) -> bool:
        """Evict an upload of the holder's own account that has received less than the holder."""
        held, own = self.held, self.held.get(holder, 0)
        later = [one for one in held if one.account == holder.account and one.is_receiving and held[one] < own]
        if later:
            self._evict(min(later, key=held.__getitem__))
        return bool(later)

    def _evict(self, holder: Holder) -> None:
        message = f"the gateway is short of {self._what}, and this request had to give way to others"
        holder.evict(RateLimited(message, retry_after_s=1.0))

    def _larger_users(self, holder: Holder, claim: int) -> list[Holder]:
        return [one for one in self.held if self._has_more(one, holder, claim)]

    def _has_more(self, one: Holder, holder: Holder, claim: int) -> bool:
        if one.family != holder.family:
            return self._families.get(one.family, 0) > self._families.get(holder.family, 0) + claim
        return self._accounts.get(one.account, 0) > self._accounts.get(holder.account, 0) + claim

    # ------------------------------------------------------------ waiting

    async def wait(self, holder: Holder, amount: int, timeout_s: float | None, key: Hashable = None) -> None:
        """Queue for `amount` and acquire it. After `timeout_s`, raise the same error as `acquire_nowait`.

        Families are served round-robin, and so are the accounts of each family. Small requests cannot starve a large
        one. With a `key`, the amount becomes a shared allocation that has no content yet.

        The caller must eventually `release` the holder, even if the wait is cancelled.
        """
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        accounts = self._queue.setdefault(holder.family, OrderedDict())
        accounts.setdefault(holder.account, OrderedDict())[holder] = amount, key, granted
        self._grant()
        try:
            async with asyncio.timeout(timeout_s):
                await granted
        except TimeoutError:
            if granted.cancelled():
                raise self._refusal(holder, amount) from None
        finally:
            if granted.cancelled():
                self._dequeue(holder)
                self._grant()

    def tick(self) -> None:
        """Evict on behalf of requests that have been at the head of their queue since the last tick.

        Evicting sooner would be wasteful, because most holders finish within moments.
        """
        self._blocked_ticks = self._blocked_ticks + 1 if self._queue else 0
        firsts = [next(iter(waiters.items())) for accounts in self._queue.values() for waiters in accounts.values()]
        firsts.sort(key=lambda one: (self._families.get(one[0].family, 0), self._accounts.get(one[0].account, 0)))
        overdue, self._next = self._next, {granted for _, (_, _, granted) in firsts}
        for holder, (amount, key, granted) in firsts[:_TRIES_PER_TICK]:
            is_starving = self._blocked_ticks >= STARVATION_TICKS and holder.account not in self._accounts
            if granted.done() or granted not in overdue:
                continue
            if key in self._shared or self._make_room(holder, amount, 0 if is_starving else amount):
                self._serve(holder, amount, key, granted)
        self._grant()

    def _grant(self) -> None:
        while self._queue and not self._is_evicting and self._serve_next():
            pass

    def _serve_next(self) -> bool:
        for accounts in self._queue.values():
            for waiters in accounts.values():
                holder, (amount, key, granted) = next(iter(waiters.items()))
                if granted.done() or key in self._shared or self._fits(holder, amount):
                    self._serve(holder, amount, key, granted)
                    return True
                if not self._exceeds_share(holder, amount):
                    return False
        return False

    def _serve(self, holder: Holder, amount: int, key: Hashable, granted: asyncio.Future[None]) -> None:
        self._queue.move_to_end(holder.family)
        self._queue[holder.family].move_to_end(holder.account)
        self._dequeue(holder)
        if not granted.done():
            self._blocked_ticks = 0
            granted.set_result(None)
            if self.join(holder, key) is None:
                self.add(holder, amount)
                if key is not None:
                    self.offer(holder, key, None, amount)

    def _dequeue(self, holder: Holder) -> None:
        accounts = self._queue.get(holder.family)
        if accounts and (waiters := accounts.get(holder.account)) and waiters.pop(holder, None) and not waiters:
            del accounts[holder.account]
            if not accounts:
                del self._queue[holder.family]
