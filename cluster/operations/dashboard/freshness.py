"""Whether the dashboard's survey of the tiers is outdated, and when it takes the next one (*pure*)."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...base.status.job_states import ENDED
from ...base.status.sink_runs import SinkRun
from ..admin.tiers import Survey

_EVERY_S = 60.0
_SHARE = 1 / 500  # of the time goes to slow surveys: far less than 1 %, which would show in p99
_SOON_S = 10.0
_SOON_SHARE = 1 / 5
_DRIFT = 0.1


class Change(NamedTuple):
    """What has outdated a survey, in words; "" if nothing has. `is_over`: a new survey would stay right."""

    text: str = ""
    is_over: bool = False


class Writes:
    """When applications last wrote or deleted, from periodic reports. Times are seconds since 1970."""

    def __init__(self) -> None:
        self.last_s = -math.inf
        self.go_on = False

    def note(self, now_s: float, count: int) -> None:
        """Record the writes since the last report."""
        self.go_on = count > 0
        if count:
            self.last_s = now_s


def change_since(survey: Survey, runs: Sequence[SinkRun], writes: Writes, on_disk: Mapping[str, int]) -> Change:
    """Return what has changed since a survey began. `on_disk`: bytes by node, measured after the survey."""
    began_s = survey.asked_at_us / 1e6
    if any((run.get("ended_at") or 0.0) > began_s for run in runs):
        return Change("the sink has run since", is_over=True)
    for use in (survey.storage, survey.cold, survey.objects):
        then, now = sum(use.nodes.values()), sum(on_disk.get(node, nbytes) for node, nbytes in use.nodes.items())
        if abs(now - then) > _DRIFT * then:
            return Change("the disks have filled or emptied since", is_over=True)
    if writes.last_s > began_s:
        return Change("items were written or deleted since", is_over=not writes.go_on)
    if any(run["state"] not in ENDED for run in runs):
        return Change("the sink is at work")
    return Change()


class SurveySchedule:
    """Keeps surveys to a small share of the time, in monotonic seconds."""

    def __init__(self) -> None:
        self._ended_s = -math.inf
        self._took_s = 0.0

    def note(self, began_s: float, ended_s: float) -> None:
        """Record a survey, successful or not."""
        self._ended_s, self._took_s = ended_s, ended_s - began_s

    def is_due(self, now_s: float, *, soon: bool) -> bool:
        """Return whether the next one may begin. `soon`: after a change that is over, unlike a steady load."""
        every_s, share = (_SOON_S, _SOON_SHARE) if soon else (_EVERY_S, _SHARE)
        return now_s - self._ended_s >= max(every_s, self._took_s / share)
