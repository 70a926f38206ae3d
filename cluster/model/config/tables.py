"""The section of a table: which times it takes, and when its items sink and expire.

To add a policy:

1. Add the field to `TableConfig`, and to the files of `configs/`. Add it to `TablePolicy` (`topology.py`) too, which
   nodes and clients get, with a default: stored topologies and backups lack it. Pass it on in `TableConfig.policy`.
2. Enforce it. Policies that delete are in `sink/auto_delete.py`; `sink/script.py` calls them, and `sink/report.py`
   counts what they did.
3. Give it an option, a preview and a column in `jobs/commands/tables.py`, and a line in `policy_fields`, by which a
   restore brings it along. `idle_after` is a complete example.
"""

from __future__ import annotations

from contextlib import suppress
from fractions import Fraction
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, StrictInt, ValidationInfo, model_validator

from ...base.support.durations import parse_duration
from ...base.support.formatting import duration
from ..keys import MAX_TABLE_BYTES, TABLE_NAME
from ..placement.topology import TablePolicy
from .fields import Duration, Section, added_key

_UNITS_PER_SECOND = {"s": 1, "ms": 1_000, "us": 1_000_000, "ns": 1_000_000_000}
UNIT_NAMES = {count: name for name, count in _UNITS_PER_SECOND.items()}
MAX_TABLES = 10_000  # with a policy of their own
AGES = ("retention", "idle_after")  # the keys in which a duration that is misread deletes items
_SHORT_WINDOW_S = 3_600


def _shortest_window_s(cold_after_s: float | None) -> float:
    return min(_SHORT_WINDOW_S, cold_after_s or _SHORT_WINDOW_S)


def _check_window(window_s: float, info: ValidationInfo) -> float:
    """Refuse a window that would make thousands of tiny blocks, as `30` in place of `30d` does."""
    if window_s < _shortest_window_s(info.data.get("cold_after")):
        raise ValueError("write at least 1h, or as much as cold_after if that is less")
    return window_s


class TableConfig(Section):
    """Policy of one table."""

    timestamp_unit: Literal["s", "ms", "us", "ns"] = Field(default="us", description="unit of the table's timestamps")
    timestamps: Literal["times", "numbers"] = added_key(
        default="times",
        description="times, or numbers such as sequence numbers or Snowflake ids, of which all are accepted",
    )
    cold_after: Duration = Field(
        default=30 * 86_400.0,
        description="age at which items sink, counted from event time or write time, whichever is later",
    )
    window: Annotated[Duration, AfterValidator(_check_window)] = Field(
        default=30 * 86_400.0,
        ge=1,
        description="span of event time that a cold block covers: at least 1h, or cold_after if that is less",
    )
    retention: Duration | None = Field(
        default=None, description="age at which items expire, longer than cold_after; null = never"
    )
    keep_last: StrictInt | None = Field(
        default=None, ge=1, description="newest items of each timeline that the sink leaves; null = all"
    )
    idle_after: Duration | None = Field(
        default=None, description="time without a write after which the sink deletes a timeline; null = never"
    )
    max_ahead: Duration | None = Field(
        default=None, description="how far in the future the time of a written item may be; null = any"
    )
    max_behind: Duration | None = Field(
        default=None, description="how far in the past the time of a written item may be; null = any"
    )

    @model_validator(mode="before")
    @classmethod
    def _sink_within_retention(cls, values: Any) -> Any:
        """Give a section without `cold_after` half its retention, if items would not sink within that."""
        if isinstance(values, dict) and "cold_after" not in values:
            with suppress(ValueError):  # the field reports it
                retention_s = parse_duration(values.get("retention"))
                if 0 < retention_s <= cls.model_fields["cold_after"].default:
                    return values | {"cold_after": retention_s / 2}
        return values

    @model_validator(mode="after")
    def _check_ages(self) -> TableConfig:
        if self.retention is not None and self.retention <= self.cold_after:
            raise ValueError(
                f"retention = {duration(self.retention)} is not longer than cold_after = {duration(self.cold_after)}: "
                "write a longer retention, a shorter cold_after, or null to keep everything"
            )
        if self.idle_after is not None and self.idle_after < 1:
            raise ValueError(
                f"idle_after = {self.idle_after:g}s would delete timelines that are in use: write at least 1s, or null "
                "to keep them"
            )
        for name, bound_s in (("max_ahead", self.max_ahead), ("max_behind", self.max_behind)):
            if bound_s is not None and bound_s < 1:
                raise ValueError(
                    f"{name} = {bound_s:g}s would refuse the present time, since clocks differ: write at least 1s, or "
                    "null for no bound"
                )
        return self

    @model_validator(mode="after")
    def _check_numbers(self) -> TableConfig:
        for name in ("retention", "max_ahead", "max_behind") if self.timestamps == "numbers" else ():
            if getattr(self, name) is not None:
                raise ValueError(
                    f"{name} would take timestamps for times, but timestamps = numbers: remove one of them"
                )
        return self

    @classmethod
    def of(cls, policy: TablePolicy) -> TableConfig:
        """Return the section that gives a policy; a window that is too short for one is raised. Raises ValueError."""
        fields = policy_fields(policy)
        return cls.model_validate(fields | {"window": max(fields["window"], _shortest_window_s(fields["cold_after"]))})

    def policy(self) -> TablePolicy:
        """Convert the policy to units of the table's timestamps."""
        per_second = _UNITS_PER_SECOND[self.timestamp_unit]

        def units(duration_s: float) -> int:
            return int(Fraction(duration_s) * per_second)

        retention = 0 if self.retention is None else max(1, units(self.retention))
        limits = retention, self.keep_last or 0, units(self.idle_after or 0)
        bounds = units(self.max_ahead or 0), units(self.max_behind or 0)
        ages = units(self.cold_after), units(self.window)
        return TablePolicy(per_second, *ages, *limits, *bounds, has_times=self.timestamps == "times")


def policy_fields(policy: TablePolicy) -> dict[str, Any]:
    """Return a policy as in the configuration, durations in seconds."""
    each = policy.per_second
    return {
        "timestamp_unit": UNIT_NAMES[each],
        "timestamps": "times" if policy.has_times else "numbers",
        "cold_after": policy.cold_after / each,
        "window": policy.window / each,
        "retention": policy.retention / each if policy.retention else None,
        "keep_last": policy.keep_last or None,
        "idle_after": policy.idle_after / each if policy.idle_after else None,
        "max_ahead": policy.max_ahead / each if policy.max_ahead else None,
        "max_behind": policy.max_behind / each if policy.max_behind else None,
    }


def unclear_age(key: str, given: object) -> str:
    """Return what to write in place of `6m` or `90` for one of the `AGES`; "" for any other key or value."""
    if key not in AGES:
        return ""
    try:
        seconds = parse_duration(given)
    except ValueError:
        return ""
    if not isinstance(given, str):
        return f"a plain number means seconds: write a unit, such as {given}d for days or {given}s"
    if given.strip().endswith("m"):
        return f"m means minutes: write {seconds / 2:.15g}d for months, or {seconds:.15g}s"
    return ""


def check_table_name(name: str) -> str:
    """Return the name if it is valid for a table. Raises ValueError."""
    if not TABLE_NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a table name: write 1 to {MAX_TABLE_BYTES} of the characters A-Z a-z 0-9 _ . - "
            "that do not start with _"
        )
    return name
