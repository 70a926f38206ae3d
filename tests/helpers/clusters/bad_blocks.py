"""Real damage in the table files of a `ClockedCluster`."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from random import Random

from timetier import TimeTierError
from timetier.cluster.base.support.key_ranges import KeyRange
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import split_timeline, timeline_key
from timetier.cluster.nodes.replica.state.engine import RowsUnreadable
from timetier.cluster.nodes.replica.state.row_kinds import end_of
from timetier.cluster.nodes.replica.state.rows import meta_key
from timetier.cluster.nodes.replica.upkeep.gaps import note_gaps
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.operations.admin.losses import LossReport, find_losses, mark_repaired

from clusters.clocked_cluster import ClockedCluster

Truth = dict[str, list[bytes]]


async def fill(cluster: ClockedCluster, owners: int = 40, items: int = 5) -> Truth:
    """Write items, which each replica then has in a table file, and none in a cache. Return their values by owner."""
    random = Random(1)
    truth = {f"o{number:03}": [random.randbytes(1_000) for _ in range(items)] for number in range(owners)}
    await cluster.table.put_many([(owner, at, value) for owner in truth for at, value in enumerate(truth[owner])])
    await asyncio.sleep(5)
    await cluster.restart(*cluster.names)
    return truth


def key_of(cluster: ClockedCluster, owner: str) -> bytes:
    return timeline_key(b"t", owner.encode(), cluster.topology.buckets)


def tables_of(cluster: ClockedCluster, node: str) -> list[Path]:
    return sorted((cluster.folder / node).glob("engine*/*.sst"))


def flip(table: Path, offset: int) -> None:
    with table.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1]))


def damage_value(cluster: ClockedCluster, node: str, value: bytes) -> None:
    """Flip a bit of a value, or flip it back."""
    (table,) = [one for one in tables_of(cluster, node) if value[100:140] in one.read_bytes()]
    flip(table, table.read_bytes().index(value[100:140]) - 1)


async def damage_votes(cluster: ClockedCluster, node: str, owner: str) -> None:
    """Flip a bit in the block with the meta row of a timeline, and restart its node."""
    await cluster.stop_nodes(node)
    table = max(tables_of(cluster, node), key=lambda one: one.stat().st_size)
    key = meta_key(key_of(cluster, owner))
    for offset in range(0, table.stat().st_size, 500):  # compression hides where it is
        flip(table, offset)
        with closing(RocksEngine(table.parent, create=False, cache_mb=8, write_buffer_mb=4)) as engine:
            try:
                next(engine.scan(key, key + b"\0"))
            except RowsUnreadable:
                break
        flip(table, offset)
    else:
        raise AssertionError("no block has the row")
    await cluster.start(node)


async def lose_rows(cluster: ClockedCluster, node: str, *gaps: KeyRange) -> None:
    """Stop a node, and leave its database as a cut does that has taken some ranges of rows."""
    if node in cluster.storage:
        await cluster.stop_nodes(node)
    (folder,) = (cluster.folder / node).glob("engine*")
    with closing(RocksEngine(folder, create=False, cache_mb=8, write_buffer_mb=4)) as engine:
        facts = engine.spare.rows
        assert facts is not None
        for gap in gaps:
            engine.delete_range(*gap)
        note_gaps(engine, sorted(gaps), facts)


async def lose(cluster: ClockedCluster, node: str, *of_kinds: bytes) -> None:
    """Do the same with all rows of some kinds."""
    await lose_rows(cluster, node, *((kind, end_of(kind)) for kind in of_kinds))


def rows_of(cluster: ClockedCluster, node: str, *of_kinds: bytes) -> dict[bytes, bytes]:
    engine = cluster.storage[node]._life_cycle.engine
    assert engine is not None
    return {name: row for kind in of_kinds for name, row in engine.scan(kind, end_of(kind))}


async def readable(cluster: ClockedCluster, truth: Truth) -> set[str]:
    """Return the owners that can be read. No answer may be wrong."""

    async def is_read(owner: str) -> bool:
        try:
            assert await cluster.values(owner) == truth[owner], owner
        except TimeTierError:
            return False
        return True

    found = await asyncio.gather(*map(is_read, truth))
    return {owner for owner, is_found in zip(truth, found, strict=True) if is_found}


def alarm_of(cluster: ClockedCluster, node: str) -> str:
    """Return what a replica says of the timelines that it has lost; "" if there are none."""
    return "".join(cluster.storage[node].status()["quarantine"])


def cuts_of(cluster: ClockedCluster, node: str) -> int:
    """Return how many tables a node has cut out since its start."""
    return cluster.storage[node].counters.totals.get("tables_cut_out", 0)


async def losses(cluster: ClockedCluster, *, accepts: bool = False) -> LossReport:
    """Do the replicas' part of `timetier repair --accept-loss`, as for timelines on which nothing depends."""
    report = await drive(find_losses(cluster.topology, accepts=accepts), cluster.client)
    if accepts:
        await drive(mark_repaired(cluster.topology, report.unrepaired), cluster.client)
    return report


def owners_in(timelines: list[bytes]) -> set[str]:
    return {split_timeline(key)[2].decode() for key in timelines}
