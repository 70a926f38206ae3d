"""A ledger: payments are booked once, no account is overdrawn, transfers arrive, and statements add up.

    python examples/ledger.py

`docs/guide/ledger.md` explains the recipe. A write is atomic for one timeline only, so there are two tables:

- `accounts` decides. One write to an account's timeline changes the balance, leaves a receipt under the payment's id,
  and puts the new entry into the account's outbox. This table has no retention.
- `entries` is the history, by time. A worker copies each entry from the outbox to this table. If the entry is a
  transfer, the worker also credits the receiver. Then the worker removes the entry from the outbox.

Every method can be repeated. After a crash, `OutcomeUnknown` or `Unavailable`, call it again with the same arguments.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import groupby, islice
from typing import Any, NamedTuple, TypeVar

import msgspec
import timetier

CONFIG = {"tables": {"entries": {"retention": "10y"}}}
RECEIPTS, OUTBOX, BALANCE = range(3)  # timestamps that divide an account's timeline into three sections
CENT = Decimal("0.01")
T = TypeVar("T")


class Record(msgspec.Struct, tag=True, omit_defaults=True, forbid_unknown_fields=True):
    """A stored value. A worker that doesn't know a field fails, and so can't copy an entry without that field."""


class Balance(Record):
    """What an account has after the entry with this `number`, which was booked at `time`."""

    amount: Decimal
    number: int = 0
    time: datetime = datetime.min.replace(tzinfo=UTC)


class Receipt(Record):
    """The time and the number of a payment's entry. `number` is None if the payment was refused."""

    time: datetime
    number: int | None


class Entry(Record):
    """One line of an account, with the `balance` after it. `receiver`: the account that a transfer goes to."""

    payment_id: str
    number: int
    time: datetime
    amount: Decimal
    balance: Decimal
    receiver: str | None = None


class Statement(NamedTuple):
    """One month of an account: `opening` and the amounts of the `entries` add up to `closing`."""

    opening: Decimal
    entries: list[Entry]
    closing: Decimal


class Overdrawn(Exception):
    """The payment was refused, because the account had too little. The same payment id is always refused."""


