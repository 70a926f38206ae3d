"""Counts the owners for which a group has lost changes. *Pure* (scripts, see `effects.py`).

A gap has lost nothing if each of its versions still has an item. Once the position has passed it, nobody can tell. So a
loss is noted with the positions by whoever sees it first: a measurement of the lag, or a worker that is about to get
the gap. That one reads no item for it. Those of a long timeline it reads anyway, and reports what they lack.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from ...errors import OutcomeUnknown, Unavailable
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.timelines.erasures import ErasedOwner
from ...model.timelines.version_bases import VersionBases
from ..catalog.erasure_records import find_records
from .change_batches import OwnerBeyondLog
from .group_calls import OwnerChanges
from .groups import Group
from .positions import Place
from .sweeps import Sweep, last_missing


def not_erased(view: View, table: str, places: Sequence[Place]) -> Script[set[Place]]:
    """Return the places whose owners were not erased since: an erasure is no loss."""
    records = yield from find_records(view, table, [place.owner for place in places])
    erased = {owner: record.version for owner, record in records.items() if isinstance(record, ErasedOwner)}
    return {place for place in places if erased.get(place.owner, 0) <= place.position}


def note_evident_losses(
    view: View, group: Group, generation: str, owners: Sequence[OwnerBeyondLog], batches: Sequence[OwnerChanges]
) -> Script[None]:
    """Note the losses that the batches of some owners show. Raises OtherGeneration."""
    found = {batch.owner: batch for batch in batches}
    base = VersionBases(view.routing.topology.version_bases).of_table(group.table.encode())
    gaps = {one.place: one.last for one in owners if _shows_loss(one.sweep, found.get(one.place.owner), base)}
    with suppress(Unavailable, OutcomeUnknown):  # a figure must hold up no work
        if gaps and (lost := (yield from not_erased(view, group.table, list(gaps)))):
            yield from group.positions.note_losses(generation, {at: last for at, last in gaps.items() if at in lost})


def _shows_loss(sweep: Sweep | None, batch: OwnerChanges | None, base: int) -> bool:
    """`base`: the versions up to this one may have been skipped by a restore."""
    if sweep is None or not sweep.is_lost:
        return False
    # Its spans may also be of later deletions, which still wait.
    if sweep.cleared or any(span.version <= sweep.through for span in sweep.spans):
        return True
    if batch is None or batch.problem or batch.is_long:
        return sweep.missing > base
    return last_missing(batch) > base
