"""The section of scheduled backups."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field, StrictBool, StrictInt, ValidationInfo, field_validator, model_validator

from .fields import Duration, is_stored
from .scheduled import ScheduledSection

# Options of an address that releases up to 0.8 have accepted without effect. A backup would fail with them.
_FORMER_OPTIONS = {
    *("allow_bucket_creation", "allow_bucket_deletion", "allow_delayed_open", "smart_defaults"),
    *("location", "project_id", "retry_limit_seconds"),
}


class BackupConfig(ScheduledSection):
    """Backups that the cluster takes by itself, if it has a `uri`."""

    uri: str | None = Field(
        default=None,
        min_length=1,
        max_length=4_096,
        repr=False,  # it may hold credentials
        description="folder of the backups, as the head sees it, or a URI such as s3://bucket/folder; null = none",
    )
    keep: StrictInt | None = Field(
        default=7, ge=1, le=100_000, description="number of this cluster's backups that are kept; null = all"
    )
    max_age: Duration | None = Field(
        default=None,
        ge=1,
        description="age of the last backup that raises an alarm; null = when two in a row are missing",
    )
    mb_per_s: StrictInt | None = Field(
        default=None, ge=1, le=65_536, description="maximum MB/s read from the cluster; null = no limit"
    )
    check_kept: StrictBool = Field(
        default=True, description="read the cold files that earlier backups have copied; false = compare their sizes"
    )
    verify: StrictBool = Field(
        default=False, description="check all of a scheduled backup before older ones are pruned"
    )

    def omits_uri(self) -> bool:
        """Return whether there is no `uri` because none was given, not even null."""
        return "uri" not in self.model_fields_set

    @field_validator("uri")
    @classmethod
    def _absolute(cls, uri: str | None, info: ValidationInfo) -> str | None:
        if uri is None or "://" in uri:
            return uri
        folder: Path = (info.context or {}).get("folder", Path())
        return str((folder / Path(uri).expanduser()).absolute())

    @field_validator("uri")
    @classmethod
    def _without_former_options(cls, uri: str | None, info: ValidationInfo) -> str | None:
        if uri is None or not uri.startswith(("s3://", "gs://", "gcs://")):
            return uri
        place, _, query = uri.partition("?")
        options = [(option.partition("=")[0], option) for option in query.split("&")]
        if not (former := [name for name, _ in options if name in _FORMER_OPTIONS]):
            return uri
        if not is_stored(info):
            raise ValueError(f"the option {former[0]!r} is unknown: remove it")
        return f"{place}?{'&'.join(option for name, option in options if name not in former)}".rstrip("?")

    @model_validator(mode="after")
    def _has_a_destination(self) -> BackupConfig:
        if self.uri is None and (self.cron is not None or self.max_age is not None):
            raise ValueError("uri is null, so no backup would be taken: write a folder, or one like s3://bucket/folder")
        return self
