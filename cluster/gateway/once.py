"""The header `Idempotency-Key`; `client/transport/idempotency.py` has the rules."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ..client.store_interface import TableStore
from ..client.table import AsyncTable
from ..client.transport.idempotency import IdempotencyKey
from ..client.transport.write_requests import WriteRequest
from ..errors import InvalidRequest, TimeTierError


def once(table: AsyncTable, scope: bytes, key: str | None) -> AsyncTable:
    """Return a table for one call with this key, or None for none. `scope` names the token. Raises InvalidRequest."""
    if key is None:
        return table
    found = IdempotencyKey(key, scope)
    found.check_time(table.store.view.wall_s())
    return with_store(table, _KeyedStore(table.store, found))


def with_store(table: AsyncTable, store: Any) -> AsyncTable:
    """Return a copy of a table that calls a wrapper of its store."""
    copy = object.__new__(type(table))  # `copy.copy` goes by way of pickling, which gives a table of another store
    vars(copy).update(vars(table), store=store)
    return copy


def refusal(error: TimeTierError, key: str | None) -> TimeTierError:
    """Return the error to report for a write with this key, if the gateway itself has refused it."""
    try:
        return error if key is None else IdempotencyKey(key, b"").error_for(error)
    except InvalidRequest:
        return error  # nothing was ever written with that key


class _KeyedStore:
    """A store whose writes have a key."""

    def __init__(self, store: TableStore, key: IdempotencyKey) -> None:
        self._store = store
        self._key = key

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def write_one(self, request: WriteRequest) -> int:
        try:
            return await self._store.write_one(*self._key.applied_to([request]))
        except TimeTierError as error:
            raise self._key.error_for(error) from None

    async def write_all(self, requests: Sequence[WriteRequest]) -> list[int | TimeTierError]:
        outcomes = await self._store.write_all(self._key.applied_to(requests))
        return [one if isinstance(one, int) else self._key.error_for(one) for one in outcomes]
