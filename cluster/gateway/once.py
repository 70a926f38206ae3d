"""The header `Idempotency-Key`; `client/transport/idempotency.py` has the rules."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from ..client.store_interface import TableStore
from ..client.table import AsyncTable
from ..client.transport.idempotency import IdempotencyKey
from ..client.transport.write_requests import WriteRequest
from ..errors import InvalidRequest, TimeTierError


def once(table: AsyncTable, scope: bytes, key: str | None) -> AsyncTable:
    """Return a table for one call with this key, or None for none. `scope` names the token. Raises InvalidRequest."""
    if key is None:
        return table
    keyed = object.__new__(type(table))  # `copy.copy` goes by way of pickling, which gives a table of another store
    vars(keyed).update(vars(table))
    keyed.store = cast(Any, _KeyedStore(table.store, IdempotencyKey(key, scope)))
    return keyed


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
