"""Checks of cold datasets: live items that had sunk appear exactly once; items hidden before the call do not appear."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from timetier.cluster.blocks.block import DecodedBlock
from timetier.cluster.blocks.link import Block, Link
from timetier.cluster.blocks.rows import Rows
from timetier.cluster.keys import bucket_of, is_system, system_timeline, timeline_key, timestamp_floor

from ..plan import BUCKETS, TABLE
from ..trace import show_key, show_timeline
from .expiry import ExpiryChecks
from .truth import Row, Truth


class Shown(NamedTuple):
    """A row of a dataset."""

    owner: bytes
    key: bytes
    version: int
    value: bytes


Instant = dict[bytes, int]
"""By timeline, the version that some replica knew to be chosen.

A majority had accepted it, so it is valid from then on, whichever replicas are asked.
"""


class DatasetChecks:
    """The checks of one run. `links`, `read`: as in `RunChecks`."""

    def __init__(
        self,
        truth: Truth,
        expiry: ExpiryChecks,
        links: Callable[[bytes, int], list[Link]],
        read: Callable[[Link, Block], DecodedBlock | None],
        report: Callable[[str, str], None],
    ) -> None:
        self.checked = 0
        self.checked_rows = 0
        self._truth = truth
        self._expiry = expiry
        self._links = links
        self._read = read
        self._report = report

    def now(self) -> Instant:
        """Return the versions that are valid from this moment on."""
        return {timeline: history.version for timeline, history in self._truth.timelines.items()}

    def check(self, name: str, began: Instant, taken: Instant, rows: Iterable[Shown]) -> None:
        """Check the rows of a dataset that was requested at instant `began`, and was complete at instant `taken`."""
        shown: dict[tuple[bytes, bytes], Row] = {}
        for row in rows:
            timeline = timeline_key(TABLE.encode(), row.owner, BUCKETS)
            if (timeline, row.key) in shown:
                self._tell(name, "has twice", timeline, row.key, row.version)
            shown[timeline, row.key] = Row(row.version, row.value)
        self.checked += 1
        self.checked_rows += len(shown)
        for (timeline, key), found in shown.items():
            if why := self._why_hidden(timeline, key, found, began):
                self._tell(name, f"shows what {why}", timeline, key, found.version)
        for timeline, key, version in self._alive(began, taken):
            has = shown.get((timeline, key))
            if has is None or has.version != version:
                self._tell(name, f"has {has} in the place of what had sunk and is alive:", timeline, key, version)

    def _why_hidden(self, timeline: bytes, key: bytes, found: Row, began: Instant) -> str:
        """Return why a row must not appear, "" if it may."""
        history, known = self._truth.of(timeline), began.get(timeline, 0)
        was_written = history.is_accepted(key, found.version) or found.version > history.version
        if not was_written and history.items(found.version).get(key) != found:
            return "nobody wrote"
        if found.version <= known and history.items(known).get(key) != found:
            return f"was hidden by version {known}"
        if key < timestamp_floor(self._horizon(timeline, began)):
            return "had expired"
        return ""

    def _alive(self, began: Instant, taken: Instant) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield (timeline, item key, version) of items that had sunk at `began` and were live until `taken`."""
        for system in [timeline for timeline in sorted(began) if is_system(timeline)]:
            for link in [one for one in self._links(system, began[system]) if one.table == TABLE.encode()]:
                for decoded in [self._read(link, block) for block in link.blocks]:
                    rows = decoded.all_rows() if decoded is not None else Rows()
                    for owner, key, version in zip(rows.owners, rows.keys, rows.versions, strict=True):
                        timeline = timeline_key(link.table, owner, BUCKETS)
                        if self._is_alive(timeline, key, version, began, taken):
                            yield timeline, key, version

    def _is_alive(self, timeline: bytes, key: bytes, version: int, began: Instant, taken: Instant) -> bool:
        history = self._truth.of(timeline)
        if max(history.entries, default=0) > history.version:
            return False  # the content of some entries is unknown
        states = [history.items(instant.get(timeline, 0)).get(key) for instant in (began, taken)]
        is_there = all(row is not None and row.version == version for row in states)
        return is_there and key >= timestamp_floor(self._horizon(timeline, taken))

    def _horizon(self, timeline: bytes, instant: Instant) -> int:
        return self._expiry.horizon_of(timeline, instant.get(system_timeline(bucket_of(timeline)), 0))

    def _tell(self, name: str, what: str, timeline: bytes, key: bytes, version: int) -> None:
        where = f"{show_key(key)} of {show_timeline(timeline)} of version {version}"
        self._report("cold datasets are live", f"{name} {what} {where}")
