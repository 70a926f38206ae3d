"""The states that a replica is receiving: their rows wait on disk (`state/staging.py`), not in memory (*pure*).

A transfer may take minutes, so a lost message must not make it start over. The next installment is requested again from
the same sender, and other peers are not asked until that one has been silent for as long as the transfer has taken so
far. A transfer is dropped when it is no longer wanted, after a long silence, and by a restart.
"""

from __future__ import annotations

from ....model.keys import is_system
from ....model.messages import State
from ..state.core import Core
from ..state.engine import NAME, Row
from ..state.rows import VERSION_BYTES, decode_record, keys_with_rows, log_key, row_key, rows_prefix, version_of
from ..state.timeline import IncomingState, Timeline
from .acceptor import next_installment

# In multiples of `fetch_timeout_s`:
MAX_WAIT = 30
MAX_SILENCE = 60
CHECK_EVERY = 0.1


def is_wanted(timeline: Timeline, version: int) -> bool:
    """Return whether a state as of `version` is useful: it is ahead, or replaces what is there up to that version.

    A state from before the floor would bring back rows whose successors were evicted.
    """
    return version > timeline.chosen or (timeline.repairing and version >= max(timeline.floor, 1))


def add_rows(key: bytes, incoming: IncomingState, rows: list[Row]) -> None:
    """Add the next rows of a timeline's state, in memory."""
    if is_system(key):
        incoming.link_versions.update(version_of(name) for name, _ in rows)
    else:
        rows = _without_replaced(rows)  # so that a state does not bring back what a purge has deleted
    incoming.rows += rows
    if rows and not incoming.first_row:
        incoming.first_row = rows[0][NAME]


def _without_replaced(rows: list[Row]) -> list[Row]:
    """Return the newest row of each item."""
    return list({row[NAME][:-VERSION_BYTES]: row for row in sorted(rows)}.values())


class IncomingStates:
    """The transfers to one replica."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._timelines: dict[bytes, Timeline] = {}
        self._check_at = 0.0

    def expects(self, timeline: Timeline, sender: int, installment: State, now: float) -> bool:
        """Return whether an installment continues the transfer in progress, or may begin another in its place."""
        incoming = timeline.incoming
        if incoming is None:
            return not installment.cursor
        if installment.cursor:
            expected = incoming.sender, incoming.version, incoming.expected
            return not incoming.complete and (sender, installment.version, installment.cursor) == expected
        if now >= incoming.patient_until:
            return True
        return sender == incoming.sender and installment.version > incoming.version  # it can't continue the earlier one

    def take(self, timeline: Timeline, sender: int, installment: State, now: float) -> IncomingState:
        """Take an installment that is expected, and request the next one."""
        incoming, timeout_s = timeline.incoming, self._core.settings.fetch_timeout_s
        if incoming is None or not installment.cursor:
            self.forget(timeline)
            incoming = timeline.incoming = IncomingState(installment.version, sender, began=now)
            incoming.receipts_to = max(timeline.chosen, self._core.receipts.copied.get(timeline.key, 0))
            self._timelines[timeline.key] = timeline
        self._core.timelines.note_copied(
            timeline.key, sum(map(len, installment.row_keys)) + sum(map(len, installment.rows))
        )
        add_rows(timeline.key, incoming, list(zip(installment.row_keys, installment.rows, strict=True)))
        incoming.needs_system = max(incoming.needs_system, installment.needs_system)
        incoming.patient_until = now + timeout_s + min(now - incoming.began, MAX_WAIT * timeout_s)
        if installment.next:
            self.stage(timeline, incoming)
            incoming.expected, timeline.asked_until = installment.next, now + timeout_s
            self.request(timeline, incoming, now)
        else:
            incoming.complete, incoming.deletions = True, installment.deletions
            incoming.ballot, incoming.origin, incoming.request_ids = (
                installment.ballot,
                installment.origin,
                installment.request_ids,
            )
            incoming.wiped, incoming.deleted_spans, incoming.forgotten = (
                installment.wiped,
                installment.deleted_spans,
                installment.forgotten,
            )
        return incoming

    def request(self, timeline: Timeline, incoming: IncomingState, now: float) -> None:
        """Request the next installment."""
        incoming.due = now + self._core.settings.fetch_timeout_s
        self._core.outbox.send(incoming.sender, next_installment(timeline, incoming))

    def stage(self, timeline: Timeline, incoming: IncomingState, *, with_open_entry: bool = False) -> None:
        """Move the rows of a state from memory to its area.

        A timeline that is being repaired keeps what came after the state's version, so those rows go there, too.
        """
        engine, key = self._core.engine, timeline.key
        area = incoming.area = incoming.area or self._core.staging.begin()
        for name, row in incoming.rows:
            engine.put(area + name, row)
        incoming.rows = []
        for entry in range(max(incoming.version, incoming.staged_to) + 1, timeline.chosen + 1 + with_open_entry):
            if (encoded := engine.get(log_key(key, entry))) is not None:
                record = decode_record(encoded)
                names = [row_key(key, item, entry) for item in keys_with_rows(record.kinds, record.keys)]
                for name, later in zip(names, engine.get_many(names), strict=True):
                    if later is not None:
                        engine.put(area + name.removeprefix(rows_prefix(key)), later)
        incoming.staged_to = timeline.chosen

    def forget(self, timeline: Timeline) -> None:
        """End the transfer of a timeline, if there is one. Its rows are deleted unless they were installed."""
        if timeline.incoming is not None:
            self._core.staging.drop(timeline.incoming.area)
            self._timelines.pop(timeline.key, None)
            timeline.incoming = None

    def check(self, now: float) -> None:
        """Repeat the requests that are overdue, and drop the transfers that will not end."""
        if not self._timelines or now < self._check_at:
            return
        self._check_at = now + CHECK_EVERY * self._core.settings.fetch_timeout_s
        for timeline in list(self._timelines.values()):
            try:
                if timeline.incoming is not None:
                    self._check(timeline, timeline.incoming, now)
            except Exception as error:
                self._core.isolation.isolate(timeline.key, error)

    def _check(self, timeline: Timeline, incoming: IncomingState, now: float) -> None:
        is_of_peer = incoming.sender in self._core.peers  # a move has its own pace, and drops what it has begun
        is_silent = is_of_peer and now >= incoming.patient_until + MAX_SILENCE * self._core.settings.fetch_timeout_s
        if is_silent or not is_wanted(timeline, incoming.version):
            timeline.repairing = False
            self.forget(timeline)
            return
        self.stage(timeline, incoming)  # so that later entries don't add up to a long step
        if is_of_peer and not incoming.complete and now >= incoming.due:
            self.request(timeline, incoming, now)
