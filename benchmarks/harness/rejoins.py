"""Wipes a replica of a cluster in Ray, and times its rejoin."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.errors import TimeTierError

WAIT_S = 3_600.0
POLL_S = 0.1
_WIPED = "storage-0-2"


async def rejoin(store: AsyncStore, data_dir: Path) -> float:
    """Return the seconds from the start of the wiped replica until it votes."""
    pid = (await node_statuses(store))[_WIPED]["pid"]
    os.kill(pid, signal.SIGSTOP)  # so that Ray starts it again only when its folder is gone
    shutil.rmtree(data_dir / _WIPED)
    os.kill(pid, signal.SIGKILL)

    async def is_in(*states: str) -> bool:
        node = (await node_statuses(store)).get(_WIPED, {})
        return node.get("pid") not in (None, pid) and node["state"] in states

    await until(lambda: is_in("learning", "voting"))
    began_s = time.monotonic()
    await until(lambda: is_in("voting"), 5 * POLL_S)
    return time.monotonic() - began_s


async def node_statuses(store: AsyncStore) -> dict[str, dict[str, Any]]:
    """Return the status of each node by its name; nothing while the cluster does not answer."""
    try:
        nodes: dict[str, dict[str, Any]] = (await store.status())["nodes"]
    except TimeTierError:
        return {}
    return nodes


async def until(condition: Callable[[], Awaitable[bool]], poll_s: float = POLL_S) -> None:
    """Wait for a condition. Raises TimeoutError after `WAIT_S`."""
    async with asyncio.timeout(WAIT_S):
        while not await condition():  # noqa: ASYNC110 (of other processes)
            await asyncio.sleep(poll_s)
