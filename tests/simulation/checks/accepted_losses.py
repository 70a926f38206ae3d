"""Checks of the timelines whose loss an operator accepts, and how the truth goes on after that.

What such a timeline has then follows from no chosen entry. So the truth takes it from the replica that has rebuilt it,
once it is compared with what was chosen, and with what the disks had before.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from timetier.cluster.model.keys import is_system, timestamp_floor
from timetier.cluster.model.messages import PUT
from timetier.cluster.nodes.replica.state.receipts import receipt_key
from timetier.cluster.nodes.replica.state.row_kinds import ITEM, RECEIPT
from timetier.cluster.nodes.replica.state.rows import VERSION_BYTES, decode_row, prefix_end, rows_prefix, version_of
from timetier.cluster.nodes.replica.state.timeline import Timeline

from ..environment.disk import SimEngine
from ..trace import show_key, show_timeline
from .truth import Report, Row

if TYPE_CHECKING:
    from ..world import World

NEW_VERSIONS = "no version is given twice"
INTACT_STAYS = "an accepted loss destroys nothing that was intact"


class AcceptedLossChecks:
    """The checks of one run. `is_on`: an operator has begun to accept losses."""

    def __init__(self, world: World, report: Report) -> None:
        self.is_on = False
        self._world = world
        self._report = report
        self._before: set[bytes] = set()  # names of the rows of items and of receipts on any disk

    def begin(self) -> None:
        """Note what the disks have."""
        self.is_on = True
        for name, node in self._world.nodes.items():
            if node.tier == "storage" and (found := self._world.replica(name)):
                self._before.update(found[1].peek_range(ITEM, prefix_end(ITEM)))
                self._before.update(found[1].peek_range(RECEIPT, prefix_end(RECEIPT)))

    def rebuilt(self, name: str, engine: SimEngine, timeline: Timeline) -> None:
        """Check the state that a replica has just made of a timeline, and make it the truth."""
        key, checks = timeline.key, self._world.checks
        history = checks.truth.of(key)
        what = f"{name} has rebuilt {show_timeline(key)} at version {timeline.chosen}"
        self._world.trace.note("check", what)
        if is_system(key):
            self._report(INTACT_STAYS, f"{what}: old links name other files")
            return
        if timeline.chosen <= (reached := max(history.entries, default=0)) + 1:  # that one may be accepted
            self._report(NEW_VERSIONS, f"{what}, but it has had {reached}")
            return
        cold = checks.cold_rows(key)
        newest = {item: (version, PUT, value) for (item, version), value in cold.items()}
        prefix = rows_prefix(key)
        for row_name, row in sorted(engine.peek_range(prefix, prefix_end(prefix)).items()):
            newest[row_name[len(prefix) : -VERSION_BYTES]] = (version_of(row_name), *decode_row(row)[1:])
        floor = timestamp_floor(checks.expiry.horizon_of(key))
        lost = 0
        for item, live in history.items(history.version).items():
            found_version, _, _ = newest.get(item, (0, 0, b""))
            is_deleted_by_open_entry = timeline.cleared >= history.version and timeline.hides(item, live.version)
            if item < floor or is_deleted_by_open_entry:
                continue
            if found_version >= live.version and not timeline.hides(item, found_version):
                continue
            lost += 1
            if (item, live.version) in cold or prefix + item + live.version.to_bytes(VERSION_BYTES) in self._before:
                self._report(INTACT_STAYS, f"{what} without {show_key(item)} of version {live.version}")
        rows = {item: row for item, row in newest.items() if not timeline.hides(item, row[0])}
        for item, (version, kind, value) in rows.items():
            history.note_row(version, kind, item, value)
        receipts = self._before.union(engine.peek_range(RECEIPT + key, prefix_end(RECEIPT + key)))
        history.forget_keys(lambda version: receipt_key(key, version) not in receipts)
        checks.sinks.rebuilt(timeline)
        history.jump(
            timeline.chosen, {item: Row(version, value) for item, (version, kind, value) in rows.items() if kind == PUT}
        )
        self._world.counters["accepted timelines"] += 1
        self._world.counters["items lost with them"] += lost
