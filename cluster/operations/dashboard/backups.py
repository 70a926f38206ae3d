"""The last backups, from the reports of the programs that take them, and from the Router, which sees them die."""

from __future__ import annotations

import json
from collections.abc import Mapping
from operator import itemgetter
from typing import Any, cast

from ...base.status.backups import KEPT_BACKUPS, BackupInfo, LoggedBackup
from ...base.status.job_states import FAILED, INTERRUPTED, RUNNING, SUCCEEDED

_SILENT_S = 60.0
_SILENCE = "its process has stopped reporting: it was killed, hangs, or can't reach the cluster"
_LONGEST_TEXT = 1_000
_TEXTS = ("name", "place", "state", "error")
_FIGURES = {"done": int, "total": int, "most_items": int, "bytes": int, "took_s": float}


class BackupLog:
    """The last backups, oldest first. Times are in seconds since 1970."""

    def __init__(self, text: str = "") -> None:
        """`text`: what `to_json` has returned earlier; anything else counts as no backups."""
        try:
            found = json.loads(text or "[]")
            self._backups = [_loaded(one) for one in found]
        except (ValueError, KeyError, TypeError, AttributeError):
            self._backups = []

    def to_json(self) -> str:
        return json.dumps(self._backups)

    def take(self, report: Mapping[str, object], now_s: float) -> bool:
        """Record a `BackupUpdate` from another process. Return whether the backup's state has changed.

        Raises ValueError if it is malformed.
        """
        checked, began_at = _checked(report), report.get("began_at")
        if not isinstance(began_at, float):
            raise ValueError(f"began_at={began_at!r} is not a float")
        known = self._find(checked, None if report.get("run") else began_at)  # a scheduled one has a name of its own
        if known and known["state"] != RUNNING and (known["state"] == SUCCEEDED or checked["state"] != SUCCEEDED):
            return False  # this report is late. But the Router may have given up a backup that then succeeds
        began_at = known["began_at"] if known else began_at
        took_s = checked.setdefault("took_s", max(0.0, now_s - began_at))
        times = {"began_at": began_at, "started_at": began_at, "told_at": now_s}
        ended_at = None if checked["state"] == RUNNING else began_at + took_s
        backup = cast(LoggedBackup, {**checked, **times, "ended_at": ended_at})
        others = [one for one in self._backups if one is not known]
        self._backups = sorted([*others, backup], key=itemgetter("began_at"))[-KEPT_BACKUPS:]
        return backup in self._backups and not (known and known["state"] == backup["state"])

    def _find(self, report: BackupInfo, began_at: float | None) -> LoggedBackup | None:
        for one in self._backups:
            if (one["name"], one["place"]) == (report["name"], report["place"]) and began_at in (None, one["began_at"]):
                return one
        return None

    def latest(self, now_s: float) -> list[LoggedBackup]:
        """Return the backups, newest first. A backup that has not reported for a minute is interrupted.

        It has no `ended_at`, since it may have run for longer than it has reported.
        """
        return [
            {**one, "state": INTERRUPTED, "error": _SILENCE}
            if one["state"] == RUNNING and now_s - one["told_at"] > _SILENT_S
            else one.copy()
            for one in reversed(self._backups)
        ]


def _loaded(stored: Mapping[str, Any]) -> LoggedBackup:
    ended, told_at = stored["ended_at"], float(stored["told_at"])
    began_at = float(stored.get("began_at", stored["started_at"]))
    return {
        **_checked({"took_s": max(0.0, told_at - began_at), **stored}),  # lists of release 0.9 lack it
        "began_at": began_at,
        "told_at": told_at,
        "started_at": began_at,
        "ended_at": None if ended is None else float(ended),
    }


def _checked(report: Mapping[str, object]) -> BackupInfo:
    """Return the known fields of a report. Raises ValueError if one has another type, or there is no name or state."""
    checked: dict[str, object] = {}
    for name in (*_TEXTS, *(figure for figure in _FIGURES if figure in report)):
        kind = _FIGURES.get(name, str)
        value = report.get(name, kind())
        if not isinstance(value, kind):
            raise ValueError(f"{name}={value!r} is not a {kind.__name__}")
        checked[name] = value[:_LONGEST_TEXT] if isinstance(value, str) else value
    if not checked["name"] or checked["state"] not in (RUNNING, SUCCEEDED, FAILED, INTERRUPTED):
        raise ValueError("a report of a backup needs `name`, and `state`: running, succeeded, failed or interrupted")
    return cast(BackupInfo, checked)
