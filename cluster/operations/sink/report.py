"""The sink's report: what a run did, in figures."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, fields
from typing import cast

from ...base.status.sink_runs import SinkFigures

MAX_ERRORS = 100
_KIB = 1_024
_UNITS = ("KiB", "MiB", "GiB", "TiB")


@dataclass(slots=True)
class SinkReport:
    """What a run did. `SinkFigures` has the same fields as plain data."""

    run: str
    epoch: int = 0  # 0 if the run could not take an epoch
    fenced: str = ""  # the later run that made this run stop, or ""
    rows: int = 0  # rows that left the storage tier, tombstones included
    raw_bytes: int = 0  # size of the rows in the linked blocks, before encoding
    cold_bytes: int = 0  # their size after encoding
    blocks: int = 0
    files: int = 0
    buckets: int = 0
    fenced_buckets: int = 0  # buckets whose links had changed since the scan
    skipped_timelines: int = 0  # timelines without a strong snapshot
    shortened_timelines: int = 0  # timelines that had more items than the table's `keep_last`
    idle_timelines: int = 0  # timelines that were deleted by the table's `idle_after`
    # By table in which this run has expired items: those with an earlier timestamp. Seconds since 1970.
    expired_before: dict[str, float] = field(default_factory=dict)
    expiry_held_at: float = 0.0  # unless 0, the time that `retention` and `idle_after` use until the clock is confirmed
    deleted_parts: int = 0  # parts of large values that no item refers to, or whose upload never finished
    converted_values: int = 0  # large values that an earlier release stored in chunks, and that are now one item
    removed_chunked_values: int = 0  # such values that had been replaced, deleted or abandoned
    waiting_buckets: int = 0  # buckets whose turn comes in a later scheduled run, counted over all tables
    waiting_windows: int = 0  # windows with too few rows to sink yet
    waiting_rows: int = 0  # the rows in these windows
    orphans_removed: int = 0  # files of crashed runs that no link ever named
    removed_files: int = 0  # orphans, and files whose last block was replaced or had expired
    removed_bytes: int = 0
    waiting_files: int = 0  # files whose last block is gone, but that are not yet old enough to be removed
    rewritten_files: int = 0  # files whose last live blocks this run has rewritten
    rewritten_bytes: int = 0  # size of these blocks
    merged_windows: int = 0  # old windows that were merged into longer ones
    merged_bytes: int = 0  # size of the blocks of these longer ones
    unmerged_buckets: int = 0  # buckets that later runs are to search for such windows
    missing_copies: int = 0  # missing copies of linked files, found by a comparison of all files (`check_files`)
    # No cold file has a value that was deleted, replaced or had expired before this time. Seconds since 1970; 0 if the
    # time is unknown.
    erased_before: float = 0.0
    erased_by_cold_group: dict[str, float] = field(default_factory=dict)  # the same, if each had a subtask of its own
    erasure_overdue_s: float = 0.0  # by how much the age of `erased_before` exceeds `erase_within`
    erasure_waits_for: list[str] = field(default_factory=list)  # why the round of erasure has not ended
    purged: bool = False  # a purge has erased all such values, on storage nodes too
    # By "table/group", for how many owners a consumer group has lost changes, after a purge that drops them.
    dropped_changes: dict[str, int] = field(default_factory=dict)
    # By storage node, the damaged files that a purge has left out, since they are kept for the operator.
    kept_files: dict[str, list[str]] = field(default_factory=dict)
    block_sizes: dict[str, int] = field(default_factory=dict)  # number written, by upper bound of the size
    file_sizes: dict[str, int] = field(default_factory=dict)  # likewise
    calls: int = 0  # messages sent
    waited_s: float = 0.0  # pauses for the rate limits
    seconds: float = 0.0
    step_seconds: dict[str, float] = field(default_factory=dict)  # time spent in each step
    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)  # about its tasks
    waits_for_store: str = ""  # the URL of the object store that the first error is about, if it is about one

    def add_error(self, text: str) -> None:
        """Record an error; beyond MAX_ERRORS, only that there were more."""
        if len(self.errors) < MAX_ERRORS:
            self.errors.append(text)
        elif len(self.errors) == MAX_ERRORS:
            self.errors.append("further errors omitted")

    def add_subtask(self, subtask: SinkReport) -> None:
        """Add the figures and errors of a subtask, but nothing about erasure."""
        for name in _SUMMED:
            setattr(self, name, getattr(self, name) + getattr(subtask, name))
        for name in ("block_sizes", "file_sizes", "step_seconds"):
            sums = getattr(self, name)
            sums.update({key: sums.get(key, 0) + value for key, value in getattr(subtask, name).items()})
        for table, before in subtask.expired_before.items():
            self.expired_before[table] = min(before, self.expired_before.get(table, before))
        self.fenced = self.fenced or subtask.fenced
        if not self.errors:
            self.waits_for_store = subtask.waits_for_store
        for error in subtask.errors:
            if error not in self.errors:
                self.add_error(error)

    def to_json(self) -> str:
        """Return the fields as one JSON object."""
        return json.dumps(self.to_dict())

    def to_dict(self) -> SinkFigures:
        """Return the fields, with sizes in order and seconds rounded to milliseconds."""
        found = asdict(self)
        for name in ("block_sizes", "file_sizes"):
            found[name] = {label: found[name][label] for label in sorted(found[name], key=_label_bytes)}
        found["step_seconds"] = {step: round(spent, 3) for step, spent in self.step_seconds.items()}
        return cast(SinkFigures, found)


_SUMMED = [one.name for one in fields(SinkReport) if one.type == "int" and one.name != "epoch"] + ["waited_s"]


@dataclass(frozen=True, slots=True)
class SinkProgress:
    """Progress of a run. Buckets are counted over all its tables."""

    table: str
    buckets_done: int
    buckets_total: int
    rows: int
    raw_bytes: int


def count_sizes(histogram: dict[str, int], sizes: Iterable[int]) -> None:
    """Count sizes (bytes) by the least power of two above them: `<64 KiB`."""
    for size in sizes:
        label = _label(max(_KIB, 1 << size.bit_length()))
        histogram[label] = histogram.get(label, 0) + 1


def _label(bound: int) -> str:
    unit = 0
    number = bound // _KIB
    while number >= _KIB and unit < len(_UNITS) - 1:
        number //= _KIB
        unit += 1
    return f"<{number} {_UNITS[unit]}"


def _label_bytes(label: str) -> int:
    number, unit = label[1:].split(" ")
    return int(number) * int(_KIB ** (_UNITS.index(unit) + 1))
