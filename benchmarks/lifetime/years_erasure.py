"""Daily runs of the sink beside deletions in the model: by turns an account, and one of all cold items."""

from __future__ import annotations

import random
from pathlib import Path

import pyarrow as pa
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take.take import take_backup

from .years_calls import Figures, cold_files
from .years_model import ALL_BUCKETS, DAY, TABLE, Model, all_links, daily_run, running

ROUND_DAYS = 4  # between two rounds of erasure, with daily runs
_WITHIN_DAYS = 7


async def erasure(folder: Path, model: Model, deletions: int, rounds: int) -> Figures:
    """Measure some rounds, after one that does not count. `deletions`: in a bucket and month.

    Raises RuntimeError if a file keeps a deleted item for too long, or an owner has other items than it should.
    """
    choose, left = random.Random(4), dict(model.times)
    cold = [(owner, at) for owner, times in left.items() for at in times if at < model.last_turn]
    target, deleted_on, done = Target.of(str(folder / "backups")), dict[tuple[bytes, int], int](), 0
    written, copied, days = [], [], ROUND_DAYS * (rounds + 1)
    async with running(folder, model.config()) as (store, _):
        table = store.table(TABLE)
        await daily_run(store, model.settings, model.now)
        for day in range(1, days + 1):
            while done < day * model.used * deletions / 30:
                done += 1
                owner, at = choose.choice(cold) if done % 2 else (choose.choice(list(left)), None)
                await (table.delete_timeline(owner) if at is None else table.delete(owner, at))
                deleted_on |= {(owner, one): day for one in left[owner] if at in (None, one)}
                left[owner] = [one for one in left[owner] if at not in (None, one)]
            written.append((await daily_run(store, model.settings, model.now + day * DAY)).cold_bytes)
            if day % ROUND_DAYS == 0:
                copied.append((await take_backup(store.view, store.transport, target, f"day-{day}")).copied_bytes)
        for owner in {owner for owner, _ in deleted_on}:
            if await table.count(owner) != len(left[owner]):
                raise RuntimeError(f"{owner!r} has other items than it should")
        blocks = [block for link in await all_links(store, model) for block in link.blocks]
    overdue = {item for item, day in deleted_on.items() if day <= days - _WITHIN_DAYS}
    for path in cold_files(folder):
        rows = pa.ipc.open_file(path).read_all()
        if not overdue.isdisjoint(zip(rows["owner"].to_pylist(), rows["timestamp"].to_pylist(), strict=True)):
            raise RuntimeError(f"{path.name} has an item that was deleted a week ago")
    tier = sum(block.length for block in blocks)
    return {
        f"tiers_a_month_{deletions}": 30 * sum(written[ROUND_DAYS:]) / (days - ROUND_DAYS) / tier,
        f"backup_percent_{deletions}": 100 * sum(copied[1:]) / rounds / tier,
        f"files_{deletions}": len({block.file for block in blocks}) * ALL_BUCKETS / model.used,
    }
