"""Keeps past versions of a few timelines readable while somebody compares their digests (*pure*).

A comparison asks for the digest of the version that another replica has reported. A busy timeline has moved on by then.
If its later entries have cleared it or deleted spans, that version would be gone each time, and the comparison would
never end. So after such a miss the timeline is *held* for a while: only a purge deletes its hidden rows, and its
deletions at any version since the miss are found from its log.
"""

from __future__ import annotations

from typing import NamedTuple

from ....model.messages import ERASE, WIPE
from ....model.timelines.deleted_spans import DeletedSpan, DeletedSpans, span_of, with_span
from .replica_state import ReplicaState
from .rows import decode_record, log_entry, log_key
from .timeline import Timeline

HOLD_S = 30.0  # after the last request
MAX_HELD = 1_000


class Deletions(NamedTuple):
    """What `Timeline.wiped` and `Timeline.deleted_spans` were at a version."""

    version: int
    wiped: int
    deleted_spans: DeletedSpans


class HeldVersions:
    """The held timelines of one replica."""

    def __init__(self, core: ReplicaState) -> None:
        self._core = core
        self._since: dict[bytes, Deletions] = {}
        self._until: dict[bytes, float] = {}  # the earliest first
        self._now = 0.0

    def __contains__(self, key: bytes) -> bool:
        return key in self._since

    def hold(self, timeline: Timeline) -> None:
        """Hold a timeline from its present version on, or renew its hold. Does nothing if too many are held."""
        start = self._start_of(timeline) or Deletions(timeline.chosen, timeline.wiped, timeline.deleted_spans)
        self.release(timeline.key)
        if len(self._since) < MAX_HELD:
            self._since[timeline.key], self._until[timeline.key] = start, self._now + HOLD_S

    def expire(self, now: float) -> None:
        """Release the timelines whose time is over."""
        self._now = now
        while self._until and self._until[key := next(iter(self._until))] <= now:
            self.release(key)

    def release(self, key: bytes) -> None:
        """Stop holding a timeline."""
        self._since.pop(key, None)
        self._until.pop(key, None)

    def deletions_at(self, timeline: Timeline, version: int) -> Deletions | None:
        """Return the deletions that a timeline had at a past version, None unless that is held."""
        start = self._start_of(timeline)
        if start is None or not start.version <= version <= timeline.chosen:
            return None
        key, wiped, deleted_spans = timeline.key, start.wiped, start.deleted_spans
        for name, row in self._core.engine.scan(log_key(key, start.version + 1), log_key(key, version + 1)):
            record, before = decode_record(row), log_entry(name) - 1  # as in `Timeline.delete_older`
            if WIPE in record.kinds:
                wiped, deleted_spans = before, ()
            for kind, span in zip(record.kinds, record.keys, strict=True):
                if kind == ERASE:
                    deleted_spans = with_span(deleted_spans, DeletedSpan(*span_of(span), before))
        return Deletions(version, wiped, deleted_spans)

    def _start_of(self, timeline: Timeline) -> Deletions | None:
        """Return where a hold began. It is void once the log, which keeps its limits, no longer reaches back there."""
        start = self._since.get(timeline.key)
        return start if start is not None and timeline.floor <= start.version else None
