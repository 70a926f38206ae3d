"""Builds timelines from their meta rows, and writes these rows, which need no fsync of their own (*pure*)."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import cast

from ....model.messages import NO_BALLOT
from . import loops
from .isolation import Isolation
from .replica_state import MAX_ENTRY, ReplicaState
from .rows import TimelineMeta, decode_record, log_entry, log_key, meta_key
from .timeline import Timeline

MAX_DELAYS = 4


class MetaRows:
    """The meta rows of one replica."""

    def __init__(self, core: ReplicaState, isolation: Isolation) -> None:
        self._core, self._engine, self._versions, self._isolation = core, core.engine, core.versions, isolation
        self.unsaved: dict[bytes, Timeline] = {}  # timelines whose meta row is behind their state
        self.due = math.inf  # when these are to be written
        self._delays = 1  # number of their delays so far, including the current one
        self.on_all_saved: Callable[[], None] = lambda: None  # tells the journal that no meta row is behind any more

    def read(self, keys: list[bytes], meta_rows: list[bytes], *, is_kept: bool = True) -> list[Timeline]:
        """Build timelines from their meta rows, and from the log records that are needed beside them: usually none.

        A meta row may lag behind the log. It does not if the version cache is clean at its version, since then nothing
        was accepted after it. Records are read by key: a scan costs ten times as much.
        """
        digests = list(map(self._versions.digest, keys))
        found: list[Timeline | None] = loops.from_meta_rows(keys, digests, meta_rows)
        clean = self._versions.clean_versions(digests)
        if all(found) and loops.chosen_of(found) == clean:
            return cast("list[Timeline]", found)
        metas = [timeline or TimelineMeta.decode(meta_row) for timeline, meta_row in zip(found, meta_rows, strict=True)]
        lasts = [at for at, meta in enumerate(metas) if meta.ballot == NO_BALLOT and meta.log_low <= meta.chosen]
        doubts = [at for at, meta in enumerate(metas) if meta.chosen != clean[at]]
        last = self._records(keys, metas, lasts, 0)
        following = self._records(keys, metas, doubts, 1)
        lags = self._records(keys, metas, list(following), 2)
        for at, (key, meta) in enumerate(zip(keys, metas, strict=True)):
            if isinstance(meta, Timeline):
                if at not in following and at not in last:
                    continue
                meta = meta.meta()
            records: Iterable[tuple[int, bytes]] = [some[at] for some in (last, following) if at in some]
            if at in lags:
                rows = self._engine.scan(log_key(key, meta.chosen), log_key(key, MAX_ENTRY))
                records = ((log_entry(name), encoded) for name, encoded in rows)
            found[at] = loaded = self._from_rows(key, meta, records, is_kept=is_kept)
            has_more = loaded.chosen > meta.chosen or loaded.record is not None
            assert has_more or at not in following, "The log after a meta row is read"
        return cast("list[Timeline]", found)

    def _records(
        self, keys: list[bytes], metas: Sequence[Timeline | TimelineMeta], indices: list[int], ahead: int
    ) -> dict[int, tuple[int, bytes]]:
        """Return, by index, entry and record `ahead` of the meta rows of some timelines, where there is one."""
        if not indices:
            return {}
        rows = self._engine.get_many([log_key(keys[at], metas[at].chosen + ahead) for at in indices])
        return {at: (metas[at].chosen + ahead, row) for at, row in zip(indices, rows, strict=True) if row is not None}

    def _from_rows(
        self, key: bytes, meta: TimelineMeta, records: Iterable[tuple[int, bytes]], *, is_kept: bool
    ) -> Timeline:
        """Build a timeline from its meta row and its numbered log records, from the row's chosen entry on."""
        timeline = Timeline(key, meta, self._versions.digest(key))
        for entry, encoded in records:
            record = decode_record(encoded)
            if timeline.record is not None:
                timeline.apply(timeline.record.chosen_ballot)  # a later record proves that it was chosen
            if entry > timeline.chosen:
                timeline.open_bytes = len(encoded)
                timeline.record, timeline.accepted, timeline.learned = record, record.ballot, not record.vote
            else:
                timeline.origin, timeline.ballot = record.origin, record.chosen_ballot
        if timeline.record is not None and self._versions.proves(timeline):
            # The previous boot had learnt that this entry is chosen, but the meta row that recorded it was lost.
            self._core.receipts.write([timeline])  # which may be lost too
            timeline.apply(timeline.record.chosen_ballot)
            if is_kept:
                self.unsaved[key] = timeline
        if meta.promised_entry == timeline.chosen + 1:
            timeline.promised = meta.promised
        return timeline

    def save(self, timeline: Timeline) -> None:
        """Write how far a timeline is chosen. May be lost in a crash: the log proves all but the last entry."""
        self._engine.put(meta_key(timeline.key), timeline.meta().encode())
        self.unsaved.pop(timeline.key, None)

    def save_all(self) -> None:
        """Write the meta rows of all timelines that have changed since their last one."""
        self.save_many(sorted(self.unsaved.values(), key=attrgetter("key")))  # RocksDB inserts ascending keys faster
        self.on_all_saved()

    def save_or_delay(self, now: float) -> None:
        """Write the meta rows that are `due`, or postpone them under load, when timelines will soon change again."""
        settings = self._core.settings
        if settings.many_unsaved <= len(self.unsaved) < settings.most_unsaved and self._delays < MAX_DELAYS:
            self.due, self._delays = now + settings.meta_delay_s, self._delays + 1
        else:
            self.save_all()
            self.due, self._delays = math.inf, 1

    def save_many(self, timelines: list[Timeline]) -> None:
        """Do the same as `save` for timelines that are all unsaved."""
        try:
            self._engine.put_all(*loops.meta_rows(timelines))
        except Exception as error:
            if not self._isolation.can_isolate(error):
                raise
            self._save_each(timelines)
            return
        if len(timelines) == len(self.unsaved):
            self.unsaved.clear()
            return
        for timeline in timelines:
            del self.unsaved[timeline.key]

    def _save_each(self, timelines: list[Timeline]) -> None:
        """Save one meta row after the other, to find the timeline that fails."""
        for timeline in timelines:
            try:
                if timeline.key in self.unsaved:
                    self.save(timeline)
            except Exception as error:
                self._isolation.isolate(timeline.key, error)
