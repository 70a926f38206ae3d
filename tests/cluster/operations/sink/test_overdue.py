"""Items that should have sunk long ago are found, and no others."""

import asyncio
import time
from pathlib import Path

import pytest
from clusters.three_tiers import POLICY, ThreeTiers
from support import virtual_time
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.operations.sink.overdue import LONGEST_GRACE_S, overdue_tables


@pytest.mark.medium
def test_items_are_overdue_some_time_after_cold_after_until_they_have_sunk(tmp_path: Path) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            now_us = time.time_ns() // 1_000
            overdue_us = now_us + POLICY.cold_after + min(POLICY.cold_after, int(LONGEST_GRACE_S * 1e6))

            async def found(minutes: int, waited_s: float = 0.0) -> list[str]:
                script = overdue_tables(tiers.store.view, overdue_us + minutes * 60_000_000, waited_s)
                return await drive(script, tiers.storage.client)

            assert await found(30) == []
            await tiers.table.put_many([(f"owner-{number}", now_us, b"x") for number in range(20)])
            await tiers.table.put("large", now_us, bytes(2 << 20))  # its parts are no table of their own
            await tiers.agree()
            assert await found(-30) == []
            assert await found(30) == ["t"]
            assert await found(30, waited_s=3_600) == []
            await tiers.sink_and_evict(now_us + 1)
            await tiers.table.delete_timeline("owner-3")
            await tiers.agree()
            assert await found(30) == []

    virtual_time.run(asyncio.wait_for(main(), 300))
