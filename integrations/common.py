"""What the adapters have in common: calls on either kind of table from anywhere, and owners for names of any length."""

from __future__ import annotations

import asyncio
import hashlib
import os
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from functools import cache
from typing import Any, TypeVar

from .. import AsyncTable, InvalidRequest, OutcomeUnknown, Table

T = TypeVar("T")

VALUE_BYTES = 64 << 20  # the limit of a table
_OWNER_BYTES = 255


def owner_of(name: object) -> str:
    """Return the owner for a thread or session: its name, or the start of it and a hash if that can't be an owner.

    Only the latter have the greatest length, so no name is taken for another's hash.
    """
    text = str(name)
    raw = text.encode()
    if 0 < len(raw) < _OWNER_BYTES:
        return text
    digest = hashlib.sha256(raw).hexdigest()
    start = raw[: _OWNER_BYTES - len(digest)].decode(errors="ignore")
    return start + digest.rjust(_OWNER_BYTES - len(start.encode()), "#")


class Bridge:
    """Runs coroutines on the event loop of a table's store. It can be pickled if the table can."""

    _opened: tuple[object, AsyncTable[bytes]] | None = None  # with the connection that it is for

    def __init__(self, table: Table[Any] | AsyncTable[Any]) -> None:
        """An `AsyncTable` has to be passed on its event loop."""
        if not isinstance(table, Table | AsyncTable):
            raise InvalidRequest(f"pass a table, as in store.table('name'), not a {type(table).__name__}")
        self._place = table.store if isinstance(table, Table) else _running_loop()
        self._table = table

    def __getstate__(self) -> tuple[Table[Any] | AsyncTable[Any]]:
        return (self._table,)

    def __setstate__(self, state: tuple[Table[Any] | AsyncTable[Any]]) -> None:
        (self._table,) = state
        self._place = self._table.store if isinstance(self._table, Table) else _spare_loop(os.getpid())

    @property
    def is_deferred(self) -> bool:
        """Whether the table must not be used yet, as while pytest collects an application's tests."""
        return getattr(self._asynchronous, "is_deferred", False)

    @property
    def table(self) -> AsyncTable[bytes]:
        """The table, for such coroutines: of bytes.

        It is opened on first use, since unpickling must not connect, and again in a forked child or another test.
        """
        store = self._asynchronous.store
        if self._opened is None or self._opened[0] is not store:
            self._opened = store, store.table(self._table.name)
        return self._opened[1]

    @property
    def _asynchronous(self) -> AsyncTable[Any]:
        return self._table.asynchronous if isinstance(self._table, Table) else self._table

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Wait for the result in a thread."""
        if not isinstance(self._place, asyncio.AbstractEventLoop):
            return self._place.run(work)
        if self._is_here():
            work.close()
            raise InvalidRequest(
                "a synchronous call would wait forever for the event loop of connect_async(): "
                "await the asynchronous call, or pass a table of connect()"
            )
        return self._begin(work).result()

    async def wait(self, work: Coroutine[Any, Any, T]) -> T:
        """Wait for the result on any event loop."""
        if self._is_here():
            return await work
        try:
            return await asyncio.wrap_future(self._begin(work))
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            raise OutcomeUnknown("the store was closed during the call: read before you retry a write") from None

    def _begin(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        if not isinstance(self._place, asyncio.AbstractEventLoop):
            return self._place.begin(work)
        if not self._place.is_running():
            work.close()
            raise InvalidRequest(
                "the call would wait forever, as the event loop of connect_async() has stopped: "
                "pass a table of connect()"
            )
        return asyncio.run_coroutine_threadsafe(work, self._place)

    def _is_here(self) -> bool:
        try:
            return asyncio.get_running_loop() is self._place
        except RuntimeError:
            return False


@cache
def _spare_loop(pid: int) -> asyncio.AbstractEventLoop:
    """Return a process's event loop for unpickled tables of asyncio, which work on any and arrive without one."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name=f"timetier-adapters-{pid}", daemon=True).start()
    asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()
    return loop


def _running_loop() -> asyncio.AbstractEventLoop:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise InvalidRequest("pass a table of connect_async() on its event loop, or one of connect()") from None
