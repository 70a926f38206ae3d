"""Revalidates cached pages: one request to two replicas for many timelines, in columns (*pure*).

Most reads find a page that is current. For these a strong read needs no data, only a majority of the replicas that
confirm "my version of this timeline is yours, and nothing is open after it" (`messages.Same`), which is the first rule
of `votes`. With fixed-size columns and responses from the replicas' version caches, that costs a fraction of a
microsecond per timeline. For a timeline that has just been written, the replicas send their votes and the new items
instead, which prove a later page. The remaining pages are read by `strong_reader.py`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ....base.support.counters import Counters
from ....base.support.majority import majority_of
from ....errors import ProtocolError
from ....infra.scripting.effects import Call, CallFailed, Script
from ....infra.scripting.health.suspicion import Suspicion
from ....infra.scripting.votes import PROVEN, Votes
from ....model.incarnations import Incarnations
from ....model.keys import PERMUTATIONS
from ....model.messages import AskSame, AskVersions, ChangesSince, Message, Same, pack_i64, unpack_u32
from ..pages.labels import QUESTION, Label, Vote, questions, unconfirmed
from ..pages.page import CachedPage, TimelineRows
from .read_timeouts import ReadTimeouts

OnLater = Callable[[bytes, CachedPage, CachedPage], None]
"""Called with a timeline, its page that is outdated, and the page that is revalidated in its place, without a label."""


@dataclass(eq=False)
class PageRevalidator:
    """Asks the replicas of a storage group whether pages are current."""

    _suspicion: Suspicion
    _incarnations: Incarnations
    _counters: Counters
    _timeouts: ReadTimeouts

    def revalidate(
        self, pages: Sequence[CachedPage], names: Sequence[str], on_later: OnLater | None = None
    ) -> Script[list[int]]:
        """Return the indices of the pages that could not be revalidated. `names`: nodes by replica number."""
        generation = self._incarnations.generation
        pages = list(pages)
        voters = self._voters(names) if self._suspicion.remembers else _FIRST_VOTERS[len(names)]
        calls: list[Call] = []
        asked: list[tuple[int, int]] = []  # replica, number of pages
        for replica, (digests, versions) in enumerate(questions(pages, voters, len(names))):
            if digests:
                query = AskSame(digests, versions, on_later is not None)
                calls.append(self._timeouts.first_call(names[replica], query))
                asked.append((replica, len(versions) // 8))
        self._counters.totals["version_checks"] += len(pages) * majority_of(len(names))
        replies = yield calls
        votes: list[Vote | None] = [None] * len(names)
        for at, (replica, count) in enumerate(asked):
            votes[replica] = self._vote_of(names[replica], count, replies[at])
        if generation != self._incarnations.generation:
            return list(range(len(pages)))  # one of the votes may be from a replaced incarnation
        rest = unconfirmed(pages, voters, votes)
        if rest and on_later is not None:
            answers = {replica: reply for (replica, _), reply in zip(asked, replies, strict=True) if votes[replica]}
            _revalidate_later([pages[index] for index in rest], answers, names, on_later)
        return rest

    def _voters(self, names: Sequence[str]) -> bytes:
        """Return, for each order of priority, a bit mask of the majority to ask; suspected replicas come last."""
        last = self._suspicion.last
        return bytes(
            [
                _bits([names.index(name) for name in last([names[replica] for replica in order])])
                for order in PERMUTATIONS[len(names)]
            ]
        )

    def _vote_of(self, node: str, count: int, reply: Message | CallFailed) -> Vote | None:
        """Return the vote of a node on `count` pages, None if it gave no valid response."""
        if not isinstance(reply, Same):
            self._counters.add("node_failures")
            self._suspicion.blame(node, reply, AskVersions([]))
            return None
        try:
            if not self._incarnations.is_current(node, reply.incarnations):
                raise ProtocolError(f"{node} responded for an incarnation that was replaced")
            others = unpack_u32(reply.others) if reply.others else []
            if others and max(others) >= count:
                raise ProtocolError(f"{node} returned page index {max(others)}, but only {count} pages were requested")
        except ProtocolError:
            self._counters.add("bad_answers")
            return None
        if self._suspicion.remembers:
            self._suspicion.trust(node)
        return reply.horizon_hash, others


def _revalidate_later(
    pages: list[CachedPage], answers: dict[int, Same], names: Sequence[str], on_later: OnLater
) -> None:
    """Apply the rule of a strong read to the changes in the `answers` of replicas."""
    found: dict[bytes, dict[int, ChangesSince]] = {}
    for replica, answer in answers.items():
        for since in answer.changes:
            found.setdefault(since.digest + pack_i64([since.asked]), {})[replica] = since
    for page in pages:
        if (by_replica := found.get(page.label[QUESTION])) is None:
            continue
        horizon_hashes, votes = Label.of(page).horizon_hashes, Votes(len(names))
        for replica, since in by_replica.items():
            if answers[replica].horizon_hash == horizon_hashes[replica]:
                votes.add(names[replica], since.chosen, since.ballot)
        verdict = votes.verdict()
        if verdict.state == PROVEN and verdict.version > page.version:
            changes = by_replica[names.index(verdict.nodes[0])]
            keys, kinds, values, versions, written = changes.rows
            end = bisect_right(versions, verdict.version)
            delta = TimelineRows(keys[:end], kinds[:end], values[:end], versions[:end], written[:end])
            on_later(changes.timeline, page, page.apply(delta, version=verdict.version, wiped=-1, horizon=page.horizon))


def _bits(replicas: Sequence[int]) -> int:
    """Return a bit mask of the first majority of these replicas."""
    return sum([1 << replica for replica in replicas[: majority_of(len(replicas))]])


_FIRST_VOTERS = {count: bytes(map(_bits, orders)) for count, orders in PERMUTATIONS.items()}
