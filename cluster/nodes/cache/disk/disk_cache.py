"""Keeps newest pages on an SSD, so that a miss of the memory is one `pread`, and no read of the storage tier.

**Nothing here is trusted.** A record has a checksum and its timeline's key, so the index is only a hint. A page from
the disk is revalidated by a majority like any other, after the read has arrived. Whatever goes wrong makes a miss.

**Segments.** Records are appended to a log, which is cut into files of equal size. The oldest goes when the budget or
the disk is full, or when it is old.

**Erasure.** A page is written only when a read has just found it current, and is never copied. So a segment has no
value that was deleted before the earliest of its reads began, and goes `keep_s` after that. A purge drops all segments,
and the pages of all reads that have begun before it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from ....base.status.nodes import DiskCacheStatus
from ....base.support.counters import Counters
from ....model.config.budget import DISK_BYTES_PER_ENTRY
from ..pages.page import CachedPage
from .records import RecordIndex, decode_page, encode_page
from .segment_files import SegmentFiles

SEGMENTS = 64
MAX_PAGE_BYTES = 256 << 10
MAX_READING_BYTES = 32 << 20
MAX_WAIT_S = 0.1  # after which a read of the disk is a miss
TICK_S = 0.1
_WRITE_BYTES = 256 << 10  # that are written without waiting for the next tick
_ANSWER_S = 0.002  # before they are, so that the reads which have brought them are answered first
_MAX_UNWRITTEN_BYTES = 8 << 20
_MAX_READS = 2_048
_JOBS = 32  # among which the reads of a message are divided
_RETRY_S = 5.0
_NOTED_S = 60.0  # for how long a problem stays in the status
_MAX_TICKETS = 64

Loaded = dict[bytes, CachedPage]


class _Place(NamedTuple):
    """Where the record with a timeline's page lies, counted over all segments."""

    timeline: bytes
    position: int
    size: int


class _Unwritten(NamedTuple):
    """A `page` that waits for the disk, and when the read began that has found it current."""

    page: CachedPage
    current_at: float


@dataclass(frozen=True, slots=True)
class DiskSettings:
    """`keep_s`: after which a deleted value is in no segment."""

    files: SegmentFiles
    budget_bytes: int
    bytes_per_s: float
    keep_s: float


@dataclass(slots=True)
class _Round:
    """What the writer does in one go: it removes segments, and writes `data` if the disk can spare the room."""

    removed: list[int]
    places: list[_Place] = field(default_factory=list)
    data: bytes = b""
    spare_bytes: int = 0


@dataclass(slots=True)
class _Load:
    """The reads of one message that wait for the disk."""

    places: list[_Place]
    loaded: Loaded
    then: Callable[[Loaded], None]
    records: list[tuple[_Place, bytes]] = field(default_factory=list)
    is_late: bool = False


