"""An owner that is further behind than its log."""

from __future__ import annotations

import pytest
from support.local_stores import local_in_this_process

pytestmark = pytest.mark.medium


def test_late_items_beyond_the_log_come_in_the_order_of_their_writes() -> None:
    storage = {"log_keep_entries": 16, "request_id_entries": 8}
    with local_in_this_process(config={"buckets": 64, "storage": storage}) as store:
        table, seen = store.table("t"), []
        for second in range(60):
            first_us = (1_700_000_000 - second) * 1_000_000
            table.put_many([("a", first_us + number, b"%d" % second) for number in range(40)])
        for work in table.consume("g", max_changes=100, drain=True):
            with work:
                seen += [int(change.value) for change in work.changes]
        assert seen == [second for second in range(60) for _ in range(40)]
