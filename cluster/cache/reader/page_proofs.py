"""Proof that cached pages are current: one request to two replicas for many timelines, in columns (*pure*).

Most reads find a page that is current. For these a strong read needs no data, only a majority of the replicas that
confirm "my version of this timeline is yours, and nothing is open after it" (`messages.Same`), which is the first rule
of `votes`. With fixed-size columns and responses from the replicas' version caches, that costs a fraction of a
microsecond per timeline. Pages that can't be proven this way are read by `strong_reader.py`.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...errors import ProtocolError
from ...identity.incarnations import Incarnations
from ...keys import PERMUTATIONS
from ...messages import AskSame, AskVersions, Message, Same, unpack_u32
from ...scripting.effects import Call, CallFailed, Script
from ...scripting.suspicion import Suspicion
from ...support.counters import Counters
from ..pages.labels import MAX_REPLICAS as MAX_REPLICAS
from ..pages.labels import Label as Label
from ..pages.labels import Vote
from ..pages.native import questions, unproven
from ..pages.page import CachedPage
from .read_timeouts import ReadTimeouts


class PageProver:
    """Asks the replicas of a storage group whether pages are current."""

    def __init__(
        self,
        suspicion: Suspicion,
        incarnations: Incarnations,
        counters: Counters,
        timeouts: ReadTimeouts,
    ) -> None:
        self._suspicion = suspicion
        self._incarnations = incarnations
        self._counters = counters
        self._timeouts = timeouts

    def prove(self, pages: Sequence[CachedPage], names: Sequence[str]) -> Script[list[int]]:
        """Return the indices of the pages that could not be proven current. `names`: nodes by replica number."""
        generation = self._incarnations.generation
        pages = list(pages)
        voters = self._voters(names) if self._suspicion.remembers else _FIRST_VOTERS[len(names)]
        calls: list[Call] = []
        asked: list[tuple[int, int]] = []  # replica, number of pages
        for replica, (digests, versions) in enumerate(questions(pages, voters, len(names))):
            if digests:
                calls.append(self._timeouts.first_call(names[replica], AskSame(digests, versions)))
                asked.append((replica, len(versions) // 8))
        self._counters.totals["version_checks"] += len(pages) * (len(names) // 2 + 1)
        replies = yield calls
        votes: list[Vote | None] = [None] * len(names)
        for at, (replica, count) in enumerate(asked):
            votes[replica] = self._vote_of(names[replica], count, replies[at])
        if generation != self._incarnations.generation:
            return list(range(len(pages)))  # one of the votes may be from a replaced incarnation
        return unproven(pages, voters, votes)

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


def _bits(replicas: Sequence[int]) -> int:
    """Return a bit mask of the first majority of these replicas."""
    return sum([1 << replica for replica in replicas[: len(replicas) // 2 + 1]])


_FIRST_VOTERS = {count: bytes(map(_bits, orders)) for count, orders in PERMUTATIONS.items()}
