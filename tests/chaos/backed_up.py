"""Reads a backup that was taken beside `workload.py` and `chain.py`, and checks that it is a cut."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from timetier.cluster.model.keys import split_item_key, split_timeline
from timetier.cluster.model.timelines.erasures import digest_of
from timetier.cluster.model.timelines.heads import head_of
from timetier.cluster.operations.backup.archive.format import Manifest, read_group_rows
from timetier.cluster.operations.backup.archive.reader import ColdSource, find_backup, read_part
from timetier.cluster.operations.backup.archive.table_items import TableItems
from timetier.cluster.operations.backup.archive.target import Target

from ..simulation.histories.cuts import BackedUp, Instant, as_reads, narrow
from ..simulation.histories.history import Operation, Seen, key_of, text_of
from .chain import ANSWERS, GROUP, QUESTIONS, Link, link_name, narrow_by_chain
from .settings import TABLE


@dataclass(frozen=True)
class ReadBackup:
    """`shared`: the timelines of `TABLE`, by owner. `links`: the names of those of the chain that it has."""

    name: str
    began_at: float
    ended_at: float
    shared: dict[str, BackedUp]
    links: set[str]

    def check(self, history: Sequence[Operation], chain: Sequence[Link]) -> tuple[list[str], list[Operation]]:
        """Return why it is no cut, or else reads that have to fit into the history."""
        instant = Instant(self.began_at, self.ended_at)
        narrow(instant, history, self.shared)
        narrow_by_chain(instant, chain, self.links)
        if instant.violation:
            return [f"{self.name} is no cut: {instant.violation}"], []
        return [], list(as_reads(instant, history, self.shared))


def read_backup(folder: Path, name: str, began_at: float, ended_at: float) -> ReadBackup:
    """Read a backup as a restore of its tables does."""
    target = Target.of(str(folder))
    manifest = find_backup(target, name)
    states = (state for part in manifest.parts for state in read_part(target, part, manifest.buckets))
    versions = {state.timeline: state.version for state in states}
    shared, links, asked = dict[str, BackedUp](), set[str](), list[bytes]()
    tables = [table.encode() for table in (TABLE, QUESTIONS, ANSWERS)]
    with (
        closing(ColdSource(target, manifest, None)) as source,
        closing(TableItems(target, manifest, source, tables, None)) as items,
    ):
        while timelines := items.next_timelines():
            for timeline in timelines:
                (_, table, owner), its = split_timeline(timeline), tuple(_items_of(items, timeline))
                if table == TABLE.encode():
                    shared[owner.decode()] = BackedUp(versions[timeline], its)
                elif its:
                    links.add(link_name(table.decode(), owner.decode()))
                    asked.append(owner)
    done = _with_positions(target, manifest)
    links |= {link_name(GROUP, owner.decode()) for owner in asked if digest_of(owner) in done}
    assert done <= set(map(digest_of, asked)), f"{name} has the position of a question that it lacks"
    return ReadBackup(name, began_at, ended_at, shared, links)


def _with_positions(target: Target, manifest: Manifest) -> set[bytes]:
    """Return the digests of the owners whose question is done."""
    groups = [one for one in manifest.saved_groups.groups if (one.table, one.name) == (QUESTIONS, GROUP)]
    rows = [row for group in groups for file in group.positions for row in read_group_rows(target, file)]
    return {row.id for row in rows if int.from_bytes(row.value)}


def _items_of(table: TableItems, timeline: bytes) -> Iterator[Seen]:
    for key, stored in table.items(timeline):
        head = head_of(stored)
        yield Seen(key_of(*split_item_key(key)), text_of(stored if head is None else table.large_value(timeline, head)))
