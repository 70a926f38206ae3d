"""Whether a program or a command is meant for a cluster in Ray, or for a local store."""

from __future__ import annotations

import os
from pathlib import Path

from ...cluster.api.connection.local_session import is_open
from ...cluster.api.connection.local_stores import (
    NAMESPACE,
    START_S,
    RunningStore,
    find_local_store,
    has_data,
    is_local_folder,
)
from ...cluster.errors import Unavailable
from .ray_session import default_data_dir, has_stand_in, is_connected

_POLL_S = 0.02


def local_store_for(address: str | None, namespace: str, folder: Path | None = None) -> RunningStore | None:
    """Return the local store that a program or command gets in place of a cluster. None if it names or uses a Ray.

    `folder`: None for the default data folder.
    """
    return find_local_store(folder or default_data_dir()) if _may_be_local(address, namespace) else None


async def await_local_store(address: str | None, namespace: str) -> RunningStore | None:
    """Like `local_store_for`, but wait while a process takes the store over. Raises Unavailable if it is closed."""
    import asyncio  # commands that need no store should start sooner

    if not _may_be_local(address, namespace):
        return None
    folder, now = default_data_dir(), asyncio.get_running_loop().time
    deadline = now() + START_S
    while (found := find_local_store(folder)) is None and is_open(folder):
        if now() > deadline:
            raise Unavailable(f"the local store in {folder} is open, but has not started: see the log of its program")
        await asyncio.sleep(_POLL_S)
    if found is None and is_local_folder(folder) and has_data(folder):
        raise Unavailable(f"the local store in {folder} is closed: open it by timetier.local({str(folder)!r})")
    return found


def _may_be_local(address: str | None, namespace: str) -> bool:
    uses_ray = bool(os.environ.get("RAY_ADDRESS")) or has_stand_in() or is_connected()
    return address is None and namespace == NAMESPACE and not uses_ray
