"""Settings of the sink."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...infra.scripting.rate_limits import NO_LIMITS, RateLimits
from ...infra.scripting.replicas import Timeouts
from ...model.blocks.striping import STRIPE_LIMITS, StripeLimits
from ...model.config import defaults

if TYPE_CHECKING:
    from ...model.config.model import SinkConfig

_MIB = 1 << 20
MERGE_WINDOWS = (3, 12, 48)


@dataclass(frozen=True, slots=True)
class SinkSettings:
    """Settings of the sink.

    `block_rows`, `block_bytes`: maximum rows of a block, and their maximum bytes before encoding. `file_bytes`: size
    of a full file, and of the blocks that are written together; `owner_bytes`: a file is full earlier if its owners
    have less than this each (`file_batch.py`). `orphan_grace_s`: age from which an unreferenced file is removed.
    `scan_bytes`: approximate size of the rows in one response of a storage node; assembling a MiB takes milliseconds,
    during which other requests wait.
    `bucket_bytes`: maximum rows of one bucket held in memory; a larger bucket sinks in parts. `piece_bytes`: size of
    the pieces in which a file is sent to a cold node. `call_timeout_s`: for one response of one node;
    `write_timeout_s`: for writing links, retries included. `attempts`: how often a node, or a list of nodes, is tried.
    `limits`: rate limits. Apart from them the sink never pauses: the nodes let its calls wait (`throttle.py`).

    `min_block_bytes`: a window with fewer eligible bytes waits, unless `TableSink.wait_limit` is None.
    `min_live_share`: a file with a smaller live share is rewritten, at most `rewrite_bytes` of live blocks per run.
    `merge_files`: number of files of one table and group, similar in size and less than a quarter full, that are merged
    into one. `merge_windows`: the numbers of old windows that become one, the least first, each a multiple of the one
    before. `merge_every_s`: how often all buckets are searched for such windows; after a backfill, they wait twice
    as long.
    `used_buckets`: the only buckets that will ever have items, if that is known, as in a simulation.
    `keys_for_s`: the setting `storage.keys_for`, for the parts of large values that were popped.
    `purges_changes_us`: a purge drops the changes that wait for consumer groups if they were written before this time;
    None: all of them.
    `has_disk_caches`: a purge needs the cache nodes too. `expects_long_stops`: as a local store does, so that a clock
    which waits for its confirmation is no error. Nothing is deleted by such a clock in any case.
    """

    block_rows: int = defaults.SINK_BLOCK_ROWS
    block_bytes: int = defaults.SINK_BLOCK_KB << 10
    stripes: StripeLimits = STRIPE_LIMITS
    file_bytes: int = defaults.SINK_FILE_MB << 20
    owner_bytes: int = 512 << 10
    orphan_grace_s: float = defaults.SINK_ORPHAN_GRACE_S
    scan_bytes: int = 256 << 10
    bucket_bytes: int = 128 << 20
    piece_bytes: int = 1 << 20
    call_timeout_s: float = 10.0
    write_timeout_s: float = 30.0
    attempts: int = 3
    back_off_s: float = 0.2
    limits: RateLimits = NO_LIMITS
    min_block_bytes: int = defaults.SINK_MIN_BLOCK_KB << 10
    min_live_share: float = defaults.SINK_MIN_LIVE_SHARE
    rewrite_bytes: int = defaults.SINK_REWRITE_MB << 20
    merge_files: int = defaults.SINK_MERGE_FILES
    merge_windows: tuple[int, ...] = MERGE_WINDOWS
    merge_every_s: float = 7 * 86_400.0
    used_buckets: frozenset[int] | None = None
    keys_for_s: float = defaults.STORAGE_KEYS_FOR_S
    purges_changes_us: int | None = None
    has_disk_caches: bool = False
    expects_long_stops: bool = False

    @property
    def timeouts(self) -> Timeouts:
        return Timeouts(self.call_timeout_s, attempts=self.attempts, pause_s=self.back_off_s)


def settings_of(config: SinkConfig) -> SinkSettings:
    """Return the sink's settings from the configuration, with defaults for what it does not contain."""
    return SinkSettings(
        block_rows=config.block_rows,
        block_bytes=config.block_kb << 10,
        file_bytes=config.file_mb << 20,
        orphan_grace_s=config.orphan_grace,
        limits=RateLimits(
            storage_bytes_per_s=(config.storage_mb_per_s or 0) * _MIB,
            storage_reads_per_s=config.storage_reads_per_s or 0,
            cold_bytes_per_s=(config.cold_mb_per_s or 0) * _MIB,
            cold_writes_per_s=config.cold_writes_per_s or 0,
        ),
        min_block_bytes=config.min_block_kb << 10,
        min_live_share=config.min_live_share,
        rewrite_bytes=config.rewrite_mb << 20,
        merge_files=config.merge_files,
        merge_windows=MERGE_WINDOWS if config.merge_windows else (),
    )
