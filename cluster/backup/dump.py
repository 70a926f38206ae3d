"""Timelines of one storage group for a backup, each at a strong snapshot. *Pure* (scripts, see `effects.py`).

A page comes from one replica. It is accepted if it has every timeline that a majority of the replicas knows in its
range, each at a version that is at least every version acknowledged before the check. So a majority is asked for names,
then for versions, as for a strong read. The page itself does not prove which names exist: its replica may have accepted
the first entry of a timeline without knowing that it was chosen. If a replica lacks something, the page is requested
again, from the next replica. A timeline under constant writes passes, because later pages are compared with an earlier
check.

While buckets move between storage groups, replicas leave out those that they do not serve. So a page states which
buckets the majority that was asked for names has served all the time (`bucket_ownership.py`): it is complete for these
only.

The parts of a large value (`heads.py`) are in a later timeline of the bucket, so they are read at another instant than
its head. Two rules make sure that they are there:

- *Not too early.* Parts are acknowledged before their head is written. So their timeline must have a version that was
  asked for after the heads were read. If the page of the heads has less, it ends before the parts.
- *Not too late.* Whoever deletes parts first writes to the bucket's system timeline, after their head has gone. So the
  version of that timeline is asked for after the parts were read. If it has changed, the bucket is read again.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ..errors import ProtocolError, Unavailable
from ..keys import bucket_of, is_parts_table, is_system, parts_timeline, split_timeline, system_timeline
from ..messages import AskChosen, ChosenList, Dump, Dumped, TimelineState, unpack_i64
from ..placement.rebalancing import Rebalancing
from ..replica.state.rows import ROW_HEAD_BYTES
from ..scripting.bucket_ownership import ServedBuckets, query_rebalancing, served_between, served_versions
from ..scripting.effects import Call, Script, Sleep, reason_of
from ..scripting.view import View
from ..sink.settings import SinkSettings
from ..sink.storage_calls import ask_first
from ..support.backoff import doubled_s
from ..timelines.heads import MARKER

_ATTEMPT_FACTOR = 4  # times `SinkSettings.attempts`
_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 1.0
_VERSIONS_AT_ONCE = 1_000
_END = b"\xff" * 8


class DumpPosition(NamedTuple):
    """Where a dump resumes: at a timeline's key (or a prefix of one); within that timeline, if `version` is not -1."""

    cursor: bytes
    version: int = -1
    row_cursor: bytes = b""


class DumpPage(NamedTuple):
    """One page of a dump.

    `systems`: for each state, the version of its bucket's links at which it was read; for parts, afterwards.
    `following`: None at the end.
    `whole`: False if the timeline that was to be continued starts over, so that its earlier pieces no longer count.
    `served`: buckets of which this page, and those before it since the last restart, have all timelines in their range.
    """

    states: list[TimelineState]
    systems: list[int]
    following: DumpPosition | None
    whole: bool
    served: ServedBuckets = np.zeros(0, np.bool_)


