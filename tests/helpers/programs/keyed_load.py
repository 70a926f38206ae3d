"""Keyed writers and a worker, until the input is closed: `python keyed_load.py URL TOKEN`. Then `... check`.

Two releases run it side by side. Both place the same orders under the same keys, and repeat earlier ones. Their workers
share a group, and fail once after each charge, so that either may make it again.

For each line of input it waits until it has made progress, and prints its report as JSON.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import timetier

TABLE = "moments"  # which the token may write
WAYS = ("direct", "http")
PAUSE_S = 1.0
DATE = datetime(2024, 5, 1, tzinfo=UTC)  # gives a call an alias


def order(store: Any, way: str, number: int) -> Any:
    owner, at = f"orders-{way}", DATE if number % 2 else None
    return store.table(TABLE).append(owner, b"%d" % number, timestamp=at, idempotency_key=f"order {number}")


def charge(store: Any, work: Any) -> None:
    for change in work.changes if work.owner.startswith("orders-") else ():
        store.table("charges").append(work.owner, timetier.__version__.encode(), idempotency_key=work.key(change))


class Load:
    def __init__(self, url: str, token: str) -> None:
        self._stores = {"direct": timetier.connect(), "http": timetier.connect(url, token=token)}
        self._answers: dict[str, list[Any]] = {way: [] for way in WAYS}
        self._failed: list[str] = []
        self._ending = threading.Event()

    def run(self) -> None:
        consumer = self._stores["direct"].table(TABLE).consume("billing")
        threads = [self._start(self._order), self._start(lambda: self._work(consumer))]
        while sys.stdin.readline():
            before = len(self._answers["http"])
            while len(self._answers["http"]) == before and not self._failed:
                time.sleep(0.02)
            self._report()
        self._ending.set()
        consumer.stop()
        for thread in threads:
            thread.join()
        self._report()

    def _report(self) -> None:
        print(json.dumps({"orders": len(self._answers["http"]), "failed": self._failed}), flush=True)

    def _start(self, work: Callable[[], None]) -> threading.Thread:
        def run() -> None:
            try:
                work()
            except Exception as error:
                self._failed.append(repr(error))

        thread = threading.Thread(target=run)
        thread.start()
        return thread

    def _order(self) -> None:
        while not self._ending.wait(PAUSE_S):
            for way, answers in self._answers.items():
                answers.append(order(self._stores[way], way, len(answers)))
                for number in {0, len(answers) // 2}:
                    assert order(self._stores[way], way, number) == answers[number], (way, number)

    def _work(self, consumer: Any) -> None:
        with consumer:
            for work in consumer:
                charge(self._stores["direct"], work)
                if work.failures or not work.owner.startswith("orders-"):
                    work.done()
                else:
                    work.retry()


def is_in_log(table: Any, owner: str) -> bool:
    with table.watch(owner, after=0, timeout_s=60) as changes:
        return bool(next(changes).kind != "restart")


def check_kept_changes(store: Any) -> None:
    """Check that the group, which is from before the upgrade, gets values that have left the log."""
    table, states = store.table(TABLE), [b"%d" % number for number in range(3)]
    for state in states:
        table.append("shortened", state, keep_last=1)
    while is_in_log(table, "shortened"):
        time.sleep(0.02)
    got = []
    for work in table.consume("billing", drain=True, timeout_s=60):
        if work.owner == "shortened":  # other programs still write to the table
            got += [change.value for change in work.changes if change.kind == "put"]
        work.done()
    assert got == states, got


def check() -> None:
    """Do the rest of the work, and print the number of orders. The upgrade has to be finished."""
    with timetier.connect() as store:
        table = store.table(TABLE)
        with table.consume("billing", drain=True, timeout_s=60) as consumer:
            for work in consumer:
                charge(store, work)
                work.done()
        for owner in [f"orders-{way}" for way in WAYS]:
            numbers = sorted(int(item.value) for item in table.iterate(owner))
            assert numbers == list(range(store.table("charges").count(owner))), (owner, numbers)
        check_kept_changes(store)
        order(store, "direct", len(numbers))
        try:
            table.append("orders-direct", b"other content", idempotency_key=f"order {len(numbers)}")
        except timetier.KeyReused:
            print(len(numbers))


if __name__ == "__main__":
    check() if sys.argv[1:] == ["check"] else Load(*sys.argv[1:]).run()
