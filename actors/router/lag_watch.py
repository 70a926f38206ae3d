"""Measures how far the consumer groups are behind, for the status, its alarms, the metrics and the dashboard."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from ...cluster.carriers.base import Carrier
from ...cluster.client.consumers.lag import measure_groups
from ...cluster.errors import Unavailable
from ...cluster.scripting.drive import drive
from ...cluster.scripting.view import View
from ...cluster.status.consumers import GroupLag
from ...cluster.support.backoff import Backoff
from ...cluster.support.task_runner import TaskRunner

MEASURE_S = 30.0
_REST = 20  # times as long as a measurement has taken, if that is more


class LagWatch:
    """`groups`: the last measurement. `connect`: as `StorageAccess.connect`."""

    def __init__(self, connect: Callable[[], contextlib.AbstractAsyncContextManager[tuple[View, Carrier]]]) -> None:
        self.groups: list[GroupLag] = []
        self._connect = connect

    def keep_measuring(self, tasks: TaskRunner) -> None:
        """Start the task."""
        tasks.repeat("consumer-lag", self.measure, after_s=MEASURE_S, backoff=Backoff(MEASURE_S, MEASURE_S))

    async def measure(self) -> float:
        """Measure once, and return the pause until the next time."""
        began = time.monotonic()
        with contextlib.suppress(Unavailable):  # an outage has an alarm of its own
            async with self._connect() as (view, carrier):
                self.groups = await drive(measure_groups(view), carrier)
        return max(MEASURE_S, _REST * (time.monotonic() - began) if self.groups else 0.0)
