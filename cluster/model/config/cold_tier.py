"""Sections of the cold tier, and of the sink that fills it."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated, Any

from pydantic import (
    AfterValidator,
    Field,
    StrictBool,
    StrictFloat,
    StrictInt,
    ValidationInfo,
    model_validator,
)

from ..placement.cold_placement import ObjectPrefix, checked_endpoint, checked_region, prefix_at
from . import defaults
from .fields import Duration, FullPath, Replicas, Seconds, Section, added_key, is_stored
from .scheduled import ScheduledSection

_FOR_DISKS = ("disks", "disk_dirs", "disk_timeout_s", "rebuild_mb_per_s", "rejoin", "read_threads", "scrub_every")


def _plain_url(url: str) -> str:
    prefix = prefix_at(url)
    if prefix.endpoint or prefix.region:  # else `_options_as_keys` would have taken them
        raise ValueError("write endpoint and region in the URL or as keys, not in both places")
    return prefix.url


class ColdConfig(Section):
    """The cold tier: immutable Arrow blocks on cheap disks, or in an object store."""

    url: Annotated[str, AfterValidator(_plain_url)] | None = Field(
        default=None,
        description="prefix in an object store: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX; "
        "null = on the disks of the cold nodes",
    )
    endpoint: Annotated[str, AfterValidator(checked_endpoint)] | None = Field(
        default=None, description="address of the object store's server, such as https://HOST:9000; null = the cloud's"
    )
    region: Annotated[str, AfterValidator(checked_region)] | None = Field(
        default=None, description="region of the object store; null = that of the environment"
    )
    groups: StrictInt = Field(default=1, ge=1, le=1_000, description="number of cold groups that share the buckets")
    replicas: Replicas = Field(
        default=3,
        description="nodes of each group, which on disks have a copy of each block; 3 tolerate the loss of any one, "
        "1 tolerates none",
    )
    disks: StrictInt = Field(default=1, ge=1, le=64, description="number of folders per cold node, one per disk")
    disk_dirs: list[FullPath] | None = Field(
        default=None,
        min_length=1,
        max_length=64,
        description="a folder on each disk, in an order that never changes; all cold nodes of a machine share them. "
        "null = folders below the data folder",
    )
    disk_timeout_s: Seconds = Field(
        default=defaults.COLD_DISK_TIMEOUT_S,
        ge=1,
        le=3_600,
        description="seconds after which an unanswered read takes its disk out of service",
    )
    rebuild_mb_per_s: StrictInt | None = Field(
        default=None,
        ge=1,
        le=65_536,
        description="maximum MiB/s at which a cold node refills disks and repairs files; null = no limit",
    )
    rejoin: StrictBool = Field(
        default=False,
        description="whether a cold node whose folder was lost automatically starts empty and copies all data; only if "
        "data_dir, or each of disk_dirs, is a mount point, since otherwise its disk may just be unmounted",
    )
    read_threads: StrictInt = Field(
        default=4, ge=1, le=256, description="concurrent block reads from each disk of a cold node"
    )
    block_cache_mb: StrictInt = Field(
        default=defaults.COLD_BLOCK_CACHE_MB,
        ge=0,
        le=1_048_576,
        description="MiB of blocks cached per cold node; 0 = no cache",
    )
    scrub_mb_per_s: Annotated[float, Field(ge=0, le=100_000, allow_inf_nan=False)] = Field(
        default=defaults.COLD_SCRUB_MB_PER_S,
        description="MB/s at which a cold node reads and verifies all its files, in a loop; 10 are 6 TB a week; "
        "0 = only manually, with `timetier scrub --now`",
    )
    scrub_every: Duration = Field(
        default=defaults.COLD_SCRUB_EVERY_S,
        ge=60,
        description="time between the starts of scrubbing rounds; after a longer one the next starts at once",
    )

    @model_validator(mode="before")
    @classmethod
    def _options_as_keys(cls, values: Any) -> Any:
        if isinstance(values, dict) and isinstance(url := values.get("url"), str) and "?" in url:
            with suppress(ValueError):  # the check of the key reports it
                prefix = prefix_at(url, values.get("endpoint") or "", values.get("region") or "")
                return values | {name: getattr(prefix, name) or None for name in ObjectPrefix.__struct_fields__}
        return values

    @model_validator(mode="after")
    def _one_folder_a_disk(self) -> ColdConfig:
        if self.disk_dirs is not None:
            if len(self.disk_dirs) != self.disks:
                raise ValueError(
                    f"disk_dirs has {len(self.disk_dirs)} folders and disks is {self.disks}: list one for each disk"
                )
            if len(set(self.disk_dirs)) != self.disks:
                raise ValueError("disk_dirs lists a folder twice: each disk needs its own")
        return self

    @model_validator(mode="after")
    def _server_of_a_url(self) -> ColdConfig:
        for name in ("endpoint", "region"):
            if self.url is None and getattr(self, name) is not None:
                raise ValueError(f"{name} is that of an object store, but there is no cold.url: add it, or remove this")
        return self

    @property
    def prefix(self) -> ObjectPrefix | None:
        """The configured prefix. `timetier scale` may have moved the blocks since: the topology says where they are."""
        return None if self.url is None else ObjectPrefix(self.url, self.endpoint or "", self.region or "")

    def with_prefix(self, prefix: ObjectPrefix | None) -> ColdConfig:
        """Return this section with another store."""
        values = {name: getattr(prefix, name, "") or None for name in ObjectPrefix.__struct_fields__}
        return self.model_copy(update=values)

    def unused_keys(self) -> list[str]:
        """Return the keys that are set, but have no effect in an object store. A move to disks would use them."""
        fields = type(self).model_fields
        return [f"cold.{name}" for name in _FOR_DISKS if self.url and getattr(self, name) != fields[name].default]


class SinkConfig(ScheduledSection):
    """The scheduled job that moves old items from the storage tier to the cold tier."""

    block_rows: StrictInt = Field(
        default=defaults.SINK_BLOCK_ROWS, ge=16, le=1_048_576, description="maximum rows per block"
    )
    block_kb: StrictInt = Field(
        default=defaults.SINK_BLOCK_KB,
        ge=16,
        le=4_096,
        description="maximum KiB of a block's rows before encoding; a larger row gets its own block",
    )
    file_mb: StrictInt = Field(
        default=defaults.SINK_FILE_MB,
        ge=1,
        le=4_096,
        description="MiB of a full file; one with many small owners is full earlier, from a 128th of that",
    )
    orphan_grace: Duration = Field(
        default=defaults.SINK_ORPHAN_GRACE_S,
        ge=1,
        description="how long a cold file is kept after its last block was replaced, or after its run crashed; "
        "readers with an old link need it for some seconds",
    )
    min_block_kb: StrictInt = Field(
        default=defaults.SINK_MIN_BLOCK_KB,
        ge=0,
        le=4_096,
        description="KiB of old rows that a window needs before it sinks, or sinks again, to avoid tiny blocks and "
        "rewrites for few rows; 0 = no minimum",
    )
    max_wait: Duration = Field(
        default=7 * 86_400.0,
        description="maximum time after cold_after that rows wait for their bucket's turn and min_block_kb",
    )
    min_live_share: Annotated[StrictFloat, Field(ge=0, le=1, allow_inf_nan=False)] = Field(
        default=defaults.SINK_MIN_LIVE_SHARE,
        description="minimum share of live bytes in a cold file; below it, its live blocks are rewritten; 0 = never",
    )
    rewrite_mb: StrictInt = Field(
        default=defaults.SINK_REWRITE_MB,
        ge=0,
        le=1_048_576,
        description="maximum MiB of live blocks rewritten per run; merges of old windows get as much again, plus "
        "three times what has sunk",
    )
    merge_files: StrictInt = Field(
        default=defaults.SINK_MERGE_FILES,
        ge=2,
        le=1_000,
        description="number of small files of similar size that are merged, per table and cold group",
    )
    merge_windows: StrictBool = added_key(
        default=True, description="merge old windows into ones that are 3, 12 and 48 times as long"
    )
    storage_mb_per_s: StrictInt | None = Field(
        default=None,
        ge=1,
        le=65_536,
        description="maximum MiB/s that the sink reads from storage nodes; null = no limit",
    )
    storage_reads_per_s: StrictInt | None = Field(
        default=None, ge=1, le=1_000_000, description="maximum requests per second to storage nodes; null = no limit"
    )
    cold_mb_per_s: StrictInt | None = Field(
        default=None,
        ge=1,
        le=65_536,
        description="maximum MiB/s that the sink writes to and reads from cold nodes, counting all copies; null = no "
        "limit",
    )
    cold_writes_per_s: StrictInt | None = Field(
        default=None,
        ge=1,
        le=1_000_000,
        description="maximum file parts written to and blocks read from cold nodes per second; null = no limit",
    )

    def omits_schedule(self) -> bool:
        """Return whether the schedule is the default one because none was given, not even null."""
        return self.cron is None and "every" not in self.model_fields_set

    @model_validator(mode="before")
    @classmethod
    def _without_rest(cls, values: Any, info: ValidationInfo) -> Any:
        """Releases up to 0.8 have stored the key `rest`, which had no effect."""
        if is_stored(info) and isinstance(values, dict):
            return {key: value for key, value in values.items() if key != "rest"}
        return values
