"""A client whose writes have idempotency keys, and are retried through another store, as through two gateways."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

from msgspec.structs import replace
from timetier.cluster.client.transport.idempotency import IdempotencyKey
from timetier.cluster.errors import OutcomeUnknown, WriteManyError
from timetier.cluster.gateway.once import once, with_store
from timetier.cluster.request_stamps import new_key

WRITES = {"put", "put_many", "append", "append_many", "delete", "delete_timeline", "delete_range", "apply", "pop"}


class TwoGateways:
    """Stands for a store and for its table. The answer to the first attempt of each write is lost."""

    def __init__(self, stores: Sequence[Any], random: Random) -> None:
        self._stores = stores
        self._random = random
        self._tables: list[Any] = []
        self._has_failed = False
        self._attempts: list[asyncio.Task[Any]] = []

    def table(self, name: str) -> TwoGateways:
        self._tables = [store.table(name) for store in self._stores]
        return self

    def __getattr__(self, name: str) -> Any:
        return partial(self._write, name) if name in WRITES else getattr(self._tables[0], name)

    async def _write(self, name: str, *arguments: Any, **options: Any) -> Any:
        if name != "pop" and not options.get("if_absent"):
            return await self._twice(lambda table: getattr(table, name)(*arguments, **options))
        # As in the light client: the call reads, and only its write has a key.
        store = SimpleNamespace(
            read_with_version=self._tables[0].store.read_with_version,
            write_one=lambda request: self._twice(lambda table: table.store.write_one(replace(request))),
        )
        return await getattr(with_store(self._tables[0], store), name)(*arguments, **options)

    async def _twice(self, write: Callable[[Any], Awaitable[Any]]) -> Any:
        random = self._random
        first, second = random.sample(self._tables, 2)
        if self._has_failed:  # many unknown outcomes make a history too hard to check
            return await write(first)
        # A clock that runs fast gives stamps that differ; no clock may matter for safety.
        made_s = first.store.view.wall_s() + 100 * first.store.view.now()
        key = new_key(made_s, random.randbytes(10))

        async def attempt(table: Any, mark: str) -> Any:
            with mock.patch.object(IdempotencyKey, "check_time"):  # as if the gateway's clock ran as fast
                keyed = once(table, b"token", key + mark)
            return await write(keyed)

        # An attempt that is taken as new may not outlive its retry by many entries: see `idempotency.py`.
        is_killed = random.random() < 0.6
        task = asyncio.ensure_future(attempt(first, ";first" if is_killed else ";retry"))
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        self._attempts.append(task)
        await asyncio.sleep(random.choice([0.0, 0.001, 0.005, 0.03, 0.2]))
        if is_killed:
            task.cancel()
        try:
            return await attempt(second, ";retry")
        except (OutcomeUnknown, WriteManyError):
            self._has_failed = True
            raise
