"""The record of the sink's runs, and the epoch that it gives to each. *Pure* (scripts, see `effects.py`).

The record is one item of an internal timeline, so it is decided by Paxos like any other. A run takes the next *epoch*
by a conditional write of this record before it does anything else. From then on every write to the record requires the
version that this run left. So a run that has been followed by another can't write the record, and finds out when it
reads it. Cold nodes use the epoch as a fencing token (Kleppmann, "How to do distributed locking", 2016). What a stale
run still sends to storage nodes is harmless by itself: links are written on condition that no other run has written
links of the bucket meanwhile.

The record also lists what the next run has to check, so that it need not compare all files with all links:

- `unclean`: prefixes of the files of runs that did not end, or whose last writes may still be in flight.
- `lost`: files that lost blocks to a next generation or to retention. They are noted *before* the links that replace
  the blocks are written, so no crash can hide one. `dead_us` is the time at which a run found, behind a fence, that no
  link names the file: since then no link ever will, and readers with an old link have `orphan_grace` from then on.
- `small`: files that are worth merging when there are many of them.
- `full`: all files have to be compared with all links, because there was no record, or more than it has room for.
  `overflowed`: files may have been lost without a note.
- `horizons`: by table, the retention horizon that every bucket has reached (`horizons.py`).
- `erasure`: how far deleted values are erased from cold files (`erasure.py`).
- `chunk_search`: the last step done in the search for chunks of earlier releases (`chunks/search.py`), 0 for none.
- `leaks`: when files may have leaked into an object store, and when they were looked for. Absent on disks.
- `turns`: by period in milliseconds, when each cohort was last completed, or 0 (`cohorts.py`).
- `merges`: the buckets that are yet to be searched for windows to merge (`window_merger.py`).
- `without_chunks`: a run has found that no chunk was ever noted (`chunks/migration.py`).

**Sections.** A run with a subtask for each cold group (`in_subtasks.py`) *splits* the record: all of the above but what
concerns chunks moves to one further item of the timeline for each group, its *section*. The first item keeps the run's
epoch, and lists the `sections`. Each attempt at a subtask takes its section as a run takes the record, and goes on only
while both are its own. Any other run first *joins* the sections again. Epochs of sections are versions of the timeline,
so no two attempts have the same, and whoever comes later has a greater one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from ...access.requests.read_requests import ReadQueries
from ...access.requests.reads_and_writes import WriteRequest, read_items, write
from ...access.requests.records import update
from ...access.requests.single_calls import read_version, write_one
from ...errors import OutcomeUnknown, ProtocolError, TimeTierError, Unavailable, VersionConflict
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.blocks.erasure_rounds import RECORD_KEY, ErasureRounds, run_timeline
from ...model.keys import item_key
from ...model.messages import DELETE, PUT
from .settings import SinkSettings
from .storage_calls import current_versions

FORMAT = 1
RUNNING, CLEAN, UNCLEAN = "running", "clean", "unclean"
MAX_UNCLEAN = 64
MAX_LOST = 4_096
MAX_SMALL = 4_096
_WRITE_TIMEOUTS = 4  # that an update of the record may take, since an unknown outcome uses up a whole one
_SECTIONS_AT_ONCE = 8  # each may have a MiB


class Fenced(Exception):
    """Another run has taken a later epoch: this one must stop.

    Not a `TimeTierError`, so that no handler continues the run after it.
    """


class UncleanRun(msgspec.Struct, frozen=True):
    """A run whose files have to be checked. `since_us`: when the next run found it unclean (by that run's clock)."""

    prefix: str
    run: str
    epoch: int
    since_us: int


class LostFile(msgspec.Struct, frozen=True):
    """A file that lost blocks, or may soon.

    `dead_us`: 0 unless it is certain that no link names the file, nor ever will. `doubtful`: the run that noted it did
    not end cleanly, so its links may still be in flight. `epoch`: of the run that noted it, 0 if it may have
    lost blocks before that run.
    """

    file: str
    group: int
    noted_us: int
    size: int = 0
    dead_us: int = 0
    doubtful: bool = False
    epoch: int = 0


class SmallFile(msgspec.Struct, frozen=True):
    """A file that is small enough to be merged with others."""

    file: str
    table: str
    group: int
    size: int


class Leaks(msgspec.Struct, frozen=True):
    """`doubt_us`: see `run.ObjectStores`. `compared_us`: when the last comparison of all files with all links began."""

    doubt_us: int = 0
    compared_us: int = 0


class MergeSearch(msgspec.Struct, frozen=True):
    """The buckets `low` .. `high` - 1 are yet to be searched. `began_us`: when the last search of all buckets began."""

    began_us: int = 0
    low: int = 0
    high: int = 0

    def next(self, now_us: int, *, every_s: float, buckets: int, has_no_blocks: bool) -> MergeSearch:
        """Return what a run has to search. `every_s`: how often all `buckets` are searched."""
        if self.began_us and 0 <= now_us - self.began_us < every_s * 1e6:
            return self
        if has_no_blocks:
            return MergeSearch(now_us, buckets, buckets)
        if 0 < self.low < self.high == buckets:
            return self  # if it began anew, it might never get to the last buckets
        return MergeSearch(now_us, 0, buckets)

    def including(self, bucket: int) -> MergeSearch:
        """Return the search with a further bucket, and all between."""
        if self.low >= self.high:
            return MergeSearch(self.began_us, bucket, bucket + 1)
        return MergeSearch(self.began_us, min(self.low, bucket), max(self.high, bucket + 1))


class RunRecord(msgspec.Struct, frozen=True):
    """What the last run did, and what it left to the next. Times: microseconds since 1970, by the run's clock."""

    format: int = FORMAT
    epoch: int = 0
    run: str = ""
    prefix: str = ""
    state: str = CLEAN
    started_us: int = 0
    ended_us: int = 0
    full: bool = True
    overflowed: bool = False
    unclean: list[UncleanRun] = []
    lost: list[LostFile] = []
    small: list[SmallFile] = []
    horizons: dict[str, int] = {}
    erasure: ErasureRounds = ErasureRounds()
    chunk_search: int = 0
    leaks: Leaks | msgspec.UnsetType = msgspec.UNSET
    turns: dict[int, list[int]] | msgspec.UnsetType = msgspec.UNSET
    merges: MergeSearch | msgspec.UnsetType = msgspec.UNSET
    without_chunks: bool | msgspec.UnsetType = msgspec.UNSET
    sections: list[int] | msgspec.UnsetType = msgspec.UNSET
    # Of a section: the epoch of the run, and the attempt at its subtask, that have taken it last.
    taken_by: tuple[int, int] | msgspec.UnsetType = msgspec.UNSET

    def following(self, run: str, prefix: str, now_us: int) -> RunRecord:
        """Return the record of the next run, at its start."""
        unclean, lost = list(self.unclean), list(self.lost)
        if self.state != CLEAN:
            unclean.append(UncleanRun(self.prefix, self.run, self.epoch, now_us))
            lost = [file if file.dead_us else msgspec.structs.replace(file, doubtful=True) for file in lost]
        own: dict[str, Any] = {"format": FORMAT, "epoch": self.epoch + 1, "run": run, "prefix": prefix}
        own |= {"state": RUNNING, "started_us": now_us, "ended_us": 0, "taken_by": msgspec.UNSET}
        return msgspec.structs.replace(self, unclean=unclean, lost=lost, **own).bounded()

    def section_of(self, group: int) -> RunRecord:
        """Return the part of an undivided record that concerns a cold group."""
        lost = [one for one in self.lost if one.group == group]
        small = [one for one in self.small if one.group == group]
        whole = {"prefix": "", "chunk_search": 0, "without_chunks": msgspec.UNSET}
        return msgspec.structs.replace(self, state=CLEAN, lost=lost, small=small, **whole)

    def bounded(self) -> RunRecord:
        """Return the same record, truncated to the maximum number of entries."""
        over = len(self.unclean) > MAX_UNCLEAN or len(self.lost) > MAX_LOST
        if not over and len(self.small) <= MAX_SMALL:
            return self
        return msgspec.structs.replace(
            self,
            full=self.full or over,
            overflowed=self.overflowed or over,
            unclean=self.unclean[-MAX_UNCLEAN:],
            lost=sorted(self.lost, key=lambda file: not file.dead_us)[:MAX_LOST],  # those to be removed soonest
            small=self.small[-MAX_SMALL:],
        )


def joined(sections: Sequence[RunRecord], now_us: int) -> dict[str, Any]:
    """Return the fields of an undivided record. Each says no more than what holds for all sections."""
    sections = [section.following("", "", now_us) for section in sections]
    first, rounds = sections[0], [section.erasure for section in sections]
    leaks = [section.leaks or Leaks() for section in sections]
    turns = [section.turns or {} for section in sections]
    merges = [section.merges or MergeSearch() for section in sections]
    left = [search for search in merges if search.low < search.high] or [MergeSearch()]
    return {
        "sections": msgspec.UNSET,
        "full": any(section.full for section in sections),
        "overflowed": any(section.overflowed for section in sections),
        "unclean": list({run.prefix: run for section in sections for run in section.unclean}.values()),
        "lost": [file for section in sections for file in section.lost],
        "small": [file for section in sections for file in section.small],
        "horizons": {
            table: min(section.horizons[table] for section in sections)
            for table in first.horizons
            if all(table in section.horizons for section in sections)
        },
        "erasure": ErasureRounds(
            min(one.erased_us for one in rounds),
            min((one.first_us for one in rounds if one.first_us), default=0),
            max(one.within_s for one in rounds),
        ),
        "leaks": Leaks(max(one.doubt_us for one in leaks), min(one.compared_us for one in leaks)),
        "turns": {
            period: [min(times) for times in zip(*(its[period] for its in turns), strict=True)]
            for period in turns[0]
            if all(period in its for its in turns)
        },
        "merges": MergeSearch(
            min(one.began_us for one in merges), min(one.low for one in left), max(one.high for one in left)
        ),
    }


def section_key(group: int) -> bytes:
    """Return the key of the item with a cold group's section."""
    return item_key(0, b"cold-group-%d" % group)


_decoder = msgspec.json.Decoder(RunRecord)


def decode_record(value: bytes) -> RunRecord:
    """Decode a record from an item's value. Raises ProtocolError if it is malformed or of a later format."""
    try:
        record = _decoder.decode(value)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"malformed record of the sink's runs: {error}") from None
    if record.format > FORMAT:
        raise ProtocolError(f"a record of the sink's runs of format {record.format}; this version reads {FORMAT}")
    return record