class Ledger:
    """The accounts in a store. Any number of threads and processes may use them at once."""

    def __init__(self, store: timetier.Store) -> None:
        stored: Any = Balance | Receipt | Entry
        self.accounts: timetier.Table[Any] = store.table("accounts", values=stored)
        self.entries = store.table("entries", values=Entry)

    def open(self, account: str) -> None:
        """Open an empty account, unless it exists."""
        with suppress(timetier.ItemExists):
            self.accounts.put(checked_name(account), BALANCE, Balance(Decimal("0.00")), if_absent=True)

    def balance(self, account: str) -> Decimal:
        """Return what an account has. Raises KeyError if it was never opened."""
        return self._read_balance(account)[0].amount

    def book(self, account: str, amount: Decimal, *, payment_id: str) -> Entry:
        """Book a deposit, or with a negative amount a withdrawal. Raises Overdrawn, KeyError, ValueError."""
        return self._book_once(account, checked_amount(amount), checked_name(payment_id))

    def transfer(self, sender: str, receiver: str, amount: Decimal, *, payment_id: str) -> Entry:
        """Debit the sender now. A worker credits the receiver later, under the id `SENDER/PAYMENT_ID`."""
        if checked_amount(amount) <= 0:
            raise ValueError(f"a transfer needs a positive amount, not {amount}")
        self.balance(receiver)  # money must not leave for an account that doesn't exist
        return self._book_once(sender, -checked_amount(amount), checked_name(payment_id), receiver)

    def find(self, account: str, payment_id: str) -> Entry | None:
        """Return a payment's entry. None if the payment is unknown, was refused, or is older than the retention."""
        receipt = self.accounts.get(account, RECEIPTS, id=payment_id)
        if receipt is None or receipt.value.number is None:
            return None
        item_id = sortable(receipt.value.number)
        # The outbox first: a worker removes an entry there only after it has copied the entry.
        item = self.accounts.get(account, OUTBOX, id=item_id)
        item = item or self.entries.get(account, receipt.value.time, id=item_id)
        return None if item is None else item.value

    def statement(self, account: str, year: int, month: int) -> Statement:
        """Return a month in UTC. Raises ValueError if some of its entries may have expired."""
        start = datetime(year, month, 1, tzinfo=UTC)
        end = (start + timedelta(days=31)).replace(day=1)
        policy = self.entries.policy
        if policy.retention and start < now() - timedelta(seconds=policy.retention / policy.per_second):
            raise ValueError(f"{year}-{month:02} is older than the retention of the entries")
        balance, _ = self._read_balance(account)
        for waiting in self._outbox(account):  # so that the history has every entry up to that balance
            self._copy_to_history(account, waiting)
        # The opening balance comes from later entries or from the account, since earlier entries may have expired.
        entries, opening = list[Entry](), balance.amount
        for item in self.entries.iterate(account, since=start, oldest_first=True):
            entry = item.value
            if entry.number > balance.number:
                break
            if not entries:
                opening = entry.balance - entry.amount
            if entry.time >= end:
                break
            entries.append(entry)
        return Statement(opening, entries, entries[-1].balance if entries else opening)

    def run_worker(self, **options: Any) -> None:
        """Empty the outbox of each account that changes. `options`: those of `Table.consume`."""
        with self.accounts.consume("outboxes", **options) as consumer:
            for work in consumer:
                with work:
                    self.empty_outbox(str(work.owner))

    def empty_outbox(self, account: str) -> None:
        """Copy an account's new entries to the history, and complete its transfers."""
        for entries in self._outbox(account):
            self._copy_to_history(account, entries)
            for entry in entries:
                if entry.receiver is not None:
                    self._book_once(entry.receiver, -entry.amount, f"{account}/{entry.payment_id}")
            self.accounts.delete_many([(account, OUTBOX, sortable(entry.number)) for entry in entries])

    def import_rows(self, rows: Iterable[Sequence[str]]) -> None:
        """Open accounts with their histories. `rows`: account, payment id, time and amount, by account and time."""
        for account, its_rows in groupby(rows, lambda row: checked_name(row[0])):
            existing = self.accounts.get(account, BALANCE)
            balance = Balance(Decimal("0.00"))
            for chunk in in_chunks(its_rows):
                entries = []
                for _, payment_id, time_text, amount_text in chunk:
                    time, amount = datetime.fromisoformat(time_text), checked_amount(Decimal(amount_text))
                    if time.tzinfo is None or time < balance.time:
                        raise ValueError(f"the times of {account} must have a zone, and be in order: {time_text}")
                    balance = Balance(balance.amount + amount, balance.number + 1, time.astimezone(UTC))
                    entries.append(
                        Entry(checked_name(payment_id), balance.number, balance.time, amount, balance.amount)
                    )
                if existing is None:
                    self._copy_to_history(account, entries)
                    receipts = timetier.Batch[Any]()
                    for entry in entries:
                        receipts.put(RECEIPTS, Receipt(entry.time, entry.number), id=entry.payment_id)
                    self.accounts.apply(account, receipts)
            if existing is None:  # last, so that no payment is booked on half a history
                self.accounts.put(account, BALANCE, balance, if_absent=True)
            elif existing.value != balance:
                raise ValueError(f"{account} exists, and has other entries than these rows")

    def _book_once(self, account: str, amount: Decimal, payment_id: str, receiver: str | None = None) -> Entry:
        while True:
            # The version first: if a twin request leaves its receipt after this read, the write below fails.
            before, version = self._read_balance(account)
            if receipt := self.accounts.get(account, RECEIPTS, id=payment_id):
                if receipt.value.number is None:
                    raise Overdrawn(f"{account} had too little for the payment {payment_id}")
                entry = self.find(account, payment_id)
                if entry is None or (entry.amount, entry.receiver) != (amount, receiver):
                    raise ValueError(f"{account} has another payment with the id {payment_id}")
                return entry
            time = max(now(), before.time)  # a clock that is behind must not change the order of entries
            entry = Entry(payment_id, before.number + 1, time, amount, before.amount + amount, receiver)
            is_covered = amount >= 0 or entry.balance >= 0
            batch = timetier.Batch[Any]()
            batch.put(RECEIPTS, Receipt(time, entry.number if is_covered else None), id=payment_id)
            if is_covered:
                batch.put(OUTBOX, entry, id=sortable(entry.number))
                batch.put(BALANCE, Balance(entry.balance, entry.number, time))
            with suppress(timetier.VersionConflict):  # another writer was faster
                self.accounts.apply(account, batch, if_version=version)
                if is_covered:
                    return entry

    def _read_balance(self, account: str) -> tuple[Balance, int]:
        """Return the balance, and the version of the account's timeline."""
        page = self.accounts.timeline(account, since=BALANCE, limit=1)
        if not page.items:
            raise KeyError(account)
        return page.items[0].value, page.version

    def _outbox(self, account: str) -> Iterator[list[Entry]]:
        items = self.accounts.iterate(account, since=OUTBOX, before=BALANCE, oldest_first=True)
        return in_chunks(item.value for item in items)

    def _copy_to_history(self, account: str, entries: list[Entry]) -> None:
        batch = timetier.Batch[Entry]()
        for entry in entries:
            batch.put(entry.time, entry, id=sortable(entry.number))
        try:
            self.entries.apply(account, batch)
        except timetier.Expired:  # leave out the entries that are older than the retention
            if half := len(entries) // 2:
                self._copy_to_history(account, entries[:half])
                self._copy_to_history(account, entries[half:])


