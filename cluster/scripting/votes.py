"""Quorum rule of the strong read: the version of a timeline that the replicas' responses prove (*pure*).

Each voter responds with `(chosen, open)`: the version up to which it has applied the timeline, and the ballot at which
it has accepted entry chosen+1, if it has. All responses to one read were created after the read began. Let m be the
greatest `chosen`; it is truly chosen, and only entry m+1 can be the last chosen one:

* A replica that responded without "m+1 is open" had not accepted m+1 by then, even if it lags behind, because
  only entry chosen+1 can be open. If this holds for a majority, m+1 was not chosen when the read began: version m.
* If a majority has accepted m+1 at one ballot, it is chosen: version m+1.
* Otherwise the responses don't decide it.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct, field

from ..messages import Ballot

SHORT = 0  # fewer responses than a majority
OPEN = 1  # a majority responded, but it is undecided whether entry `version` was chosen
PROVEN = 2  # the timeline's version is `version`


class Verdict(NamedTuple):
    """What the responses to a strong read prove.

    `ballot`: for PROVEN, the one at which a majority accepted `version` if that is the proof; for OPEN, the highest one
    at which `version` was accepted. `nodes`: those that have applied `version`, or accepted it at `ballot`.
    """

    state: int
    version: int
    ballot: Ballot | None
    nodes: list[str]


class Votes(Struct, eq=False):
    """Responses of the voters of one timeline to one strong read."""

    _replicas: int
    answers: dict[str, tuple[int, Ballot | None]] = field(default_factory=dict)

    def add(self, node: str, chosen: int, ballot: Ballot | None) -> None:
        """Record the response of `node`. `ballot`: at which it has accepted chosen+1, or None.

        A ballot below round 0 means that something is known about chosen+1, but that it is not this voter's vote.
        """
        known = self.answers.get(node)
        if known is None or chosen >= known[0]:
            self.answers[node] = (chosen, ballot)

    def verdict(self) -> Verdict:
        """Return what the responses prove."""
        majority = self._replicas // 2 + 1
        answers = self.answers
        if not answers:
            return Verdict(SHORT, 0, None, [])
        if len(answers) >= majority and len(distinct := set(answers.values())) == 1:
            chosen, ballot = distinct.pop()
            if ballot is None:  # the usual case, for which the loop below finds the same
                return Verdict(PROVEN, chosen, None, list(answers))
        chosen = max([answer[0] for answer in answers.values()])
        accepted: dict[Ballot, list[str]] = {}
        not_accepted = 0
        for node, (applied, ballot) in answers.items():
            if ballot is None or applied < chosen:
                not_accepted += 1
            else:
                accepted.setdefault(ballot, []).append(node)
        if not_accepted >= majority:
            return Verdict(PROVEN, chosen, None, [node for node, answer in answers.items() if answer[0] == chosen])
        for ballot, nodes in accepted.items():
            if len(nodes) >= majority and ballot[0] >= 0:
                return Verdict(PROVEN, chosen + 1, ballot, nodes)
        if len(answers) < majority:
            return Verdict(SHORT, chosen, None, [])
        highest = max(accepted)
        return Verdict(OPEN, chosen + 1, highest, accepted[highest])
