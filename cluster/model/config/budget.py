"""Memory budgets: the maximum that a node may take according to its configuration.

The budget is the sum of all limits; usually a node takes far less, because they are not all reached at once. All nodes
need 192 MiB for the process itself (interpreter, libraries, buffers of the allocator), memory for each of
`network.max_connections`, and in addition:

- a storage node: `engine_cache_mb`; four times `engine_write_buffer_mb`; `version_cache_mb`; `link_cache_mb`; its
  open table files; `timelines_in_memory` with eight request ids each; the records of each table in each bucket; the
  send queue of each peer; and six times `max_queued_mb`, once each for writes in progress, for responses that wait for
  the disk, for pages that it reads while no cache node serves, for responses that callers don't read, for what it has
  fetched from its peers, and for their early messages;
- a cache node: `budget_mb`; `block_cache_mb`; its queue of reads; `max_fetched_mb`; twice `max_queued_mb`,
  for responses in progress and for those that callers don't read; the index and the buffers of its disk cache;
- a cold node: `block_cache_mb`; for each of its disks 64 MiB for each of its `read_threads`, for a block and its
  decoded rows; 128 MiB of file parts to write, or one of 32 MiB for each disk; 256 MiB of responses that callers don't
  read; 160 MiB for a block being repaired (as sent, as read, as written) and one being scrubbed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .model import Config

PROCESS_MB = 192
CONNECTION_KB, TLS_CONNECTION_KB = 12, 64  # see benchmarks/connections.py
TIMELINE_BYTES = 800
ID_BYTES = 200
IDS_PER_TIMELINE = 8  # average number of request ids in memory, per timeline in memory
TRANSPORT_QUEUE_MB = 64  # limit of the send queue for one node
COLD_REPLIES_MB = 256
COLD_WRITES_MB = 128
COLD_PIECE_MB = 32
COLD_READ_MB = 64
COLD_UPKEEP_MB = 160
READ_BYTES = 400
DISK_BYTES_PER_ENTRY, DISK_ENTRY_BYTES = 4_096, 14  # of the index of a disk cache
DISK_BUFFERS_MB = 80  # its pages that wait to be written, and those being read, as records and as pages
PLACE_BYTES = 640  # for each table in each bucket: whether it is quiet, its horizon and its oldest window
TABLES_PER_CACHE_MB, MOST_OPEN_TABLES = 64, 16_384
OPEN_TABLE_KB = 12  # outside the block cache, in both instances of RocksDB


def open_tables(engine_cache_mb: int) -> int:
    """Return how many table files the budget of a storage node lets it keep open."""
    return min(TABLES_PER_CACHE_MB * engine_cache_mb, MOST_OPEN_TABLES)


def queued_mb(tier: str, config: Config) -> int:
    """Return the limit, in MiB, of a node's responses that wait for its peers to read them."""
    if tier == "storage":
        return config.storage.max_queued_mb
    return config.cache.max_queued_mb if tier == "cache" else COLD_REPLIES_MB


def sends_mb(tier: str, config: Config) -> int:
    """Return the limit, in MiB, of the send queue for one other node."""
    return min(config.storage.max_queued_mb, TRANSPORT_QUEUE_MB) if tier == "storage" else TRANSPORT_QUEUE_MB


def budget_mb(tier: str, config: Config) -> int:
    """Return the maximum memory, in MiB, of a node of `tier` (storage, cache or cold)."""
    queued, network = queued_mb(tier, config), config.network
    base = PROCESS_MB + (network.max_connections * (TLS_CONNECTION_KB if network.tls_cert else CONNECTION_KB) >> 10)
    if tier == "storage":
        storage = config.storage
        timeline_bytes = TIMELINE_BYTES + IDS_PER_TIMELINE * ID_BYTES
        kept = storage.engine_cache_mb + 4 * storage.engine_write_buffer_mb + storage.version_cache_mb
        kept += storage.link_cache_mb + (open_tables(storage.engine_cache_mb) * OPEN_TABLE_KB >> 10)
        kept += storage.timelines_in_memory * timeline_bytes >> 20
        kept += config.buckets // storage.groups * max(1, len(config.tables)) * PLACE_BYTES >> 20
        peers = storage.replicas - 1
        return base + kept + 6 * queued + peers * sends_mb(tier, config)
    if tier == "cache":
        cache = config.cache
        kept = cache.budget_mb + cache.block_cache_mb
        kept += cache.disk_mb and cache.disk_mb * DISK_ENTRY_BYTES // DISK_BYTES_PER_ENTRY + DISK_BUFFERS_MB
        reads = cache.max_queued_requests * READ_BYTES >> 20
        return base + kept + reads + 2 * queued + cache.max_fetched_mb + sends_mb(tier, config)
    kept = config.cold.block_cache_mb
    reads = config.cold.disks * config.cold.read_threads * COLD_READ_MB
    writes = max(COLD_WRITES_MB, config.cold.disks * COLD_PIECE_MB)
    return base + kept + reads + writes + queued + COLD_UPKEEP_MB + sends_mb(tier, config)
