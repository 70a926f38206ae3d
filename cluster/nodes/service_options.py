"""The arguments that the services of cache and cold nodes take from the configuration."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Any

from ..infra.folders.folder_identity import Identity
from ..model.config.model import Config

_FREE_RESERVES = 8  # that a disk cache leaves free: twice as many as a storage node warns at


def cache_options(config: Config) -> dict[str, Any]:
    """Return the named arguments of a `CacheService`."""
    from .cache.disk.disk_cache import DiskSettings  # each node imports only its own tier
    from .cache.disk.segment_files import SegmentFiles
    from .cache.read_batchers import limits_of

    cache = config.cache
    files = SegmentFiles(Path(cache.disk_dir or config.data_dir), _FREE_RESERVES * config.storage.disk_reserve_mb << 20)
    disk = DiskSettings(files, cache.disk_mb << 20, cache.disk_mb_per_s << 20, config.erase_within / 2)
    return {
        "budget_bytes": cache.budget_mb << 20,
        "page_items": cache.page_items,
        "block_cache_bytes": cache.block_cache_mb << 20,
        "max_queued_requests": cache.max_queued_requests,
        "max_queued_bytes": cache.max_queued_mb << 20,
        "limits": limits_of(cache),
        "disk": disk if cache.disk_mb else None,
        "seed": secrets.randbits(63),
    }


def cold_options(config: Config, identity: Identity) -> dict[str, Any]:
    """Return the named arguments of a `ColdService`."""
    from .cold.file_system import FilesBesideStorage
    from .cold.own_files import OwnFiles
    from .cold.scrubber import ScrubSettings

    cold = config.cold
    return {
        "disks": cold.disks,
        "disk_dirs": cold.disk_dirs,
        "files": OwnFiles(FilesBesideStorage(Path(config.data_dir), config.storage.disk_reserve_mb << 20), identity),
        "disk_timeout_s": cold.disk_timeout_s,
        "rebuild_mb_per_s": cold.rebuild_mb_per_s,
        "read_threads": cold.read_threads,
        "block_cache_bytes": cold.block_cache_mb << 20,
        "scrub": ScrubSettings(cold.scrub_mb_per_s, cold.scrub_every),
    }
