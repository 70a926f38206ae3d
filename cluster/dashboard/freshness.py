"""When the dashboard surveys the tiers again (*pure*)."""

from __future__ import annotations

import math
from collections.abc import Mapping

from ..admin.tiers import Survey

_EVERY_S = 60.0
_SHARE = 1 / 500  # of the time goes to slow surveys: far less than 1 %, which would show in p99
_OUTDATED_EVERY_S = 10.0
_OUTDATED_SHARE = 1 / 20
_DRIFT = 0.1


def is_outdated(survey: Survey, sink_ended_s: float, on_disk: Mapping[str, int]) -> bool:
    """Return whether a sink run has ended since the survey began, or a tier's size has changed by a tenth.

    `sink_ended_s`: seconds since 1970. `on_disk`: bytes by node, measured after the survey.
    """
    if sink_ended_s * 1e6 > survey.asked_at_us:
        return True
    for use in (survey.storage, survey.cold, survey.objects):
        then, now = sum(use.nodes.values()), sum(on_disk.get(node, nbytes) for node, nbytes in use.nodes.items())
        if abs(now - then) > _DRIFT * then:
            return True
    return False


class SurveySchedule:
    """Keeps surveys to a small share of the time, in monotonic seconds."""

    def __init__(self) -> None:
        self._ended_s = -math.inf
        self._took_s = 0.0

    def note(self, began_s: float, ended_s: float) -> None:
        """Record a survey, successful or not."""
        self._ended_s, self._took_s = ended_s, ended_s - began_s

    def is_due(self, now_s: float, *, outdated: bool) -> bool:
        """Return whether the next one may begin."""
        every_s, share = (_OUTDATED_EVERY_S, _OUTDATED_SHARE) if outdated else (_EVERY_S, _SHARE)
        return now_s - self._ended_s >= max(every_s, self._took_s / share)
