"""Measures how far the consumer groups are behind, for the status, its alarms, the metrics and the dashboard.

While there are such groups, it also sees to it that their workers find the records of erased owners in each bucket.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from ...cluster.access.consumers.erasure_copies import copy_records
from ...cluster.access.consumers.lag import Bookmarks, measure_groups
from ...cluster.base.status.consumers import LAG_ALARM_S, GroupLag
from ...cluster.base.support.backoff import Backoff
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.errors import OutcomeUnknown, TimeTierError, Unavailable
from ...cluster.infra.scripting.drive import drive
from ...cluster.infra.scripting.view import View
from ...cluster.infra.transports.base import Transport

MEASURE_S = 30.0
_REST = 20  # times as long as a measurement has taken, if that is more
_LONGEST_REST_S = LAG_ALARM_S / 2


class LagWatch:
    """`connect`: as `StorageAccess.connect`. `now`: a monotonic clock."""

    def __init__(
        self,
        connect: Callable[[], contextlib.AbstractAsyncContextManager[tuple[View, Transport]]],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._connect = connect
        self._now = now
        self._groups: list[GroupLag] = []
        self._known_at: dict[tuple[str, str], float] = {}  # when a group's lag was last known, or it was first seen
        self._bookmarks: Bookmarks = {}

    @property
    def groups(self) -> list[GroupLag]:
        """The last measurement."""
        groups = [lag.copy() for lag in self._groups]
        for lag in groups:
            age_s = self._now() - self._known_at[lag["table"], lag["group"]]
            if age_s >= LAG_ALARM_S and not lag["unknown"]:
                lag["unknown"] = "its measurement does not end"
            lag["unknown_s"] = round(age_s, 3) if lag["unknown"] else 0.0
        return groups

    def keep_measuring(self, tasks: TaskRunner) -> None:
        """Start the tasks."""
        tasks.repeat("erasure-copies", self.copy_records, after_s=MEASURE_S, backoff=Backoff(MEASURE_S, MEASURE_S))
        tasks.repeat("consumer-lag", self.measure, after_s=MEASURE_S, backoff=Backoff(MEASURE_S, MEASURE_S))

    async def copy_records(self) -> float:
        """Do what is left of `copy_records`, and return the pause until the next time."""
        if self._groups:
            with contextlib.suppress(Unavailable, OutcomeUnknown):  # an outage has its own alarm
                async with self._connect() as (view, transport):
                    await drive(copy_records(view), transport)
        return MEASURE_S

    async def measure(self) -> float:
        """Measure once, and return the pause until the next time."""
        began = self._now()
        try:
            async with self._connect() as (view, transport):
                groups = await drive(measure_groups(view, None, self._bookmarks), transport)
        except TimeTierError as error:
            groups = [{**lag, "unknown": error.message, "is_exact": False} for lag in self._groups]
        now, before = self._now(), self._known_at
        self._groups, self._known_at = groups, {}
        for lag in groups:
            name = lag["table"], lag["group"]
            self._known_at[name] = before.get(name, now) if lag["unknown"] else now
        return max(MEASURE_S, min(_REST * (now - began), _LONGEST_REST_S) if groups else 0.0)
