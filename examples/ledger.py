"""A ledger: four writers book on one account at once, no booking is lost or doubled, and none overdraws the account.

    python examples/ledger.py

An account is a timeline, and each booking an item with the balance after it. A booking is appended only if the account
has not changed since its balance was read (`if_version`); otherwise it is computed again.
"""

from __future__ import annotations

import json
import random
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import timetier

WRITERS = 4
BOOKINGS = 50  # of each writer


class Booking(NamedTuple):
    """One line of an account. `reference`: the caller's name for it; `balance`: what is there after it."""

    reference: str
    amount: int
    balance: int


class Overdrawn(Exception):
    """The account has less than what was to be taken from it."""


class Ledger:
    """Accounts, as timelines of bookings."""

    def __init__(self, store: timetier.Store) -> None:
        self._accounts = store.table("accounts")

    def balance(self, account: str) -> int:
        """Return the current balance."""
        return self._read(account)[0]

    def bookings(self, account: str) -> list[Booking]:
        """Return all bookings, the oldest first."""
        return [_booking(item) for item in self._accounts.iterate(account, oldest_first=True)]

    def book(self, account: str, amount: int, *, reference: str) -> Booking:
        """Add an amount to an account, or take one from it, exactly once. Raises Overdrawn."""
        unsure: int | None = None  # version of the account for an attempt whose outcome is unknown
        while True:
            try:
                balance, version = self._read(account)
                if unsure is not None and version > unsure:
                    found = self._find(account, reference, above=unsure)
                    if found is not None:
                        return found
                    unsure = None  # another booking took its place, so that attempt can't succeed any more
                if balance + amount < 0:
                    raise Overdrawn(f"{account} has {balance}, {-amount} were to be taken from it")
                booking = Booking(reference, amount, balance + amount)
                self._accounts.append(account, json.dumps(booking).encode(), if_version=version)
                return booking
            except timetier.VersionConflict:
                pass  # somebody was faster
            except timetier.OutcomeUnknown:
                # It may still be applied. Another attempt on the same version is safe: at most one of them succeeds.
                unsure = version
            except timetier.Unavailable:
                if unsure is None:
                    raise  # surely not booked

    def _read(self, account: str) -> tuple[int, int]:
        """Return the balance and the version to which it belongs."""
        page = self._accounts.timeline(account, limit=1)
        return (_booking(page.items[0]).balance if page.items else 0), page.version

    def _find(self, account: str, reference: str, *, above: int) -> Booking | None:
        """Return the booking with a reference, if it is among those after version `above`."""
        for item in self._accounts.iterate(account, limit_per_page=20):
            if item.version <= above:
                break
            if _booking(item).reference == reference:
                return _booking(item)
        return None


def _booking(item: timetier.Item) -> Booking:
    return Booking(*json.loads(item.value))


def main(store: timetier.Store) -> None:
    """Book on one account from four threads, and check every line of it."""
    ledger = Ledger(store)
    ledger.book("shop", 100, reference="opening")

    def work(writer: int) -> tuple[int, int]:
        """Return the sum of what was booked, and the number of refused bookings."""
        rng, total, refused = random.Random(writer), 0, 0
        for _ in range(BOOKINGS):
            amount = rng.randint(-60, 50)
            try:
                total += ledger.book("shop", amount, reference=uuid.uuid4().hex).amount
            except Overdrawn:
                refused += 1
        return total, refused

    with ThreadPoolExecutor(WRITERS) as writers:
        outcomes = list(writers.map(work, range(WRITERS)))

    expected = 100 + sum(total for total, _ in outcomes)
    bookings = ledger.bookings("shop")
    refused = sum(no for _, no in outcomes)
    print(f"{WRITERS} writers made {len(bookings) - 1} bookings; {refused} others would have overdrawn the account")
    print(f"balance:                    {ledger.balance('shop')}")
    print(f"sum of bookings:            {sum(booking.amount for booking in bookings)}")
    print(f"sum that the writers know:  {expected}")
    balance = 0
    for booking in bookings:
        balance += booking.amount
        assert booking.balance == balance >= 0, "each booking continues the one before it"
    assert balance == ledger.balance("shop") == expected
    assert len({booking.reference for booking in bookings}) == len(bookings)


if __name__ == "__main__":
    with timetier.local() as opened:
        main(opened)
