"""A table that takes an export many steps, with the client of whichever release runs it.

`python meter_readings.py write|sum`. `sum` checks the calls for ranges, which not every release has.
"""

from __future__ import annotations

import sys
from random import Random
from typing import Any

import timetier

TABLE = "meters"
DAY_US = 86_400_000_000
OWNERS = [f"meter-{number}" for number in range(3_000)]
TIMES = [day * DAY_US for day in (18_000, 18_100, 18_200)]


def readings() -> dict[tuple[str, int], dict[str, Any]]:
    random = Random(0)
    return {
        (owner, at): {"watts": random.randrange(1_000), "trace": random.randbytes(1_000).hex()}
        for owner in OWNERS
        for at in TIMES
    }


def write(table: Any) -> None:
    table.write([(*key, value) for key, value in readings().items()])


def check_sums(table: Any) -> None:
    owners, written = OWNERS[:20], readings()
    found = table.aggregate(owners, fields=["watts"]).to_pandas()
    expected = [(owner, len(TIMES), sum(written[owner, at]["watts"] for at in TIMES)) for owner in owners]
    assert list(zip(found["owner"], found["count"], found["watts_sum"], strict=True)) == expected, found
    assert table.count(owners[0], limit=2) == 2
    pages = table.timelines(owners, since=TIMES[1])
    assert [[item.timestamp for item in page.items] for page in pages] == [[TIMES[2], TIMES[1]]] * len(owners)


if __name__ == "__main__":
    with timetier.connect() as store:
        {"write": write, "sum": check_sums}[sys.argv[1]](store.table(TABLE, values="json"))
