"""Waiting for a page of `Table.changes`, without polling: the storage nodes respond when their journals grow.

A majority accepts every write, so a wait at the replicas that respond is ended by one of them. It only says that it is
worth reading again. What has changed is always told by `catalog/table_changes.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from ...base.support.backoff import Backoff
from ...base.support.majority import majority_of
from ...errors import Unavailable
from ...infra.scripting.view import View
from ...infra.transports.base import Transport
from ...model.messages import AwaitTableChanges, Message, Pong, Position
from .table_changes import ChangesPage, positions_in

LONGEST_WAIT_S = 20.0  # of one request: proxies close connections that are idle for longer
_RESPONSE_S = 10.0
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.001, 0.5  # after a wait that has ended although nothing is new


async def first_with_news(
    read: Callable[[str | None], Awaitable[ChangesPage]],
    wait: Callable[[str, float], Awaitable[None]],
    cursor: str | None,
    wait_s: float,
) -> ChangesPage:
    """Return the first page that is not empty, or an empty one after `wait_s`. `wait`: see `ChangeWaits.wait`.

    While a storage group is down, the others are waited for just the same. Its error takes the empty page's place.
    """
    now = asyncio.get_running_loop().time
    deadline, backoff = now() + wait_s, Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
    is_first = True
    while True:
        try:
            page = await read(cursor)
        except Unavailable as error:
            if not error.group or cursor is None or now() >= deadline:
                raise
            page = ChangesPage([], cursor, False, False)
        if page.changed or page.more or page.restart or now() >= deadline:
            return page
        if not is_first:
            await asyncio.sleep(min(backoff.next_s(), deadline - now()))
        cursor, is_first, began = page.cursor, False, now()
        await wait(cursor, min(max(0.0, deadline - began), LONGEST_WAIT_S))
        if now() - began > _LONGEST_PAUSE_S:
            backoff.reset()


class _Request(NamedTuple):
    """A request that waits at a node. `answered`: its result is False if it has failed."""

    since: Position
    answered: asyncio.Future[bool]


class ChangeWaits:
    """The waits of one store. A request outlives the wait that has sent it, so later waits share it if they can."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._requests: dict[tuple[str, bytes, int], _Request] = {}  # by node, table and partitions

    async def wait(self, transport: Transport, table: bytes, partitions: int, cursor: str, wait_s: float) -> None:
        """Return when something may have changed after a cursor, and after `wait_s` at the latest."""
        view, now = self._view, asyncio.get_running_loop().time
        positions, deadline = positions_in(view, table, cursor), now() + wait_s
        nodes = [node for node in positions if not view.is_suspect(node)]
        waiting = [self._request(transport, (node, table, partitions), positions[node]) for node in nodes]
        # With fewer, a write could be accepted by none of those that wait.
        needed = len(positions) - (majority_of(view.routing.topology.storage_replicas) - 1)
        while waiting and now() < deadline:
            is_covered = len(waiting) >= needed
            wait_s = deadline - now() if is_covered else min(deadline - now(), _LONGEST_PAUSE_S)
            done, _ = await asyncio.wait(waiting, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            if not done or any(one.result() for one in done):
                return
            waiting = [one for one in waiting if one not in done]

    def _request(self, transport: Transport, key: tuple[str, bytes, int], since: Position) -> asyncio.Future[bool]:
        request = self._requests.get(key)
        if request is None or request.since > since:
            request = self._requests[key] = _Request(since, asyncio.get_running_loop().create_future())
            node, table, partitions = key
            then = partial(self._answered, key, request)
            message = AwaitTableChanges(table, since, partitions, int(LONGEST_WAIT_S * 1_000))
            try:
                transport.begin(node, message, LONGEST_WAIT_S + _RESPONSE_S, then)
            except Exception as error:
                then(error)
        return request.answered

    def _answered(self, key: tuple[str, bytes, int], request: _Request, answer: Message | Exception) -> None:
        if self._requests.get(key) is request:
            del self._requests[key]
        request.answered.set_result(isinstance(answer, Pong))
