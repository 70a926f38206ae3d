"""A connection that outlives its temporary store, as an application's does when each of its tests gets a new one.

Nothing that a client knows of one store holds for the next: versions, policies, the number of buckets, the positions of
watches. So each store gets a new client, and the objects that the application keeps only lead to the current one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, NoReturn, Self

from ..client.loop_thread import LoopThread, run_on
from ..client.table import AsyncTable
from ..errors import Unavailable
from .local_connection import LocalClient, greet
from .local_stores import RunningStore


@LocalClient.register
class FollowingClient:
    """Stands for the client of a temporary store. `find`: returns the store that a new connection would get.

    It moves only when the application calls it, and never to kept data, which a test must not write to by accident.
    """

    __slots__ = ("__weakref__", "_client", "_closing", "_find", "_own_loop")

    def __init__(self, client: LocalClient, find: Callable[[], RunningStore | None]) -> None:
        self._client = client
        self._find = find
        self._own_loop = asyncio.get_running_loop()
        self._closing: set[asyncio.Task[None]] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.current(), name)

    def __setattr__(self, name: str, value: object) -> None:
        object.__setattr__(self if name in self.__slots__ else self._client, name, value)

    def __reduce__(self) -> NoReturn:
        self._client.__reduce__()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> AsyncTable[Any]:
        """See `TableStore.table`."""
        return _FollowingTable(self, lambda client: client.table(name, values=values, bad_values=bad_values))

    async def close(self) -> None:
        """See `TableStore.close`."""
        await self._client.close()
        if not self._own_loop.is_closed():
            for task in self._closing:  # their stores are gone, so no worker can leave its group
                task.cancel()
            await asyncio.gather(*self._closing, return_exceptions=True)

    def _abandon(self) -> None:
        self._client._abandon()

    async def _connect_in_child(self) -> FollowingClient:
        try:
            return FollowingClient(await self._client._connect_in_child(), self._find)
        except Unavailable:  # its store has ended
            found = self._find()
            if found is None or (greeting := await greet(found.socket, found.folder)).temporary is None:
                raise
            return FollowingClient(LocalClient.of(greeting), self._find)

    def current(self) -> LocalClient:
        """Return the client. Any thread may call it. It blocks while it moves, since `table` can't await."""
        client = self._client
        if client.may_have_ended and not client.is_closed:
            if asyncio._get_running_loop() is self._own_loop:
                self._move()
            elif self._own_loop.is_running():
                run_on(self._own_loop, self._current_on_loop())
        return self._client

    async def _current_on_loop(self) -> None:
        self.current()

    def _move(self) -> None:
        former, found = self._client, self._find()
        if found is None or found.folder == former.greeting.stub.folder:
            return
        with contextlib.ExitStack() as stack, contextlib.suppress(Unavailable):  # it has ended too
            stack.callback((thread := LoopThread()).stop)
            greeting = thread.run(greet(found.socket, found.folder))
            if greeting.temporary is not None:
                self._client = LocalClient.of(greeting)
                self._closing.add(task := self._own_loop.create_task(former.close()))
                task.add_done_callback(self._closing.discard)


class _FollowingTable(AsyncTable[Any]):
    """Has the attributes of the table that `open_table` returns for the current client."""

    def __init__(self, following: FollowingClient, open_table: Callable[[LocalClient], AsyncTable[Any]]) -> None:
        self._following = following
        self._open_table = open_table
        self._opened = open_table(following.current())

    def __getattr__(self, name: str) -> Any:
        if (client := self._following.current()) is not self._opened.store:
            self._opened = self._open_table(client)
        return getattr(self._opened, name)

    def __repr__(self) -> str:
        return repr(self._opened)
