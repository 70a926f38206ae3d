"""Sections of the tiers that serve recent items: storage and memory."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from pydantic import Discriminator, Field, StrictBool, StrictInt, Tag, model_validator

from . import defaults
from .fields import Duration, FullPath, Replicas, Seconds, Section, added_key
from .yaml_file import TAG

NUMBER_TAG, RANGE_TAG = f"{TAG}number", f"{TAG}range"  # of the two forms of `cache.nodes`


class StorageConfig(Section):
    """The storage tier: Paxos groups on RocksDB."""

    groups: StrictInt = Field(default=1, ge=1, le=1_000, description="number of Paxos groups that share the buckets")
    replicas: Replicas = Field(
        default=3, description="storage nodes of a group; 3 tolerate the loss of any one, 1 tolerates none"
    )
    timelines_in_memory: StrictInt = Field(
        default=defaults.STORAGE_TIMELINES_IN_MEMORY,
        ge=1_000,
        le=100_000_000,
        description="timelines whose version and log state a node keeps in memory, about 2.3 KiB each",
    )
    max_queued_requests: StrictInt = Field(
        default=defaults.STORAGE_MAX_QUEUED_REQUESTS,
        ge=100,
        le=10_000_000,
        description="queued requests per node; further ones get Unavailable",
    )
    max_queued_mb: StrictInt = Field(
        default=defaults.STORAGE_MAX_QUEUED_MB,
        ge=8,
        le=65_536,
        description="MiB of queued requests per node; further ones get Unavailable",
    )
    log_keep_entries: StrictInt = Field(
        default=defaults.STORAGE_LOG_KEEP_ENTRIES,
        ge=16,
        le=65_536,
        description="log entries kept per timeline, from which lagging replicas and caches catch up",
    )
    log_keep_mb: StrictInt = Field(
        default=defaults.STORAGE_LOG_KEEP_MB,
        ge=1,
        le=65_536,
        description="MiB of log entries kept per timeline with their values; older ones keep only their request ids",
    )
    log_keep_for: Duration = Field(
        default=defaults.STORAGE_LOG_KEEP_FOR_S,
        ge=1,
        description="how long log entries are kept whose items have sunk, expired, or been deleted or replaced; "
        "a write without an idempotency key that is retried later ends with OutcomeUnknown",
    )
    keys_for: Duration = Field(
        default=defaults.STORAGE_KEYS_FOR_S,
        ge=1,
        description="how long a write with the same idempotency key is applied only once, and gets the same answer",
    )
    max_keyed_versions: StrictInt = Field(
        default=defaults.STORAGE_MAX_KEYED_VERSIONS,
        ge=1,
        le=1 << 40,
        description="versions of one timeline whose idempotency keys are remembered at a time; "
        "further writes with a key are refused",
    )
    journal_mb: StrictInt = Field(
        default=defaults.STORAGE_JOURNAL_MB,
        ge=1,
        le=65_536,
        description="MiB of journal of changed timelines, kept for consumers and for replicas that are down; one that "
        "is away for longer compares all timelines",
    )
    journal_keep_for: Duration = added_key(
        default=defaults.STORAGE_JOURNAL_KEEP_FOR_S,
        ge=1,
        description="how long the journal is kept once consumers or `changes` read it, and so how long a cursor lasts",
    )
    request_id_entries: StrictInt = Field(
        default=defaults.STORAGE_REQUEST_ID_ENTRIES,
        ge=8,
        le=65_536,
        description="log entries whose request ids are kept in memory, so that a retried write is applied once; "
        "at most log_keep_entries",
    )
    prepare_backoff_ms: StrictInt = Field(
        default=defaults.STORAGE_PREPARE_BACKOFF_MS,
        ge=1,
        le=1_000,
        description="first back-off after a conflict of two writers, in ms; random, doubles each time",
    )
    accept_timeout_ms: StrictInt = Field(
        default=defaults.STORAGE_ACCEPT_TIMEOUT_MS,
        ge=5,
        le=60_000,
        description="time-out of a proposer for its peers' responses, in ms, longer if they are slow",
    )
    engine_cache_mb: StrictInt = Field(
        default=64, ge=8, le=1_048_576, description="MiB of RocksDB block cache per node"
    )
    engine_write_buffer_mb: StrictInt = Field(
        default=32, ge=1, le=4_096, description="MiB that RocksDB buffers in memory before it writes a sorted file"
    )
    disk_reserve_mb: StrictInt = Field(
        default=128,
        ge=1,
        le=1 << 30,
        description="MiB of free disk below which a node rejects writes; RocksDB may hang on a full disk",
    )
    link_cache_mb: StrictInt = Field(
        default=defaults.STORAGE_LINK_CACHE_MB,
        ge=1,
        le=1_048_576,
        description="MiB of links to cold blocks that a node keeps in memory, 17 to 33 bytes per owner and window; "
        "those of the bucket in use stay even if they are more",
    )
    version_cache_mb: StrictInt = Field(
        default=16,
        ge=1,
        le=65_536,
        description="MiB of version cache per node, 25 bytes per timeline; it saves lookups in RocksDB",
    )
    version_cache_dir: FullPath = Field(
        default=Path("/dev/shm"),
        description="folder of shared memory for the version cache, which keeps it warm across restarts",
    )
    rejoin: StrictBool = Field(
        default=True,
        description="whether a replica that lost its data automatically copies it from its peers, and then votes again",
    )
    rejoin_mb_per_s: StrictInt | None = Field(
        default=None,
        ge=1,
        le=65_536,
        description="maximum MiB/s that such a replica copies, or one that gets buckets; null = no limit",
    )
    rejoin_files_from_mb: StrictInt | None = added_key(
        default=16,
        ge=0,
        le=16_777_216,
        description="MiB of data from which a rejoining replica copies a peer's files instead of rows; null = always "
        "rows",
    )
    scrub_every: Duration = added_key(
        default=7 * 86_400.0,
        ge=60,
        description="time between the starts of scrubbing rounds, in which a replica checks all its files on the disk",
    )
    catch_up_interval_s: Seconds = Field(
        default=5.0,
        ge=0.05,
        le=3_600,
        description="seconds between a replica's checks for data that only its peers have",
    )

    @model_validator(mode="after")
    def _ids_within_log(self) -> StorageConfig:
        if self.request_id_entries > self.log_keep_entries:
            raise ValueError(
                f"request_id_entries = {self.request_id_entries} is more than log_keep_entries = "
                f"{self.log_keep_entries}: write at most {self.log_keep_entries}, or raise log_keep_entries"
            )
        return self


class CacheRange(Section):
    """Bounds between which the number of cache nodes per storage group follows the load."""

    min: StrictInt = Field(default=1, ge=1, le=64, description="minimum number of cache nodes per storage group")
    max: StrictInt = Field(ge=1, le=64, description="maximum number of cache nodes per storage group")

    @model_validator(mode="after")
    def _ordered(self) -> CacheRange:
        if self.min > self.max:
            raise ValueError(f"min = {self.min} is more than max = {self.max}: write at most {self.max}, or raise max")
        return self


def _kind_of_nodes(value: object) -> str:
    return RANGE_TAG if isinstance(value, dict | CacheRange) else NUMBER_TAG


CacheNodes = Annotated[
    Annotated[StrictInt, Field(ge=1, le=64), Tag(NUMBER_TAG)] | Annotated[CacheRange, Tag(RANGE_TAG)],
    Discriminator(_kind_of_nodes),
]


class CacheConfig(Section):
    """The memory tier: pages of hot timelines, proven current at each read."""

    nodes: CacheNodes = Field(
        default=1,
        description="number of cache nodes per storage group; or bounds such as {min: 1, max: 4}, between which it "
        "follows the load",
    )
    budget_mb: StrictInt = Field(default=256, ge=1, le=1_048_576, description="MiB of pages per cache node")
    disk_mb: StrictInt = added_key(
        default=4_096,
        ge=0,
        le=16_777_216,
        description="MiB of disk per cache node for the pages that don't fit budget_mb; 0 = no disk cache",
    )
    disk_dir: FullPath | None = added_key(
        default=None, description="existing folder of the disk cache, best on a local SSD; null = data_dir"
    )
    disk_mb_per_s: StrictInt = added_key(
        default=32, ge=1, le=65_536, description="maximum MiB/s that a disk cache writes"
    )
    page_items: StrictInt = Field(
        default=defaults.CACHE_PAGE_ITEMS,
        ge=1,
        le=10_000,
        description="newest items of a timeline that a miss fetches; once memory is full, at most 32",
    )
    block_cache_mb: StrictInt = Field(
        default=defaults.CACHE_BLOCK_CACHE_MB,
        ge=0,
        le=1_048_576,
        description="MiB of decoded cold blocks per cache node, in addition to budget_mb; 0 = no such cache",
    )
    max_queued_mb: StrictInt = Field(
        default=defaults.CACHE_MAX_QUEUED_MB,
        ge=8,
        le=65_536,
        description="MiB of unsent responses per node; further requests get Unavailable",
    )
    max_queued_requests: StrictInt = Field(
        default=defaults.CACHE_MAX_QUEUED_REQUESTS,
        ge=100,
        le=10_000_000,
        description="queued requests per node; further ones get Unavailable",
    )
    batch_reads: StrictInt = Field(
        default=defaults.CACHE_BATCH_READS,
        ge=1,
        le=10_000,
        description="maximum reads per version check; these are served from pages in memory",
    )
    fetch_reads: StrictInt = Field(
        default=defaults.CACHE_FETCH_READS,
        ge=1,
        le=10_000,
        description="maximum timelines per fetch from the storage tier; these need rows or blocks",
    )
    max_fetched_mb: StrictInt = Field(
        default=defaults.CACHE_MAX_FETCHED_MB,
        ge=64,
        le=65_536,
        description="MiB of rows and blocks that a node may fetch at a time; limits concurrent fetches",
    )
    block_reads: StrictInt = Field(
        default=defaults.CACHE_BLOCK_READS,
        ge=1,
        le=4_096,
        description="concurrent reads of cold blocks per node; further ones are queued",
    )
    stall_ms: StrictInt = Field(
        default=defaults.CACHE_STALL_MS,
        ge=1,
        le=10_000,
        description="time after which a slow batch of reads no longer delays the next one, in ms",
    )

    @property
    def bounds(self) -> CacheRange:
        """The minimum and maximum of `nodes`; a plain number is both."""
        return self.nodes if isinstance(self.nodes, CacheRange) else CacheRange(min=self.nodes, max=self.nodes)

    @property
    def follows_load(self) -> bool:
        """Whether the cluster itself changes the number of cache nodes."""
        return isinstance(self.nodes, CacheRange)