class DiskCache:
    """The disk cache of one node. All methods are called on its event loop. `clock`: monotonic seconds."""

    def __init__(self, settings: DiskSettings, counters: Counters, clock: Callable[[], float], seed: int) -> None:
        self._settings, self._files = settings, settings.files
        self._counters, self._now, self._seed = counters, clock, seed
        self._segment_bytes = max(settings.budget_bytes // SEGMENTS, min(settings.budget_bytes // 2, 4 * _WRITE_BYTES))
        self._index = RecordIndex(0, seed)  # until the first write: most stores fit their memory
        self._buffer = memoryview(b"")
        self._end = self._segment_bytes  # of the log; position 0 stands for none
        self._segments: dict[int, float] = {}  # oldest first, each with the time since which it knows all deletions
        self._dropped: dict[int, float] = {}  # the same of those whose files are not yet removed
        self._unwritten: dict[bytes, _Unwritten] = {}
        self._unwritten_bytes = self._reads = self._reading_bytes = self._late_loads = 0
        self._paid_until = self._rests_until = self._purged_at = -math.inf
        self._round_began: float | None = None
        self._tickets: dict[bytes, int] = {}  # the first segment that each purge leaves
        self._problem = "", -math.inf
        self._timer: asyncio.TimerHandle | None = None

    # ------------------------------------------------------------ reading

    @property
    def is_empty(self) -> bool:
        return not (self._segments or self._unwritten)

    def load(self, timelines: Iterable[bytes], then: Callable[[Loaded], None]) -> None:
        """Call `then` with the pages that are found: at once if the kernel has them, else within `MAX_WAIT_S`."""
        loaded: Loaded = {}
        waiting: list[_Place] = []
        room = MAX_READING_BYTES - self._reading_bytes
        for timeline in timelines:
            if timeline in self._unwritten:
                loaded[timeline] = self._unwritten[timeline].page
                continue
            position, size = self._index.find(timeline)
            number, offset = divmod(position, self._segment_bytes)
            if number not in self._segments or size > room:
                continue
            room -= size
            record = self._buffer[:size]
            if len(waiting) <= len(loaded) and self._files.read_if_cached(number, offset, record):  # while that pays
                self._take(loaded, timeline, record)
            elif not self._late_loads and self._reads + len(waiting) < _MAX_READS:
                waiting.append(_Place(timeline, position, size))
        if not waiting:
            then(loaded)
            return
        load = _Load(waiting, loaded, then)
        self._count_reads(load, 1)
        timeouts = asyncio.get_running_loop().call_later(MAX_WAIT_S, self._give_up, load)
        jobs = [partial(self._read, load, waiting[at::_JOBS]) for at in range(min(_JOBS, len(waiting)))]
        self._files.readers.run(jobs, partial(self._was_read, load, timeouts))

    def _count_reads(self, load: _Load, sign: int) -> None:
        self._reads += sign * len(load.places)
        self._reading_bytes += sign * sum([size for _, _, size in load.places])

    def _read(self, load: _Load, places: list[_Place]) -> None:
        """Runs in a thread."""
        for place in places:
            if not load.is_late:
                load.records.append((place, self._files.read(*divmod(place.position, self._segment_bytes), place.size)))

    def _give_up(self, load: _Load) -> None:
        """No further read waits for the disk until this one has returned."""
        load.is_late = True
        self._late_loads += 1
        self._note(f"reads take more than {MAX_WAIT_S:g} s")
        self._finish(load)

    def _was_read(self, load: _Load, timeouts: asyncio.TimerHandle, error: Exception | None) -> None:
        timeouts.cancel()
        self._count_reads(load, -1)
        if error is not None:
            self._note(f"a read has failed: {error}")
        if load.is_late:
            self._late_loads -= 1
        else:
            self._finish(load)

    def _finish(self, load: _Load) -> None:
        for (timeline, position, _), record in load.records.copy():
            if position // self._segment_bytes in self._segments:
                self._take(load.loaded, timeline, memoryview(record))
        load.then(load.loaded)

    def _take(self, loaded: Loaded, timeline: bytes, record: memoryview) -> None:
        found = decode_page(record, self._seed)
        if found is None:
            self._note("records are damaged")
            return
        its_timeline, page = found
        if its_timeline == timeline:
            loaded[timeline] = page

    # ------------------------------------------------------------ writing

    @property
    def takes_pages(self) -> bool:
        """Whether the disk keeps up with what `put` gets."""
        return self._unwritten_bytes < _MAX_UNWRITTEN_BYTES and self._now() >= self._rests_until

    def put(self, timeline: bytes, page: CachedPage, current_at: float) -> None:
        """Store a labelled page, which a read that began at `current_at` has found current; or its newest part."""
        most_bytes = min(MAX_PAGE_BYTES, self._segment_bytes // 2)
        if page.nbytes > most_bytes:
            label, page = page.label, page.trim(len(page), most_bytes)
            page.label = label
        if current_at <= self._purged_at or page.nbytes > most_bytes or not self.takes_pages:
            return
        before = self._unwritten.get(timeline)
        self._unwritten[timeline] = _Unwritten(page, current_at)
        was_due = self._unwritten_bytes >= _WRITE_BYTES
        self._unwritten_bytes += page.nbytes - (0 if before is None else before.page.nbytes)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        if self._unwritten_bytes >= _WRITE_BYTES and not was_due:
            asyncio.get_running_loop().call_later(_ANSWER_S, self._write_if_due)

    def _write_if_due(self) -> None:
        if self._dropped or (self._unwritten_bytes >= _WRITE_BYTES and self._paid_until <= self._now()):
            self._begin_round()

    def _tick(self) -> None:
        oldest = self._now() - self._settings.keep_s
        self._drop([number for number, since in self._segments.items() if since <= oldest])
        self._begin_round()
        is_idle = self.is_empty and not self._dropped
        self._timer = None if is_idle else asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _begin_round(self) -> None:
        if self._round_began is not None:
            return
        now = self._round_began = self._now()
        places, data = self._next_records() if self._unwritten and self._paid_until <= now else ([], b"")
        self._paid_until = max(self._paid_until, now - 2 * TICK_S) + len(data) / self._settings.bytes_per_s
        work = _Round(list(self._dropped), places, data)
        self._files.writer.run([partial(self._write, work)], partial(self._was_written, work))

    def _next_records(self) -> tuple[list[_Place], bytes]:
        """Give the oldest unwritten pages their places, all in one segment."""
        if not self._buffer:
            self._buffer = memoryview(bytearray(2 * MAX_PAGE_BYTES))
            self._index = RecordIndex(max(SEGMENTS, self._settings.budget_bytes // DISK_BYTES_PER_ENTRY), self._seed)
        places, records, start = list[_Place](), list[bytes](), self._end
        number = start // self._segment_bytes
        for timeline, (page, current_at) in self._unwritten.items():
            record = encode_page(timeline, page, self._seed)
            if self._end + len(record) >= (number + 1) * self._segment_bytes:
                self._end = (number + 1) * self._segment_bytes
                break
            self._segments[number] = min(self._segments.get(number, current_at), current_at)
            places.append(_Place(timeline, self._end, len(record)))
            records.append(record)
            self._end += len(record)
            if self._end - start >= _WRITE_BYTES:
                break
        for timeline, _, _ in places:
            self._unwritten_bytes -= self._unwritten.pop(timeline).page.nbytes
        self._drop(list(self._segments)[: -(self._settings.budget_bytes // self._segment_bytes)])
        return places, b"".join(records)

    def _write(self, work: _Round) -> None:
        """Runs in a thread."""
        for number in work.removed:
            self._files.remove(number)
        work.spare_bytes = self._files.spare_bytes() - len(work.data)
        if work.data and work.spare_bytes >= 0:
            self._files.write(*divmod(work.places[0].position, self._segment_bytes), work.data)

    def _was_written(self, work: _Round, error: Exception | None) -> None:
        self._round_began = None
        for number in work.removed:
            del self._dropped[number]
        if error is not None:
            self._note(f"it can't be written: {error}")
            self._drop(list(self._segments))
            self._rest(_RETRY_S)
        elif work.spare_bytes < 0:
            self._note("it is smaller than its budget, since the disk is nearly full")
            self._drop(list(self._segments)[: math.ceil(-work.spare_bytes / self._segment_bytes)])
            if not self._segments:
                self._rest(_RETRY_S)
        else:
            for place in work.places:
                self._index.add(*place)
            self._counters.add("disk_cache_written_bytes", len(work.data))
        self._write_if_due()

    def _drop(self, numbers: list[int]) -> None:
        for number in numbers:
            self._dropped[number] = self._segments.pop(number)
            self._end = max(self._end, (number + 1) * self._segment_bytes)

    def _rest(self, seconds: float) -> None:
        self._rests_until = max(self._rests_until, self._now() + seconds)
        self._unwritten, self._unwritten_bytes = {}, 0

    # ------------------------------------------------------------ erasure, and the node

    def purge(self, ticket: bytes) -> bool:
        """Drop all pages at the first call with a ticket. Return whether their files are gone."""
        if ticket not in self._tickets:
            self._purged_at = self._now()
            self._drop(list(self._segments))
            self._rest(0.0)
            self._tickets[ticket] = self._end // self._segment_bytes
            if len(self._tickets) > _MAX_TICKETS:
                del self._tickets[next(iter(self._tickets))]
            self._write_if_due()
        return all(number >= self._tickets[ticket] for number in self._dropped)

    def _note(self, problem: str) -> None:
        self._counters.add("disk_cache_faults")
        self._problem = problem, self._now()

    def status(self) -> DiskCacheStatus:
        """Return the figures for the node's status."""
        now, (problem, noted_at) = self._now(), self._problem
        if self._round_began is not None and now > self._round_began + _RETRY_S:
            problem = f"a write has not returned for {now - self._round_began:.0f} s"
        elif now > noted_at + _NOTED_S and not self._late_loads:
            problem = ""
        size = self._segment_bytes
        used = sum([min(size, self._end - number * size) for number in self._segments])
        self._counters.set("disk_cache_bytes", used)
        oldest_s = now - min([now, *self._segments.values(), *self._dropped.values()])
        return {"folder": str(self._files.folder), "bytes": used, "oldest_s": oldest_s, "problem": problem}

    def stop(self) -> None:
        """Remove the files, and end the threads, without waiting for a disk that hangs."""
        if self._timer is not None:
            self._timer.cancel()
        self._rest(math.inf)
        self._drop(list(self._segments))
        if self._dropped:
            self._files.writer.run([partial(self._files.remove, number) for number in self._dropped], lambda _: None)
        self._files.writer.stop()
        self._files.readers.stop()
