"""Deletes the parts that no item needs. *Pure* (scripts, see `effects.py`).

**The rule.** The parts of a value go only when no state that can still be read, here or from a backup, has its head.
Every write of a large value has an upload of its own, so a head enters one item, once. The collector establishes the
rule anew in each pass, in this order:

1. *The head can't arrive any more:* its commit is over, or fenced (`upload.py`).
2. *It can't reappear:* no lowering of the horizon will uncover it (`fence_lowering`).
3. *It is absent:* a strong read finds its item without it, for whatever reason, no `pop` has left a note, and no
   consumer group waits for its change.

A backup is of one instant, so it has the parts of its heads. A manifest says where a head was put, never that it is
absent: a backup of 0.8 has its manifests from a later instant than its heads. Readers, watches and datasets hold
nothing back: one that misses a part reads the item again (`reading.py`).

An upload that has not moved for a while is stopped by fences (see `upload.py`). The clock decides when that happens,
never whether it is safe. Any number of collectors may run at once, and each may die at any step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ...errors import Corrupt, TimeTierError, VersionConflict
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.view import View
from ...model.blocks.link import FENCE_KEY
from ...model.keys import (
    MAX_TIMESTAMP,
    bucket_of,
    bucket_prefix,
    item_key,
    main_timeline,
    parts_table,
    system_timeline,
    table_in,
    timestamp_floor,
)
from ...model.messages import DELETE, PUT
from ...model.placement.bucket_set import BucketSet
from ...model.timelines.fences import NO_ITEM_KEY
from ...model.timelines.heads import MANIFEST_TIMESTAMP, Head, head_of
from ...model.timelines.id_kinds import FENCE
from ...model.timelines.packed_items import Item
from ..catalog.horizon_lowering import fence_lowering
from ..catalog.timeline_listing import list_timelines
from ..requests.records import Scan, update
from ..requests.single_calls import read_item, read_stored, write_one
from ..requests.spans import TimelineSpan, read_span
from ..requests.write_requests import WriteRequest, wipe_of
from .manifests import UNKNOWN_PLACE, Manifest, Stage, UploadedValue, decode_manifest, note_of_pop

ABANDONED_S = 3_600.0
_PAGE_ITEMS = 1_000
_HEADS_AT_ONCE = 32  # each item may have a small value of a MiB by now
_POLL_S = 0.1
_FIRST_PART = timestamp_floor(MANIFEST_TIMESTAMP + 1)

_ValueName = tuple[bytes, int]  # the upload, and the first part
WaitingHeads = Callable[[bytes, int], Script[dict[Head, int]]]
"""Returns the heads that consumer groups wait for, with their times, given a timeline and from when they wait."""


class _Unfinished(NamedTuple):
    """An upload that was under way: the `timeline` of its parts, and the `item` of its manifest at that time."""

    timeline: bytes
    item: Item


class Collector:
    """One pass over some tables. `abandoned_s`: for how long an upload may pause.

    `popped_s`: for how long the answer of a `pop` with an idempotency key is kept.
    `deleted_parts`: their number. `damage`: the first error of a timeline that was skipped, as it can't be read.
    """

    def __init__(
        self,
        view: View,
        timeout_s: float,
        abandoned_s: float = ABANDONED_S,
        popped_s: float = 0.0,
        waiting: WaitingHeads | None = None,
    ) -> None:
        self.deleted_parts = 0
        self.damage: Corrupt | None = None
        self._view = view
        self._timeout_s = timeout_s
        self._abandoned_s = abandoned_s
        self._popped_s = popped_s
        self._waiting = waiting
        self._consumed: dict[bytes, int] = {}  # the tables with consumer groups, and from when their changes wait
        self._first_kept_us = MAX_TIMESTAMP  # of the pops and changes whose values are kept
        self._unfinished: list[_Unfinished] = []

    @property
    def complete_before_us(self) -> int:
        """Nothing that was left alone belongs to a value that was deleted before this time."""
        return min([self._first_kept_us, *(one.item.written_us for one in self._unfinished)])

    def collect(self, table: bytes, *, is_dropped: bool = False, only: BucketSet | None = None) -> Script[None]:
        """Delete the parts that a table no longer needs. What was deleted stays deleted.

        Raises the first error, after the other timelines if only one has it.

        `is_dropped`: also wipe the timelines that have no parts left, so that the next sink run removes their blocks.
        `only`: the buckets to look at, None for all.
        """
        cursor = bucket_prefix(0)
        first_error: TimeTierError | None = None
        while cursor:
            listing = yield from list_timelines(
                self._view, parts_table(table), b"", cursor, _PAGE_ITEMS, brief=True, only=only
            )
            cursor = listing.next
            for one in listing.found:
                if not one.may_hold_rows:
                    continue
                if one.waiting_us:
                    self._consumed[table] = one.waiting_us
                try:
                    yield from self._collect_timeline(one.timeline, one.now_us or int(self._view.wall_s() * 1e6))
                except Corrupt as error:
                    self.damage = self.damage or error
                except TimeTierError as error:
                    first_error = first_error or error
                    # If the group takes no write at all, this raises, and spares a time-out for each timeline.
                    yield from self._touch_bucket(one.timeline)
                    continue
                if is_dropped:
                    yield from self._wipe_if_empty(one.timeline)
        if first_error is not None:
            raise first_error

    def await_unfinished(self) -> Script[None]:
        """Wait until each upload that `collect` has left alone moves on, or has paused for too long.

        Its writer may have died right after the commit, and its value may have been deleted since.
        """
        deadline = self._view.now() + self._abandoned_s
        while self._unfinished:
            timeline, item = self._unfinished.pop()
            while (yield from self._reread(timeline, item))[0] == item and self._view.now() < deadline:
                yield Sleep(_POLL_S)
            yield from self._collect_stopped(timeline, (yield from self._stop(timeline, item)))

    def count_unneeded(self, timeline: bytes) -> Script[int | None]:
        """Return how many parts of a timeline no item has, and change nothing. None: it has too many uploads."""
        page = yield from read_span(self._view, TimelineSpan(timeline, b"", _FIRST_PART), _PAGE_ITEMS, self._timeout_s)
        if page.next is not None:
            return None
        main, manifests = main_timeline(timeline), []
        for item in page.items:
            manifests.append((yield from self._locate(main, decode_manifest(item.value))))
        in_use = yield from self._in_use(main, manifests)
        dead = [value.parts for one in manifests for value in one.values if (one.upload, value.first) not in in_use]
        return sum(dead) + sum(one.parts for one in manifests if not one.values)

    def _collect_timeline(self, timeline: bytes, now_us: int) -> Script[None]:
        scan = Scan(self._view, TimelineSpan(timeline, b"", _FIRST_PART), _PAGE_ITEMS, self._timeout_s)
        while page := (yield from scan.next_page()):
            stopped = []
            for item in page.items:
                manifest = decode_manifest(item.value)
                if manifest.stage == Stage.POPPED:  # it comes before the manifest of its upload
                    if abs(now_us - item.written_us) >= self._popped_s * 1e6:
                        yield from self._delete(timeline, manifest, ())
                elif not manifest.is_under_way:
                    stopped.append(manifest)
                elif abs(now_us - item.written_us) > self._abandoned_s * 1e6:  # or written by clocks that were ahead
                    stopped += yield from self._stop(timeline, item)
                else:
                    self._unfinished.append(_Unfinished(timeline, item))
            yield from self._collect_stopped(timeline, stopped)

    # ------------------------------------------------------------ uploads without a writer

    def _stop(self, timeline: bytes, seen: Item) -> Script[list[Manifest]]:
        """Stop an upload, unless it has moved since its manifest was `seen`. Return that, if no writer can go on."""

        def attempt() -> Script[list[Manifest]]:
            item, version = yield from self._reread(timeline, seen)
            if item is None:
                return []
            manifest = decode_manifest(item.value)
            if item != seen:
                return [] if manifest.is_under_way else [manifest]
            manifest = replace(manifest, stage=Stage.ABANDONED if manifest.stage == Stage.OPEN else Stage.CLOSED)
            yield from self._fence(replace(manifest.put(timeline), if_version=version, by_item=True))
            return [manifest]

        return update(self._view, attempt)

    def _end_commit(self, main: bytes, manifest: Manifest) -> Script[None]:
        """Make sure that no head of a closed upload is still on its way."""
        located = yield from self._locate(main, manifest)
        # One head shows that the commit is over. That spares the timeline a version in which nothing changes.
        if not (yield from self._in_use(main, [located])):
            yield from self._fence(WriteRequest(main, bytes((DELETE,)), [NO_ITEM_KEY], [b""]))

    def _settle(self, timeline: bytes, manifest: Manifest) -> Script[Manifest]:
        """Record that the commit of an upload is over, and where its items are."""
        settled = replace((yield from self._locate(main_timeline(timeline), manifest)), stage=Stage.SETTLED)
        if settled != manifest:
            yield from write_one(self._view, settled.put(timeline), self._timeout_s)
        return settled

    def _locate(self, main: bytes, manifest: Manifest) -> Script[Manifest]:
        """Search the timeline for the appended items of an upload. Those that it lacks keep `UNKNOWN_PLACE`."""
        keys = {value.first: value.key for value in manifest.values if value.has_place}
        scan = Scan(self._view, TimelineSpan(main, b"", b""), _PAGE_ITEMS, self._timeout_s)
        while len(keys) < len(manifest.values):
            if (page := (yield from scan.next_page())) is None:
                break
            for item in page.items:
                if (head := head_of(item.value)) is not None and head.upload == manifest.upload:
                    keys[head.first] = item_key(item.timestamp, item.id)
        values = tuple(value._replace(key=keys.get(value.first, UNKNOWN_PLACE)) for value in manifest.values)
        return replace(manifest, values=values)

    def _fence(self, request: WriteRequest) -> Script[None]:
        request.request_id = FENCE.random_id(self._view.random)
        yield from write_one(self._view, request, self._timeout_s, any_time=True)

    def _reread(self, timeline: bytes, item: Item) -> Script[tuple[Item | None, int]]:
        return read_item(self._view, timeline, item_key(item.timestamp, item.id), self._timeout_s)

    # ------------------------------------------------------------ parts without a head

    def _collect_stopped(self, timeline: bytes, manifests: list[Manifest]) -> Script[None]:
        """Apply the rule to uploads whose writers can't go on."""
        main = main_timeline(timeline)
        for manifest in manifests:
            if manifest.stage == Stage.ABANDONED:  # no head was ever sent
                yield from self._delete(timeline, manifest, range(manifest.parts))
            elif manifest.stage == Stage.CLOSED:
                yield from self._end_commit(main, manifest)
        sealed = [manifest for manifest in manifests if manifest.stage != Stage.ABANDONED]
        if not sealed:
            return
        yield from fence_lowering(self._view, main, self._timeout_s)
        settled = []
        for manifest in sealed:
            settled.append((yield from self._settle(timeline, manifest)))
        in_use = yield from self._in_use(main, settled)
        in_use |= yield from self._popped(timeline, sorted(_values_of(settled) - in_use))
        waiting = yield from self._awaited(main, _values_of(settled) - in_use)
        in_use |= waiting
        garbage = []
        for manifest in settled:
            kept, dead = list[UploadedValue](), list[int]()
            for value in manifest.values:
                if (manifest.upload, value.first) in in_use:
                    kept.append(value)
                else:
                    dead += range(value.first, value.first + value.parts)
            firsts = tuple(value.first for value in kept if (manifest.upload, value.first) in waiting)
            if (rest := replace(manifest, values=tuple(kept), waiting=firsts)) != manifest:
                garbage.append((rest, dead))
        for rest, dead in garbage:
            yield from self._delete(timeline, rest, dead)

    def _touch_bucket(self, timeline: bytes) -> Script[None]:
        """Give the system timeline of a bucket a new version."""
        request = WriteRequest(system_timeline(bucket_of(timeline)), bytes((PUT,)), [FENCE_KEY], [b""])
        yield from write_one(self._view, request, self._timeout_s)

    def _in_use(self, main: bytes, manifests: list[Manifest]) -> Script[set[_ValueName]]:
        """Return the values of these manifests whose heads are in their items now."""
        keys = sorted({value.key for manifest in manifests for value in manifest.values if value.has_place})
        in_use = set()
        for start in range(0, len(keys), _HEADS_AT_ONCE):
            some = keys[start : start + _HEADS_AT_ONCE]
            for item in (yield from read_stored(self._view, [main] * len(some), some, self._timeout_s)).items:
                if item is not None and (head := head_of(item.value)) is not None:
                    in_use.add((head.upload, head.first))
        return in_use & _values_of(manifests)  # an item may have the head of a later upload

    def _popped(self, timeline: bytes, values: list[_ValueName]) -> Script[set[_ValueName]]:
        """Return the values that have the note of a pop. Call it after reading the items: a pop writes it first."""
        popped = set()
        for start in range(0, len(values) if self._popped_s else 0, _PAGE_ITEMS):
            some = values[start : start + _PAGE_ITEMS]
            keys = [note_of_pop(*value).key for value in some]
            found = yield from read_stored(self._view, [timeline] * len(some), keys, self._timeout_s)
            for value, note in zip(some, found.items, strict=True):
                if note is not None:
                    popped.add(value)
                    self._first_kept_us = min(self._first_kept_us, note.written_us)
        return popped

    def _awaited(self, main: bytes, absent: set[_ValueName]) -> Script[set[_ValueName]]:
        """Return those of some values that a consumer group has yet to get."""
        if not (absent and self._waiting and (from_us := self._consumed.get(table_in(main)))):
            return set()
        times = {(head.upload, head.first): at_us for head, at_us in (yield from self._waiting(main, from_us)).items()}
        awaited = absent & times.keys()
        self._first_kept_us = min([self._first_kept_us, *(times[value] for value in awaited)])
        return awaited

    def _delete(self, timeline: bytes, rest: Manifest, numbers: Sequence[int]) -> Script[None]:
        for request in rest.deletions(timeline, numbers):
            yield from write_one(self._view, request, self._timeout_s)
        self.deleted_parts += len(numbers)

    def _wipe_if_empty(self, timeline: bytes) -> Script[None]:
        page = yield from read_span(self._view, TimelineSpan(timeline, b"", _FIRST_PART), 1, self._timeout_s)
        if not page.items and page.next is None:
            try:
                yield from write_one(self._view, wipe_of(timeline, page.version), self._timeout_s)
            except VersionConflict:
                return  # an upload has begun


def _values_of(manifests: list[Manifest]) -> set[_ValueName]:
    return {(manifest.upload, value.first) for manifest in manifests for value in manifest.values}
