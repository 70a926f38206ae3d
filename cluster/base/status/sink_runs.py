"""What the Router records and reports about the runs of the sink. Times are seconds since 1970."""

from typing import NotRequired, Required, TypedDict


class SinkRunOptions(TypedDict, total=False):
    """The options of a run that differ from their defaults. `SinkOptions` explains them."""

    before: int | str
    by_event_time: bool
    table: str
    take_over: bool
    check_files: bool
    purge: bool
    keep_changes: bool


class SinkFigures(TypedDict, total=False):
    """What a run has done. The final report has all fields, which `cluster/operations/sink/report.py` explains.

    A progress report has only `rows` and `raw_bytes`.
    """

    run: Required[str]  # the run's name, which is also the id of its Ray job
    epoch: int
    fenced: str
    rows: int
    raw_bytes: int
    cold_bytes: int
    blocks: int
    files: int
    buckets: int
    fenced_buckets: int
    skipped_timelines: int
    shortened_timelines: int
    idle_timelines: int
    expired_before: dict[str, float]
    expiry_held_at: float
    deleted_parts: int
    converted_values: int
    removed_chunked_values: int
    waiting_buckets: int
    waiting_windows: int
    waiting_rows: int
    orphans_removed: int
    removed_files: int
    removed_bytes: int
    waiting_files: int
    rewritten_files: int
    rewritten_bytes: int
    merged_windows: int
    merged_bytes: int
    unmerged_buckets: int
    missing_copies: int
    erased_before: float
    erased_by_cold_group: dict[str, float]
    erasure_overdue_s: float
    erasure_waits_for: list[str]
    purged: bool
    dropped_changes: dict[str, int]
    kept_files: dict[str, list[str]]
    block_sizes: dict[str, int]
    file_sizes: dict[str, int]
    calls: int
    waited_s: float
    seconds: float
    step_seconds: dict[str, float]
    errors: list[str]
    warnings: list[str]
    waits_for_store: str


class SinkRun(SinkFigures, SinkRunOptions, total=False):
    """A report about a run, or the Router's record of the run, into which each report is merged."""

    state: Required[str]  # see `job_states.py`
    kind: str  # how Ray runs it: "job" or "task"
    by: str  # who started it: "schedule", "hand" (an operator), or "job" (it was submitted directly to Ray)
    started_at: float
    ended_at: float | None
    reported_at: float
    done: int  # buckets, counted over all tables
    total: int
    log: str  # the end of its output, if it failed without a final report


class StartedRun(TypedDict):
    """The response to `Router.start_sink`."""

    kind: str
    id: str  # the run's name


class RunState(TypedDict):
    """The response to `Router.sink_state`."""

    state: str
    reason: str  # why the run failed


class SinkResult(SinkRun):
    """What `timetier sink --json` prints when a run has ended."""

    id: str
    reason: str


class SinkStatus(TypedDict):
    """The field `sink` of the Router's status."""

    schedule: str  # "" if runs are only started manually
    next_at: float | None
    alarm: str  # "" if there is none
    waits_for_store: NotRequired[str]  # the URL of an object store, if the last run has failed for it
    erasure_alarm: NotRequired[str]  # about cold files, also while `alarm` is about something else
