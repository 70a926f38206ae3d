"""Checks a replica's answers to readers: each row is of an entry that the replica has applied.

A reader shows such a row only if the others prove that very version, and the history reveals it only if a later read
lacks it. In the answer it is seen at once.
"""

from __future__ import annotations

from collections.abc import Set
from itertools import islice

from timetier.cluster.model.messages import Check, Checked, unpack_i64, unpack_u32
from timetier.cluster.nodes.replica.queries.reads import Reads

from ..trace import show_key, show_timeline
from .truth import Report

ONLY_CHOSEN = "readers get only chosen rows"


def watch_answers(name: str, reads: Reads, report: Report) -> None:
    """Check all answers of one boot of a replica."""
    inner = reads.check

    def check(message: Check, now: float, foreign: Set[int] = frozenset()) -> tuple[Checked, int]:
        answer, after = inner(message, now, foreign)
        rows = zip(answer.keys, unpack_i64(answer.versions), strict=True)
        parts = zip(message.timelines, unpack_i64(answer.chosen), unpack_u32(answer.counts), strict=True)
        for timeline, chosen, count in parts:
            for key, version in islice(rows, count):
                if version > chosen:
                    row = f"{show_key(key)} of {show_timeline(timeline)} of version {version}"
                    report(ONLY_CHOSEN, f"{name} answers at version {chosen} with {row}")
        return answer, after

    reads.check = check  # type: ignore[method-assign]