def read_record(view: View, settings: SinkSettings) -> Script[tuple[RunRecord, int]]:
    """Return the current record and the version of its timeline; an empty record and 0 before the first run.

    Raises Unavailable, ProtocolError.
    """
    (record,), version = yield from _read_items(view, settings, [RECORD_KEY])
    return record, version


def _read_items(view: View, settings: SinkSettings, keys: list[bytes]) -> Script[tuple[list[RunRecord], int]]:
    """Return the record or sections of it, and a version that none of them is older than."""
    timelines = [run_timeline(view.routing.topology.buckets)] * len(keys)
    results = yield from read_items(view, ReadQueries(timelines, keys), settings.write_timeout_s)
    if results.errors:
        raise Unavailable(f"the record of the sink's runs can't be read: {results.errors[min(results.errors)].message}")
    # A section is written before it is listed. So one that is missing was lost, with its notes.
    empty = [RunRecord(overflowed=key != RECORD_KEY) for key in keys]
    found = [decode_record(item.value) if item else other for item, other in zip(results.items, empty, strict=True)]
    return found, min(results.versions)


class Epoch:
    """The epoch of one run, and its access to the record."""

    def __init__(self, view: View, settings: SinkSettings, run: str, now_us: int) -> None:
        """Prepare to take an epoch. `now_us`: microseconds since 1970."""
        self.record = RunRecord()
        self._view = view
        self._settings = settings
        self._run = run
        self._now_us = now_us
        self._version = 0
        self._timeline = run_timeline(view.routing.topology.buckets)
        self._key = RECORD_KEY

    @property
    def is_first(self) -> bool:
        """Whether no run has come before this one."""
        return self.number == 1

    @property
    def number(self) -> int:
        """The epoch, from 1; 0 until it is taken."""
        return self.record.epoch

    @property
    def prefix(self) -> str:
        """Prefix of the names of the run's files, unique to the run even if another run has the same name."""
        return self.record.prefix

    def take(self, sections: Sequence[int] = ()) -> Script[None]:
        """Take the next epoch, which fences any run that is still active. Raises Unavailable, ProtocolError.

        `sections`: the cold groups into which the record is to be split. It stays undivided if it has files of others.
        """
        yield from self._take()
        try:
            if self.record.sections and self.record.sections != list(sections):
                yield from self._join(self.record.sections)
            if sections and not self.record.sections and all(file.group in sections for file in self.record.lost):
                yield from self._split(sections)
        except Fenced as fenced:
            raise Unavailable(f"the run can't take an epoch: {fenced}") from None

    def _take(self) -> Script[None]:
        tried: set[str] = set()  # one for each attempt: after an unknown outcome another run may have followed

        def attempt() -> Script[None]:
            last, version = yield from self._read()
            if last.prefix in tried:
                self.record, self._version = last, version
                return
            prefix = f"{self._run}-{self._view.random.randbytes(4).hex()}"
            tried.add(prefix)
            yield from self._swap(self._successor(last, prefix, version), {}, version, "the run can't take an epoch")

        return update(self._view, attempt, _WRITE_TIMEOUTS * self._settings.write_timeout_s)

    def _successor(self, last: RunRecord, prefix: str, version: int) -> RunRecord:
        record = last.following(self._run, prefix, self._now_us)
        return msgspec.structs.replace(record, epoch=version + 1) if last.sections else record

    def _split(self, groups: Sequence[int]) -> Script[None]:
        for start in range(0, len(groups), _SECTIONS_AT_ONCE):
            part = groups[start : start + _SECTIONS_AT_ONCE]
            yield from self._write({}, {section_key(group): self.record.section_of(group) for group in part})
        erasure = msgspec.structs.replace(self.record.erasure, last=None)
        moved = {"lost": [], "small": [], "unclean": [], "horizons": {}, "full": False, "overflowed": False}
        unset = dict.fromkeys(("leaks", "turns", "merges"), msgspec.UNSET)
        yield from self.write(sections=list(groups), erasure=erasure, **moved, **unset)

    def _join(self, groups: Sequence[int]) -> Script[None]:
        """The sections don't change meanwhile, since their subtasks are fenced."""
        keys, sections = list(map(section_key, groups)), []
        for start in range(0, len(keys), _SECTIONS_AT_ONCE):
            sections += (yield from _read_items(self._view, self._settings, keys[start : start + _SECTIONS_AT_ONCE]))[0]
        yield from self._write(joined(sections, self._now_us), dict.fromkeys(keys))

    def check(self) -> Script[None]:
        """Check that no later run has begun. Raises Fenced; Unavailable if a majority does not respond."""
        found = yield from current_versions(self._view, [self._timeline], self._settings)
        if found[self._timeline] != self._version:
            yield from self._reload()

    def write(self, **changes: Any) -> Script[None]:
        """Change fields of the record, which is also a check. Raises Fenced, Unavailable."""
        yield from self._write(changes, {})

    def _write(self, changes: Mapping[str, Any], sections: Mapping[bytes, RunRecord | None]) -> Script[None]:
        record, is_repeated = msgspec.structs.replace(self.record, **changes).bounded(), False

        def attempt() -> Script[None]:
            nonlocal is_repeated
            if is_repeated:
                yield from self._reload()
                if self.record == record and (changes or not sections):  # else it tells nothing about the sections
                    return
            is_repeated = True
            yield from self._swap(record, sections, self._version, "the record of the run can't be written")

        return update(self._view, attempt, _WRITE_TIMEOUTS * self._settings.write_timeout_s)

    def _swap(
        self, record: RunRecord, sections: Mapping[bytes, RunRecord | None], version: int, failure: str
    ) -> Script[None]:
        """Replace a version. An unknown outcome counts as a conflict, since the next attempt recognises its write."""
        outcome = yield from self._put({self._key: record, **sections}, version)
        if isinstance(outcome, TimeTierError):
            kind = VersionConflict if isinstance(outcome, VersionConflict | OutcomeUnknown) else Unavailable
            raise kind(f"{failure}: {outcome.message}")
        self.record, self._version = record, outcome

    def _read(self) -> Script[tuple[RunRecord, int]]:
        return read_record(self._view, self._settings)

    def _reload(self) -> Script[None]:
        """Read the record again. Raises Fenced if it is no longer this run's."""
        last, version = yield from self._read()
        if last.prefix != self.prefix:
            raise Fenced(f"fenced by run {last.run}, epoch {last.epoch}")
        self.record, self._version = last, version

    def _put(self, items: Mapping[bytes, RunRecord | None], version: int) -> Script[int | TimeTierError]:
        """Write records, and delete those that are None."""
        kinds = bytes(DELETE if record is None else PUT for record in items.values())
        values = [b"" if record is None else msgspec.json.encode(record) for record in items.values()]
        request = WriteRequest(self._timeline, kinds, list(items), values, if_version=version)
        (outcome,) = yield from write(self._view, [request], self._settings.write_timeout_s)
        return outcome


