"""Says which replicas are right about a timeline that was not found equal (`scripting/digest_reports.py`). *Pure*."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from ...base.support.majority import is_majority
from ...infra.scripting.digest_reports import DIFFERS, UNDECIDED, DigestReport, comparable_reports
from ...model.keys import is_parts_table, main_table, split_timeline

BEHIND = "behind"


@dataclass(slots=True)
class Difference:
    """A timeline on which the replicas disagree, or could not be compared.

    `kind`: DIFFERS (two replicas have different digests of one version), BEHIND (a replica lacks entries that the
    others had when the comparison began, and did not catch up meanwhile) or UNDECIDED. `reports`: by replica number.
    `outliers`: the replicas that a majority disagrees with, none if there is no majority. `source`: a replica of that
    majority, or -1. `mended`: whether a repair made it equal; None if none was tried.
    """

    group: int
    timeline: bytes
    kind: str
    reports: dict[int, DigestReport] = field(default_factory=dict)
    outliers: tuple[int, ...] = ()
    source: int = -1
    mended: bool | None = None

    @property
    def bucket(self) -> int:
        return split_timeline(self.timeline)[0]

    @property
    def table(self) -> bytes:
        """Empty for the bucket's own timeline of cold links."""
        return main_table(split_timeline(self.timeline)[1])

    @property
    def in_large_values(self) -> bool:
        """Whether it is about the parts of the owner's large values, which have versions of their own."""
        return is_parts_table(split_timeline(self.timeline)[1])

    @property
    def owner(self) -> bytes:
        return split_timeline(self.timeline)[2]

    def in_words(self) -> str:
        """Return which replica disagrees with which, in one sentence."""
        numbers = _listed(self.outliers)
        if self.kind == BEHIND and self.outliers:
            return f"replica {numbers} is behind"
        if self.kind == DIFFERS and self.outliers:
            others = _listed(r for r in sorted(self.reports) if r not in self.outliers)
            return f"replica {numbers} differs from {others}"
        if self.kind == DIFFERS and (copies := _copies(comparable_reports(self.reports))):
            donor = self.reports[copies[0]].donor
            return f"replica {copies[0]} is a copy of replica {donor}, so no majority decides which is right"
        if self.kind == DIFFERS:
            distinct = len({report.digest for report in comparable_reports(self.reports).values()})
            return (
                "all replicas differ" if distinct > 2 else "two replicas differ, and no majority decides which is right"
            )
        return "could not be compared: it kept changing, or a replica could not report its state"


def _listed(numbers: Iterable[int]) -> str:
    return " and ".join(map(str, numbers))


def _copies(reports: Mapping[int, DigestReport]) -> list[int]:
    """Return the replicas that agree with a peer whose files they have copied: they would repeat its errors."""
    return [r for r, one in reports.items() if one.donor in reports and reports[one.donor].digest == one.digest]


def trusting(difference: Difference, trusted: int) -> Difference:
    """Return a difference with the `trusted` replica as its source, if no majority has decided it."""
    reports = comparable_reports(difference.reports)
    if difference.kind != DIFFERS or difference.outliers or (right := reports.get(trusted)) is None:
        return difference
    alike = [r for r, one in sorted(reports.items()) if (one.version, one.system) == (right.version, right.system)]
    outliers = tuple(r for r in alike if reports[r].digest != right.digest)
    return replace(difference, outliers=outliers, source=trusted) if outliers else difference


def conclusion(group: int, timeline: bytes, reports: dict[int, DigestReport], target: int, replicas: int) -> Difference:
    """Return the result for a timeline that is not equal, or stayed undecided.

    `reports`: the last reports of each replica. `target`: the version that at least one replica had when the comparison
    began. `replicas`: number in the group, of which a majority decides what is right.
    """
    current = {r: answer for r, answer in comparable_reports(reports).items() if answer.version >= target}
    lagging = tuple(sorted(r for r, answer in reports.items() if answer.known and answer.version < target))
    distinct: dict[tuple[int, int], set[bytes]] = {}
    for answer in current.values():
        distinct.setdefault((answer.version, answer.system), set()).add(answer.digest)
    counted = Counter((answer.version, answer.system, answer.digest) for answer in current.values())
    most, count = counted.most_common(1)[0] if counted else ((0, 0, b""), 0)
    right = [r for r, answer in current.items() if (answer.version, answer.system, answer.digest) == most]
    has_majority = is_majority(count, replicas)
    if any(len(found) > 1 for found in distinct.values()):
        wrong = tuple(sorted(r for r, a in current.items() if a.digest != most[2] and a.version == most[0]))
        outliers = wrong if is_majority(len(set(right).difference(_copies(current))), replicas) else ()
        return Difference(group, timeline, DIFFERS, reports, outliers, right[0] if outliers else -1)
    if lagging and has_majority:
        return Difference(group, timeline, BEHIND, reports, lagging, right[0])
    return Difference(group, timeline, UNDECIDED, reports)
