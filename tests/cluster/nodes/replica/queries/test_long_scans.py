"""A long scan downwards has the rows of a plain one, however their times are spread."""

from __future__ import annotations

from random import Random

import pytest
from fakes.memory_engine import MemoryEngine
from timetier.cluster.model.keys import item_key
from timetier.cluster.nodes.replica.queries.long_scans import long_scan_down

TIMES = {
    "few": range(10),
    "even": range(0, 50_000, 10),
    "denser and denser": [*range(3_000), *range(3_000, 10**6, 5_000)],
    "a gap": [*range(500), *range(10**9, 10**9 + 1_500)],
    "one instant": [7] * 3_000,
    "the extremes": [-(2**63)] * 100 + [2**63 - 1] * 30,
}


@pytest.mark.parametrize("times", TIMES)
def test_it_has_each_row_once_in_order(times):
    engine, random = MemoryEngine(), Random(1)
    names = sorted(b"b" + item_key(time, b"%d" % at) + bytes(8) for at, time in enumerate(TIMES[times]))
    for name in [b"a", *names, b"c"]:
        engine.put(name, b"value")
    for low, high in [(b"b", b"c"), *[sorted(random.sample(names, 2)) for _ in range(3)]]:
        assert list(long_scan_down(engine, b"b", low, high)) == list(engine.scan(low, high, reverse=True))