class SubtaskEpoch(Epoch):
    """The epoch of one attempt at a subtask, and its access to the section of its cold `group`.

    `head`: the record as its run has taken it. `take` raises Fenced, too.
    """

    def __init__(self, view: View, settings: SinkSettings, head: RunRecord, group: int, attempt: int) -> None:
        super().__init__(view, settings, head.run, head.started_us)
        self._key = section_key(group)
        self._head = head
        self._attempt = head.epoch, attempt

    @property
    def is_first(self) -> bool:
        return self._attempt == (1, 0)

    def _successor(self, last: RunRecord, prefix: str, version: int) -> RunRecord:
        if last.taken_by and last.taken_by >= self._attempt:
            raise Fenced("fenced by a later attempt at its share")
        record = last.following(self._run, prefix, self._now_us)
        return msgspec.structs.replace(record, epoch=version + 1, taken_by=self._attempt)

    def _read(self) -> Script[tuple[RunRecord, int]]:
        (head, section), version = yield from _read_items(self._view, self._settings, [RECORD_KEY, self._key])
        if head.prefix != self._head.prefix:
            raise Fenced(f"fenced by run {head.run}, epoch {head.epoch}")
        if head.state != RUNNING:
            raise Fenced(f"fenced: run {head.run} has ended")
        return section, version


