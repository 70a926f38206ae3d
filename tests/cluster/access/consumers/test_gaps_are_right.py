"""The gaps that stand for lost deletions remove these from a copy, spare an archive, and keep no owner waiting."""

import asyncio

import pytest
from clusters.clocked_cluster import play
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US
from timetier.cluster.access.catalog.horizon_lowering import lower_horizons

from .test_deletions import OLD, Mirror, fill

pytestmark = pytest.mark.medium


async def lose_waiting_changes(cluster):
    """Leave the groups nothing but gaps, by a purge."""
    await cluster.sink(OLD - DAY_US, purge=True, erase_within_s=30 * 86_400)


async def expire_old_items(cluster):
    cluster.change_policy(retention=10 * DAY_US)
    await cluster.sink(OLD - DAY_US)


async def remove_retention(cluster):
    cluster.change_policy(retention=0)
    assert await cluster.run(lower_horizons(cluster.store.view, range(1))) == []


@pytest.mark.parametrize(("deleted", "has_sunk"), [(range(0, 80, 2), False), ((3, 50), True)])
def test_a_copy_loses_items_that_were_deleted_below_a_former_horizon(tmp_path, deleted, has_sunk):
    async def main(cluster):
        mirror = Mirror(cluster)
        await cluster.table.put("bob", NOW_US, b"")
        await expire_old_items(cluster)
        await remove_retention(cluster)
        await fill(cluster, ["ann"], 100)
        await mirror.catch_up()
        await cluster.table.delete_many([("ann", OLD + at, b"") for at in deleted])
        if has_sunk:
            await cluster.sink(OLD + DAY_US)
        await lose_waiting_changes(cluster)
        await mirror.catch_up()
        assert mirror.flagged == {"ann"}
        await mirror.check()

    play(tmp_path, main, buckets=1)


def test_deletions_from_before_an_expiry_do_not_widen_later_gaps(tmp_path):
    async def main(cluster):
        table, archive = cluster.table, Mirror(cluster)
        await fill(cluster, ["ann"])
        await table.put_many([("ann", NOW_US + at, b"") for at in range(3)])
        await table.delete("ann", OLD + 1)
        await table.delete_range("ann", before=OLD + 1)
        await archive.catch_up()
        await expire_old_items(cluster)
        await remove_retention(cluster)
        await table.delete("ann", NOW_US + 1)
        await cluster.sink(NOW_US + DAY_US)  # which leaves a single span
        await lose_waiting_changes(cluster)
        await archive.catch_up()
        assert archive.flagged == {"ann"}
        assert [at for at, _ in archive.copies["ann"]] == [*range(OLD + 2, OLD + 10), NOW_US, NOW_US + 2]

    play(tmp_path, main, buckets=1)


@pytest.mark.parametrize("later", [0, 1])
def test_no_owner_waits_for_a_renewal_after_the_gaps_of_a_long_timeline(tmp_path, later):
    async def main(cluster):
        mirror, now = Mirror(cluster), asyncio.get_running_loop().time
        await fill(cluster, ["ann"], 150)
        await mirror.catch_up()
        await cluster.table.delete("ann", OLD + 7)
        await lose_waiting_changes(cluster)
        began = now()
        async with cluster.table.consume("g", drain=True, takeover_s=600, timeout_s=600) as consumer:
            async for work in consumer:
                mirror.apply(work)
                await work.done()
                if later and work.missed_deletions:
                    await asyncio.sleep(1)
                    await cluster.table.put("ann", OLD + 7, b"back")
        assert mirror.flagged == {"ann"} and now() - began < 5
        await mirror.check()

    play(tmp_path, main, buckets=1)