class GroupDump:
    """Reads one storage group, page by page. `replica`: the one that is asked first."""

    def __init__(self, view: View, group: int, settings: SinkSettings, replica: int = 0) -> None:
        self._view = view
        self._group = group
        self._settings = settings
        nodes = view.routing.storage_nodes(group)
        self._nodes = nodes[replica:] + nodes[:replica]
        self._majority = len(self._nodes) // 2 + 1
        self._names: dict[str, _TimelineNames] = {}
        self._parts: set[bytes] = set()  # timelines of parts that are still to come; `_names` may be older than they
        self._sender = 0  # the replica that sent the last page: it keeps the version of an unfinished timeline

    def restart(self) -> None:
        """Forget the names read ahead, because the next page is not the following one."""
        self._names.clear()
        self._parts.clear()

    def page(self, position: DumpPosition, known: bytes | None = None) -> Script[DumpPage]:
        """Return the states from `position` on. `known`: see `Dump`.

        Raises Unavailable if there is no strong snapshot, ProtocolError.
        """
        floors: dict[bytes, int] = {}
        links: dict[int, int] = {}
        reason = "replicas are stale"
        first = self._sender if position.version >= 0 else 0
        for attempt in range(_ATTEMPT_FACTOR * self._settings.attempts):
            if attempt:
                yield Sleep(doubled_s(_PAUSE_S, attempt - 1, _LONGEST_PAUSE_S))
            try:
                page = yield from self._attempt(position, known, (first + attempt) % len(self._nodes), floors, links)
            except Unavailable as error:
                reason = error.message
                continue
            if page is not None:
                cursor = page.following.cursor if page.following is not None else _END
                for names in self._names.values():
                    names.forget_before(cursor)
                self._parts = {name for name in self._parts if name >= cursor}
                return page
        raise Unavailable(f"no strong snapshot of the timelines from {position.cursor!r} on: {reason}")

    def _attempt(
        self, position: DumpPosition, known: bytes | None, turn: int, floors: dict[bytes, int], links: dict[int, int]
    ) -> Script[DumpPage | None]:
        """Return a page, requested first from replica `turn`; None if it lacks something.

        `floors`: versions that it must have reached, as far as known; `links`: by bucket, the version of its links at
        that time.
        """
        view, settings = self._view, self._settings
        message = Dump(position.cursor, settings.scan_bytes, position.version, position.row_cursor, known)
        nodes = self._nodes[turn:] + self._nodes[:turn]
        sender, answer = yield from ask_first(view, nodes, message, Dumped, settings)
        self._sender = self._nodes.index(sender)
        page = page_of(answer, position)
        names, asked = yield from self._known(position.cursor, page.following)
        held = {state.timeline: state.version for state in page.states}
        found = {bucket_of(state.timeline): version for state, version in zip(page.states, page.systems, strict=True)}
        if moved := {bucket for bucket, version in found.items() if version > links.get(bucket, 0)}:
            for timeline in [timeline for timeline in floors if bucket_of(timeline) in moved]:
                del floors[timeline]  # blocks of later links may hold later versions
        links.update(found)
        if position.version >= 0 and page.whole:
            floors[position.cursor] = 0  # its version was checked with its first piece
        timelines = {*names, *held}
        yield from self._ask_versions(timelines - floors.keys(), floors)
        behind = {name for name in timelines if held.get(name, 0) < floors[name]}
        yield from self._ask_versions(behind, floors)  # an open entry counts while no replica can settle it
        served = yield from self._served(asked)
        served[[bucket_of(name) for name in timelines if floors[name] < 0]] = False
        if any(served[bucket_of(name)] for name in behind):
            return None
        return (yield from self._with_parts(page._replace(served=served)))

    def _with_parts(self, page: DumpPage) -> Script[DumpPage]:
        """Apply the two rules for large values to a page that has been read."""
        states = list(zip(page.states, page.systems, strict=True))
        held = {state.timeline: state.version for state in page.states if _has_parts(state)}
        wanted = {parts_timeline(state.timeline) for state, links in states if _may_have_heads(state, links)}
        now: dict[bytes, int] = {}
        yield from self._ask_versions(wanted | {system_timeline(bucket_of(name)) for name in held}, now)
        page.served[[bucket_of(name) for name, version in now.items() if version < 0]] = False
        self._parts |= {name for name in wanted if now[name] > 0}
        systems = [
            max(links, now[system_timeline(bucket_of(state.timeline))]) if state.timeline in held else links
            for state, links in states
        ]
        early = min((name for name in wanted if held.get(name, 0) < now[name]), default=_END)
        if early >= _end_of(page.following):
            return page._replace(systems=systems)
        count = bisect_left(page.states, early, key=lambda state: state.timeline)
        return page._replace(states=page.states[:count], systems=systems[:count], following=DumpPosition(early))

    def _served(self, asked: Sequence[_TimelineNames]) -> Script[ServedBuckets]:
        """Return the buckets that all these replicas have served since they were first asked for names."""
        states = yield from query_rebalancing(
            self._view, [names.node for names in asked], self._settings.call_timeout_s
        )
        served = np.ones(self._view.routing.topology.buckets, np.bool_)
        for names, growth in zip(asked, states, strict=True):
            served &= served_between(self._view.routing, self._group, names.growth, growth)
        return served

    def _ask_versions(self, timelines: set[bytes], floors: dict[bytes, int]) -> Script[None]:
        """Update `floors` with the versions that these timelines have reached, -1 if they are served elsewhere."""
        names = sorted(timelines)
        for start in range(0, len(names), _VERSIONS_AT_ONCE):
            part = names[start : start + _VERSIONS_AT_ONCE]
            found = yield from served_versions(self._view, self._nodes, part, self._settings.call_timeout_s)
            floors.update({name: found.get(name, -1) for name in part})

    def _known(self, start: bytes, following: DumpPosition | None) -> Script[tuple[list[bytes], list[_TimelineNames]]]:
        """Return the timelines in the range of a page that any replica of a majority knows, and that majority."""
        end = _end_of(following)
        found = [name for name in self._parts if start <= name < end]
        asked: list[_TimelineNames] = []
        for node in sorted(self._nodes, key=self._view.is_suspect):
            if len(asked) == self._majority:
                break
            try:
                if node not in self._names:
                    (growth,) = yield from query_rebalancing(self._view, [node], self._settings.call_timeout_s)
                    self._names[node] = _TimelineNames(node, start, growth)
                found += yield from self._names[node].between(start, end, self._settings)
                asked.append(self._names[node])
            except Unavailable:
                self._view.suspect(node)
                self._names.pop(node, None)
        if len(asked) < self._majority:
            raise Unavailable("no majority of the replicas lists its timelines")
        return found, asked