def compare_all_next(view: View, settings: SinkSettings, now_us: int, chunk_search: int = 0) -> Script[None]:
    """Have the next run compare all files with all links, because files will arrive that no run has written.

    They may have deleted values, so a round of erasure is due, too, and the names of files that were dead. So are all
    cohorts, the search for windows to merge, and that for chunks after the step `chunk_search`. A run that is still
    active is fenced. `now_us`: microseconds since 1970. Raises Unavailable, ProtocolError.
    """
    record, _ = yield from read_record(view, settings)
    # Unless the next run does so anyway:
    is_new = (record.state, record.full, record.lost, record.erasure) == (CLEAN, True, [], ErasureRounds())
    if record.chunk_search != chunk_search or record.turns or record.merges or record.sections or not is_new:
        epoch = Epoch(view, settings, "restore", now_us)
        yield from epoch.take()
        due = {"erasure": ErasureRounds(), "turns": msgspec.UNSET, "merges": msgspec.UNSET}
        yield from epoch.write(state=CLEAN, full=True, lost=[], chunk_search=chunk_search, **due)


def begin_anew(view: View, settings: SinkSettings, now_us: int) -> Script[None]:
    """Replace a record that may be lost or outdated by one that leaves everything to the next run.

    None of its verdicts on files is kept, and its epoch fences all earlier runs. Raises Unavailable.
    """
    timeline = run_timeline(view.routing.topology.buckets)

    def attempt() -> Script[None]:
        version = yield from read_version(view, timeline, settings.write_timeout_s)
        # Each epoch has taken a version of its own, and no version is given twice. So no cold node knows a later epoch.
        record = RunRecord(epoch=version + 1, overflowed=True, leaks=Leaks(doubt_us=now_us))
        request = WriteRequest(timeline, bytes((PUT,)), [RECORD_KEY], [msgspec.json.encode(record)], if_version=version)
        yield from write_one(view, request, settings.write_timeout_s)

    return update(view, attempt)
