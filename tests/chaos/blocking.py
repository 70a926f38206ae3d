"""Makes some calls of the shared workload as a blocking program does, so that the history has lone calls too."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random
from typing import Any, cast

from timetier import AsyncTable, Store

_SHARE = 0.5
_SHORT = ("put", "append", "apply", "delete", "pop", "get", "timeline", "count", "feed")  # how their names begin


class _SometimesBlocking:
    """A proxy of a table, which hands some calls to the same table of a blocking store."""

    def __init__(self, table: AsyncTable, store: Store, threads: ThreadPoolExecutor, random: Random) -> None:
        self._table = table
        self._blocking = store.table(table.name)
        self._threads = threads
        self._random = random

    def __getattr__(self, name: str) -> Any:
        is_blocking = name.startswith(_SHORT) and self._random.random() < _SHARE
        return partial(self._in_thread, name) if is_blocking else getattr(self._table, name)

    async def _in_thread(self, name: str, /, *arguments: Any, **options: Any) -> Any:
        call = partial(getattr(self._blocking, name), *arguments, **options)
        return await asyncio.get_running_loop().run_in_executor(self._threads, call)


@contextlib.asynccontextmanager
async def sometimes_blocking(
    table: AsyncTable, store: Store, at_once: int, random: Random
) -> AsyncIterator[AsyncTable]:
    """Yield a table that makes half of its short calls through a blocking `store`, which is closed afterwards."""
    with ThreadPoolExecutor(at_once) as threads:
        try:
            yield cast(AsyncTable, _SometimesBlocking(table, store, threads, random))
        finally:
            await asyncio.to_thread(store.close)
