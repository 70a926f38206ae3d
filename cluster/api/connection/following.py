"""A connection that outlives its temporary store, as an application's does when each of its tests gets a new one."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from ...errors import Unavailable
from ..client.loop_thread import LoopThread
from .local_connection import LocalClient, greet
from .local_stores import RunningStore
from .resolver import ResolvedStore


@LocalClient.register
class Follower(ResolvedStore):
    """Resolves to the client of a temporary store. `find`: returns the store that a new connection would get.

    It moves only when the application calls it, and never to kept data, which a test must not write to by accident.
    """

    def __init__(self, client: LocalClient, find: Callable[[], RunningStore | None]) -> None:
        super().__init__()
        self._client = client
        self._find = find

    def _ready(self) -> LocalClient | None:
        client = self._client
        return None if client.may_have_ended and not client.is_closed else client

    def _connect_at_once(self) -> LocalClient:
        former, found = self._client, self._find()
        if found is None or found.folder == former.greeting.stub.folder:
            return former
        with contextlib.ExitStack() as stack, contextlib.suppress(Unavailable):  # it has ended too
            stack.callback((thread := LoopThread()).stop)
            greeting = thread.run(greet(found.socket, found.folder))
            if greeting.temporary is not None:
                self._client = LocalClient.of(greeting)
                self._close_soon(former)
        return self._client

    @property
    def is_closed(self) -> bool:
        """See `TableStore.is_closed`."""
        return self._client.is_closed

    async def close(self) -> None:
        """See `TableStore.close`."""
        await self._client.close()
        await super().close()

    def _abandon(self) -> None:
        self._client._abandon()

    async def _connect_in_child(self) -> Follower:
        try:
            return Follower(await self._client._connect_in_child(), self._find)
        except Unavailable:  # its store has ended
            found = self._find()
            if found is None or (greeting := await greet(found.socket, found.folder)).temporary is None:
                raise
            return Follower(LocalClient.of(greeting), self._find)