class _TimelineNames:
    """Timelines that one replica knows, in order, read ahead. `growth`: the state that it had applied before."""

    def __init__(self, node: str, start: bytes, growth: Rebalancing | None) -> None:
        self.node = node
        self.growth = growth
        self._names: list[bytes] = []
        self._next: bytes | None = start

    def between(self, start: bytes, end: bytes, settings: SinkSettings) -> Script[list[bytes]]:
        """Return the timelines with start <= key < end. Raises Unavailable."""
        while self._next is not None and (not self._names or self._names[-1] < end):
            query = AskChosen(bucket_of(self._next), self._next)
            (answer,) = yield [Call(self.node, query, settings.call_timeout_s)]
            if not isinstance(answer, ChosenList):
                raise Unavailable(f"{self.node}: {reason_of(answer)}")
            if answer.next_bucket >= 0 and answer.next_cursor <= self._next:
                raise Unavailable(f"{self.node}: its list of timelines makes no progress")
            self._names += answer.timelines
            self._next = answer.next_cursor if answer.next_bucket >= 0 else None
        return self._names[bisect_left(self._names, start) : bisect_left(self._names, end)]

    def forget_before(self, start: bytes) -> None:
        """Drop names before `start`, which no later page needs."""
        del self._names[: bisect_left(self._names, start)]


def _end_of(following: DumpPosition | None) -> bytes:
    """Return the bound below which a page has all timelines, the last one maybe in part."""
    if following is None:
        return _END
    return following.cursor + b"\x00" if following.version >= 0 else following.cursor


def _has_parts(state: TimelineState) -> bool:
    return is_parts_table(split_timeline(state.timeline)[1])


def _may_have_heads(state: TimelineState, links_version: int) -> bool:
    """Return whether a timeline has heads among these rows, or may have some in cold blocks."""
    if not links_version and MARKER not in b"".join(state.rows):  # as for most, and quicker than a look at each row
        return False
    if is_system(state.timeline) or _has_parts(state):
        return False
    return links_version > 0 or any(row.startswith(MARKER, ROW_HEAD_BYTES) for row in state.rows)


def page_of(answer: Dumped, position: DumpPosition) -> DumpPage:
    """Convert a response to a page. Raises ProtocolError if it is malformed."""
    systems = unpack_i64(answer.systems)
    keys = [state.timeline for state in answer.states]
    if len(systems) != len(keys) or any(key < position.cursor for key in keys[:1]) or not _is_ascending(keys):
        raise ProtocolError("malformed response to Dump")
    if not answer.cursor:
        return DumpPage(answer.states, systems, None, answer.whole)
    version = answer.states[-1].version if answer.row_cursor and answer.states else -1
    following = DumpPosition(answer.cursor, version, answer.row_cursor)
    if following == position or answer.cursor < position.cursor or (answer.row_cursor and keys[-1:] != [answer.cursor]):
        raise ProtocolError("a dump makes no progress")
    return DumpPage(answer.states, systems, following, answer.whole)


def _is_ascending(keys: Sequence[bytes]) -> bool:
    return all(low < high for low, high in itertools.pairwise(keys))
