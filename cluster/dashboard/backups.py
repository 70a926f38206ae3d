"""The last backups, from the reports of the programs that take them: no node knows of a backup as a whole."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, cast

from ..status.backups import BackupFacts, LoggedBackup
from ..status.job_states import FAILED, INTERRUPTED, RUNNING, SUCCEEDED

_SILENT_S = 60.0
_KEPT = 10
_LONGEST_TEXT = 1_000
_TEXTS = ("name", "place", "state", "error")
_FIGURES = ("done", "total", "most_items", "bytes")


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
        """Return the backups as text."""
        return json.dumps(self._backups)

    def take(self, report: Mapping[str, object], now_s: float) -> bool:
        """Record a `BackupUpdate` from another process. Return whether the backup's state has changed.

        Raises ValueError if it is malformed.
        """
        checked, began_at = _checked(report), report.get("began_at")
        if not isinstance(began_at, float):
            raise ValueError(f"began_at={began_at!r} is not a float")
        key = checked["name"], checked["place"], began_at
        backup = next((one for one in self._backups if (one["name"], one["place"], one["began_at"]) == key), None)
        if backup is None:
            backup = cast(LoggedBackup, {"began_at": began_at, "started_at": now_s, "state": ""})  # completed below
            self._backups = [*self._backups, backup][-_KEPT:]
        elif backup["state"] != RUNNING:
            return False  # its last report has overtaken this one
        has_changed = checked["state"] != backup["state"]
        ended_at = None if checked["state"] == RUNNING else now_s
        backup.update(cast(LoggedBackup, {**checked, "told_at": now_s, "ended_at": ended_at}))
        return has_changed

    def latest(self, now_s: float) -> list[LoggedBackup]:
        """Return the backups, newest first. A backup that has not reported for a minute is shown as interrupted."""
        return [
            {**one, "state": INTERRUPTED, "ended_at": one["told_at"]}
            if one["state"] == RUNNING and now_s - one["told_at"] > _SILENT_S
            else one.copy()
            for one in reversed(self._backups)
        ]


def _loaded(stored: Mapping[str, Any]) -> LoggedBackup:
    ended = stored["ended_at"]
    return {
        **_checked(stored),
        "began_at": float(stored.get("began_at", stored["started_at"])),
        "told_at": float(stored["told_at"]),
        "started_at": float(stored["started_at"]),
        "ended_at": None if ended is None else float(ended),
    }


def _checked(report: Mapping[str, object]) -> BackupFacts:
    """Return the known fields of a report. Raises ValueError if one has another type, or there is no name or state."""
    checked: dict[str, object] = {}
    for name in (*_TEXTS, *(figure for figure in _FIGURES if figure in report)):
        kind = str if name in _TEXTS else int
        value = report.get(name, kind())
        if not isinstance(value, kind):
            raise ValueError(f"{name}={value!r} is not a {kind.__name__}")
        checked[name] = value[:_LONGEST_TEXT] if isinstance(value, str) else value
    if not checked["name"] or checked["state"] not in (RUNNING, SUCCEEDED, FAILED, INTERRUPTED):
        raise ValueError("a report of a backup needs `name`, and `state`: running, succeeded, failed or interrupted")
    return cast(BackupFacts, checked)
