"""A replica's answers about its cuts: from a second `Core`, which sees what a start after a crash would find (*pure*).

That core shares the replica's quarantine. Its errors and its needs of prefetching go to the replica, too.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from itertools import compress, filterfalse, islice
from typing import TypeVar

from ....base.support.key_ranges import KeyRange, only, union, within
from ....errors import Unavailable
from ....model.keys import bucket_of, bucket_prefix, buckets_of, is_system
from ....model.messages import AskCutRanks, CutRanks, DumpCut, Dumped, OpenAtCut, pack_i64
from ....model.placement.bucket_set import BucketSet
from ..state.core import Core
from ..state.engine import FrozenRows
from ..state.needs import Need, Part
from ..state.row_kinds import LOG, META
from ..state.rows import Record, TimelineMeta, decode_record, log_key, meta_key
from ..state.timeline import Timeline
from .bulk_reads import announce, versions_of
from .dumps import TIMELINES_PER_ANSWER, Dumps
from .slices import Slices

T = TypeVar("T")

_NAMES_PER_SLICE = 200
_REASONS_KEPT = 16


class FrozenReplica:
    """The state of a replica at a cut, for some `buckets`."""

    def __init__(self, live: Core, rows: FrozenRows, buckets: BucketSet) -> None:
        self.rows = rows
        self._live = live
        self._buckets = buckets
        self._chosen: set[tuple[bytes, int]] = set()  # open entries that the live log has shown to be chosen

    @cached_property
    def _core(self) -> Core:
        live = self._live
        core = Core(
            replica=live.replica,
            replicas=live.replicas,
            boot_id=live.boot_id,
            buckets=live.buckets,
            engine=self.rows,
            settings=replace(live.settings, timelines_in_memory=0),
            rng=live.rng,
            wall_us=live.wall_us,
            deletion_time_us=live.deletion_time_us,
            counters=live.counters,
        )
        core.owned = self._buckets
        core.quarantine, core.upcoming = live.quarantine, live.upcoming
        return core

    def ranks(self, message: AskCutRanks) -> Slices[tuple[CutRanks, int]]:
        """Return how far some timelines had got."""
        return self._with_subject(self._ranks(message))

    def dump(self, message: DumpCut) -> Slices[tuple[Dumped, int]]:
        """Return the states of some timelines."""
        return self._with_subject(Dumps(self._core).of_cut(message.dump, message.timelines))

    def before_trim(self, live: Timeline) -> None:
        """Find out whether an open entry is chosen while the log still tells: a backup may ask much later."""
        if meta_row := self.rows.get(meta_key(live.key)):
            entry = TimelineMeta.decode(meta_row).chosen + 1
            if row := self.rows.get(log_key(live.key, entry)):
                self._is_chosen(live, entry, decode_record(row))

    def _with_subject(self, answer: Slices[T]) -> Slices[tuple[T, int]]:
        """Run a query on frozen rows, which waits for no flush. An error quarantines the timeline that it read."""
        core = self._core
        try:
            return (yield from answer), 0
        except Exception:
            self._live.isolation.subject = core.isolation.subject
            raise
        finally:
            core.isolation.subject = b""
            core.versions.changed.clear()
            core.timelines.shrink()

    def _ranks(self, message: AskCutRanks) -> Slices[CutRanks]:
        core, answer, versions = self._core, CutRanks([], b"", [], [], message.end), list[int]()
        cursor, passed = message.cursor, 0
        while cursor < message.end and passed < TIMELINES_PER_ANSWER:
            yield from core.upcoming.announce([Need(cursor, Part.NAMES)])
            meta_rows = list(islice(self._meta_rows(cursor, message), _NAMES_PER_SLICE))
            cursor = meta_rows[-1][0] + b"\0" if len(meta_rows) == _NAMES_PER_SLICE else message.end
            passed += len(meta_rows)
            if core.upcoming.is_slow:
                yield from announce(core, [key for key, _ in meta_rows], [LOG])  # frozen rows have no filters
            served = dict(compress(meta_rows, self._buckets.mask[buckets_of([key for key, _ in meta_rows])].tolist()))
            keys = list(filterfalse(core.quarantine.covers, served) if core.quarantine.has_timelines else served)
            chosen, timelines = self._versions(keys, list(map(served.__getitem__, keys)))
            has_entry = list(map(bool, chosen))
            for at, timeline in sorted(timelines.items()):
                if timeline.record is not None:
                    has_entry[at], core.isolation.subject = True, timeline.key
                    live = self._live.timelines.read_only(timeline.key)
                    is_chosen = self._is_chosen(live, chosen[at] + 1, timeline.record)
                    answer.opens.append(OpenAtCut(len(versions) + sum(has_entry[:at]), timeline.accepted, is_chosen))
            core.isolation.subject = b""
            answer.timelines += compress(keys, has_entry)
            versions += compress(chosen, has_entry)
            yield
        answer.chosen, answer.end = pack_i64(versions), cursor
        answer.unknown = within(self._in_quarantine(), message.cursor, cursor)
        return answer

    def _versions(self, keys: list[bytes], meta_rows: list[bytes]) -> tuple[list[int], dict[int, Timeline]]:
        """Do the same as `versions_of`. After an error, the `subject` is the timeline that fails."""
        try:
            return versions_of(self._core, keys, meta_rows)
        except Exception:
            for key in keys:
                self._core.isolation.subject = key
                self._core.timelines.read_only(key)
            self._core.isolation.subject = b""
            raise

    def _meta_rows(self, cursor: bytes, message: AskCutRanks) -> Iterator[tuple[bytes, bytes]]:
        engine = self._core.engine
        if message.only is None:
            return ((name[1:], row) for name, row in engine.scan(META + cursor, META + message.end))
        return ((key, row) for key in message.only if cursor <= key and (row := engine.get(meta_key(key))))

    def _is_chosen(self, live: Timeline, entry: int, accepted: Record) -> bool:
        """Return whether the replica's log has shown by now that an entry which was open at the cut is chosen."""
        version = entry if accepted.jump is None else accepted.jump[1]
        if live.chosen >= version and (row := self._live.engine.get(log_key(live.key, version))):
            chosen = decode_record(row)
            chosen.ballot, chosen.vote = accepted.ballot, accepted.vote
            if chosen == accepted:
                self._chosen.add((live.key, entry))
        return (live.key, entry) in self._chosen

    def _in_quarantine(self) -> list[KeyRange]:
        quarantine = self._live.quarantine
        failed = [
            (key[:4], bucket_prefix(bucket_of(key) + 1)) if is_system(key) else only(key) for key in quarantine.keys
        ]
        return union([*quarantine.lost_keys, *failed])


class Cuts:
    """The cuts of one boot of a replica, by name. Its node begins and ends them: see `storage/cut_keeper.py`."""

    def __init__(self) -> None:
        self.open: dict[str, FrozenReplica] = {}
        self._why_ended: dict[str, str] = {}

    def require(self, name: str) -> FrozenReplica:
        """Return the replica as it was at a cut. Raises Unavailable, with the field `lacks_cut`."""
        if name not in self.open:
            raise Unavailable(self._why_ended.get(name, "it has restarted"), lacks_cut=1)
        return self.open[name]

    def before_trim(self, timeline: Timeline) -> None:
        for cut in self.open.values():
            cut.before_trim(timeline)

    def has_ended(self, name: str) -> bool:
        return name in self._why_ended

    def end(self, name: str, why: str) -> None:
        """Let go of a cut, if it is open."""
        if (cut := self.open.pop(name, None)) is not None:
            cut.rows.close()
        self._why_ended.setdefault(name, why)
        if len(self._why_ended) > _REASONS_KEPT:
            del self._why_ended[next(iter(self._why_ended))]
