"""Keeps the log tail of a timeline while somebody reads its rows as of a past version (*pure*).

A state transfer needs the rows as of its version, and then the entries since; a backup and a long query need the rows.
Without a hold, a large timeline that is written constantly would outrun them forever. A hold lasts however long the
work takes, as long as its holder renews it. It ends when the timeline has got `TRANSFER_TAILS` usual tails since the
last renewal, so a holder that has disappeared can't delay trimming forever. No safety depends on a hold.
"""

from __future__ import annotations

from typing import NamedTuple

from ....model.keys import is_parts_table, table_in
from .replica_state import ReplicaState
from .timeline import Timeline

TRANSFER_TAILS = 16  # in multiples of `log_keep_entries` and `log_keep_bytes`
MAX_TIMELINES = 1_000
MAX_HOLDS = 16  # of one timeline
OTHER_GROUP, BACKUP, QUERY = -1, -2, -3  # holders beside peers, which go by their numbers


class _Renewal(NamedTuple):
    """The time and the state of the timeline when a hold was last renewed."""

    time_us: int
    chosen: int
    log_bytes: int


class HeldTails:
    """The holds on one replica. Beyond the limits, those go that were renewed longest ago."""

    def __init__(self, core: ReplicaState) -> None:
        self._core = core
        self._holds: dict[bytes, dict[tuple[int, int], _Renewal]] = {}  # by timeline, then by holder and version

    def hold(self, timeline: Timeline, holder: int, version: int) -> None:
        """Begin or renew a hold."""
        holds = self._holds[timeline.key] = self._holds.pop(timeline.key, {})
        holds.pop((holder, version), None)
        holds[holder, version] = _Renewal(self._core.wall_us(), timeline.chosen, timeline.log_bytes)
        if len(holds) > MAX_HOLDS:
            del holds[next(iter(holds))]
        if len(self._holds) > MAX_TIMELINES:
            del self._holds[next(iter(self._holds))]

    def release(self, key: bytes, holder: int, version: int) -> None:
        """End a hold, if there is one."""
        if (holds := self._holds.get(key)) is not None:
            holds.pop((holder, version), None)
            if not holds:
                del self._holds[key]

    def advance(self, timeline: Timeline, holder: int, version: int, *, is_done: bool) -> None:
        """Move the hold of a receiver to the version that it has reached. `is_done`: it was sent all later entries.

        Another group hears of no new entries, so it will be back for them. Its replicas share one name as holders.
        """
        passed = sorted(at for held_by, at in self._holds.get(timeline.key, ()) if held_by == holder and at <= version)
        for at in passed[-1:] if holder == OTHER_GROUP else passed:
            self.release(timeline.key, holder, at)
        if passed and (holder == OTHER_GROUP or not is_done):
            self.hold(timeline, holder, version)

    def keeps(self, timeline: Timeline) -> bool:
        """Return whether trimming a long tail would remove something that is held."""
        if timeline.key not in self._holds:
            return False
        settings, has_parts = self._core.settings, is_parts_table(table_in(timeline.key))
        for hold, last in list(self._holds[timeline.key].items()):
            entries, size = timeline.chosen - last.chosen, 0 if has_parts else timeline.log_bytes - last.log_bytes
            if (
                entries >= TRANSFER_TAILS * settings.log_keep_entries
                or size >= TRANSFER_TAILS * settings.log_keep_bytes
            ):
                self.release(timeline.key, *hold)
        by_number = timeline.chosen - settings.log_keep_entries + settings.request_id_entries  # a state has its ids
        return any(at < max(timeline.log_split - 1, by_number) for _, at in self._holds.get(timeline.key, ()))

    def oldest_version(self, timeline: Timeline) -> int:
        """Return the oldest version whose hold was renewed within `log_keep_s`; the present one if there is none."""
        if timeline.key not in self._holds:
            return timeline.chosen
        now_us, keep_us = self._core.wall_us(), self._core.settings.log_keep_s * 1e6
        held = [at for (_, at), last in self._holds[timeline.key].items() if abs(now_us - last.time_us) < keep_us]
        return min([timeline.chosen, *held])
