"""A restore is paused, and another command ends it. When it goes on, it writes nothing, and says what has happened."""

from __future__ import annotations

import asyncio

import pytest
from clusters.many_groups import play
from clusters.scripted_cluster import QUICK
from fakes.pickled_tasks import PausingTransport
from support.markers import marker
from timetier.cluster.model.messages import AskRestored, BeginRestore, FileRemove, FileWrite, Restore, Write
from timetier.cluster.model.placement.topology import BEGINNING, Restoring
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import abandon_restore, restore_backup
from timetier.cluster.operations.backup.restore.restore_calls import RestoreEnded
from timetier.cluster.operations.backup.take.take import take_backup

OWNERS = [f"u{number}" for number in range(8)]
SHAPE = {"storage_groups": 1, "cold_groups": 1}

pytestmark = pytest.mark.medium


class Control:
    def __init__(self, cluster):
        self.cluster = cluster

    async def raise_version_base(self, table, base):
        self.cluster.change_topology(version_bases={table: base})

    async def set_restoring(self, restore, phase):
        if phase != BEGINNING or not self.cluster.topology.restoring:
            self.cluster.change_topology(restoring=Restoring(restore, phase) if phase else None)


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    folder = tmp_path_factory.mktemp("overtaken")
    target = Target.of(str(folder / "backups"))

    async def steps(cluster):
        await cluster.table.put_many([(owner, 1, marker(number)) for number, owner in enumerate(OWNERS)])
        await cluster.sink()
        await take_backup(cluster.store.view, cluster.client, target, "one")

    play(folder / "old", steps, **SHAPE)
    return target


async def restore(cluster, transport, target):
    view, manifest = cluster.connect().view, find_backup(target, "one")
    return await restore_backup(view, transport, Control(cluster), target, manifest, settings=QUICK)


async def paused_restore(cluster, target, kind):
    """Return the transport and the task of a restore that is about to send a message of this kind."""
    transport = PausingTransport(cluster, "paused", lambda message: isinstance(message, kind))
    task = asyncio.create_task(restore(cluster, transport, target))
    await transport.has_paused.wait()
    return transport, task


@pytest.mark.parametrize("cold_groups", [1, 2], ids=["files are copied", "files are rewritten"])
@pytest.mark.parametrize("kind", [Write, BeginRestore, FileWrite, Restore, AskRestored])
def test_an_overtaken_restore_brings_no_erased_value_back_and_says_so_at_once(tmp_path, target, kind, cold_groups):
    def cold_files():
        return {path: path.read_bytes() for path in tmp_path.glob("cold*/**/*.arrow*")}

    async def steps(cluster):
        transport, first = await paused_restore(cluster, target, kind)
        await restore(cluster, cluster.client, target)
        assert cold_files()
        for owner in OWNERS:
            await cluster.table.delete_timeline(owner)
        for path in cold_files():  # as a purge does
            node = path.relative_to(tmp_path).parts[0]
            await cluster.client.call(node, FileRemove([path.name]), 5.0)
        assert not cold_files()
        epoch, began_s = cluster.topology.epoch, cluster.now()
        transport.goes_on.set()
        with pytest.raises(RestoreEnded, match=r"another command has ended the restore .* The cluster serves"):
            await first
        assert not cold_files() and cluster.topology.epoch == epoch and cluster.now() - began_s < QUICK.max_wait_s
        assert not any(page.items for page in await cluster.table.timelines(OWNERS))

    play(tmp_path, steps, **SHAPE | {"cold_groups": cold_groups, "cluster_id": "another"})


def test_a_restore_that_was_abandoned_says_so(tmp_path, target):
    async def steps(cluster):
        transport, first = await paused_restore(cluster, target, FileWrite)
        await abandon_restore(cluster.store.view, cluster.client, Control(cluster))
        transport.goes_on.set()
        with pytest.raises(RestoreEnded, match="was abandoned"):
            await first
        assert not list(tmp_path.glob("cold*/**/*.arrow*"))

    play(tmp_path, steps, **SHAPE, cluster_id="another")
