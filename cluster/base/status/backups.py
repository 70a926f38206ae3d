"""What a backup reports while it runs, and what the Router and the dashboard keep. Times are seconds since 1970."""

from typing import NotRequired, TypedDict

EMPTY = "empty"  # the state of a scheduled backup that was skipped, because the cluster has never held data
REPORT_PERIOD_S = 5.0  # how often a running backup sends an update
KEPT_BACKUPS = 10  # that the Router and the dashboard remember


class BackupInfo(TypedDict):
    """The state and the progress of a backup."""

    name: str
    place: str  # the URI of the destination, without credentials
    state: str  # see `job_states.py`, or `EMPTY`
    error: str  # why the backup failed, or the warnings of a backup that succeeded
    done: NotRequired[int]  # buckets
    total: NotRequired[int]
    most_items: NotRequired[int]  # like `bytes`, only of a complete backup; see `BackupReport`
    bytes: NotRequired[int]
    took_s: NotRequired[float]  # so far; release 0.9 does not report it


class BackupUpdate(BackupInfo):
    """What the process that takes a backup sends to the Router and to the dashboard."""

    run: str  # the Router's name for a scheduled backup; "" for a manual backup
    began_at: float


class LoggedBackup(BackupInfo):
    """A backup in the dashboard's history."""

    began_at: float  # by the clock of its own process: this tells two attempts under one name apart
    started_at: float  # the same; release 0.9 needs it to read the list
    told_at: float  # when the last update arrived, by the dashboard's clock
    ended_at: float | None


class BackupStatus(TypedDict):
    """The field `backup` of the Router's status."""

    schedule: str  # "" if there is none
    place: str
    next_at: float | None
    last_at: float | None  # the start of the last complete backup
    running: str  # the name of the running backup, or ""
    alarm: str  # "" if there is none
    ended: NotRequired[list[BackupUpdate]]  # the last backups since the Router's start; release 0.9 lacks it
