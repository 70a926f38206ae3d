"""Where a timeline has had deletions, in a few bytes that outlast its log (*pure*).

A consumer that is further behind than the log learns from this whether it has missed a deletion, and where to look
(`consumers/sweeps.py`). A watch learns whether the items are all that it has missed (`watches/newer_items.py`). A
summary may claim too much, but leaves out only deletions among expired items. It names times, but no ids.

Entries are added in order. Those that were never added count as *unknown*: so a log that is lost in any way, or that a
release before 0.9 has cut, makes a consumer do more, and never lets it miss a deletion.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from heapq import nlargest
from itertools import pairwise
from operator import attrgetter
from typing import Annotated, ClassVar

import msgspec

from ..gates import Gate
from ..keys import MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, split_item_key, timestamp_floor
from ..timelines.appends import append_id
from ..timelines.deleted_spans import NO_SPAN, DeletedSpans, bound_position, span_key, span_of
from ..timelines.fences import NO_ITEM_KEY
from .base import DELETE, ERASE, PUT, WIPE

MOST_SPANS = 16
SUMMARY_BATCHES = Gate(8)
MOST_EMPTY: Annotated[int, SUMMARY_BATCHES] = 16
_NO_CHANGE = {(DELETE, NO_ITEM_KEY), (ERASE, span_key(*NO_SPAN))}

Entry = tuple[int, bytes | None, Sequence[bytes]]
"""Version, kinds and keys of a chosen entry. It has no keys if they are no longer known. An expiry has no kinds."""


class DeletedTimes(msgspec.Struct, array_like=True, omit_defaults=True, frozen=True):
    """Entries up to `version` have deleted items from the time `first` to `first + width`: all, if it `is_whole`."""

    version: int
    first: int
    width: int = 0
    is_whole: bool = False

    @property
    def last(self) -> int:
        return self.first + self.width

    def from_time(self, time: int) -> DeletedTimes | None:
        """Return what is left without the earlier times, if anything."""
        first = max(self.first, time)
        return DeletedTimes(self.version, first, self.last - first, self.is_whole) if first <= self.last else None


class Batches(msgspec.Struct, array_like=True, omit_defaults=True):
    """Tells which *batches*, the entries that put several items, still have them all.

    If the only item of an entry is replaced, no item has that version any more. With a batch nothing would show. A put
    does not look for the item that it replaces, so it counts if it lands among the keys of earlier batches.

    No batch after the version `doubted` has lost an item to a put. `version`: the last of these batches, or 0. They lie
    from the time `first` to `last`, and there below the ids of later appends, unless they `fill_last`.
    """

    gate: ClassVar[Gate] = SUMMARY_BATCHES

    doubted: int = 0
    version: int = 0
    first: int = 0
    last: int = 0
    fill_last: bool = False

    def with_puts(self, puts: Iterable[tuple[int, Sequence[bytes]]]) -> Batches:
        """Return it after further entries, given by version and keys."""
        batches, (low, high) = self, self._bounds()
        for version, keys in puts:
            if high and keys and min(keys) < high and max(keys) >= low:
                batches, high = Batches(batches.version), b""
            if len(keys) > 1:
                batches = batches._with_batch(version, min(keys), max(keys))
                low, high = batches._bounds()
        return batches

    def _with_batch(self, version: int, lowest: bytes, highest: bytes) -> Batches:
        first, last = split_item_key(lowest)[0], split_item_key(highest)[0]
        end = last, highest >= item_key(last, append_id(version + 1))
        if self.version:
            first, end = min(first, self.first), max(end, (self.last, self.fill_last))
        return Batches(self.doubted, version, first, *end)

    def _bounds(self) -> tuple[bytes, bytes]:
        """Return bounds for the keys of the batches: low <= key < high. Both are b"" if there are none."""
        if not self.version:
            return b"", b""
        high = timestamp_floor(self.last + 1) if self.fill_last else item_key(self.last, append_id(self.version + 1))
        return timestamp_floor(self.first), high


class DeletionSummary(msgspec.Struct, array_like=True, omit_defaults=True):
    """The deletions of the entries up to `through`. Versions are 0 for none.

    `cleared`: the last entry that has deleted the whole timeline. `spans`: the deletions since then. `unknown`: the
    last entry since then that may have deleted anything. `ranges`: entries whose spans `condense` has left out, since
    the timeline's deleted spans have them. `batches`: None if all so far are in doubt. `empty`: the last entries
    that have changed nothing, since any deletion.
    """

    through: int = 0
    spans: list[DeletedTimes] = []
    cleared: int = 0
    unknown: int = 0
    ranges: list[int] = []
    batches: Annotated[Batches | None, SUMMARY_BATCHES] = None
    empty: Annotated[tuple[int, ...], SUMMARY_BATCHES] = ()

    def encode(self) -> bytes:
        return _encoder.encode(self)

    @staticmethod
    def decode(encoded: bytes) -> DeletionSummary:
        """Invert `encode`. b"" stands for a summary of no entries."""
        return _decoder.decode(encoded) if encoded else DeletionSummary()

    def only_adds_after(self, version: int) -> bool:
        """Return whether the later entries have deleted nothing, and have replaced no item of a later batch."""
        doubted = self.through if self.batches is None else self.batches.doubted
        return version >= max(doubted, self.cleared, self.unknown, *(span.version for span in self.spans), *self.ranges)

    def add(self, entries: Iterable[Entry]) -> None:
        """Add entries in ascending order. Those that it has already are left out."""
        instants: dict[int, int] = {}  # the last version that has deleted a single item, by its time
        puts: list[tuple[int, Sequence[bytes]]] = []  # the entries since the last one that did anything else
        before = self.through
        for version, kinds, keys in entries:
            if version <= self.through:
                continue
            self.skip_to(version - 1 if keys else version)
            self.through = version
            if kinds and keys and kinds.count(PUT) == len(kinds):
                puts.append((version, keys))
                continue
            if kinds and len(keys) == 1 and (kinds[0], keys[0]) in _NO_CHANGE:
                puts.append((version, ()))
                self.empty = (*self.empty, version)[-MOST_EMPTY:]
                continue
            self.empty = ()
            self.batches, puts, before = None, [], version
            if kinds is None:
                instants = self._without_expired(keys[0], instants)
                continue
            if WIPE in kinds:  # what else it deletes was older, and is gone anyway
                self.cleared, self.unknown, self.spans, self.ranges, instants = version, 0, [], [], {}
                continue
            for kind, key in zip(kinds, keys, strict=True):
                if kind == ERASE:
                    for span in _times_of_range(version, *span_of(key)):
                        self._add_span(span)
                elif kind == DELETE and key != NO_ITEM_KEY:
                    instants[split_item_key(key)[0]] = version
        for span in _clustered(instants) if instants else ():
            self._add_span(span)
        if puts:
            self.batches = (self.batches or Batches(before)).with_puts(puts)

    def _without_expired(self, expiry: bytes, instants: dict[int, int]) -> dict[int, int]:
        """Take the times below an expiry's bound out of the spans, and return the `instants` without them.

        Once the horizon is lowered, nothing else tells the gaps of expired items from those of later deletions.
        """
        horizon, _ = bound_position(span_of(expiry)[1]) or (MIN_TIMESTAMP, b"")
        self.spans = [left for span in self.spans if (left := span.from_time(horizon))]
        return {time: version for time, version in instants.items() if time >= horizon}

    def skip_to(self, version: int) -> None:
        """Add the entries up to a version as unknown."""
        if version > self.through:
            self.through = self.unknown = version

    def condense(self, deleted_spans: DeletedSpans) -> None:
        """Leave out the spans that follow from a timeline's deleted spans, and make one of the others."""
        assert not self.ranges, "it is expanded"
        known = set(self.spans).intersection(_times_of_entries(deleted_spans, {span.version for span in self.spans}))
        self.ranges = sorted({span.version for span in known})
        others = [span for span in self.spans if span not in known]
        self.spans = [_hull(others)] if len(others) > 1 else others

    def fit(self, room: int) -> None:
        """Leave out what only spares watches a restart, as far as it makes the encoding longer than `room` bytes."""
        while self.empty and len(self.encode()) > room:
            self.empty = self.empty[1:]
        if self.batches and len(self.encode()) > room:
            self.batches = Batches(max(self.batches.doubted, self.batches.version))
        if len(self.encode()) > room:
            self.batches = None

    def expand(self, wiped: int, deleted_spans: DeletedSpans) -> None:
        """Turn `ranges` into spans again, given what the timeline has now. It drops deleted spans up to `wiped`."""
        if dropped := [entry for entry in self.ranges if entry <= wiped + 1]:
            self._add_span(all_times(max(dropped)))
        for span in _times_of_entries(deleted_spans, set(self.ranges)):
            self._add_span(span)
        self.ranges = []

    def _add_span(self, span: DeletedTimes) -> None:
        """Add a span. If that makes too many, join the two neighbours that give the narrowest one."""
        spans = [other for other in self.spans if not _replaces(span, other)]
        spans.append(span)
        if len(spans) > MOST_SPANS:
            spans.sort(key=attrgetter("first"))
            widths = [max(one.last, other.last) - one.first for one, other in pairwise(spans)]
            at = widths.index(min(widths))
            spans[at : at + 2] = [_hull(spans[at : at + 2])]
        self.spans = spans


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(DeletionSummary)


