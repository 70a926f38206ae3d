"""Decides from digests whether replicas agree on a timeline, for `timetier verify` and after a rejoin. *Pure*.

Each replica reports a digest of everything it holds, at some version of the timeline and some version of the bucket's
cold links. Digests can be compared only where both versions match. While writes and the sink continue, they often don't
match at first; so the caller requests a timeline again. What could not be compared is never counted as equal.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from ...model.messages import AskDigests, Digests, pack_i64, unpack_i64
from ...model.timelines.digest_parts import DIGEST_BYTES, NO_WIPED, comparable, wiped_to_ask_with

EQUAL, DIFFERS, UNDECIDED = "equal", "differs", "undecided"
UNKNOWN_VERSION = -1


@dataclass(frozen=True, slots=True)
class DigestReport:
    """One replica's report on a timeline.

    `version`: the version that it is about, -1 if unknown. `system`: the version of the bucket's cold links. `digest`:
    16 bytes. `donor`: the peer of which the replica is an unchecked copy, or -1. `wiped`: see `Digests`.
    """

    version: int
    system: int
    digest: bytes
    donor: int = -1
    wiped: int = NO_WIPED

    @property
    def known(self) -> bool:
        return self.version != UNKNOWN_VERSION


def reports_in(page: Digests) -> dict[bytes, DigestReport]:
    """Return the reports of a response, by timeline."""
    digests = [page.digests[at : at + DIGEST_BYTES] for at in range(0, len(page.digests), DIGEST_BYTES)]
    rows = zip(page.timelines, unpack_i64(page.versions), unpack_i64(page.systems), digests, strict=True)
    wiped = dict(zip(page.timelines, unpack_i64(page.wiped), strict=False))
    return {
        name: DigestReport(version, system, digest, page.donor, wiped.get(name, NO_WIPED))
        for name, version, system, digest in rows
    }


class Comparison:
    """Requests and verdicts that allow for dropped tombstones (`digest_parts.py`). `wiped`: see `AskDigests`."""

    def __init__(self) -> None:
        self.wiped: dict[bytes, int] = {}

    def request(self, names: list[bytes], versions: Sequence[int]) -> AskDigests:
        """Return the request for some timelines as of these versions; -1 for the current one."""
        wiped = pack_i64([self.wiped.get(name, NO_WIPED) for name in names]) if self.wiped else b""
        return AskDigests(0, b"", names, pack_i64(versions), wiped=wiped)

    def judge(self, name: bytes, reports: Mapping[int, DigestReport], asked: int) -> str:
        """Like `verdict`, but UNDECIDED if dropped tombstones may explain a difference; requests then omit them."""
        found, before = verdict(reports, asked), self.wiped.get(name, NO_WIPED)
        if found == DIFFERS and (wiped := wiped_to_ask_with([one.wiped for one in reports.values()], before)) > before:
            self.wiped[name] = wiped
            return UNDECIDED
        return found


def verdict(reports: Mapping[int, DigestReport], asked: int) -> str:
    """Return EQUAL, DIFFERS or UNDECIDED for the reports of `asked` replicas on one timeline."""
    alike = [(one.version, one.system, one.digest) for one in reports.values() if one.known]
    if len(alike) == asked and len(set(alike)) == 1:
        return EQUAL  # as nearly all are; a storage node compares between its clients' requests
    known = list(comparable_reports(reports).values())
    # An outlier can be identified only when all replicas have reported the same version.
    if len(known) != asked or len({(one.version, one.system) for one in known}) != 1:
        return UNDECIDED
    return EQUAL if len({one.digest for one in known}) == 1 else DIFFERS


def comparable_reports(reports: Mapping[int, DigestReport]) -> dict[int, DigestReport]:
    """Return the reports that are known, with their digests reduced to the comparable parts."""
    found: dict[int, DigestReport] = {}
    for versions in {(answer.version, answer.system) for answer in reports.values() if answer.known}:
        alike = {r: answer for r, answer in reports.items() if (answer.version, answer.system) == versions}
        digests = comparable([answer.digest for answer in alike.values()])
        found |= {r: replace(answer, digest=digest) for (r, answer), digest in zip(alike.items(), digests, strict=True)}
    return {r: found[r] for r in reports if r in found}
