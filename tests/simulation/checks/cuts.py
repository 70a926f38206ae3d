"""Checks that each backup is a cut (`histories/cuts.py`), and has each timeline as it was then.

The times are stricter than those of clients, and known for links, parts and positions too: a write begins when the
first replica stores its entry, and is known when the first one considers it chosen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import TYPE_CHECKING

from timetier.cluster.access.consumers.positions import POSITION, STATE_TABLE
from timetier.cluster.model.keys import is_internal, item_key, split_timeline, timeline_key, timestamp_floor
from timetier.cluster.model.messages import PUT, TimelineState
from timetier.cluster.model.timelines.erasures import digest_of
from timetier.cluster.model.timelines.id_kinds import keyed_id_of, without_holds
from timetier.cluster.model.timelines.partitions import partition_of
from timetier.cluster.nodes.replica.state.receipts import decode_receipt
from timetier.cluster.nodes.replica.state.row_kinds import LOG
from timetier.cluster.nodes.replica.state.rows import VERSION_BYTES, decode_record, decode_row, log_entry, version_of
from timetier.cluster.nodes.replica.state.saved_receipts import decode_saved
from timetier.cluster.operations.backup.archive.format import Manifest, read_group_rows
from timetier.cluster.operations.backup.archive.reader import ColdSource, read_part
from timetier.cluster.operations.backup.archive.table_items import TableItems
from timetier.cluster.operations.backup.archive.target import Target

from ...helpers.fakes.memory_engine import Batch
from ..histories.cuts import Instant
from ..plan import BUCKETS, TABLE
from ..trace import show_timeline
from .truth import Entry, History, Truth

if TYPE_CHECKING:
    from ..world import World

IS_A_CUT = "a backup is a cut"
AS_IT_WAS = "a backup has each timeline as it was"
HAS_ITS_KEYS = "a backup has the keys of its writes, and no others"


class CutChecks:
    """The checks of one run."""

    def __init__(self, world: World, truth: Truth, report: Callable[[str, str], None]) -> None:
        self._world = world
        self._truth = truth
        self._report = report
        self._is_on = world.plan.has_backups
        self._stored_s: dict[tuple[bytes, int], dict[Entry, float]] = {}  # each value that was proposed for an entry
        self._chosen_s: dict[bytes, dict[int, float]] = {}

    def committed(self, batch: Batch, read: Callable[[bytes, int, list[bytes]], Entry]) -> None:
        """Note the entries that a replica stores. `read` returns one, by timeline, number and request ids."""
        for name, row in batch if self._is_on else ():
            if row is not None and name.startswith(LOG) and (record := decode_record(row)).keys:
                timeline, number = name[len(LOG) : -VERSION_BYTES], log_entry(name)
                if (entry := read(timeline, number, record.request_ids)).keys is not None:
                    self._stored_s.setdefault((timeline, number), {}).setdefault(entry, self._world.loop.now)

    def chosen(self, timeline: bytes, number: int) -> None:
        """Note an entry that a replica considers chosen."""
        self._chosen_s.setdefault(timeline, {}).setdefault(number, self._world.loop.now)

    def check(self, target: Target, manifest: Manifest, began_s: float) -> dict[bytes, History]:
        """Check a backup that has just ended. Return the history of each timeline in it."""
        states: dict[bytes, list[TimelineState]] = {}
        for part in manifest.parts:
            for state in read_part(target, part, manifest.buckets):
                states.setdefault(state.timeline, []).append(state)
        histories = {timeline: self._history_of(installments) for timeline, installments in states.items()}
        instant = Instant(began_s, self._world.loop.now)
        for timeline in sorted({*histories, *self._chosen_s}):
            if not is_internal(split_timeline(timeline)[1]):
                self._narrow(instant, timeline, histories.get(timeline, History()))
        self._narrow_by_positions(instant, target, manifest)
        if instant.violation:
            self._report(IS_A_CUT, f"{manifest.name}: {instant.violation}")
        self._check_items(target, manifest, histories)
        for timeline, installments in states.items():
            self._check_keys(installments, histories[timeline])
        return histories

    def _history_of(self, installments: list[TimelineState]) -> History:
        """Return the history that ends with a state. Its last entry may be one that is never chosen."""
        timeline, version = installments[0].timeline, installments[0].version
        history = self._truth.of(timeline).up_to(version)
        chosen = history.entries.get(version)
        fitting = [one for one in self._stored_s.get((timeline, version), ()) if _fits(one, installments)]
        if fitting and chosen not in fitting:
            history = history.up_to(version - 1)
            history.entries[version] = fitting[0]
            history.advance()
            self._world.counters["entries in backups that were not chosen"] += 1
        if history.version != version:
            self._report(AS_IT_WAS, f"nobody has proposed version {version} of {show_timeline(timeline)} in it")
        return history

    def _check_keys(self, installments: list[TimelineState], history: History) -> None:
        if installments[0].receipts is None or history.jump_to or self._world.plan.shape.keys_for_s:
            return  # of an earlier format; or keys may have been lost, or have expired
        saved = [one for installment in installments for one in decode_saved(installment.receipts or b"")]
        found = {(at, one) for at, row, _ in saved for one in decode_receipt(row).request_ids if keyed_id_of(one)}
        known = {at: entry.request_ids for at, entry in history.entries.items() if entry.request_ids}
        expected = {(at, one) for at, ids in known.items() for one in ids if keyed_id_of(one)}
        if wrong := expected ^ {(at, one) for at, one in found if at in known or at > history.version}:
            versions = sorted({at for at, _ in wrong})
            self._report(
                HAS_ITS_KEYS, f"it differs at the versions {versions} of {show_timeline(installments[0].timeline)}"
            )
        self._world.counters["keys in backups"] += len(found)

    def _narrow(self, instant: Instant, timeline: bytes, backed_up: History) -> None:
        version, name = backed_up.version, show_timeline(timeline)
        last = backed_up.entries.get(version)
        if last in (stored_s := self._stored_s.get((timeline, version), {})):
            instant.has(f"version {version} of {name}", stored_s[last])
        is_other = self._truth.of(timeline).entries.get(version, last) != last
        for number, chosen_s in self._chosen_s.get(timeline, {}).items():
            if number > version or (number == version and is_other):
                instant.lacks(f"version {number} of {name}", chosen_s)

    def _narrow_by_positions(self, instant: Instant, target: Target, manifest: Manifest) -> None:
        files = [file for group in manifest.saved_groups.groups for file in group.positions]
        saved = {row.id: int.from_bytes(row.value) for file in files for row in read_group_rows(target, file)}
        for owner in self._world.plan.shape.owners if self._world.plan.shape.has_consumers else ():
            partition = timeline_key(STATE_TABLE, f"{TABLE}/g/{partition_of(_timeline(owner))}".encode(), BUCKETS)
            history, digest = self._truth.of(partition), digest_of(owner.encode())
            if history.jump_to:
                continue  # positions go back with an accepted loss
            key, position = item_key(POSITION, digest), saved.get(digest, 0)
            stored_s = [at_s for at_s, value in self._puts(partition, key) if int.from_bytes(value) == position]
            if stored_s:
                instant.has(f"position {position} of {owner}", min(stored_s))
            elif position:
                self._report(AS_IT_WAS, f"{manifest.name} has position {position} of {owner}, which nobody wrote")
            for number, chosen_s in self._chosen_s.get(partition, {}).items():
                if (row := history.states.get(number, {}).get(key)) and int.from_bytes(row.value) > position:
                    instant.lacks(f"position {int.from_bytes(row.value)} of {owner}", chosen_s)
            self._world.counters["positions in backups"] += bool(position)

    def _puts(self, timeline: bytes, key: bytes) -> Iterator[tuple[float, bytes]]:
        """Yield time and value of each write of an item that any replica has stored."""
        for (its, _), proposed in self._stored_s.items():
            for entry, at_s in proposed.items() if its == timeline else ():
                for kind, written, value in zip(entry.kinds, entry.keys or (), entry.values, strict=True):
                    if (kind, written) == (PUT, key):
                        yield at_s, value

    def _check_items(self, target: Target, manifest: Manifest, histories: dict[bytes, History]) -> None:
        """Check what a restore of the table would give, from rows and cold blocks."""
        source, found = ColdSource(target, manifest, None), dict[bytes, dict[bytes, bytes]]()
        with closing(source), closing(TableItems(target, manifest, source, [TABLE.encode()], None)) as items:
            while timelines := items.next_timelines():
                found |= {timeline: dict(items.items(timeline)) for timeline in timelines}
        for owner in self._world.plan.shape.owners:
            timeline = _timeline(owner)
            history = histories.get(timeline, History())
            floor = timestamp_floor(self._world.checks.expiry.accepted_horizon(timeline))
            restored = {key: value for key, value in found.get(timeline, {}).items() if key >= floor}
            if restored != {key: row.value for key, row in history.items(history.version).items() if key >= floor}:
                self._report(AS_IT_WAS, f"{manifest.name} has {restored} as version {history.version} of {owner}")


def _fits(entry: Entry, installments: list[TimelineState]) -> bool:
    """Return whether an entry can be the last one of a state, by its requests and the rows that it has written."""
    version = installments[0].version
    request_ids = next(
        (ids for installment in installments for number, ids in installment.request_ids if number == version), None
    )
    if request_ids and without_holds(list(request_ids)) != without_holds(list(entry.request_ids)):
        return False
    written = set(zip(entry.keys or (), entry.values, strict=True))
    rows = (one for installment in installments for one in zip(installment.row_keys, installment.rows, strict=True))
    own = [(name[:-VERSION_BYTES], *decode_row(row)) for name, row in rows if version_of(name) == version]
    # Only the time tells it from a later proposal for a retry of the same requests.
    return all((key, value) in written and time_us == entry.written for key, time_us, _, value in own)


def _timeline(owner: str) -> bytes:
    return timeline_key(TABLE.encode(), owner.encode(), BUCKETS)
