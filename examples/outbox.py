"""A transfer between two accounts, by an outbox: money is neither lost nor doubled, wherever the worker is killed.

    python examples/outbox.py

A write is atomic for one timeline only, so a transfer takes three, and each can be repeated:

1. debit: one `Batch` lowers the sender's balance, notes the transfer as sent, and puts it into the sender's outbox.
2. credit: one `Batch` raises the receiver's balance and notes the transfer as received, unless that note is there.
3. clear: the transfer leaves the outbox.

After a crash, or an error such as `OutcomeUnknown`, call `send` again with the same reference, and `deliver`. The notes
stay, as the account's history: a worker that was only slow may repeat a step at any time. Ray warns of each kill.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import ray
import timetier
from timetier.actors.temporary import temporary_cluster

SENT, RECEIVED, OUTBOX, BALANCE = range(4)  # timestamps, as sections of an account: its newest item is the balance
STEPS = ("debit", "credit", "clear")


class Overdrawn(Exception):
    """The account has less than what was to be taken from it."""


class Bank:
    """Accounts, one timeline each. `done`: is called with the name of each step, after it."""

    def __init__(self, accounts: timetier.Table, done: Callable[[str], None] = lambda step: None) -> None:
        self._accounts = accounts
        self._done = done

    def open(self, account: str, balance: int) -> None:
        """Open an account. Raises `timetier.VersionConflict` if it exists."""
        self._accounts.put(account, BALANCE, b"%d" % balance, if_version=0)

    def balance(self, account: str) -> tuple[int, int]:
        """Return the balance and the version to which it belongs. Raises KeyError."""
        page = self._accounts.timeline(account, limit=1)
        if not page.items:
            raise KeyError(account)
        return int(page.items[0].value), page.version

    def outbox(self, account: str) -> list[timetier.Item]:
        """Return the transfers from an account that may not have arrived."""
        return list(self._accounts.iterate(account, since=OUTBOX, before=BALANCE))

    def send(self, sender: str, receiver: str, amount: int, *, reference: str) -> None:
        """Take an amount from the sender, once for each reference. Raises Overdrawn, KeyError, ValueError."""
        if not isinstance(amount, int) or amount <= 0:
            raise ValueError(f"amount={amount} is not a positive whole number")
        self.balance(receiver)  # what is in an outbox must be able to arrive
        order = json.dumps([receiver, amount]).encode()
        self._book_once(sender, -amount, SENT, reference, timetier.Batch().put(OUTBOX, order, id=reference))
        self._done("debit")

    def deliver(self, sender: str) -> None:
        """Complete the transfers in an outbox. Any number of workers may do so at once."""
        for item in self.outbox(sender):
            receiver, amount = json.loads(item.value)
            note = hashlib.sha256(json.dumps([sender, item.id.decode()]).encode()).hexdigest()  # always fits in an id
            self._book_once(receiver, amount, RECEIVED, note, timetier.Batch())
            self._done("credit")
            self._accounts.delete(sender, OUTBOX, id=item.id)
            self._done("clear")

    def _book_once(self, account: str, amount: int, section: int, note: str, more: timetier.Batch) -> None:
        while True:
            balance, version = self.balance(account)  # first: if the note comes after this, the version has changed
            if self._accounts.get(account, section, id=note) is not None:
                return
            if balance + amount < 0:
                raise Overdrawn(f"{account} has {balance}, {-amount} were to be taken from it")
            batch = timetier.Batch(more.operations).put(BALANCE, b"%d" % (balance + amount))
            with suppress(timetier.VersionConflict):  # somebody was faster
                self._accounts.apply(account, batch.put(section, b"%d" % amount, id=note), if_version=version)
                return


def work(accounts: timetier.Table, killed_after: str | None) -> None:
    """Make the transfer from its beginning, as a worker does that knows nothing of earlier ones. A Ray task."""

    def done(step: str) -> None:
        if step == killed_after:
            os.kill(os.getpid(), signal.SIGKILL)

    bank = Bank(accounts, done)
    bank.send("alice", "bob", 30, reference="rent")
    bank.deliver("alice")


def main(store: timetier.Store) -> None:
    """Kill a worker after each step of one transfer, and let the last one finish."""
    accounts = store.table("bank")
    bank = Bank(accounts)
    bank.open("alice", 100)
    bank.open("bob", 0)
    task: Any = ray.remote(work)
    for step in (*STEPS, None):
        try:
            ray.get(task.options(num_cpus=0, max_retries=0).remote(accounts, step))
            end = "finished"
        except ray.exceptions.WorkerCrashedError:
            end = f"killed after {step}"
        alice, bob = bank.balance("alice")[0], bank.balance("bob")[0]
        print(f"{end}: alice has {alice}, bob {bob}, in the outbox: {len(bank.outbox('alice'))}")
    assert (alice, bob, bank.outbox("alice")) == (70, 30, [])


if __name__ == "__main__":
    print("starting a temporary cluster, which takes some 20 seconds\n", flush=True)
    with temporary_cluster() as opened:
        main(opened)
