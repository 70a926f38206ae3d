"""How far the consumer groups are behind. *Pure* (scripts, see `effects.py`).

It is measured as a new worker would find its work: from the stored cursors, pending entries and positions. So it needs
no worker, and believes none. Unless the first waiting change of every owner was seen, the lag is unknown.
"""

from __future__ import annotations

from contextlib import suppress

from ...base.status.consumers import GroupLag, unmeasured
from ...errors import OutcomeUnknown, TimeTierError, Unavailable
from ...infra.scripting.bucket_ownership import despite_moves
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import NotServed
from ...infra.scripting.view import View
from ...model.keys import timestamp_floor
from ...model.messages import TimelineChanges
from ...model.timelines.version_bases import LEAST_BASE, VersionBases
from ..catalog.table_changes import earliest_of, read_changes
from ..requests.records import Scan
from ..requests.spans import TimelineSpan
from .change_batches import later_spans, read_entries
from .group_calls import MOST_AT_ONCE, Noted
from .groups import Group, list_groups
from .losses import not_erased
from .membership import Membership
from .positions import OtherGeneration, Place

MOST_OWNERS = 200_000  # that one measurement of a group looks up
NAMED_OWNERS = 10
_PAGE_COST, _SPAN_COST = 10, 200  # in owners
_LEAST_JUMP = 10**6

Bookmarks = dict[str, tuple[str | None, str, dict[bytes, int]]]
"""By generation: a stored cursor, a later one, and the versions of the owners between them that were behind."""


def measure_groups(view: View, table: str | None = None, bookmarks: Bookmarks | None = None) -> Script[list[GroupLag]]:
    """Return the lag of all groups, or of those of a table. Raises the error of listing them.

    `bookmarks`: pass the same each time, and the journal is read only once for a group whose cursor stands still.
    """
    found, generations, bookmarks = [], set(), {} if bookmarks is None else bookmarks
    for group in [Group(view, *names) for names in (yield from list_groups(view)) if table in (None, names[0])]:
        lag = unmeasured(group.table, group.name)
        try:
            state = yield from group.read()
            if (membership := state.membership) is None:
                continue
            generations.add(membership.generation)
            yield from _Measurement(view, group, membership, lag).run(state.written_us, bookmarks)
        except OtherGeneration:
            lag["unknown"] = "the group is being created or reset; a worker finishes that"
        except TimeTierError as error:
            lag["unknown"] = error.message
        found.append(lag)
    for generation in bookmarks.keys() - generations:
        del bookmarks[generation]
    return found


def _name_owners(lag: GroupLag, pending: list[Noted], too_long_s: float) -> None:
    named = [(note.owner.decode(errors="backslashreplace"), note) for note in pending]
    failing = sorted((-note.failures, name) for name, note in named if note.failures)
    held = sorted((-note.held_s, name) for name, note in named if note.held_s > too_long_s)
    lag["failing"] = len(failing)
    lag["failing_owners"] = [{"owner": owner, "failures": -count} for count, owner in failing[:NAMED_OWNERS]]
    lag["held_owners"] = [{"owner": owner, "held_s": round(-held_s, 3)} for held_s, owner in held[:NAMED_OWNERS]]


