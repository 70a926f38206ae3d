"""Two years of items, with the client of whichever release runs it: `python old_items.py write|read|delete`.

`read` checks all items until its input is closed, at least once, and prints how often it has done so.
"""

from __future__ import annotations

import select
import sys
from random import Random
from typing import Any

import timetier

TABLE = "years"
WINDOW_US = 30 * 86_400_000_000
FIRST_US = 576 * WINDOW_US  # in 2017, where a longest span begins
WINDOWS = 24
OWNERS = [f"owner-{number}" for number in range(12)]
TIMES = range(FIRST_US, FIRST_US + WINDOWS * WINDOW_US, WINDOW_US // 2)
DELETED_OWNER, DELETED_ITEM = "erased", (OWNERS[0], TIMES[5] + 1)
SECRET = Random(0).randbytes(48)  # the value of all that `delete` deletes
PAUSE_S = 1.0


def value_of(owner: str, timestamp: int) -> bytes:
    return f"{owner} at {timestamp}".encode()


def write(table: Any) -> None:
    table.put_many([(owner, at, value_of(owner, at)) for owner in OWNERS for at in TIMES])
    table.put_many([(*DELETED_ITEM, SECRET), *[(DELETED_OWNER, at, SECRET) for at in TIMES]])


def read(table: Any) -> None:
    rounds, is_last = 0, False
    while not is_last:
        is_last = bool(select.select([sys.stdin], [], [], PAUSE_S)[0])
        for owner, page in zip(OWNERS, table.timelines(OWNERS, limit=1_000), strict=True):
            found = [(item.timestamp, item.value) for item in page.items if item.value != SECRET]
            assert found == [(at, value_of(owner, at)) for at in reversed(TIMES)], (owner, found)
        rounds += 1
    print(rounds)


def delete(table: Any) -> None:
    assert table.get(*DELETED_ITEM).value == SECRET and table.count(DELETED_OWNER) == len(TIMES)
    table.delete(*DELETED_ITEM)
    table.delete_timeline(DELETED_OWNER)
    assert table.get(*DELETED_ITEM) is None and table.count(DELETED_OWNER) == 0


if __name__ == "__main__":
    with timetier.connect() as store:
        {"write": write, "read": read, "delete": delete}[sys.argv[1]](store.table(TABLE))
