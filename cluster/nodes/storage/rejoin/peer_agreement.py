"""Finds out when a replica's former database is no longer worth keeping, as a script.

Two voting peers have all of it together, but a write that one of them has missed would be left with a single copy. So
each has to catch up with the other first, which their journals show (`replica/state/journal.py`). Nor may
a damaged block have taken timelines from one of them: the former database may have the last good rows of these.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations

from ....infra.scripting.effects import Script, Sleep
from ....infra.scripting.replicas import Query, Timeouts
from ....model.messages import AskJournals, AskLosses, Journals, LossList, Position
from ..copying import ASK_S, RETRY_S


def until_peers_agree(nodes: dict[int, str], is_needed: Callable[[], bool]) -> Script[bool]:
    """Wait until all peers vote, are whole, and each has durably all that the others had when they first responded.

    Return False if it is no longer needed before that.
    """
    ends: dict[int, Position] = {}
    while is_needed():
        answers, reasons = yield from Query(AskJournals(), Journals, Timeouts(ASK_S)).ask_all(nodes.values())
        if not reasons:
            journals = {peer: answers[node] for peer, node in nodes.items()}
            ends = ends or {peer: journal.end for peer, journal in journals.items()}
            has_caught_up = all(journals[peer].compared[other] >= ends[other] for peer, other in permutations(nodes, 2))
            if has_caught_up and (yield from _are_whole(nodes)):
                return True
        yield Sleep(RETRY_S)
    return False


def _are_whole(nodes: dict[int, str]) -> Script[bool]:
    answers, reasons = yield from Query(AskLosses(), LossList, Timeouts(ASK_S)).ask_all(nodes.values())
    return not reasons and all(answer == LossList() for answer in answers.values())