def later_summary(one: bytes, other: bytes) -> bytes:
    """Return that of two encoded summaries of a timeline which has more entries."""
    if not (one and other):
        return one or other
    return max(one, other, key=lambda encoded: DeletionSummary.decode(encoded).through)


def all_times(version: int, *, is_whole: bool = False) -> DeletedTimes:
    return DeletedTimes(version, MIN_TIMESTAMP, MAX_TIMESTAMP - MIN_TIMESTAMP, is_whole)


def _times_of_entries(deleted_spans: DeletedSpans, entries: set[int]) -> Iterator[DeletedTimes]:
    for low, high, before in deleted_spans if entries else ():
        if before + 1 in entries:
            yield from _times_of_range(before + 1, low, high)


def _times_of_range(version: int, low: bytes, high: bytes) -> Iterator[DeletedTimes]:
    """Yield the times that a range of item keys covers whole, and those that its bounds divide."""
    first, first_id = bound_position(low) or (MIN_TIMESTAMP, b"")
    end, end_id = bound_position(high) or (MAX_TIMESTAMP + 1, b"")
    if (start := first + bool(first_id)) < end:
        yield DeletedTimes(version, start, end - 1 - start, is_whole=True)
    yield from (DeletedTimes(version, time) for time, item_id in ((first, first_id), (end, end_id)) if item_id)


def _clustered(instants: dict[int, int]) -> list[DeletedTimes]:
    """Return at most `MOST_SPANS` spans for some times with their versions, divided where these are furthest apart."""
    times = sorted(instants)
    cuts = nlargest(MOST_SPANS - 1, range(1, len(times)), key=lambda at: times[at] - times[at - 1])
    clusters = [times[low:high] for low, high in pairwise([0, *sorted(cuts), len(times)])]
    return [DeletedTimes(max(map(instants.__getitem__, its)), its[0], its[-1] - its[0]) for its in clusters]


def _replaces(span: DeletedTimes, other: DeletedTimes) -> bool:
    covers = span.first <= other.first and other.last <= span.last
    return covers and span.version >= other.version and span.is_whole >= other.is_whole


def _hull(spans: Sequence[DeletedTimes]) -> DeletedTimes:
    first = min(span.first for span in spans)
    return DeletedTimes(max(span.version for span in spans), first, max(span.last for span in spans) - first)
