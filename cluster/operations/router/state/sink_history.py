"""Stores the last runs of the sink, and the time from which its schedule counts."""

from __future__ import annotations

import time
from typing import Any, cast

import msgspec

from ....base.status.sink_runs import SinkRun
from ....errors import InvalidRequest
from .store import StateStore

MAX_RUNS = 20
MAX_REPORT_BYTES = 16_384


class SinkHistory:
    """The part `RouterState.sink`."""

    def __init__(self, store: StateStore) -> None:
        self._store = store

    @property
    def runs(self) -> list[SinkRun]:
        """The last runs of the sink, oldest first."""
        return cast(list[SinkRun], list(self._store.data.runs))

    def report_run(self, report: SinkRun) -> None:
        """Merge a report into the record of its run. The report comes from another process, so it is checked.

        Only a new run, state or kind is written to disk; other progress is kept in memory. Raises InvalidRequest.
        """
        run, state = report.get("run"), report.get("state")
        if not isinstance(run, str) or not isinstance(state, str):
            raise InvalidRequest("a report of a sink run needs `run` and `state`, both str")
        try:
            size = len(msgspec.json.encode(report))
        except (TypeError, ValueError) as error:
            raise InvalidRequest(f"a report of a sink run must be plain JSON: {error}") from None
        if size > MAX_REPORT_BYTES:
            raise InvalidRequest(f"a report of a sink run has {size} bytes, the limit is {MAX_REPORT_BYTES}")
        runs = self._store.data.runs
        before = next((entry for entry in runs if entry.get("run") == run), None)
        entry = {**(before or {}), **report, "reported_at": time.time()}
        if before is None:
            self._store.data.runs = _trimmed([*runs, entry])
        else:
            runs[runs.index(before)] = entry
        if before is None or any(before.get(name) != entry.get(name) for name in ("state", "kind")):
            self._store.save()

    @property
    def scheduled_at(self) -> float | None:
        """Reference time of the sink's schedule, in seconds since 1970; None if there was no schedule so far.

        It is the start of the last scheduled run or, before the first run, the time when the schedule was first read.
        """
        return self._store.data.scheduled_at

    def count_schedule_from(self, at: float) -> None:
        """Record the reference time of the sink's schedule."""
        self._store.data.scheduled_at = at
        self._store.save()


def _trimmed(runs: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the last `MAX_RUNS` runs. The last report on erasure stays among them: its alarm depends on it."""
    erasing = [at for at, run in enumerate(runs) if "erased_before" in run and run.get("epoch")]
    if erasing and erasing[-1] < len(runs) - MAX_RUNS:
        return [runs[erasing[-1]], *runs[1 - MAX_RUNS :]]
    return runs[-MAX_RUNS:]
