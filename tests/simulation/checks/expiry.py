"""Checks of retention and of wiped timelines: expired or wiped items stay hidden, and are deleted from the disks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from timetier.cluster.model.blocks.block import DecodedBlock
from timetier.cluster.model.blocks.link import RECORDS_AT, Block, Link, hold_key, horizon_key
from timetier.cluster.model.keys import (
    MIN_TIMESTAMP,
    bucket_of,
    is_system,
    split_item_key,
    split_timeline,
    system_timeline,
    timeline_hash,
)
from timetier.cluster.model.messages import ERASE, PUT, WIPE
from timetier.cluster.model.timelines.deleted_spans import DeletedSpan, DeletedSpans, is_erased, span_of, with_span
from timetier.cluster.nodes.replica.state.bucket_summaries import NO_SUMMARY
from timetier.cluster.nodes.replica.state.rows import VERSION_BYTES, decode_row, rows_prefix
from timetier.cluster.nodes.replica.state.sink_bounds import table_prefix_of

from ...helpers.fakes.memory_engine import Batch
from ..plan import TABLE
from ..trace import show_key, show_timeline
from .truth import Entry, Truth

if TYPE_CHECKING:
    from ..world import World

EXPIRED_WRITE = "expired write"  # the kind of an operation that is refused for its age, and so has not failed
READABLE = "an acknowledged write can be read"
_HORIZON_KEY = horizon_key(TABLE.encode())
Read = Callable[[Link, Block], DecodedBlock | None]


class ExpiryChecks:
    """The checks of one run.

    `on_chosen(bucket, horizon, lowers, since_s)` is called when the first replica knows that a horizon is chosen:
    that happened between `since_s` and now.
    """

    def __init__(self, world: World, truth: Truth, report: Callable[[str, str], None]) -> None:
        self.on_chosen: Callable[[int, int, bool, float], None] = lambda _bucket, _horizon, _lowers, _since_s: None
        self._world = world
        self._truth = truth
        self._report = report
        self._accepted_s: dict[bytes, float] = {}  # by the name of the horizon's row: when it was first on a disk
        self._accepted: dict[int, int] = {}  # by bucket, the greatest horizon that was on any disk
        self._steps: dict[int, list[tuple[int, dict[bytes, int]]]] = {}  # by bucket: horizons, and the versions then

    # ------------------------------------------------------------ horizons

    def committed(self, batch: Batch) -> None:
        """Record the time at which a replica commits a horizon to its engine."""
        for name, row in batch:
            is_system_row = row is not None and name[:1] == b"R" and name[5:7] == b"\x00\x00"
            if is_system_row and name[7:-VERSION_BYTES] == _HORIZON_KEY:
                self._accepted_s.setdefault(name, self._world.loop.now)
                _, kind, value = decode_row(row or b"")
                bucket, horizon = bucket_of(name[1:]), _decoded(value) if kind == PUT else MIN_TIMESTAMP
                self._accepted[bucket] = max(horizon, self._accepted.get(bucket, horizon))

    def horizon_before(self, timeline: bytes, version: int) -> int:
        """Return a horizon that was chosen before any replica could report an entry."""
        steps = self._steps.get(bucket_of(timeline), [])
        return max((horizon for horizon, last in steps if last.get(timeline, 0) < version), default=MIN_TIMESTAMP)

    def accepted_horizon(self, timeline: bytes) -> int:
        """Return the greatest horizon that a reader of a timeline can know of."""
        return self._accepted.get(bucket_of(timeline), MIN_TIMESTAMP)

    def chosen(self, system: bytes, known: int) -> None:
        """Check the entries of a system timeline after `known`, which are chosen."""
        history = self._truth.of(system)
        for version in range(known + 1, history.version + 1):
            row, horizon = history.items(version).get(_HORIZON_KEY), self.horizon(system, version)
            lowers = horizon < self.horizon(system, version - 1)
            if lowers and hold_key(TABLE.encode()) not in history.items(version - 1):
                self._report(
                    "horizons never decrease", f"{show_timeline(system)}: {horizon} at {version}, without a hold"
                )
            if lowers or (row is not None and row.version == version):
                name = rows_prefix(system) + _HORIZON_KEY + version.to_bytes(VERSION_BYTES, "big")
                last = {key: max(one.entries, default=0) for key, one in self._truth.timelines.items()}
                earlier = [] if lowers else self._steps.get(bucket_of(system), [])
                self._steps[bucket_of(system)] = [*earlier, (horizon, last)]
                self.on_chosen(bucket_of(system), horizon, lowers, self._accepted_s.get(name, 0.0))

    def applied_horizon(self, timeline: bytes) -> int:
        """Return the lowest horizon that a replica of a timeline goes by; none while one of them does not run."""
        running = [self._world.replica(name) for name in self._world.voters(timeline)]
        place = table_prefix_of(timeline)
        return min(
            (found[0].core.summaries.known.get(place, NO_SUMMARY) if found else NO_SUMMARY).horizon for found in running
        )

    def acknowledged(self, timeline: bytes, timestamps: Sequence[int], horizon: int) -> None:
        """Check the items of an acknowledged write. `horizon`: the `applied_horizon` when it was called."""
        if min(timestamps, default=horizon) < min(horizon, self.applied_horizon(timeline)):
            self._report(
                READABLE, f"{show_timeline(timeline)} has taken {min(timestamps)}, below the horizon {horizon}"
            )

    def horizon(self, system: bytes, version: int | None = None) -> int:
        """Return a bucket's horizon as of a version of its system timeline, by default the last one."""
        history = self._truth.of(system)
        at = history.version if version is None else min(version, history.version)
        row = history.items(at).get(_HORIZON_KEY)
        return MIN_TIMESTAMP if row is None else _decoded(row.value)

    def horizon_of(self, timeline: bytes, version: int | None = None) -> int:
        """Return the horizon that applies to the items of a timeline."""
        is_plain = not is_system(timeline) and split_timeline(timeline)[1] == TABLE.encode()
        return self.horizon(system_timeline(bucket_of(timeline)), version) if is_plain else MIN_TIMESTAMP

    # ------------------------------------------------------------ at rest

    def rows_are_gone(self) -> None:
        """Check that no replica has an expired row."""
        for name, node in self._world.nodes.items():
            found = self._world.replica(name) if node.tier == "storage" else None
            for timeline in sorted(self._truth.timelines) if found is not None else []:
                horizon, prefix = self.horizon_of(timeline), rows_prefix(timeline)
                for row in found[1].peek_range(prefix, prefix[:-1] + bytes((prefix[-1] + 1,))) if found else []:
                    key = row[len(prefix) : -VERSION_BYTES]
                    if RECORDS_AT <= split_item_key(key)[0] < horizon:
                        self._report(
                            "what has expired is freed",
                            f"{name} has a row of {show_key(key)} of {show_timeline(timeline)}, horizon {horizon}",
                        )
                        return

    def wipes_are_noted(self, links: Callable[[bytes, int], list[Link]]) -> None:
        """Check that each replica has recorded each wiped timeline whose rows are still in blocks."""
        for timeline, deleted, link in self._held(links):
            for name in self._world.voters(timeline):
                found = self._world.replica(name)
                if found is not None and found[1].peek(b"W" + timeline) is None:
                    self._report(
                        "wiped timelines are not forgotten",
                        f"{name} has no note of {show_timeline(timeline)}, of which {deleted} was deleted; the link of "
                        f"window {link.window_start} holds it as of {link.rules_of(_hash(timeline))}",
                    )
                    return

    def wiped_rows_are_gone(self, links: Callable[[bytes, int], list[Link]], read: Read) -> None:
        """Check that no linked block holds a row that was wiped, or that has expired with all of its window."""
        for timeline, deleted, link in self._held(links):
            for block in link.blocks_of(split_timeline(timeline)[2]):
                decoded = read(link, block)
                keys, _, versions, _ = decoded.rows_of(split_timeline(timeline)[2]) if decoded else ([], [], [], [])
                for key, version in zip(keys, versions, strict=True):
                    if is_erased(deleted, key, version):
                        self._report(
                            "what was wiped goes with the next run",
                            f"a block of window {link.window_start} holds version {version} of {show_key(key)} of "
                            f"{show_timeline(timeline)}, of which {deleted} was deleted",
                        )
                        return

    def _held(self, links: Callable[[bytes, int], list[Link]]) -> Iterator[tuple[bytes, DeletedSpans, Link]]:
        """Yield (timeline, deleted spans, link) where a link indicates that its blocks may hold deleted rows."""
        for timeline, history in sorted(self._truth.timelines.items()):
            if is_system(timeline):
                continue
            deleted: DeletedSpans = ()
            for number in sorted(history.entries):
                for erasure in deletions_of(history.entries[number], number):
                    deleted = with_span(deleted, erasure)
            system = system_timeline(bucket_of(timeline))
            for link in links(system, self._truth.of(system).version) if deleted else []:
                if link.table == split_timeline(timeline)[1] and link.holds_deleted(_hash(timeline), 0, deleted):
                    yield timeline, deleted, link


def deletions_of(entry: Entry, number: int) -> list[DeletedSpan]:
    """Return what an entry deletes together: a wipe is a span without bounds."""
    spans = [
        (b"", b"") if kind == WIPE else span_of(key)
        for kind, key in zip(entry.kinds, entry.keys or (), strict=False)
        if kind in (WIPE, ERASE)
    ]
    return [DeletedSpan(*span, number - 1) for span in spans]


def _hash(timeline: bytes) -> int:
    _, table, owner = split_timeline(timeline)
    return timeline_hash(table, owner)


def _decoded(value: bytes) -> int:
    return int.from_bytes(value, "little", signed=True)
