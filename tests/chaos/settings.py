"""The tables of a chaos run, and the limits that are made small so that a short run reaches them."""

from __future__ import annotations

from typing import Any

TABLE = "chaos"  # all clients write the same timelines here
PRIVATE = "private"  # each timeline belongs to one scenario
IDLE = "idle"
SHORT = "short"
EXPIRING = "expiring"

TIMESTAMPS = 40
SINK_BEFORE = 20  # the older half of the timestamps is what sinks
IDLE_AFTER_S = 2
KEEP_LAST = 3
RETENTION_S = 60
SCRUB_EVERY_S = 60  # the least that the configuration allows

_POLICY = {"timestamp_unit": "s", "cold_after": 10, "window": 10}  # what sinks fills two windows

SECTIONS: dict[str, dict[str, Any]] = {
    "storage": {
        "log_keep_for": 4,
        "timelines_in_memory": 1_000,
        "engine_cache_mb": 8,
        "engine_write_buffer_mb": 4,
        "rejoin_files_from_mb": 0,
        "scrub_every": SCRUB_EVERY_S,
    },
    "cache": {"budget_mb": 1, "block_cache_mb": 1, "page_items": 4},
    "sink": {"every": None, "orphan_grace": 1.0, "block_rows": 16},
    "default_table": _POLICY,
    "tables": {
        TABLE: _POLICY,
        PRIVATE: _POLICY,
        IDLE: {"idle_after": f"{IDLE_AFTER_S}s"},
        SHORT: {**_POLICY, "keep_last": KEEP_LAST},
        EXPIRING: {**_POLICY, "retention": f"{RETENTION_S}s"},
    },
}
