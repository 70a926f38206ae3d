"""The check that the peers could replace a damaged database, before it is given up. A script (see `effects.py`).

A learner needs the promises and accepted values of each timeline from both peers (`paxos/learning.py`). If one of them
can't read these, the rejoin would never end, and the damaged replica is of more use as it is. So it first asks for all
of them, and keeps none. Items that one peer can't read come from the other.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ..messages import NO_LIFE, AcceptedList, AskAccepted, AskLives, Lives
from ..replica.paxos.learning import DONE, CopyPosition
from ..scripting.effects import Call, Script, reason_of
from .rejoin import ASK_S, CALL_S, find_missing


@dataclass(slots=True)
class ReplacementCheck:
    """The check of replica `number`. `positions`: by peer, where it goes on."""

    number: int
    positions: dict[int, CopyPosition] = field(default_factory=dict)

    def obstacle(self, nodes: dict[int, str]) -> Script[str]:
        """Go on with the check. Return what keeps the peers from replacing the database; "" if nothing does."""
        if missing := (yield from find_missing(nodes)):
            return f"all other replicas vote ({missing})"
        for peer, node in nodes.items():
            if reason := (yield from self._list_all(peer, node)):
                return f"{node} can tell its votes on all timelines ({reason})"
        if missing := (yield from find_missing(nodes)):
            return f"all other replicas vote ({missing})"
        return ""

    def _list_all(self, peer: int, node: str) -> Script[str]:
        (lives,) = yield [Call(node, AskLives(), ASK_S)]
        if not isinstance(lives, Lives):
            return reason_of(lives)
        life = max((one for one in lives.noted if one[0] == self.number), default=NO_LIFE)
        position = self.positions.setdefault(peer, CopyPosition())
        while position.bucket != DONE:
            query = AskAccepted(life, position.bucket, position.cursor)
            (answer,) = yield [Call(node, query, 6 * CALL_S, CALL_S / 2, CALL_S / 2)]
            if not isinstance(answer, AcceptedList):
                return reason_of(answer)
            position.bucket, position.cursor = answer.next_bucket, answer.next_cursor
        return ""
