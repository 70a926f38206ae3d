"""Many items with one timestamp, on real tiers."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from clusters.sync_tiers import SMALL_BLOCKS, tiers_in_thread
from support.waiting import until
from timetier.cluster.nodes.replica.queries import sink_scans

pytestmark = pytest.mark.long


@pytest.mark.parametrize("bucket_bytes", [1, 1 << 20])
def test_an_instant_that_is_larger_than_a_scan_sinks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bucket_bytes: int
) -> None:
    monkeypatch.setattr(sink_scans, "MAX_ANSWER_BYTES", 300)
    with tiers_in_thread(tmp_path) as tiers:
        table = tiers.table()
        table.put_many([(owner, n // 10, bytes(range(100)), bytes([n])) for owner in "ab" for n in range(9, 31)])
        before = table.timelines(["a", "b"], limit=99)

        def sink() -> bool:  # the runs' own counts include rows that have sunk, but are not evicted yet
            tiers.sink(settings=replace(SMALL_BLOCKS, bucket_bytes=bucket_bytes))
            return min(tiers.evicted()) >= 44

        until(sink, "the rows are evicted")
        assert table.timelines(["a", "b"], limit=99) == before
        assert table.cold_dataset().count_rows() == 44
