"""How far the consumer groups are behind. *Pure* (scripts, see `effects.py`).

It is measured as a new worker would find its work: from the stored cursors and notes, and the positions. So it needs no
worker, and believes none. The work is bounded, and the figures of a group that is far behind are lower bounds.
"""

from __future__ import annotations

from contextlib import suppress

from ...keys import owner_bytes, timeline_key
from ...scripting.effects import Script
from ...scripting.view import View
from ...status.consumers import FailingOwner, GroupLag
from ...timelines.partitions import CONSUMERS
from ..catalog.table_changes import changes_page, earliest_of
from ..group_calls import MOST_AT_ONCE, NotesPlace
from .batches import Place, read_entries
from .groups import Group, list_groups
from .membership import Membership
from .positions import OtherGeneration, Standing

MOST_PAGES = 5
NAMED_FAILING = 10
_SAMPLE = 50  # owners whose first waiting change is looked up


def measure_groups(view: View, table: str | None = None) -> Script[list[GroupLag]]:
    """Return the lag of all groups, or of those of a table. Raises the errors of reads."""
    if not CONSUMERS.is_open(view.routing.topology.cluster_version):
        return []
    found = []
    for its_table, name in (yield from list_groups(view)):
        group = Group(view, its_table, name)
        if table in (None, its_table) and (membership := (yield from group.read()).membership) is not None:
            lag: GroupLag = {
                "table": its_table,
                "group": name,
                "workers": len(membership.workers),
                "owners": 0,
                "versions": 0,
                "lag_s": 0.0,
                "is_exact": False,
                "failing": 0,
                "failing_owners": [],
            }
            with suppress(OtherGeneration):  # it is being created, reset or removed
                if membership.is_ready:
                    yield from _measure(view, group, membership, lag)
            found.append(lag)
    return found


def _measure(view: View, group: Group, membership: Membership, lag: GroupLag) -> Script[None]:
    table, positions = group.table.encode(), group.positions
    noted = yield from positions.pending(
        membership.generation, [NotesPlace(partition) for partition in range(positions.count)]
    )
    notes = sorted(noted.notes, key=lambda note: -note.failures)
    failing = [note for note in notes if note.failures]
    wanted = {note.owner: note.wanted for note in notes}
    cursor, more = (
        earliest_of(view, table, [assignment.cursor for assignment in membership.assignments if assignment.partitions]),
        True,
    )
    for _ in range(MOST_PAGES):
        page = yield from changes_page(view, table, cursor)
        for owner, version in page.changed:
            wanted[owner_bytes(owner)] = max(version, wanted.get(owner_bytes(owner), 0))
        cursor, more = page.cursor, page.more
        if not more:
            break
    owners, behind = list(wanted), dict[bytes, Standing]()
    for start in range(0, len(owners), MOST_AT_ONCE):
        some = owners[start : start + MOST_AT_ONCE]
        standings = yield from positions.read(membership.generation, some)
        behind |= {owner: one for owner, one in zip(some, standings, strict=True) if one.position < wanted[owner]}
    lag["owners"], lag["versions"] = len(behind), sum(wanted[owner] - one.position for owner, one in behind.items())
    lag["is_exact"], lag["failing"] = not (more or noted.rest), len(failing)
    lag["failing_owners"] = [
        FailingOwner(owner=note.owner.decode(errors="backslashreplace"), failures=note.failures)
        for note in failing[:NAMED_FAILING]
    ]
    if behind:
        # The noted owners come first, and then those that the journal has told first.
        names = list(behind)
        sample = dict.fromkeys(names[:_SAMPLE] + names[len(notes) :][:_SAMPLE])
        since_us = yield from _waiting_since_us(view, table, {owner: behind[owner] for owner in sample})
        lag["lag_s"] = round(max(0.0, view.wall_s() - max(since_us, membership.created_us) / 1e6), 3)


def _waiting_since_us(view: View, table: bytes, behind: dict[bytes, Standing]) -> Script[int]:
    """Return when the oldest waiting change was written. Beyond the log, take the time of the owner's last work."""
    buckets = view.routing.topology.buckets
    places = {Place(timeline_key(table, owner, buckets), one.position): one for owner, one in behind.items()}
    found, _ = yield from read_entries(view, list(places))
    times = [
        changes.entries[0].written if changes.entries else standing.done_us
        for place, standing in places.items()
        if (changes := found.get(place.timeline)) is not None
    ]
    return min(times, default=int(view.wall_s() * 1e6))
