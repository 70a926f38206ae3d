"""Quorum rule of the strong read: the version of a timeline that the replicas' responses prove (*pure*).

Each voter responds with `(chosen, open)`. `chosen` is the version up to which the voter has applied the timeline.
`open` is the ballot at which it has accepted entry chosen+1, if any. All responses are created after the read began.
Let m be the greatest `chosen`. Entry m is certainly chosen, so the question is whether entry m+1 is chosen too:

* A replica that responded without "m+1 is open" had not accepted m+1 by then, even if it lags behind, because
  only entry chosen+1 can be open. If this holds for a majority, m+1 was not chosen when the read began: version m.
* If a majority has accepted m+1 at one ballot, it is chosen: version m+1.
* Otherwise the responses don't decide it.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct, field

from ...base.support.majority import majority_of
from ...model.messages import Ballot

SHORT = 0  # fewer responses than a majority
OPEN = 1  # a majority responded, but it is undecided whether entry `version` was chosen
PROVEN = 2  # the timeline's version is `version`


class Verdict(NamedTuple):
    """What the responses to a strong read prove.

    If `state` is PROVEN, `ballot` is the ballot at which a majority accepted `version`, or None if a replica has
    already applied it. If `state` is OPEN, `ballot` is the highest ballot at which `version` was accepted. `nodes`
    lists the replicas that have applied `version`, or accepted it at `ballot`.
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
        """Record the response of `node`. `ballot` is the ballot at which it accepted entry chosen+1, or None.

        A ballot with a negative round means that the node knows of such an entry, but has not voted for it.
        """
        known = self.answers.get(node)
        if known is None or chosen >= known[0]:
            self.answers[node] = (chosen, ballot)

    def verdict(self) -> Verdict:
        """Return what the responses prove."""
        majority = majority_of(self._replicas)
        answers = self.answers
        if not answers:
            return Verdict(SHORT, 0, None, [])
        if len(answers) >= majority and len(distinct := set(answers.values())) == 1:
            chosen, ballot = distinct.pop()
            if ballot is None:  # fast path for the usual case; the code below would give the same result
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
