"""Set-up for tests of deletion over all tiers: a scenario on `ThreeTiers`, and times on both sides of a sink run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from support import virtual_time

from clusters.three_tiers import NOW_US, ThreeTiers

YEAR_US = 365 * 86_400_000_000
OLD = NOW_US - YEAR_US
CUT_OFF = NOW_US - YEAR_US // 2  # a sink run with this cut-off moves items at `OLD`, and leaves those at `NOW_US`


def run(tmp_path: Path, body: Callable[[ThreeTiers], Awaitable[None]]) -> None:
    """Run a scenario on a new cluster."""

    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            await body(tiers)

    virtual_time.run(asyncio.wait_for(main(), 300))
