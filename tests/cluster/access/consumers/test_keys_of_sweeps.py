"""A copy that is written under `work.key` gets the deletions that have left the log."""

import pytest
from clusters.clocked_cluster import play
from timetier.cluster.access.consumers import change_batches

from .test_deletions import OLD
from .test_erasure_with_faults import erase
from .test_gaps_are_right import lose_waiting_changes

pytestmark = pytest.mark.medium


async def copy_under_keys(cluster, *, is_done):
    """Apply the next work of "ann" to "copy", or all of it if it `is_done`."""
    table = cluster.table
    async with table.consume("g", drain=True, timeout_s=600) as consumer:
        async for work in consumer:
            for change in work.changes if work.owner == "ann" else ():
                key = work.key(change)
                if change.kind == "put":
                    await table.put("copy", change, change.value, idempotency_key=key)
                elif change.kind == "delete":
                    await table.delete("copy", change, idempotency_key=key)
                elif change.kind == "clear":
                    await table.delete_timeline("copy", idempotency_key=key)
                else:
                    since = change.timestamp, change.id
                    await table.delete_range("copy", since=since, before=change.end, idempotency_key=key)
            if work.owner == "ann" and not is_done:
                return
            await work.done()


async def copied(cluster):
    return [item.value for item in (await cluster.table.timeline("copy")).items]


def test_a_clear_keeps_its_key_and_the_deletions_after_it_have_their_own(tmp_path):
    async def main(cluster):
        await cluster.table.put("ann", OLD, b"cleared")
        await copy_under_keys(cluster, is_done=True)
        await cluster.table.delete_timeline("ann")
        await cluster.table.put_many([("ann", OLD + 1, b"goes"), ("ann", OLD + 2, b"stays")])
        await copy_under_keys(cluster, is_done=False)
        assert await copied(cluster) == [b"stays", b"goes"]
        await cluster.table.delete("ann", OLD + 1)
        await lose_waiting_changes(cluster)
        await copy_under_keys(cluster, is_done=True)
        assert await copied(cluster) == [b"stays"]

    play(tmp_path, main)


def test_a_gap_that_stands_for_later_deletions_has_another_key(tmp_path):
    async def main(cluster):
        await cluster.table.put("ann", OLD + 9, b"stays")
        await copy_under_keys(cluster, is_done=True)
        await cluster.table.delete_range("ann", since=OLD, before=OLD + 5)
        await cluster.table.put("ann", OLD + 1, b"goes")
        await copy_under_keys(cluster, is_done=False)
        assert await copied(cluster) == [b"stays", b"goes"]
        await cluster.table.delete("ann", OLD + 1)
        await lose_waiting_changes(cluster)
        await copy_under_keys(cluster, is_done=True)
        assert await copied(cluster) == [b"stays"]

    play(tmp_path, main)


@pytest.mark.parametrize("staying", [[], [b"stays"]])
def test_the_clear_of_an_erasure_stands_for_no_later_deletion(tmp_path, monkeypatch, staying):
    """A batch that ends before an erasure, as that of a lagging replica does, is replaced by its "clear"."""

    async def main(cluster):
        await cluster.table.put("bob", OLD, b"")
        await copy_under_keys(cluster, is_done=True)
        await cluster.table.delete("ann", OLD)
        await erase(cluster, "ann")
        await cluster.table.put_many([("ann", OLD + at, value) for at, value in enumerate([b"goes", *staying])])
        await copy_under_keys(cluster, is_done=False)
        assert await copied(cluster) == [*staying, b"goes"]
        await cluster.table.delete("ann", OLD)
        monkeypatch.setattr(change_batches, "BATCH_CHANGES", 1)
        await copy_under_keys(cluster, is_done=True)
        assert await copied(cluster) == staying

    play(tmp_path, main)
