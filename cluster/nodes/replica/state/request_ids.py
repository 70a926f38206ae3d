"""The ids of the last requests to each timeline, by which a repeated request is recognized (*pure*).

The log holds them. In memory are those of the timelines that were written last. They are not read for a request that is
younger than all of them (`Timeline.stamp`), as nearly every request to a quiet timeline is.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator

from ....model.timelines.id_kinds import LAST_STAMP, last_stamp
from .engine import Engine
from .rows import decode_record, log_entry, log_key
from .settings import ReplicaSettings
from .timeline import Timeline

FEW_ENTRIES = 10  # reading this many records by key takes as long as opening a scan


class RequestIds:
    """The request ids in memory, as `Timeline.ids`."""

    def __init__(self, engine: Engine, settings: ReplicaSettings) -> None:
        self._engine = engine
        self._settings = settings
        self._timelines: OrderedDict[bytes, Timeline] = OrderedDict()  # with ids in memory, last used last
        self._held = 0  # ids in memory

    def of(self, timeline: Timeline) -> dict[bytes, int]:
        """Return the request ids of the last W chosen entries, with the entry that applied each."""
        if timeline.ids is None:
            timeline.ids = {}
            self._timelines[timeline.key] = timeline
            if not timeline.chosen:
                return timeline.ids
            low = self._first_to_read(timeline)
            rows = self._engine.scan(log_key(timeline.key, low), log_key(timeline.key, timeline.chosen + 1))
            self._fill(timeline, ((log_entry(name), encoded) for name, encoded in rows))
        self._timelines.move_to_end(timeline.key)
        if self._held > self._settings.request_ids_in_memory:
            self._shrink()
        return timeline.ids

    def load_for_waiting(self, timeline: Timeline) -> None:
        """Do the same as `of`, but read nothing if no waiting request can be among the ids."""
        if timeline.ids is not None or not timeline.chosen or any(map(timeline.needs_ids, timeline.waiting)):
            self.of(timeline)

    def _first_to_read(self, timeline: Timeline) -> int:
        if timeline.stamp == LAST_STAMP:
            return timeline.log_low
        return max(timeline.log_low, timeline.chosen - self._settings.request_id_entries + 1, 1)

    def load(self, timelines: Iterable[Timeline | None], request_ids: Iterable[bytes]) -> None:
        """Do the same as `of` for many timelines, if their request can be among the ids, and these are only a few.

        One by one, each would open a scan, and make the engine commit what the step has written so far.
        """
        wanted: dict[bytes, tuple[Timeline, int]] = {}
        names: list[bytes] = []
        for timeline, request_id in zip(timelines, request_ids, strict=True):
            if timeline is None or not timeline.needs_ids(request_id) or timeline.key in wanted:
                continue
            low = self._first_to_read(timeline)
            if timeline.chosen - low < FEW_ENTRIES:
                wanted[timeline.key] = timeline, low
                names += [log_key(timeline.key, entry) for entry in range(low, timeline.chosen + 1)]
        if not wanted:
            return  # without a read, which would commit what the step has written so far
        records = iter(self._engine.get_many(names))
        for timeline, low in wanted.values():
            found = [next(records) for _ in range(low, timeline.chosen + 1)]
            if None in found:
                continue
            timeline.ids = {}
            self._timelines[timeline.key] = timeline
            self._fill(timeline, enumerate(filter(None, found), low))
        if self._held > self._settings.request_ids_in_memory:
            self._shrink()

    def _fill(self, timeline: Timeline, records: Iterable[tuple[int, bytes]]) -> None:
        """Add the ids of numbered records.

        If the timeline's stamp is unknown, they must be its whole log, since a later boot may have a greater W.
        """
        logged: list[bytes] = []
        for entry, encoded in records:
            request_ids = decode_record(encoded).request_ids
            self._held += timeline.remember(entry, request_ids, self._settings.request_id_entries)
            logged += request_ids
        stamp = last_stamp(logged)
        assert stamp <= timeline.stamp, "A timeline's stamp covers its log"
        if timeline.stamp == LAST_STAMP:
            timeline.stamp = stamp

    def older(self, timeline: Timeline, version: int) -> Iterator[tuple[int, list[bytes]]]:
        """Return the entries in the log before the last W up to `version`, each with its request ids."""
        end = version - self._settings.request_id_entries + 1
        if timeline.log_low < end:
            for name, encoded in self._engine.scan(log_key(timeline.key, timeline.log_low), log_key(timeline.key, end)):
                yield log_entry(name), decode_record(encoded).request_ids

    def since(self, timeline: Timeline, version: int) -> list[bytes] | None:
        """Return the request ids of all chosen entries after `version`; None if the log lacks one of these entries."""
        if version + 1 < timeline.log_low:
            return None
        rows = list(self._engine.scan(log_key(timeline.key, version + 1), log_key(timeline.key, timeline.chosen + 1)))
        if len(rows) < timeline.chosen - version:
            return None
        return [request_id for _, encoded in rows for request_id in decode_record(encoded).request_ids]

    def count(self, timelines: Iterable[Timeline], more: int) -> None:
        """Add `more` to the number of ids in memory, after these timelines have remembered those of an entry."""
        self._held += more
        if 2 * self._held > self._settings.request_ids_in_memory:  # the order of use matters only near the limit
            for timeline in timelines:
                if timeline.ids is not None:
                    self._timelines.move_to_end(timeline.key)
        if self._held > self._settings.request_ids_in_memory:
            self._shrink()

    def _shrink(self) -> None:
        """Drop ids from memory until they fit, least recently written timelines first; the log keeps them."""
        while self._held > self._settings.request_ids_in_memory and len(self._timelines) > 1:
            self.forget(next(iter(self._timelines.values())))

    def forget(self, timeline: Timeline) -> None:
        """Drop the ids of a timeline from memory."""
        if timeline.ids is not None:
            self._held -= len(timeline.ids)
            timeline.ids = None
            del self._timelines[timeline.key]
