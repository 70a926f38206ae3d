"""Local stores, for tests that look at the process of their nodes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from timetier import AsyncLocalStore, LocalStore
from timetier.cluster.api.connection.local_stores import find_local_store
from timetier.local_store import server_client


def local_in_this_process(folder: Path | str | None = None, config: dict[str, Any] | None = None) -> LocalStore:
    """Open a store as `timetier dev` does, so that a test can patch and measure its nodes."""
    return LocalStore.open(lambda: AsyncLocalStore.open(folder, config, never_forks=True))


def host_of(folder: Path) -> int:
    """Return the pid of the process that runs a store's nodes; 0 if none does."""
    running = find_local_store(folder)
    return 0 if running is None else running.pid


def is_hosted_here(folder: Path) -> bool:
    """Return whether the helper of this process runs a store."""
    helper = server_client._helpers().get((os.geteuid(), os.getegid()))
    return helper is not None and helper.pid == host_of(folder)
