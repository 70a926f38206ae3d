"""Sees to it that no consumer gets the values of erased owners, and no later group their names. *Pure* (scripts).

Consumers read the log of a single replica, which may have missed a deletion. So `timetier erase` records its version
under a digest of the name (`catalog/erasure_records.py`), and every batch is compared with that.

A group that existed at an erasure has to be told, even without a position for the owner: it may have done work that it
has not recorded. An empty timeline does not show which groups these were, so the record names them.
"""

from __future__ import annotations

from ...errors import TimeTierError
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import timeline_key
from ...model.messages.deletion_summary import all_times
from ..catalog.erasure_records import find_records
from ..requests.read_requests import ReadQueries
from ..requests.reads_and_writes import read_pages
from .group_calls import OwnerChanges, unreadable
from .positions import Place
from .sweeps import OwnerToSweep, Sweep, clearing, next_gaps


def without_erased(
    view: View, table: str, group: str, batches: list[OwnerChanges], *, has_sweeps: bool = True
) -> Script[list[OwnerChanges]]:
    """Return the batches without erased values, and with no work for owners erased before the group was created."""
    records = yield from find_records(view, table, [one.owner for one in batches if one.is_work or one.sweep])
    if not records:
        return batches
    checked = list(batches)
    for at, batch in enumerate(batches):
        if (record := records.get(batch.owner)) is None:
            continue
        if isinstance(record, TimeTierError):
            checked[at] = unreadable(batch.owner, batch.position, record.message)
            continue
        told = max(batch.position, Sweep.decode(batch.sweep).cleared) if batch.sweep else batch.version
        if told < record.version:
            batch = yield from _after_erasure(view, table, batch, record.version, has_sweeps)
        if not batch.position and group not in record.groups and _has_only_erasure(batch, record.version):
            batch = batch._replace(changes=[], missed_deletions=False)
        checked[at] = batch
    return checked


def _has_only_erasure(batch: OwnerChanges, erased: int) -> bool:
    """Return whether a batch tells of nothing after the version `erased`. A lowered horizon adds a version too."""
    if batch.is_long or not batch.version or any(change.kind != "clear" for change in batch.changes):
        return False
    sweep = Sweep.decode(batch.sweep)
    return batch.version == erased or (sweep.cleared == erased and not sweep.spans)


def _after_erasure(view: View, table: str, batch: OwnerChanges, erased: int, has_sweeps: bool) -> Script[OwnerChanges]:
    """Replace a batch from before the version `erased` by one whose items come from strong reads.

    The record alone must hide nothing: after a restore from survivors, its version may be given to another write.
    """
    timeline = timeline_key(table.encode(), batch.owner, view.routing.topology.buckets)
    pages = yield from read_pages(view, ReadQueries([timeline], [b""], [1]), view.settings.timeout_s, own=True)
    if pages.errors:
        return unreadable(batch.owner, batch.position, pages.errors[0].message)
    if pages.versions[0] < erased:
        return batch
    has_items = bool(pages.items[0] or pages.more[0])
    if not has_sweeps:
        return batch._replace(version=pages.versions[0], changes=[], missed_deletions=True, is_long=has_items)
    place = Place(batch.owner, timeline, batch.position, batch.done_us)
    # The sweep ends at the erasure. Its "clear" has the key of the logged one, so it must stand for nothing later.
    if not (has_items and batch.position):
        return clearing(place, Sweep(erased, erased), has_items=has_items)
    sweep = Sweep(erased, erased, (all_times(erased, is_whole=True),))  # gaps, which spare what is done
    return (yield from next_gaps(view, [OwnerToSweep(place, sweep)]))[0]
