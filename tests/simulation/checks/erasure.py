"""Checks of erasure: a round leaves no value that was deleted before it began, and no block loses a row too early."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING

from timetier.cluster.errors import Corrupt
from timetier.cluster.model.blocks.block import DecodedBlock, checksum, decode_block, read_index
from timetier.cluster.model.blocks.link import Block, Link
from timetier.cluster.model.keys import timeline_hash, timeline_key, timestamp_floor
from timetier.cluster.operations.sink.run_record import RunRecord

from ..plan import BUCKETS
from ..trace import show_key, show_timeline
from .truth import Truth

if TYPE_CHECKING:
    from ..world import World

Versions = dict[bytes, int]


class ErasureChecks:
    """The check of one run of the simulation."""

    def __init__(self, world: World, truth: Truth, report: Callable[[str, str], None]) -> None:
        self._world = world
        self._truth = truth
        self._report = report
        self._of_run: dict[int, Versions] = {}  # of all timelines when an epoch was taken
        self._of_round: dict[int, Versions] = {}  # those of the run that began it, by its `began_us`
        self._erased: dict[
            int | None, Versions
        ] = {}  # those of the last round that has ended, by cold group or for all
        self._erased_us: dict[int | None, int] = {}
        self._linked: dict[tuple[int, bytes], set[tuple[bytes, bytes, int]]] = {}  # rows, by bucket and table

    def link(self, link: Link, read: Callable[[Link, Block], DecodedBlock | None], horizon: int) -> None:
        """Check a new link: a replica that may answer by it knows what has replaced each row that it lacks."""
        linked = self._linked.setdefault((link.bucket, link.table), set())
        low, high = timestamp_floor(link.window_start), timestamp_floor(link.window_end)
        before = {row for row in linked if low <= row[1] < high}  # of several windows, if it merges them
        linked -= before
        rows: set[tuple[bytes, bytes, int]] = set()
        for block in link.blocks:
            decoded = read(link, block)
            if decoded is None:
                return
            its = decoded.all_rows()
            rows.update(zip(its.owners, its.keys, its.versions, strict=True))
        linked |= rows
        for owner, key, version in sorted(before - rows):
            timeline = timeline_key(link.table, owner, BUCKETS)
            history, needed = self._truth.of(timeline), link.needed_version(timeline_hash(link.table, owner))
            live = history.items(needed).get(key) if needed <= history.version else None
            if key >= timestamp_floor(horizon) and live is not None and live.version == version:
                self._report(
                    "G8: every item is hot or behind a link",
                    f"run {link.run} takes {show_key(key)} of {show_timeline(timeline)} out of its block, though a "
                    f"replica may answer at version {needed}, which has it",
                )

    def keep_only(self, groups: Collection[int]) -> None:
        """Forget what the sections of other cold groups have said: blocks may move now."""
        for group in self._erased_us.keys() - {None, *groups}:
            self._erased.pop(group, None)
            del self._erased_us[group]

    def record(self, record: RunRecord, group: int | None) -> None:
        """Check a chosen state of the record of the sink's runs, or of the section of a cold group."""
        if record.epoch not in self._of_run:
            self._of_run[record.epoch] = {key: history.version for key, history in self._truth.timelines.items()}
        rounds = record.erasure
        if rounds.last is not None:
            self._of_round.setdefault(rounds.last.began_us, self._of_run[record.epoch])
        if rounds.erased_us and rounds.erased_us != self._erased_us.get(group):
            self._erased[group] = self._of_round[rounds.erased_us]
            self._check_all()
        self._erased_us[group] = rounds.erased_us

    def _check_all(self) -> None:
        for node in self._world.nodes.values():
            for path in node.cold.files() if node.tier == "cold" else []:
                if not self.check_file(node.name, path.name, bytes(node.cold.names[path].data)):
                    return
        for url, stored in self._world.checks.objects.files(in_use=True):
            if not self._world.checks.objects.is_overdue(url):
                folder, _, name = url.rpartition("/")
                self.check_file(folder, name, stored.data)

    def check_file(self, holder: str, name: str, data: bytes) -> bool:
        """Check, and return whether, a file has no row that was gone before the last round that has ended."""
        group = int(re.findall(r"(?:cold|group)-(\d+)", holder)[-1]) if self._erased.keys() - {None} else None
        erased = self._erased.get(group) or self._erased.get(None, {})
        for timeline, key, version in _rows(name, data) if erased else ():
            then = erased.get(timeline, 0)
            history = self._truth.of(timeline)
            if then < history.jump_to and history.is_accepted(key, version):
                continue
            live = history.items(then).get(key)
            if version <= then and (live is None or live.version != version):
                self._report(
                    "deleted means gone",
                    f"after a round of erasure {holder} has {show_key(key)} of {show_timeline(timeline)} "
                    f"in {name}: its version {version} was gone by version {then}, before the round",
                )
                return False
        return True


def _rows(name: str, data: bytes) -> Iterator[tuple[bytes, bytes, int]]:
    """Yield timeline, item key and version of the rows of a file, as far as faults have left it intact."""
    try:
        index = read_index(data)
    except Corrupt:
        return
    for entry in index.blocks if index.metadata.get("timetier.file") == name else []:
        encoded = data[entry.offset : entry.offset + entry.length]
        if checksum(encoded) == entry.crc:
            rows = decode_block(encoded).all_rows()
            for owner, key, version in zip(rows.owners, rows.keys, rows.versions, strict=True):
                yield timeline_key(index.table, owner, BUCKETS), key, version
