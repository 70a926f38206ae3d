"""Checks of cold datasets: live items that had sunk appear exactly once; items hidden before the call do not appear.

The same holds for all items in a scan of the table. What `owners` says of an owner was true at some time of the call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from timetier.cluster.access.catalog.owner_pages import OwnerFacts
from timetier.cluster.model.blocks.block import DecodedBlock
from timetier.cluster.model.blocks.link import Block, Link
from timetier.cluster.model.blocks.rows import Rows
from timetier.cluster.model.keys import (
    bucket_of,
    is_system,
    owner_bytes,
    split_item_key,
    system_timeline,
    table_in,
    timeline_key,
    timestamp_floor,
)

from ..plan import BUCKETS, TABLE
from ..trace import show_key, show_timeline
from .expiry import ExpiryChecks
from .truth import Row, Truth

COLD, SCAN, OWNERS = "cold datasets are live", "a scan has the live items", "owners are listed as they were"
FLOORS = "a listed version has all acknowledged writes"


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
        shown = self._shown(COLD, name, began, rows)
        self.checked += 1
        self.checked_rows += len(shown)
        for timeline, key, version in self._alive(began, taken):
            has = shown.get((timeline, key))
            if has is None or has.version != version:
                self._tell(
                    COLD, f"{name} has {has} in the place of what had sunk and is alive:", timeline, key, version
                )

    def check_scan(self, name: str, began: Instant, rows: Iterable[Shown], times: tuple[int, int]) -> None:
        """Check the rows of a scan that has ended just now. `times`: the oldest and the newest that it asked for."""
        shown, low, high = (
            self._shown(SCAN, name, began, rows),
            timestamp_floor(times[0]),
            timestamp_floor(times[1] + 1),
        )
        for (timeline, key), row in shown.items():
            if not low <= key < high:
                self._tell(SCAN, f"{name} has not asked for", timeline, key, row.version)
        for timeline, states in self._states_since(began).items():
            for key in sorted(set(states[0]).intersection(*states)):
                if low <= key < high and (timeline, key) not in shown:
                    self._tell(SCAN, f"{name} lacks", timeline, key, states[0][key].version)

    def check_floors(self, name: str, began: Instant, listed: Mapping[bytes, int]) -> None:
        """Check the versions that a scan will ask a replica to have."""
        for timeline, version in listed.items():
            if version < began.get(timeline, 0):
                self._report(FLOORS, f"{name} has {version} for {show_timeline(timeline)}, not {began[timeline]}")

    def check_owners(self, name: str, began: Instant, owners: Sequence[OwnerFacts]) -> None:
        """Check all pages of a list that has ended just now."""
        listed = {timeline_key(TABLE.encode(), owner_bytes(one.owner), BUCKETS): one for one in owners}
        if len(listed) < len(owners) or listed.keys() - self._truth.timelines.keys():
            self._report(OWNERS, f"{name} has an owner twice, or one that nobody wrote: {owners}")
        for timeline, states in self._states_since(began).items():
            true = {(split_item_key(max(items))[0], len(items)) if items else None for items in states}
            if (one := listed.get(timeline)) is None:
                is_right = None in true
            else:
                counts = [count for newest, count in filter(None, true) if newest == one.newest]
                is_right = one.items in counts if one.exact else one.items <= max(counts, default=0)
            if not is_right:
                self._report(OWNERS, f"{name} has {one} for {show_timeline(timeline)}, which was {true}")

    def _states_since(self, began: Instant) -> dict[bytes, list[dict[bytes, Row]]]:
        """Return the items of the table's timelines at each version and horizon from an instant on, where known."""
        found = {}
        for timeline, history in sorted(self._truth.timelines.items()):
            if table_in(timeline) == TABLE.encode() and max(history.entries, default=0) <= history.version:
                system = system_timeline(bucket_of(timeline))
                links = range(began.get(system, 0), self._truth.of(system).version + 1)
                floors = sorted({timestamp_floor(self._expiry.horizon_of(timeline, version)) for version in links})
                found[timeline] = [
                    {key: row for key, row in history.items(version).items() if key >= floor}
                    for version in range(began.get(timeline, 0), history.version + 1)
                    for floor in floors
                ]
        return found

    def _shown(self, check: str, name: str, began: Instant, rows: Iterable[Shown]) -> dict[tuple[bytes, bytes], Row]:
        """Check that each row may appear, and return them by timeline and item key."""
        shown: dict[tuple[bytes, bytes], Row] = {}
        for row in rows:
            timeline = timeline_key(TABLE.encode(), row.owner, BUCKETS)
            if (timeline, row.key) in shown:
                self._tell(check, f"{name} has twice", timeline, row.key, row.version)
            shown[timeline, row.key] = Row(row.version, row.value)
        for (timeline, key), found in shown.items():
            if why := self._why_hidden(timeline, key, found, began):
                self._tell(check, f"{name} shows what {why}", timeline, key, found.version)
        return shown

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

    def _tell(self, check: str, what: str, timeline: bytes, key: bytes, version: int) -> None:
        self._report(check, f"{what} {show_key(key)} of {show_timeline(timeline)} of version {version}")
