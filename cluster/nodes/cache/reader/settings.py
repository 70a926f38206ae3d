"""The settings of a reader (*pure*)."""

from __future__ import annotations

from dataclasses import dataclass

from ....model.config import defaults


@dataclass(frozen=True, slots=True)
class ReaderSettings:
    """Limits of a reader.

    `page_items`: minimum number of items fetched for the newest page of a timeline; later reads up to it are hits.
    `max_page_items`, `max_page_bytes`: maximum size of a cached page.
    `attempt_timeout_s`: how long a node may be silent before another one is tried; `ReadTimeouts` adapts it to load.
    `work_timeout_s`: time-out for a node that answers pings; doubles with each round of one read.
    `suspect_s`, `suspect_max_s`: how long a node that failed is avoided, doubling.
    `probation_timeout_s`: how long a node that failed recently may be silent before another one is tried.
    `back_off_s`, `back_off_max_s`: limit of the random pause before a retry or a settle, doubling.
    `settle_timeout_s`: how long one replica may take to settle an entry.
    `max_restarts`: how often a read restarts because a block's file is missing.
    """

    page_items: int = defaults.CACHE_PAGE_ITEMS
    max_page_items: int = 1024
    max_page_bytes: int = 4 << 20
    attempt_timeout_s: float = 0.3
    work_timeout_s: float = 2.0
    suspect_s: float = 1.0
    suspect_max_s: float = 8.0
    probation_timeout_s: float = 0.1
    back_off_s: float = 0.002
    back_off_max_s: float = 0.2
    settle_timeout_s: float = 1.0
    max_restarts: int = 3
