"""Finds out when a replica's former database is no longer worth keeping, as a script.

Two voting peers have all of it together, but a write that one of them has missed would be left with a single copy. So
each has to catch up with the other first, which their journals show (`replica/state/journal.py`).
"""

from __future__ import annotations

from itertools import permutations

from ...messages import AskJournals, Journals, Position
from ...scripting.effects import Call, Script, Sleep
from .script import ASK_S, RETRY_S


def until_peers_agree(nodes: dict[int, str]) -> Script[None]:
    """Wait until all peers vote, and each has durably all that the others had when they first responded."""
    ends: dict[int, Position] = {}
    while True:
        answers = yield [Call(node, AskJournals(), ASK_S) for node in nodes.values()]
        if all(isinstance(answer, Journals) for answer in answers):
            journals: dict[int, Journals] = dict(zip(nodes, answers, strict=True))
            ends = ends or {peer: journal.end for peer, journal in journals.items()}
            if all(journals[peer].compared[other] >= ends[other] for peer, other in permutations(nodes, 2)):
                return
        yield Sleep(RETRY_S)
