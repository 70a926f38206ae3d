"""The options of RocksDB, each with its reason. `tree_shape.py` has those that change while it runs."""

from __future__ import annotations

from pathlib import Path

from rocksdict import BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Options

from ....base.support.open_files import LEAST_TABLES
from .tree_shape import MEMTABLES, TreeShape

_BASE_OPTIONS = Path(__file__).with_name("base_options")
BLOCK_BYTES = 8 << 10  # of rows, before compression
_SMALL_BLOCK_BYTES = 4 << 10  # partitions of indexes and filters; the block cache has enough slots for these
_RECORD_FILE_BYTES = 1 << 20  # RocksDB's MANIFEST and LOG grow with each flush and compaction: then they roll over
_MANIFEST_BYTES_PER_TABLE = 512  # about three times its entry
_TABLE_SHARD_BITS = 1  # with the usual 64 shards, some close files long before the limit is reached

# The top levels of a table's index and filter take 30 to 100 kB. Pinned in the cache, they save a tenth of a read. But
# those of a large database would displace all else, and then exceed the cache.
PINNED_TABLES_PER_CACHE_MB = 2
UNPINNED = {"block_based_table_factory": "{pin_top_level_index_and_filter=false}"}

# Else RocksDB opens every table of a MANIFEST that is new to it, while rocksdict holds the GIL. The primary instance
# checks these ids. rocksdict can set this option only from a file.
_SECONDARY_OPTIONS = """[Version]
rocksdb_version=9.8.4
options_file_version=1.1
[DBOptions]
verify_sst_unique_id_in_manifest=false
[CFOptions "default"]
"""


def block_cache(cache_mb: int) -> Cache:
    """Return a cache for the blocks of table files."""
    # The usual cache has up to 64 shards, and keeps no block that is larger than one. A seek reads the block of the
    # next row, so each scan near a large value would read that value anew.
    return Cache.new_hyper_clock_cache(cache_mb << 20, _SMALL_BLOCK_BYTES)


def database_options(shape: TreeShape, cache: Cache, open_files: int = LEAST_TABLES, tables: int = 0) -> Options:
    """Return the options of a replica's database. `tables`: how many files it has now."""
    (options,) = Options.load_latest(str(_BASE_OPTIONS))[1].values()  # in raw mode, as no file says otherwise
    options.set_wal_recovery_mode(DBRecoveryMode.tolerate_corrupted_tail_records())
    options.set_paranoid_checks(True)
    options.set_write_buffer_size(shape.buffer_bytes // MEMTABLES)
    options.set_min_write_buffer_number_to_merge(MEMTABLES)
    options.set_max_write_buffer_number(3 * MEMTABLES)
    options.set_max_total_wal_size(4 * shape.buffer_bytes)
    # A lookup searches all memtables. Most requested rows are in none of them, which a filter detects at a
    # twentieth of the cost: these searches were half the cost of a timeline's first entry.
    options.set_memtable_whole_key_filtering(True)
    options.set_memtable_prefix_bloom_ratio(0.1)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_max_background_jobs(2)
    options.set_level_zero_file_num_compaction_trigger(shape.files_to_merge)
    options.set_max_bytes_for_level_base(shape.top_bytes)
    options.set_level_zero_slowdown_writes_trigger(shape.files_that_slow)
    options.set_level_zero_stop_writes_trigger(shape.files_that_stop)
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(_RECORD_FILE_BYTES // 4)
    options.set_max_manifest_file_size(manifest_limit_bytes(open_files, tables))
    options.set_manifest_preallocation_size(_RECORD_FILE_BYTES // 16)
    options.set_max_open_files(open_files)  # to open a table is to read its whole index and filter, about a megabyte
    options.set_table_cache_num_shard_bits(_TABLE_SHARD_BITS)
    # Sinks, rejoins and backups pass through the files in order, but with a scan for each timeline, so RocksDB does
    # not read ahead for them. The kernel does, unless it is told that all reads are random.
    options.set_advise_random_on_open(False)
    # Else a new file goes to the disk all at once, and flushes of the log wait behind it for a tenth of a second.
    options.set_bytes_per_sync(1 << 20)
    # RocksDB's own compaction of files with many deletions stays off. It ignores the cost: a small file that also
    # has writes to scattered timelines takes the whole last level with it. `garbage.py` weighs cost and gain.
    table = _table_options(cache)
    table.set_bloom_filter(10, False)
    # In pieces: the whole filter of a large file does not fit into a shard of the cache, and would be read anew for
    # each key, which takes a hundred times as long.
    table.set_partition_filters(True)
    table.set_pin_top_level_index_and_filter(True)  # until `UNPINNED`
    options.set_block_based_table_factory(table)
    return options


def manifest_limit_bytes(open_files: int, tables: int) -> int:
    """Return the size of a MANIFEST from which RocksDB begins a new one."""
    # A new one begins with a list of all tables. If that alone reached the limit, each flush would begin another.
    return max(_RECORD_FILE_BYTES, max(tables, open_files // 2) * _MANIFEST_BYTES_PER_TABLE)


def _table_options(cache: Cache) -> BlockBasedOptions:
    """Return the options of table files, without Bloom filters. `table_reader.py` relies on their format."""
    table = BlockBasedOptions()
    table.set_format_version(6)  # a later RocksDB has a later default, after which an upgrade could not be undone
    table.set_block_cache(cache)
    table.set_block_size(BLOCK_BYTES)
    table.set_cache_index_and_filter_blocks(True)
    table.set_index_type(BlockBasedIndexType.two_level_index_search())
    table.set_pin_top_level_index_and_filter(False)
    return table


def secondary_options(cache: Cache, open_files: int, folder: Path) -> Options:
    """Return the options of the secondary instance of `block_loader.py`, given its own folder. Raises OSError."""
    (folder / "OPTIONS-000001").write_text(_SECONDARY_OPTIONS)
    options = Options.load_latest(str(folder))[0]
    options.set_max_open_files(open_files)
    options.set_table_cache_num_shard_bits(_TABLE_SHARD_BITS)
    options.set_advise_random_on_open(False)
    options.set_skip_stats_update_on_db_open(True)
    options.set_stats_dump_period_sec(0)
    options.set_keep_log_file_num(1)
    options.set_max_log_file_size(_RECORD_FILE_BYTES // 4)
    options.set_block_based_table_factory(_table_options(cache))
    return options
