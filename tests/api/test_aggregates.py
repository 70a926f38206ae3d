"""`aggregate` against plain Python, on timelines long enough to be read in columns, in all tiers."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from support.json_values import values_of

from .checked import checked
from .cluster import Shape
from .model import DAY_S, START_S, policy_of
from .over_http import both_ways

MIB = 1 << 20
HAVANA = "America/Havana"  # where 10 March 2024, within the retention, has 23 hours and no midnight


def follow(seed: int, over_http: bool, steps: int) -> None:
    """Write a long timeline and some short ones. Then change and sink them at random, and compare after each step."""
    random = Random(seed)
    table = random.choice(["plain", "expiring"])
    per_second = policy_of(table).per_second
    first, end = (START_S - 9 * DAY_S) * per_second, START_S * per_second

    def rows(owner: str, count: int, low: int = first) -> list[tuple[str, int, bytes, bytes]]:
        times = [random.randrange(low, end, per_second) for _ in range(count)]
        ids = random.choice([[b""], [b"", b"\x00", b"x"]])
        return [
            (owner, random.choice(times[at:][:2]), value, random.choice(ids)) for at, value in values_of(random, count)
        ]

    def span() -> dict[str, int]:
        low, high = sorted(random.sample(range(first, end), 2))
        return random.choice([{}, {}, {"since": low}, {"before": high}, {"after": low, "before": high}])

    def delete_span() -> None:
        low = random.randrange(first, end)
        api.delete_range(table, "long", since=low, before=low + random.randrange(1, DAY_S) * per_second)

    def expire() -> None:
        api.pass_days(2)
        api.sink(table, end)

    with checked(Shape(buckets=2, block_rows=random.choice([64, 4_096])), over_http=over_http) as api:
        api.put_many(table, [*rows("long", 2_200), *rows("b", 3), *rows("c", 40), *rows("d", 1)])
        recent = end - 2 * DAY_S * per_second
        changes = [
            lambda: api.sink(table, random.choice([end, random.randrange(first, end)])),
            lambda: api.put_many(table, rows("long", random.choice([3, 300]), recent)),
            lambda: api.put(table, "long", random.randrange(recent, end), b'{"n": 7, "x": "%s"}' % (b"m" * MIB)),
            lambda: api.delete_many(table, [("long", *key) for key in random.sample(api.model.keys(table, "long"), 5)]),
            delete_span,
            expire,
        ]
        for change in [lambda: None, changes[0], *random.sample(changes, steps)]:
            change()
            every = random.choice([None, "1h", "day", "day", "month"])
            options = {"every": every, "zone": HAVANA} if every in ("day", "month") else {"every": every}
            owners = random.sample(["long", "b", "c", "d", b"long", "nobody"], 6)
            api.aggregate(table, owners, fields=["n", "a.b"], **options, **span())
            api.aggregate(table, "long", **options)
            api.count(table, "long", **random.choice([{}, {"limit": 1_500}]), **span())
        api.iterate(table, "long", oldest_first=random.random() < 0.5)


@both_ways
@pytest.mark.full
@settings(max_examples=5, phases=[Phase.generate], deadline=None, suppress_health_check=list(HealthCheck))
@given(seed=st.integers(0, 2**32))
def test_aggregates_equal_plain_python_after_any_changes(over_http: bool, seed: int) -> None:
    follow(seed, over_http, steps=6)


@pytest.mark.medium
def test_aggregates_equal_plain_python_in_both_tiers() -> None:
    follow(1, False, steps=1)
