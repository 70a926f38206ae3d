"""Checks of the version cache (G6): its contents at the start of a boot, and all its answers, must match the disk."""

from __future__ import annotations

from collections.abc import Callable

from timetier.cluster.access.catalog.drop_links import notes_timeline
from timetier.cluster.access.chunks.notes import unannounced_timeline
from timetier.cluster.access.consumers.positions import STATE_TABLE
from timetier.cluster.model.blocks.erasure_rounds import run_timeline
from timetier.cluster.model.keys import parts_timeline, system_timeline, timeline_key
from timetier.cluster.model.timelines.internal import Internal
from timetier.cluster.model.timelines.partitions import PARTITIONS
from timetier.cluster.nodes.replica.state.rows import TimelineMeta, log_key, meta_key, prefix_end
from timetier.cluster.nodes.replica.state.version_cache import DIGEST_BYTES, DIRTY
from timetier.cluster.nodes.replica.state.version_tracker import VersionTracker
from timetier.cluster.operations.scaling.placement_log import log_timeline

from ..environment.disk import SimDisk, SimEngine
from ..environment.version_memory import clean_entries
from ..plan import BUCKETS, TABLE, Plan, map_for
from ..trace import show_timeline
from .large_values import RESET_TIMELINE, TIMELINE
from .truth import Truth

_OF_A_GROUP = ["groups", *(f"{TABLE}/g/{name}" for name in ("roster", "bell", *range(PARTITIONS)))]
EFFECTS = timeline_key(b"_effects", b"all", BUCKETS)
OF_CONSUMERS = [EFFECTS, *(timeline_key(STATE_TABLE, name.encode(), BUCKETS) for name in _OF_A_GROUP)]


class VersionCacheChecks:
    """The checks of one run. `finds`, `answers`: number of entries checked."""

    def __init__(self, plan: Plan, truth: Truth, report: Callable[[str, str], None]) -> None:
        self.finds = self.answers = 0
        self._truth = truth
        self._report = report
        owners = [timeline_key(TABLE.encode(), owner.encode(), BUCKETS) for owner in plan.shape.owners]
        own = [run_timeline(BUCKETS), unannounced_timeline(BUCKETS), log_timeline(map_for(plan.shape.most_groups))]
        own += [
            notes_timeline(BUCKETS),
            *(
                timeline_key(b"_timetier", name, BUCKETS)
                for name in (b"prefixes", b"chunks", b"drops", b"dropped", b"backups", b"erased", b"leases")
            ),
        ]
        own += [
            kind.in_bucket(at, BUCKETS)
            for kind in (Internal.PROBE, Internal.ERASURES, Internal.CHUNKS)
            for at in range(BUCKETS)
        ]
        owners += [TIMELINE, RESET_TIMELINE, *own]  # a backup asks for the parts of internal timelines too
        owners += OF_CONSUMERS
        self._timelines = [*owners, *map(parts_timeline, owners), *map(system_timeline, range(BUCKETS))]
        self._by_digest: dict[bytes, bytes] = {}
        self._has_bad_blocks = plan.shape.has_bad_blocks
        self._never_asked: set[bytes] = set()  # digests of timelines while they are relearned

    def replica(self, name: str, versions: VersionTracker, engine: SimEngine, disk: SimDisk) -> None:
        """Observe a boot from its start."""
        self._by_digest = self._by_digest or {versions.digest(key): key for key in self._timelines}
        if self._has_bad_blocks and not self._never_asked:
            self._never_asked = {versions.digest(b"lost" + key) for key in self._timelines}
        cache = versions.cache
        unchecked = cache.look_up

        def look_up(digests: bytes) -> list[int]:
            found = unchecked(digests)
            names = [digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)]
            for digest, version in zip(names, found, strict=True):
                if version != DIRTY:
                    self.answers += 1
                    self._check(name, engine, disk, digest, version)
            return found

        cache.look_up = look_up  # type: ignore[method-assign]
        for digest, version in clean_entries(versions.cache):
            if digest not in self._never_asked:
                self.finds += 1
                self._check(name, engine, disk, digest, version)

    def _check(self, name: str, engine: SimEngine, disk: SimDisk, digest: bytes, version: int) -> None:
        """Check that a clean version was chosen, is on the disk, and is followed by no accepted entry."""
        timeline = self._by_digest.get(digest)
        if timeline is None:
            self._report("G6: the version cache is true", f"{name} has version {version} of a digest that nobody has")
            return
        rows = disk.engine.synced
        history = self._truth.timelines.get(timeline)
        row = rows.get(meta_key(timeline))
        marked = TimelineMeta.decode(row).chosen if row is not None else 0
        wrong = ""
        if engine.peek_range(log_key(timeline, version + 1), prefix_end(b"L" + timeline)) or marked > version:
            wrong = "but has accepted a later entry"
        elif marked < version and log_key(timeline, version) not in rows:
            wrong = "which is not on its disk"
        elif version > (max(history.entries, default=0) if history is not None else 0):
            wrong = "which nobody has taken for chosen"
        if wrong:
            what = f"version {version} of {show_timeline(timeline)} in the version cache of {name}"
            self._report("G6: the version cache is true", f"{what}, {wrong}")
