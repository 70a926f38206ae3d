"""Carries the expected time (`storage/group_clock.py`) from a cluster to the one that is restored from its backup.

An empty cluster has nothing but its clocks to go by. So the time since the backup counts as a stop of the cluster: if
it is long, or the clocks had jumped before, nothing expires by the new time until an operator confirms it.
"""

from __future__ import annotations

from collections.abc import Iterable

from ....base.support import formatting
from ....infra.scripting.clocks import MAX_DOWNTIME_US, MAX_STEP_US
from ....model.messages import ClockReading
from .format import Manifest


def time_to_expect(manifest: Manifest, readings: Iterable[ClockReading]) -> int:
    """Return the time that the replicas with these readings have to go back to; 0 if their own is plausible."""
    now_us = max(reading.deletion_time_us for reading in readings)
    if isinstance(manifest.expected_us, int):
        return manifest.expected_us if now_us - manifest.expected_us > MAX_STEP_US else 0
    return manifest.ended_us if now_us - manifest.ended_us > MAX_DOWNTIME_US else 0


def warning_of(time_us: int) -> str:
    """Return what an operator has to know after the replicas went back to this time."""
    return (
        f"items expire as of {formatting.instant(time_us)}, the time of the backup: if the clocks are right, run "
        "`timetier clocks --confirm`"
    )
