"""The keys that all sections with a schedule have."""

from __future__ import annotations

from typing import Annotated, Any, Self

from pydantic import AfterValidator, Field, ValidationInfo, field_validator, model_validator

from .fields import Duration, Section
from .schedule import Schedule, check_cron, time_zone


class ScheduledSection(Section):
    """A section for work that the Router starts on a schedule."""

    every: Duration | None = Field(
        default=86_400.0,
        ge=1,
        description="time between the starts of two runs; null = by `cron`, or only manually",
    )
    cron: Annotated[str, AfterValidator(check_cron)] | None = Field(
        default=None,
        max_length=200,
        description="schedule, instead of `every`: minute, hour, day of month, month, day of week, such as 30 3 * * *",
    )
    time_zone: str = Field(default="UTC", max_length=100, description="time zone of `cron`, such as Europe/Berlin")

    @field_validator("time_zone")
    @classmethod
    def _known_zone(cls, name: str, info: ValidationInfo) -> str:
        if not (info.context or {}).get("skips_time_zone"):
            time_zone(name)
        return name

    @model_validator(mode="after")
    def _one_schedule(self) -> Self:
        if self.every is not None and self.cron is not None:
            raise ValueError("every and cron are both set: set one of them to null")
        return self

    @model_validator(mode="before")
    @classmethod
    def _cron_replaces_the_default(cls, values: Any) -> Any:
        return {"every": None, **values} if isinstance(values, dict) and values.get("cron") is not None else values

    def schedule(self) -> Schedule | None:
        """Return the schedule, None if the work runs only manually."""
        if self.every is None and self.cron is None:
            return None
        return Schedule(every_s=self.every, cron=self.cron, zone=self.time_zone)
