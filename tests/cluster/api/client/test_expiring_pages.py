"""Expiry makes no new version, and still must not tear a page that is read in several parts."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from clusters.clocked_cluster import YEAR_US, ClockedCluster, play
from clusters.three_tiers import NOW_US
from timetier import Page


@pytest.mark.medium
def test_a_page_does_not_end_a_timeline_whose_rest_has_expired_meanwhile(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([("alice", NOW_US + at, bytes(1_000_000)) for at in range(6)])
        cluster.passed_us += 2 * YEAR_US
        read_page = cluster.store.read_page

        async def read_and_expire(*arguments: Any, **options: Any) -> Page:
            part = await read_page(*arguments, **options)
            await cluster.sink()
            return part

        with mock.patch.object(cluster.store, "read_page", read_and_expire):
            page = await cluster.table.timeline("alice")
        assert 0 < len(page.items) < 6 and page.next is not None, "at no time were these all its items"
        assert (await cluster.table.timeline("alice", before=page.next)).items == []

    play(tmp_path, steps, retention=YEAR_US)
