"""Whether a program or a command is meant for a cluster in Ray, or for a local store."""

from __future__ import annotations

import os
from pathlib import Path

from ...cluster.connection.local_stores import NAMESPACE, RunningStore, find_local_store
from .ray_session import default_data_dir, is_connected


def local_store_for(address: str | None, namespace: str, folder: Path | None = None) -> RunningStore | None:
    """Return the local store that a program or command gets in place of a cluster. None if it names or uses a Ray.

    `folder`: None for the default data folder.
    """
    if address is not None or namespace != NAMESPACE or os.environ.get("RAY_ADDRESS") or is_connected():
        return None
    return find_local_store(folder or default_data_dir())
