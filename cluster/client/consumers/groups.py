"""Creating, joining, resetting and removing groups. *Pure* (scripts, see `effects.py`).

A group exists while it has a roster. Each step can be interrupted, and repeated by anybody. The internal timelines:

| owner | items |
|---|---|
| `groups` | one for each group, so that they can be listed |
| `TABLE/GROUP/roster` | the `Roster` |
| `TABLE/GROUP/bell` | one that is rewritten when workers have to look at the roster; they watch it |
| `TABLE/GROUP/SHARE` | see `positions.py` |
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Annotated, NamedTuple

import msgspec

from ...errors import InvalidRequest, Rejected, TooLarge, VersionConflict
from ...keys import item_key, owner_bytes, timeline_key
from ...messages import DELETE, PUT
from ...scripting.effects import Script, Sleep
from ...scripting.view import View
from ...timelines.shares import CONSUMERS, set_of
from ..arguments import table_bytes
from ..catalog.table_changes import changes_page, earliest_of, positions_in
from ..group_calls import Lease, Progress, Renewal, Start, checked_group
from ..spans import TimelineSpan, read_span
from ..transport.single_calls import read_stored, write_one
from ..transport.write_requests import WriteRequest, wipe_of
from .positions import STATE_TABLE, OtherGeneration, Positions, ShareRecord
from .roster import Lot, Roster

MAX_GROUPS = 1_000  # of a cluster
_KEY: Annotated[bytes, CONSUMERS] = item_key(0)
_decode_roster = msgspec.msgpack.Decoder(Roster).decode


class GroupState(NamedTuple):
    """The `roster` at `version` of its timeline, the version of the `bell`, and whether the group `is_listed`."""

    roster: Roster | None
    version: int
    bell: int
    is_listed: bool


def list_groups(view: View) -> Script[list[tuple[str, str]]]:
    """Return the table and the name of each group, sorted. Some may have no roster, after an interruption."""
    span = TimelineSpan(_list_timeline(view), b"", b"", oldest=True)
    page = yield from read_span(view, span, 2 * MAX_GROUPS, view.settings.timeout_s)
    return sorted((table, name) for table, _, name in (item.id.decode().partition("/") for item in page.items))


def remove_groups_of(view: View, table: str) -> Script[None]:
    """Remove all groups of a table."""
    if CONSUMERS.is_open(view.routing.topology.cluster_version):
        for its_table, name in (yield from list_groups(view)):
            if its_table == table:
                yield from Group(view, table, name).remove()


def _list_timeline(view: View) -> bytes:
    return timeline_key(STATE_TABLE, b"groups", view.routing.topology.buckets)


class Group:
    """One group, whether it exists or not. All scripts raise the errors of their reads and writes."""

    def __init__(self, view: View, table: str, name: str) -> None:
        """Raises InvalidRequest."""
        self.table, self.name = table, checked_group(name)
        self.positions = Positions(view, table_bytes(table), name)
        self._view = view
        path, buckets = f"{table}/{name}".encode(), view.routing.topology.buckets
        self.bell_timeline = timeline_key(STATE_TABLE, path + b"/bell", buckets)
        self._roster_timeline = timeline_key(STATE_TABLE, path + b"/roster", buckets)
        self._list_key = item_key(0, path)

    def read(self) -> Script[GroupState]:
        """Return the state of the group. Raises InvalidRequest during an upgrade from a release without groups."""
        view = self._view
        if not CONSUMERS.is_open(view.routing.topology.cluster_version):
            raise InvalidRequest("consumers need the upgrade to be finished: run `timetier upgrade --finish`")
        # The bell first: it is rung after a change of the roster, so none can fall between the two unheard.
        timelines = [self.bell_timeline, _list_timeline(view)]
        first = yield from read_stored(view, timelines, [_KEY, self._list_key], view.settings.timeout_s)
        found = yield from read_stored(view, [self._roster_timeline], [_KEY], view.settings.timeout_s)
        roster = None if found.items[0] is None else _decode_roster(found.items[0].value)
        return GroupState(roster, found.versions[0], first.versions[0], first.items[1] is not None)

    def why_stale(self) -> Script[Rejected]:
        """Return the error for a caller whose generation is not the present one."""
        if (yield from self.read()).roster is None:
            return self._gone()
        return VersionConflict(f"group {self.name!r} of table {self.table!r} was reset: renew the lease")

    def _gone(self) -> InvalidRequest:
        return InvalidRequest(
            f"table {self.table!r} has no group {self.name!r} any more: it was removed, its table was dropped, or the "
            "cluster was restored from a backup. A new consume() creates it again"
        )

    # ------------------------------------------------------------ workers

    def renew(self, renewal: Renewal) -> Script[Lease]:
        """See `GroupCalls.renew`."""
        view, table, conflicts = self._view, self.table.encode(), 0
        if renewal.cursor is not None:
            positions_in(view, table, renewal.cursor)  # a bad one would stop whoever gets these shares
        in_hand = {owner: self.positions.share_of(owner) for owner in renewal.in_hand}
        while True:
            state = yield from self.read()
            roster = state.roster
            if roster is None and (renewal.generation or renewal.leaves):
                raise self._gone()
            if not state.is_listed:  # also after a removal that has overlapped the creation
                yield from self._add_to_list()
            try:
                if roster is None:
                    yield from self._write(self._new_roster(renewal.start), state.version)
                    continue
                if not roster.is_ready:
                    yield from self._prepare(roster, state.version)
                    return Lease(roster.generation, is_ready=False)
                before = roster.arrangement()
                lease = roster.renew(renewal, state.version + 1, in_hand, partial(earliest_of, view, table))
                yield from self._write(roster, state.version)
            except VersionConflict:
                conflicts += 1
                yield Sleep(view.back_off_s(conflicts))
                continue
            lease.bell = state.bell
            if roster.arrangement() != before and (yield from self._ring()) == state.bell + 1:
                lease.bell += 1  # nobody else has rung meanwhile
            return lease

    def _new_roster(self, start: Start) -> Roster:
        view, shares = self._view, set_of(range(self.positions.count))
        return Roster(view.random.randbytes(8).hex(), start, int(view.wall_s() * 1e6), [Lot(shares, None)])

    def _prepare(self, roster: Roster, version: int) -> Script[None]:
        """Take the next step towards a roster that is ready. Raises VersionConflict if somebody else has taken one."""
        positions, is_skipping = self.positions, roster.start == "now"
        if not (yield from self._align_shares(roster, version)):
            return
        if is_skipping:
            (lot,) = roster.lots
            page = yield from changes_page(self._view, self.table.encode(), lot.cursor)
            reached = [Progress(owner_bytes(owner), done) for owner, done in page.changed]
            try:
                yield from positions.save(roster.generation, reached, is_skip=True)
            except OtherGeneration:
                return
            lot.cursor = page.cursor
            if page.more:
                yield from self._write(roster, version)
                return
            states = dict(enumerate((yield from positions.states(range(positions.count)))))
            skipping = {n: one for n, one in states.items() if one.record == ShareRecord(roster.generation, True)}
            if not (yield from positions.replace(skipping, ShareRecord(roster.generation))):
                return
        roster.is_ready = True
        yield from self._write(roster, version)

    def _align_shares(self, roster: Roster | None, version: int) -> Script[bool]:
        """Empty the shares that are not of a roster's generation. False if that or a share has changed meanwhile."""
        record = None if roster is None else ShareRecord(roster.generation, roster.start == "now")
        states = yield from self.positions.states(range(self.positions.count))
        outdated = {
            share: state
            for share, state in enumerate(states)
            if (state.record and state.record.generation) != (record and record.generation)
        }
        # After the shares: they may belong to a later generation by now.
        if outdated and (yield from self.read()).version != version:
            return False
        return (yield from self.positions.replace(outdated, record))

    # ------------------------------------------------------------ operators

    def reset(self, start: Start) -> Script[None]:
        """Begin anew, with the same workers. Raises InvalidRequest if there is no such group."""
        fresh, is_written = self._new_roster(start), False
        while True:
            state = yield from self.read()
            if state.roster is None:
                raise InvalidRequest(
                    f"table {self.table!r} has no group {self.name!r}: `timetier consumers` lists them"
                )
            if is_written and state.roster.is_ready:
                break
            with suppress(VersionConflict):
                if is_written:
                    yield from self._prepare(state.roster, state.version)
                else:
                    yield from self._write(fresh, state.version)
                    is_written = True
        yield from self._ring()

    def remove(self) -> Script[bool]:
        """Remove all state of the group. Return whether there was any."""
        view, existed = self._view, False
        while True:
            state = yield from self.read()
            existed |= state.is_listed or state.roster is not None
            if not existed:
                return False
            if state.roster is not None:
                with suppress(VersionConflict):
                    yield from write_one(view, wipe_of(self._roster_timeline, state.version), view.settings.timeout_s)
            elif (yield from self._align_shares(None, state.version)):
                break
        yield from write_one(view, wipe_of(self.bell_timeline, -1), view.settings.timeout_s)  # which also rings it
        unlisting = WriteRequest(_list_timeline(view), bytes((DELETE,)), [self._list_key], [b""])
        yield from write_one(view, unlisting, view.settings.timeout_s)
        return True

    # ------------------------------------------------------------ writes

    def _add_to_list(self) -> Script[None]:
        if len((yield from list_groups(self._view))) >= MAX_GROUPS:
            message = f"the cluster has {MAX_GROUPS} groups, which is the limit: `timetier consumers remove` some"
            raise TooLarge(message, limit=MAX_GROUPS)
        yield from self._put(_list_timeline(self._view), self._list_key, b"")

    def _write(self, roster: Roster, if_version: int) -> Script[int]:
        return self._put(self._roster_timeline, _KEY, msgspec.msgpack.encode(roster), if_version)

    def _ring(self) -> Script[int]:
        return self._put(self.bell_timeline, _KEY, b"")

    def _put(self, timeline: bytes, key: bytes, value: bytes, if_version: int = -1) -> Script[int]:
        request = WriteRequest(timeline, bytes((PUT,)), [key], [value], if_version)
        return write_one(self._view, request, self._view.settings.timeout_s)