class _Measurement:
    """Fills in the figures of one group. They are lower bounds at every step."""

    def __init__(self, view: View, group: Group, membership: Membership, lag: GroupLag) -> None:
        self._view, self._positions, self._membership, self._lag = view, group.positions, membership, lag
        self._behind: dict[bytes, int] = {}  # by owner: the version that it has to reach
        self._has_jump = False
        self._base = VersionBases(view.routing.topology.version_bases).of_table(group.table.encode())
        self._since_us = float("inf")
        self._budget = MOST_OWNERS
        self._lost: dict[Place, int] = {}  # the ends of the gaps whose losses are yet to be noted

    def run(self, written_us: int, bookmarks: Bookmarks) -> Script[None]:
        lag, membership, now_s = self._lag, self._membership, self._view.wall_s()
        alive = [
            worker
            for worker in membership.workers
            if now_s - (worker.renewed_us or written_us) / 1e6 < worker.takeover_s
        ]
        lag["workers"] = len(alive)
        if not membership.is_ready:
            raise OtherGeneration
        try:
            pending = yield from self._positions.all_pending(membership.generation)
            _name_owners(lag, pending, min((worker.takeover_s for worker in alive), default=0.0))
            yield from self._add({note.owner: note.wanted for note in pending})
            yield from self._follow(bookmarks)
            lag["is_exact"] = not self._has_jump
        except Unavailable as error:
            lag["unknown"] = error.message
        with suppress(Unavailable, OutcomeUnknown):  # the lag is known without it
            yield from self._count_losses()
        if self._since_us <= membership.created_us:  # nothing has waited for the group before it existed
            self._since_us, lag["unknown"] = membership.created_us, ""
        lag["lag_s"] = round(max(0.0, self._view.wall_s() - self._since_us / 1e6), 3)

    def _count_losses(self) -> Script[None]:
        lag, lost, generation = self._lag, list(self._lost.items()), self._membership.generation
        lag["lost_owners"] = lag["gap_owners"]
        for start in range(0, len(lost), MOST_AT_ONCE):
            yield from self._positions.note_losses(generation, dict(lost[start : start + MOST_AT_ONCE]))
        noted, noted_us = yield from self._positions.losses()
        lag["lost_owners"] = max(lag["gap_owners"], noted)
        if noted and not lag["gap_owners"]:
            lag["lost_s"] = round(abs(self._view.wall_s() - noted_us / 1e6), 3)

    def _follow(self, bookmarks: Bookmarks) -> Script[None]:
        view, table, generation = self._view, self._lag["table"].encode(), self._membership.generation
        cursor = earliest_of(
            view, table, [assignment.cursor for assignment in self._membership.assignments if assignment.partitions]
        )
        stored = cursor
        if generation in bookmarks and bookmarks[generation][0] == stored:
            _, cursor, behind = bookmarks[generation]
            yield from self._add(behind)

        def read_to_the_end() -> Script[None]:
            nonlocal cursor
            while True:
                found = yield from read_changes(view, table, cursor)
                cursor = found.cursor
                yield from self._add(found.versions)
                if len(self._behind) <= MOST_AT_ONCE:
                    bookmarks[generation] = stored, cursor, dict(self._behind)
                if found.more:
                    self._spend(_PAGE_COST + len(found.versions))
                elif found.is_moving:
                    raise NotServed("buckets are being handed over to another storage group")
                else:
                    return

        yield from despite_moves(view, read_to_the_end, retried=NotServed)

    def _add(self, versions: dict[bytes, int]) -> Script[None]:
        """Add to the lag each owner whose position is below its version in `versions`."""
        owners, lag = [owner for owner, version in versions.items() if version > self._behind.get(owner, 0)], self._lag
        for start in range(0, len(owners), MOST_AT_ONCE):
            some = owners[start : start + MOST_AT_ONCE]
            places, problems = yield from self._positions.read(self._membership.generation, some)
            places = [place for place in places if place.position < versions[place.owner]]
            new = [place for place in places if place.owner not in self._behind]
            for owner, _, position, *_ in places:
                lag["versions"] += self._versions_between(self._behind.get(owner, position), versions[owner])
                self._behind[owner] = versions[owner]
            lag["owners"] = len(self._behind)
            yield from self._date(new)
            if problems:
                raise Unavailable(min(problems.values()))

    def _versions_between(self, low: int, high: int) -> int:
        """Return how many versions follow `low` up to `high`. Of an unknown jump, only the last one counts."""
        if low < self._base < high < self._base + _LEAST_JUMP:
            return high - self._base  # it has jumped after a restore
        if high < LEAST_BASE or high - low < _LEAST_JUMP:
            return high - low
        self._has_jump = True
        return 1

    def _date(self, places: list[Place]) -> Script[None]:
        """Find out when the first change after each of these positions was written, and whether any is lost."""
        while places:
            found, problems = yield from read_entries(self._view, places, only_times=True)
            self._lag["unknown"] = min(problems.values(), default=self._lag["unknown"])
            self._since_us = min([self._since_us, *(log.entries[0].written for log in found.values() if log.entries)])
            gaps = [(place, log) for place in places if (log := found.get(place.timeline)) and not log.entries]
            # A version that a restore has given is no change.
            lost = [at for at, log in gaps if log.is_lost and not LEAST_BASE <= log.version <= self._base]
            doubted = yield from not_erased(self._view, self._lag["table"], lost)
            for place, log in gaps:
                yield from self._look_at_items(place, log, may_be_lost=place in doubted)
            places = [place for place in places if place.timeline not in found and place.timeline not in problems]

    def _look_at_items(self, place: Place, gap: TimelineChanges, *, may_be_lost: bool) -> Script[None]:
        """Do the same where no entry is left: an item knows its version, and when that was written.

        No change is lost if each of the missing versions still has an item.
        """
        if not may_be_lost and self._since_us <= self._membership.created_us:
            return
        first = max(place.position, self._base) + 1
        wanted, versions = range(first, max(first, gap.version if may_be_lost else 0) + 1), set[int]()
        self._lag["gap_owners"] += may_be_lost  # until the items show otherwise, which may take too long
        self._spend(_SPAN_COST)
        for low, last in (yield from later_spans(self._view, place, self._behind[place.owner])):
            scan = Scan(self._view, TimelineSpan(place.timeline, timestamp_floor(low), b"", oldest=True), _SPAN_COST)
            while page := (yield from scan.next_page()):
                written = {item.version: item.written_us for item in page.items if item.version > place.position}
                self._since_us = min([self._since_us, *written.values()])
                versions.update(version for version in written if version in wanted)
                if len(versions) == len(wanted):
                    self._lag["gap_owners"] -= may_be_lost
                    return
                self._spend(_SPAN_COST)
                if page.items and page.items[-1].timestamp > last:
                    break
        if may_be_lost:
            self._lost[place] = gap.version
        if first not in versions:
            self._lag["unknown"] = (
                "the first change that waits for an owner is no longer kept, and no item has its time"
            )

    def _spend(self, cost: int) -> None:
        self._budget -= cost
        if self._budget < 0:
            raise Unavailable("there are too many changes to look at")
