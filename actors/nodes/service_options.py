"""The arguments that the services of cache and cold nodes take from the configuration. Nothing here uses Ray."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Any

from ...cluster.config.model import Config
from ...cluster.identity.folder_identity import Identity


def cache_options(config: Config) -> dict[str, Any]:
    """Return the named arguments of a `CacheService`."""
    from ...cluster.cache.read_lanes import limits_of  # each node imports only its own tier

    cache = config.cache
    return {
        "budget_bytes": cache.budget_mb << 20,
        "page_items": cache.page_items,
        "block_cache_bytes": cache.block_cache_mb << 20,
        "max_queued_requests": cache.max_queued_requests,
        "max_queued_bytes": cache.max_queued_mb << 20,
        "limits": limits_of(cache),
        "seed": secrets.randbits(63),
    }


def cold_options(config: Config, identity: Identity) -> dict[str, Any]:
    """Return the named arguments of a `ColdService`."""
    from ...cluster.cold.file_system import FilesBesideStorage
    from ...cluster.cold.own_files import OwnFiles
    from ...cluster.cold.scrubber import ScrubSettings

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