def now() -> datetime:
    """Return the time of a new entry."""
    return datetime.now(UTC)


def sortable(number: int) -> str:
    """Return an entry's number as an id. Ids sort as text, where 100 would come before 99."""
    return f"{number:012}"


def checked_name(name: str) -> str:
    """Return an account's name or a payment id. Neither may have a `/`, so that the id of a credit is unique."""
    if not re.fullmatch(r"[A-Za-z0-9_.:-]{1,100}", name):
        raise ValueError(f"{name!r} must have 1 to 100 letters, digits or characters of _.:-")
    return name


def checked_amount(amount: Decimal) -> Decimal:
    """Return an amount with two decimal places. The limit keeps sums within the precision of `Decimal`."""
    if not (isinstance(amount, Decimal) and amount.is_finite() and abs(amount) < 10**15 and amount % CENT == 0):
        raise ValueError(f"{amount!r} must be a Decimal of whole cents, below 10**15")
    return amount.quantize(CENT)


def in_chunks(things: Iterable[T]) -> Iterator[list[T]]:
    """Yield lists that fit into one write."""
    rest = iter(things)
    while chunk := list(islice(rest, 1_000)):
        yield chunk


def main(store: timetier.Store) -> None:
    """Send each of five transfers twice at once, from an account that covers only three."""
    ledger = Ledger(store)
    ledger.open("alice")
    ledger.open("bob")
    ledger.book("alice", Decimal("100.00"), payment_id="salary")

    def send(number: int) -> None:
        with suppress(Overdrawn):
            ledger.transfer("alice", "bob", Decimal("30.10"), payment_id=f"rent-{number // 2}")

    with ThreadPoolExecutor(4) as senders:
        list(senders.map(send, range(10)))
    print(f"before the worker: alice has {ledger.balance('alice')}, bob {ledger.balance('bob')}")
    ledger.run_worker(drain=True)
    print(f"after the worker:  alice has {ledger.balance('alice')}, bob {ledger.balance('bob')}")
    statement = ledger.statement("alice", now().year, now().month)
    for entry in statement.entries:
        print(f"{entry.time:%Y-%m-%d %H:%M}  {entry.payment_id:8}{entry.amount:>8}{entry.balance:>8}")


if __name__ == "__main__":
    with timetier.local(config=CONFIG) as opened:
        main(opened)
