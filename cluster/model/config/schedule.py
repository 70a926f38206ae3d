"""Schedule of the sink or of backups: at intervals, or by a cron expression. *Pure*: the time is an argument."""

from __future__ import annotations

from datetime import UTC, datetime, tzinfo
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

_FIELDS = 5
LATE_S = 600.0
"""How late a missed run of a cron expression is still started, when nothing was there to start it in time. After
that it waits for its next time: a fixed hour is chosen for a reason."""


def check_cron(expression: str) -> str:
    """Return the expression if it has five fields and matches some future time. Raises ValueError."""
    try:
        if len(expression.split()) == _FIELDS:
            next(CronSim(expression, datetime(2024, 1, 1, tzinfo=UTC)))
            return expression
    except (CronSimError, StopIteration):
        pass  # reported below, like a wrong number of fields
    raise ValueError(
        f"{expression!r} is not a cron expression, or never matches: write minute, hour, day of month, month "
        "and day of week, such as 30 3 * * * for each day at 03:30"
    )


def time_zone(name: str) -> tzinfo:
    """Return a time zone by its IANA name. Raises ValueError."""
    if name == "UTC":
        return UTC  # works without time zone data on the machine
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise ValueError(
            f"{name!r} is not a time zone known on this machine: write an IANA name such as Europe/Berlin "
            "(and install the package tzdata if the system has none), or UTC"
        ) from None


class Schedule:
    """Times at which runs are due: either `every_s` or `cron` is given.

    `every_s`: seconds between the starts of two runs. `cron`: expression of five fields. `zone`: IANA name, for `cron`.
    All times are seconds since 1970.
    """

    def __init__(self, *, every_s: float | None = None, cron: str | None = None, zone: str = "UTC") -> None:
        if (every_s is None) == (cron is None):
            raise ValueError("every_s, cron: give one of them")
        self.every_s = every_s
        self.cron = cron
        self.zone = zone
        self._tzinfo = time_zone(zone)

    def __str__(self) -> str:
        return f"cron {self.cron} ({self.zone})" if self.cron is not None else f"every {_duration(self.every_s or 0)}"

    def next_after(self, now: float, last_start: float | None) -> float:
        """Return when the next run is due; if at or before `now`: at once.

        `last_start`: of the last run by this schedule, None before the first.
        """
        if self.every_s is not None:
            return (now if last_start is None else last_start) + self.every_s
        return self._tick_after(now if last_start is None else max(last_start, now - LATE_S))

    def is_overdue(self, now: float, last_start: float | None) -> bool:
        """Return whether a run is so late that something must be wrong."""
        if last_start is None:
            return False
        if self.every_s is not None:
            return now > last_start + 2 * self.every_s + LATE_S
        return now > self._tick_after(last_start) + 2 * LATE_S

    def _tick_after(self, since: float) -> float:
        """Return the first time of the cron expression that is later than `since`."""
        # In an hour that occurs twice, CronSim returns fixed times of the first one, even if that has passed.
        ticks = CronSim(self.cron or "", datetime.fromtimestamp(since, self._tzinfo))
        return next(tick for tick in (found.timestamp() for found in ticks) if tick > since)


def _duration(seconds: float) -> str:
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= length and seconds % length == 0:
            return f"{seconds / length:.15g}{unit}"
    return f"{seconds:.15g}s"
