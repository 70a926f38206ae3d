"""Reads the timelines of one storage group from a cut. *Pure* (scripts, see `effects.py`).

A majority of the replicas lists how far each timeline had got: its *rank*. Only one replica reads its rows, the one
that a `Prepare` would follow. That has most entries, and among those with an open one, the highest ballot. An open
entry counts, since it may have been acknowledged. Different timelines may go by different majorities.

A restore gives a new version to an entry that is not known to be chosen, and with that a new `work.key` to its changes.
So such entries are settled first: one that was acknowledged is then known, also if its proposer has stopped.

The links of a bucket and its rows may come from different replicas. They fit, because a replica evicts rows only for a
link that is chosen, and a link has only rows that are chosen.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import compress, repeat, takewhile
from operator import attrgetter
from typing import NamedTuple, TypeVar, cast

import numpy as np

from ....base.support.backoff import doubled_s
from ....base.support.key_ranges import covers
from ....errors import ProtocolError, Unavailable
from ....infra.scripting.effects import Call, Script, Sleep, reason_of
from ....infra.scripting.replicas import Query, call_each
from ....infra.scripting.view import View
from ....model.keys import bucket_of, bucket_prefix, buckets_of
from ....model.messages import (
    NO_BALLOT,
    AskCutRanks,
    Ballot,
    CutRanks,
    DumpCut,
    Dumped,
    Message,
    Settle,
    pack_i64,
    unpack_i64,
)
from ....model.messages.backup import WITHOUT_OLD_IDS
from ....nodes.replica.queries.dumps import TIMELINES_PER_ANSWER
from ...sink.settings import SinkSettings
from ..archive.dump import CutLost, DumpPage, DumpPosition, page_of
from ..archive.open_jumps import with_jump
from ..salvage.survivors import with_survivors_hint
from .cut import GroupCut, lacks_cut

M = TypeVar("M", bound=Message)

_ATTEMPT_FACTOR = 4  # times `SinkSettings.attempts`
_LONG_RUN = 100  # timelines; the preferred replica is read if it can give so many
_PAUSE_S, _LONGEST_PAUSE_S = 0.05, 1.0
_SETTLE_S = 2.0  # a backup from survivors has no majority, and waits that long in vain

Rank = tuple[int, bool, Ballot]
"""The last chosen entry, whether the next is accepted, and at which ballot."""
_NO_ENTRY: Rank = 0, False, NO_BALLOT


class _Best(NamedTuple):
    """A timeline with the replicas that have its highest rank. `is_doubtful`: see `TimelineState`."""

    timeline: bytes
    version: int
    nodes: Sequence[str]
    is_doubtful: bool = False


class _Failed(Exception):
    """A replica has not given what it was asked for."""


class CutDump:
    """Reads the buckets of a cut page by page. `replica`: the one that is preferred. `only`: timelines, ascending.

    `ids_since_us`: see `Dump`.
    """

    def __init__(
        self,
        view: View,
        cut: GroupCut,
        settings: SinkSettings,
        replica: int = 0,
        only: Sequence[bytes] | None = None,
        *,
        ids_since_us: int = 0,
    ) -> None:
        self._view = view
        self._cut = cut
        self._settings = settings
        self._only = only
        self._ids_since_us = ids_since_us if WITHOUT_OLD_IDS.is_open(view.routing.topology.cluster_version) else 0
        buckets = np.flatnonzero(cut.buckets)
        self.start = DumpPosition(only[0] if only else bucket_prefix(int(buckets[0])))
        self._end = only[-1] + b"\0" if only else bucket_prefix(int(buckets[-1]) + 1)
        first = replica % len(cut.nodes)
        self._nodes = [*cut.nodes[first:], *cut.nodes[:first]]  # one that fails goes to the end
        self._best: list[_Best] = []  # the next timelines
        self._ranked_to = b""
        self._reason = ""

    def page(self, position: DumpPosition, known: bytes | None = None) -> Script[DumpPage]:
        """Return the states from `start` or the `following` of the last page on. `known`: see `Dump`.

        Raises CutLost; Unavailable if too few replicas have a timeline; ProtocolError.
        """
        for attempt in range(_ATTEMPT_FACTOR * self._settings.attempts):
            if attempt >= len(self._nodes):
                yield Sleep(doubled_s(_PAUSE_S, attempt - 1, _LONGEST_PAUSE_S))
            try:
                return (yield from self._attempt(position, known))
            except _Failed:
                if position.version < 0:  # else its next installment must be of the same state
                    self._ranked_to = b""
        raise CutLost(self._reason)

    def _attempt(self, position: DumpPosition, known: bytes | None) -> Script[DumpPage]:
        if position.cursor >= self._ranked_to:
            yield from self._rank(position.cursor)
        del self._best[: bisect_left(self._best, position.cursor, key=attrgetter("timeline"))]
        if not self._best:
            return DumpPage([], self._position_at(0))
        source, asked = self._source(is_amid=position.version >= 0)
        query = DumpCut(self._cut.name, position.query(self._settings, known), [b.timeline for b in asked])
        query.dump.ids_since_us = self._ids_since_us
        answer = (yield from self._ask([source], query, Dumped))[source]
        page = page_of(answer, position)
        count = len(page.states)
        found = [(state.timeline, state.version) for state in page.states]
        listed = [(best.timeline, best.version) for best in asked[: count if page.following else None]]
        if found != listed or not answer.whole:
            raise ProtocolError(f"{source} has not sent the timelines that it has listed")
        for state, best in zip(page.states, asked, strict=False):
            state.is_doubtful = best.is_doubtful
        return DumpPage(list(map(with_jump, page.states)), page.following or self._position_at(count))

    def _source(self, *, is_amid: bool) -> tuple[str, list[_Best]]:
        """Return the replica for the next timelines, and these. One that lags would give them a few at a time."""
        nodes = [node for node in self._nodes if node in self._best[0].nodes]
        if not nodes:
            raise CutLost(self._reason)
        runs = {node: self._run_of(node) for node in nodes[: 1 if is_amid else None]}
        return max(runs.items(), key=lambda pair: min(len(pair[1]), _LONG_RUN))

    def _run_of(self, node: str) -> list[_Best]:
        return list(takewhile(lambda best: node in best.nodes, self._best))

    def _position_at(self, index: int) -> DumpPosition | None:
        if index < len(self._best):
            return DumpPosition(self._best[index].timeline)
        return DumpPosition(self._ranked_to) if self._ranked_to < self._end else None

    def _ask(self, nodes: Sequence[str], query: Message, want: type[M]) -> Script[dict[str, M]]:
        """Return the responses of all these replicas. Raises _Failed."""
        answers = yield from call_each(nodes, query, self._settings.timeouts)
        for node, answer in answers.items():
            if not isinstance(answer, want):
                self._reason = f"{node}: {reason_of(answer)}"
                self._nodes.remove(node)
                if not lacks_cut(answer):
                    self._nodes.append(node)
                raise _Failed
        return cast(dict[str, M], answers)

    def _rank(self, cursor: bytes) -> Script[None]:
        """Find the best replicas for the next timelines. Raises _Failed, CutLost, Unavailable."""
        majority, query = self._cut.majority, AskCutRanks(self._cut.name, cursor, self._end)
        if self._only is not None:
            query.only = list(self._only[bisect_left(self._only, cursor) :][:TIMELINES_PER_ANSWER])
            query.end = query.only[-1] + b"\0"
        answers: dict[str, CutRanks] = {}
        while len(answers) < majority or (short := self._without_majority(answers)):
            nodes = [node for node in self._nodes if node not in answers][: max(1, majority - len(answers))]
            if len(answers) == len(self._cut.nodes):
                error = Unavailable(
                    f"too few replicas can read all of bucket {bucket_of(short)}: see `timetier status`"
                )
                raise with_survivors_hint(error, self._view.routing.topology)
            if not nodes:
                raise CutLost(self._reason)
            answers |= yield from self._ask(nodes, query, CutRanks)
        end = min(answer.end for answer in answers.values())
        if end <= cursor:
            raise ProtocolError("a list of timelines makes no progress")
        ranked = _best_of(answers, end)
        self._best = list(compress(ranked, self._cut.buckets[buckets_of([best.timeline for best in ranked])].tolist()))
        if doubtful := [best for best in self._best if best.is_doubtful]:
            surer = yield from self._settle(doubtful)
            self._best = [surer.get(best.timeline, best) for best in self._best]
        self._ranked_to = end

    def _settle(self, doubtful: Sequence[_Best]) -> Script[dict[bytes, _Best]]:
        """Have the holders of open entries find out if these are chosen. Return the timelines that are known now.

        All replicas are asked about them then: the proposer may have known it at the cut, which holds after the logs
        have moved on.
        """
        held = {node: [best for best in doubtful if node in best.nodes] for node in self._nodes}
        yield [Call(node, _settle_of(its), 1.5 * _SETTLE_S) for node, its in held.items() if its]
        versions = {best.timeline: best.version for best in doubtful}
        query = AskCutRanks(self._cut.name, min(versions), max(versions) + b"\0", list(versions))
        answers, _ = yield from Query(query, CutRanks, self._settings.timeouts).ask_all(self._nodes)
        again = _best_of(answers, min(one.end for one in answers.values())) if answers else []
        return {best.timeline: best for best in again if best.version - best.is_doubtful >= versions[best.timeline]}

    def _without_majority(self, answers: Mapping[str, CutRanks]) -> bytes:
        """Return a key for which too many replicas abstain; b"" if there is none."""
        end = min(answer.end for answer in answers.values())
        for low in sorted(low for answer in answers.values() for low, _ in answer.unknown if low < end):
            if sum(not covers(answer.unknown, low) for answer in answers.values()) < self._cut.majority:
                return low.ljust(4, b"\0")
        return b""


def _settle_of(doubtful: Sequence[_Best]) -> Settle:
    entries = pack_i64([best.version for best in doubtful])
    return Settle([best.timeline for best in doubtful], entries, round(1_000 * _SETTLE_S))


def _best_of(answers: Mapping[str, CutRanks], end: bytes) -> list[_Best]:
    """Return the timelines below `end` that any replica lists."""
    first, nodes = next(iter(answers.values())), list(answers)
    if all(one == first for one in answers.values()) and not first.opens:
        return list(map(_Best, first.timelines, unpack_i64(first.chosen), repeat(nodes)))
    ranks = {node: _ranks_of(answer) for node, answer in answers.items()}
    sure = {(node, one.timelines[at.index]) for node, one in answers.items() for at in one.opens if at.is_chosen}
    found = []
    for key in sorted({key for its in ranks.values() for key in its if key < end}):
        chosen, is_open, _ = top = max(its.get(key, _NO_ENTRY) for its in ranks.values())
        best = [node for node, its in ranks.items() if its.get(key) == top]
        # values that were copied from another group share a ballot, so all installments come from one replica
        if is_open:
            best = [node for node in best if (node, key) in sure] or best[:1]
        found.append(_Best(key, chosen + is_open, best, is_open and (best[0], key) not in sure))
    return found


def _ranks_of(answer: CutRanks) -> dict[bytes, Rank]:
    ranks = [(chosen, False, NO_BALLOT) for chosen in unpack_i64(answer.chosen)]
    for one in answer.opens:
        ranks[one.index] = ranks[one.index][0], True, one.ballot
    return dict(zip(answer.timelines, ranks, strict=True))
