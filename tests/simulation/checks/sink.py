"""Checks of the sink's runs: epochs, fencing of cold nodes, grace periods of replaced files, garbage, wiped rows."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

from timetier.cluster.model.blocks.block import DecodedBlock, checksum
from timetier.cluster.model.blocks.erasure_rounds import RECORD_KEY, run_timeline
from timetier.cluster.model.blocks.link import Block, Link
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.timelines.deleted_spans import DeletedSpan, last_version
from timetier.cluster.nodes.cold.fence import EPOCH_FILE
from timetier.cluster.nodes.replica.state.timeline import Timeline
from timetier.cluster.operations.sink.run_record import RUNNING, RunRecord, decode_record, section_key

from ..plan import BUCKETS
from ..trace import show_timeline
from .erasure import ErasureChecks
from .expiry import deletions_of
from .truth import Truth

if TYPE_CHECKING:
    from ..world import World

_SUFFIX = ".arrow"


class SinkChecks:
    """The checks of one run of the simulation. `grace_s`: how long a file is kept after its last block was replaced."""

    def __init__(self, world: World, truth: Truth, report: Callable[[str, str], None]) -> None:
        self.grace_s = world.plan.shape.orphan_grace_s
        self._world = world
        self._truth = truth
        self._report = report
        self.erasure = ErasureChecks(world, truth, report)
        self._epochs: dict[str, int] = {}  # by file prefix
        self._last_epochs: dict[bytes, int] = {}  # by item of the record
        self._takers: defaultdict[bytes, tuple[int, int]] = defaultdict(lambda: (0, 0))  # likewise
        self._told: dict[str, int] = {}  # greatest epoch seen on the disk of each cold node
        self._began_s: dict[str, float] = {}  # by name of the run
        self._named: dict[bytes, Counter[str]] = {}  # files that the links of a bucket refer to, by system timeline
        self._names: Counter[str] = Counter()  # of all buckets
        self._unnamed_at: dict[str, float] = {}
        self._known: set[tuple[bytes, int, int, str]] = set()
        self._wiped: dict[bytes, list[tuple[float, DeletedSpan]]] = {}  # when, and what

    # ------------------------------------------------------------ epochs

    def record(self, version: int) -> None:
        """Check a chosen entry of the record's timeline: epochs are unique per run and never decrease."""
        history = self._truth.of(run_timeline(BUCKETS))
        rows = history.items(version)
        records = {key: decode_record(row.value) for key, row in rows.items()}
        head = records.get(RECORD_KEY, RunRecord())
        groups = {section_key(group): group for group in head.sections or ()}
        self.erasure.keep_only(groups.values())
        for key, record in records.items():
            if rows[key].version == version and (key == RECORD_KEY or record.taken_by):
                self._check_writer(key, record, head)
            if key == RECORD_KEY or key in groups:
                self._began_s.setdefault(record.run, self._world.loop.now)
                self.erasure.record(record, groups.get(key))

    def _check_writer(self, key: bytes, record: RunRecord, head: RunRecord) -> None:
        least = (
            self._last_epochs.get(key, 0) if record.prefix in self._epochs else max(self._epochs.values(), default=0)
        )
        known = self._epochs.setdefault(record.prefix, record.epoch)
        self._last_epochs[key] = record.epoch
        if known != record.epoch or record.epoch < least:
            self._report("epochs of the sink", f"{record.run} writes epoch {record.epoch}: known {self._epochs}")
        elif list(self._epochs.values()).count(record.epoch) > 1:
            self._report("epochs of the sink", f"two runs have epoch {record.epoch}: {self._epochs}")
        if record.taken_by:
            is_current = (
                record.taken_by[0] == head.epoch and head.state == RUNNING and record.taken_by >= self._takers[key]
            )
            if not is_current:
                self._report("a task of a fenced run stops", f"attempt {record.taken_by} writes its section: {head}")
            self._takers[key] = record.taken_by
            self._world.counters["repeated shares"] += record.taken_by[1] > 0 and record.state != RUNNING

    def file_named(self, node: str, source: Path, path: Path) -> None:
        """Check a file that a cold node has renamed: its run must not be fenced there by a later one.

        `source`: the previous name; copies from a peer do not come from a run.
        """
        told = self._told[node] = max(self._told.get(node, 0), self._on_disk(node))
        rebalancing, group = self._world.topology.cold_rebalancing, self._world.nodes[node].group
        is_removed = rebalancing is not None and not rebalancing.is_under_way and group not in rebalancing.goal_groups
        if is_removed and path.name.endswith(_SUFFIX):
            self._report("removed groups are empty", f"{node} takes {path.name} after its group was removed")
        prefix = path.name.removesuffix(_SUFFIX).rpartition("-")[0]
        epoch = self._epochs.get(prefix)
        if node in self._world.lost_disks:
            return  # a replaced disk is filled from the peers, including garbage
        if not path.name.endswith(_SUFFIX) or epoch is None or source.name != path.name + ".part":
            return
        if epoch < told:
            self._report("cold nodes fence stale runs", f"{node} takes {path.name} of epoch {epoch} after epoch {told}")

    def node_is_gone(self, node: str) -> None:
        """Forget a removed cold node: a later one of its name has an empty folder."""
        self._told.pop(node, None)

    def _on_disk(self, node: str) -> int:
        """Return the epoch on a cold node's disk."""
        for path, inode in self._world.nodes[node].cold.synced_names.items():
            if path.name == EPOCH_FILE:
                number, _, crc = bytes(inode.synced).partition(b" ")
                return int(number) if crc == f"{checksum(number):08x}".encode() else 0
        return 0

    # ------------------------------------------------------------ files

    def links_chosen(
        self, system: bytes, links: list[Link], read: Callable[[Link, Block], DecodedBlock | None]
    ) -> None:
        """Update the links of a bucket, and check new ones."""
        before, now = self._named.get(system, Counter()), Counter(b.file for link in links for b in link.blocks)
        self._named[system] = now
        self._names += now
        self._names -= before
        for file in before:
            if file not in self._names:
                self._unnamed_at[file] = self._world.loop.now
        self._check_windows(system, links)
        for link in links:
            place = system, link.window_start, link.generation, link.run
            if place not in self._known:
                self._known.add(place)
                self._no_wiped_rows(link, read)
                self.erasure.link(link, read, self._world.checks.expiry.horizon(system, self._truth.of(system).version))

    def _check_windows(self, system: bytes, links: list[Link]) -> None:
        """Check that windows never overlap, and that each owner of a window is in one file."""
        for one, other in pairwise(sorted(links, key=lambda link: (link.table, link.window_start))):
            if one.table == other.table and one.window_end > other.window_start:
                self._report("windows never overlap", f"{show_timeline(system)}: {one.window_start} has the next one")
        for link in links:
            self._world.counters["windows in several files"] += len({block.file for block in link.blocks}) > 1
            if any(a.last_owner == b.first_owner and a.file != b.file for a, b in pairwise(link.blocks)):
                self._report("an owner's blocks are in one file", f"{show_timeline(system)}: {link.window_start}")

    def file_removed(self, node: str, path: Path) -> None:
        """Check a file that a cold node removes: no reader may need it."""
        if self._is_erased(node, path):
            return  # the order may have waited while files arrived; `all_links` counts the other copies
        if path.name in self._names:
            self._report("G8: every item is hot or behind a link", f"{node} removes {path.name}, which links name")
        since_s = self._world.loop.now - self._unnamed_at.get(path.name, -math.inf)
        # A run times the grace by its clock. Where that steps, the history shows that readers only start over.
        if since_s < self.grace_s and not self._world.plan.shape.exact_clocks:
            self._report(
                "files outlive their readers",
                f"{node} removes {path.name} {since_s:.3f} s after its last block was replaced, not {self.grace_s:g} s",
            )

    def _is_erased(self, node: str, path: Path) -> bool:
        """Return whether the file's disk is out of service, and being emptied at an operator's order."""
        ordinals = [n for its, n in self._world.erased_disks if its == node and path.parent.name == f"disk-{n}"]
        service = self._world.nodes[node].service if ordinals else None
        return any(service is None or not service.disk_manager.disk(ordinal).readable for ordinal in ordinals)

    def no_garbage(self) -> None:
        """Check that after runs without errors each file is referred to by a link."""
        for node in self._world.nodes.values():
            clean = node.tier == "cold" and not self._world.lost_disks  # else a disk that had failed may keep some
            for path in node.cold.files() if clean else []:
                if path.name.endswith(_SUFFIX) and path.name not in self._names:
                    self._report("garbage goes", f"{node.name} still has {path.name}, which no link names")
        for key, _ in self._world.checks.objects.files(in_use=True):
            if key.rpartition("/")[2] not in self._names:
                self._report("no leak remains", f"{key} is left after the scheduled comparison, and no link names it")
        self._world.checks.objects.all_are_due()
        self._world.checks.objects.left_groups_are_empty()

    # ------------------------------------------------------------ wiped rows

    def chosen(self, timeline: bytes, number: int) -> None:
        """Record the deletions of many items in a chosen entry of a timeline."""
        for erasure in deletions_of(self._truth.of(timeline).entries[number], number):
            self._wiped.setdefault(timeline, []).append((self._world.loop.now, erasure))

    def rebuilt(self, timeline: Timeline) -> None:
        """Forget the deletions that an accepted loss has taken."""
        self._wiped[timeline.key] = [
            (at_s, one)
            for at_s, one in self._wiped.get(timeline.key, [])
            if one.version <= timeline.wiped or one in timeline.deleted_spans
        ]

    def _no_wiped_rows(self, link: Link, read: Callable[[Link, Block], DecodedBlock | None]) -> None:
        """Check that a run does not copy rows that were wiped before it began."""
        began_s = self._began_s.get(link.run, -math.inf)
        for block in link.blocks if self._wiped else []:
            if not block.file.startswith(link.run + "-") and len({one.file for one in link.blocks}) > 1:
                continue  # it has stayed in its file
            decoded = read(link, block)
            rows = decoded.all_rows() if decoded is not None else None
            columns = zip(rows.owners, rows.keys, rows.versions, strict=True) if rows is not None else ()
            for owner, key, version in columns:
                timeline = timeline_key(link.table, owner, BUCKETS)
                before = [one for at_s, one in self._wiped.get(timeline, []) if at_s < began_s and one.covers(key)]
                wiped = last_version(before)
                if version <= wiped:
                    self._report(
                        "what was wiped goes with the next rewrite",
                        f"run {link.run} carries a row of {show_timeline(timeline)} of version {version} along, which "
                        f"was wiped up to {wiped} before the run began",
                    )
                    return
