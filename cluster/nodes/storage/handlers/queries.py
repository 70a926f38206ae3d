"""Passes queries to a replica: those of clients at once, the others as background work (`support/throttle.py`)."""

from __future__ import annotations

import asyncio
from functools import partial

from ....base.support.background_work import LONGEST_DELAY_S
from ....errors import TimeTierError, Unavailable
from ....infra.transports.base import Reply, resolve
from ....model.keys import MIN_TIMESTAMP, item_key
from ....model.messages import AskExcerpts, AskSame, AwaitTableChanges, Check, Message, WatchChanges
from ...cache.service import CacheService
from ...replica.query_dispatch import QUERIES, ask
from ...replica.query_dispatch import slices as slices_of
from ...replica.replica import Replica
from ..context import NodeContext
from ..journal_waits import JournalWaits
from ..life_cycle import LifeCycle
from ..pending_requests import weight
from ..prefetch.prefetcher import Prefetcher
from ..steps import Steps

_MANY_VERSIONS_BYTES = 8 * 8  # a proof of eight pages
_NO_ITEM = item_key(MIN_TIMESTAMP)


class QueryHandlers:
    """Those of one node."""

    def __init__(
        self, node: NodeContext, life_cycle: LifeCycle, steps: Steps, prefetcher: Prefetcher, reader: CacheService
    ) -> None:
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._prefetcher = prefetcher
        self._reader = reader
        self._note_request = node.background.throttle.note_request
        self._slicing = asyncio.Lock()  # one response in slices at a time
        self._journal_waits = JournalWaits(node.name)

    def query(self, message: Message, reply: Reply) -> bool:
        self._steps.submit(ask, message, reply, is_query=True)
        return True

    def check(self, message: Check | AskExcerpts, reply: Reply) -> bool:
        if _is_client_read(message):
            self._note_request(self._node.now())
        self._steps.submit(ask, message, reply, is_query=True)
        return True

    def same(self, message: AskSame, reply: Reply) -> bool:
        """Respond before the step ends, since nothing in the response depends on the disk."""
        replica = self._life_cycle.require_voter()
        self._note_request(self._node.now())
        if len(message.versions) >= _MANY_VERSIONS_BYTES:
            self._node.flusher.make_way()
        try:
            answer = replica.reads.same(message)[0]
        except TimeTierError:
            raise
        except Exception as error:
            # cache entries may be half moved; the next boot detects their torn rows
            self._life_cycle.end_after_error(error)
            raise Unavailable(f"{self._node.name} failed: {error}") from error
        reply(answer)
        return True

    def watch_changes(self, message: WatchChanges, reply: Reply) -> bool:
        self._steps.submit(Replica.follow, message, reply, is_query=True)
        return True

    def read(self, message: Message, reply: Reply) -> bool:
        self._life_cycle.require_replica()
        return self._reader.begin(message, reply)

    async def await_changes(self, message: AwaitTableChanges) -> Message:
        replica = self._life_cycle.require_voter()
        self._steps.hurry_notices()
        return await self._journal_waits.answer(replica, self._steps.of(replica), message)

    async def answer_in_turn(self, message: Message) -> Message:
        """Answer a query as one slice of background work."""
        answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        with self._node.pending.reads.entered(*weight(message)):
            async with self._node.background.slice(self._node.now() + LONGEST_DELAY_S):
                self._steps.submit(ask, message, partial(resolve, answer), is_query=True)
        return await answer

    async def answer_in_slices(self, message: Message) -> Message:
        """Answer a query about many rows in slices of background work, one such query at a time."""
        replica = self._life_cycle.require_replica()
        self._steps.hurry_notices()
        by = self._node.now() + LONGEST_DELAY_S
        found: list[tuple[Message, int]] = []
        with self._node.pending.reads.entered(*weight(message)):
            async with self._slicing:
                slices = slices_of(replica, message)

                def step(_: Replica) -> None:
                    try:
                        next(slices)
                    except StopIteration as stop:
                        found.append(stop.value)

                while not found:
                    async with self._node.background.slice(by):
                        self._steps.require_boot(replica)
                        self._prefetcher.before_slice(replica)
                        self._steps.take(step, is_query=True)
                    await self._prefetcher.after_slice(replica)
        self._steps.require_boot(replica)
        if not QUERIES[type(message)].is_vote:
            return found[0][0]
        answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self._steps.submit(
            lambda r, _now, reply_id, _message: r.answer(reply_id, *found[0]),
            message,
            partial(resolve, answer),
            is_query=True,
        )
        return await answer


def is_client_request(timelines: list[bytes]) -> bool:
    """Return whether a request is about an application's timelines, not those of the sink or the mover."""
    return bool(timelines) and timelines[0][4:5] != b"\x00" and timelines[0][5:6] != b"_"


def _is_client_read(message: Check | AskExcerpts) -> bool:
    """Return whether a client waits for a read. The sink reads no items of applications, only what was deleted."""
    return is_client_request(message.timelines) and message.bounds[:1] != [_NO_ITEM]
