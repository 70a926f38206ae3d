"""The steps of a storage node: all messages that arrive in one turn of the event loop form one step.

The replica takes all of them, the engine gets one batch, the log is flushed once (while a flush runs, the next step
collects messages), and each peer gets one message. Only output that depends on the disk waits for it; the rest of a
step is sent at once. Batch and flush may wait a moment for the rest of a client's call (`shared_flush.py`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any, TypeVar

from ...errors import OutcomeUnknown, TimeTierError, Unavailable
from ...infra.transports.base import Reply
from ...model.messages import Message, PeerBatch
from ..replica.replica import Replica
from ..replica.state.engine import EngineFailed
from ..replica.writes.item_counts import PartRead
from ..replica.writes.shortening import PendingCount
from .context import NodeContext
from .copying import ReplicaStep
from .life_cycle import LifeCycle
from .rocksdb.engine import DurableEngine
from .shared_flush import SharedFlush

T = TypeVar("T")

IDLE_S = 0.5  # a step ends after this time at the latest, even if nothing is due


class Steps:
    """The steps of one node. All methods are called on its event loop."""

    def __init__(
        self, node: NodeContext, life_cycle: LifeCycle, read: Callable[[Replica, PendingCount, PartRead], None]
    ) -> None:
        """`read`: starts one of `Output.reads`."""
        self._node = node
        self._life_cycle = life_cycle
        self.send_to_peer: Callable[[int, PeerBatch], None]
        """Sends a message to another replica, by its number. Set by `PeerHandlers`."""
        self._read = read
        life_cycle.step_of = self.of
        self._is_end_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self.flushing_since: float | None = None
        self.holds_flushes = False  # see `cut_keeper.py`
        self.shared_flush = SharedFlush(node.number, node.topology.storage_replicas)
        self._flush_due = math.inf  # of a flush that waits for the rest of a call

    def stop(self) -> None:
        """Cancel the timer for the next step."""
        if self._timer is not None:
            self._timer.cancel()

    # ------------------------------------------------------------ input to the replica

    def take(self, work: Callable[..., None], *arguments: Any, is_query: bool = False) -> None:
        """Call `work(replica, *arguments)`.

        The replica isolates errors of single timelines (`state/quarantine.py`). Errors of the request go to its
        sender. All others end this boot, because an operation that was interrupted halfway may have left memory ahead
        of the engine. A query changes nothing, so any error except a failed engine or a violated invariant goes to
        its sender.
        """
        replica = self._life_cycle.replica
        if replica is None:
            return
        try:
            work(replica, *arguments)
        except Exception as error:
            is_request_error = isinstance(error, TimeTierError) or (is_query and not isinstance(error, AssertionError))
            if is_request_error and not isinstance(error, EngineFailed) and not replica.core.is_half_written:
                self.schedule_end()  # messages taken before the error still get their responses
                raise
            self._life_cycle.end_after_error(error)
            raise OutcomeUnknown(f"{self._node.name} failed: {error}") from error
        self._after_input(replica)

    def submit(self, work: Callable[..., None], message: Message, reply: Reply, *, is_query: bool = False) -> None:
        """Pass a request to the replica, whose response goes to `reply`.

        `work`: called as `work(replica, now, reply_id, message)`.
        """
        self._life_cycle.require_voter()
        pending, now = self._node.pending, self._node.now()
        reply_id = pending.enter(message, reply, now)
        try:
            self.take(work, now, reply_id, message, is_query=is_query)
        except Exception as error:
            waiting_reply = pending.leave(reply_id)
            if waiting_reply is not None:  # otherwise it has already failed with all others
                waiting_reply(error)

    def hurry_notices(self) -> None:
        """See `Replica.hurry_notices`."""
        self.take(Replica.hurry_notices, self._node.now())

    def send_notices(self) -> None:
        """End a step now, with the notices that have waited: after a stop the peers would not get them."""
        self.hurry_notices()
        self._end()

    def of(self, replica: Replica) -> ReplicaStep:
        """Return a function that runs work on this boot of the replica, as a step.

        The function raises Unavailable when the boot has ended.
        """

        def step(work: Callable[[Replica], T]) -> T:
            results: list[T] = []
            self.require_boot(replica)
            self.take(lambda r: results.append(work(r)))
            return results[0]

        return step

    def require_boot(self, replica: Replica) -> None:
        """Raise Unavailable if the boot of this replica has ended."""
        if self._life_cycle.replica is not replica:
            raise Unavailable(f"{self._node.name}: its database was reopened meanwhile")

    def _after_input(self, replica: Replica) -> None:
        """Send the responses that wait for nothing; the rest is sent at the end of the step."""
        try:
            answers = replica.answers() if replica.core.outbox.replies else ()
            has_work = replica.has_pending_work(self._node.now())
        except Exception as error:
            self._life_cycle.end_after_error(error)
            return
        for reply_id, answer in answers:
            self._node.pending.answer(reply_id, answer)
        if has_work:
            self.schedule_end()
        else:
            self._set_timer(replica)

    # ------------------------------------------------------------ the end of a step

    def schedule_end(self) -> None:
        """End the step after this turn of the event loop."""
        if not self._is_end_scheduled:
            self._is_end_scheduled = True
            asyncio.get_running_loop().call_soon(self._end)

    def _end(self) -> None:
        """End a step: send what is ready, commit the engine's batch, and flush it if anything waits for that."""
        self._is_end_scheduled = False
        replica, engine = self._life_cycle.replica, self._life_cycle.engine
        if replica is None or engine is None or not self._life_cycle.votes_allowed:
            return
        now = self._node.now()
        try:
            replica.tick(now)
            self._send(replica, now)
            if self._is_flush_due(replica, now):
                self._flush(replica, engine, engine.commit())
                if not self._node.flusher.busy:
                    return  # the flush ran in place: `_flushed` has already run and set the timer
            elif self._flush_due == math.inf:  # else the rest of the call joins this batch
                engine.commit()
        except Exception as error:
            self._life_cycle.end_after_error(error)
            return
        if self._life_cycle.replica is replica:
            self._set_timer(replica)

    def _is_flush_due(self, replica: Replica, now: float) -> bool:
        """Return whether a flush has to begin now. If it is to wait, set `_flush_due`."""
        self._flush_due = math.inf
        if self._node.flusher.busy or self.holds_flushes:
            return False
        if not replica.waits_for_disk:
            self.shared_flush.reset()
            return False
        if replica.core.outbox.replies or self.shared_flush.has_unsent:
            self.shared_flush.hurry()
        until = self.shared_flush.wait_until(now)
        self._flush_due = until or math.inf
        return not until

    def _send(self, replica: Replica, now: float) -> None:
        output = replica.take(now)
        for reply_id, answer in output.replies:
            self._node.pending.answer(reply_id, answer)
        for peer, batch in output.peers:
            self.shared_flush.announce(peer, batch)
            self.send_to_peer(peer, batch)
        for count, read in output.reads:
            self._read(replica, count, read)

    def _flush(self, replica: Replica, engine: DurableEngine, batch: int) -> None:
        """Make everything written up to `batch` durable."""
        assert not self.holds_flushes, "A cut has all votes"
        began = self.flushing_since = self._node.now()
        self._node.flusher.flush(engine.sync, lambda error: self._flushed(error, replica, batch, began))

    def _flushed(self, error: BaseException | None, replica: Replica, batch: int, began: float) -> None:
        """Continue what waited for the disk, and flush again soon if more is waiting by then."""
        self.flushing_since = None
        if error is None:
            self._node.background.throttle.note_disk(began, self._node.now())
            self._node.counters.add("fsyncs")
            self._node.counters.add("fsync_us", int((self._node.now() - began) * 1e6))
        self._life_cycle.check_folder()  # what was flushed into a removed folder is not durable
        if self._life_cycle.replica is not replica:
            self.schedule_end()
            return
        try:
            if error is not None:
                raise error
            replica.durable(self._node.now(), batch)
            self._send(replica, self._node.now())
            if replica.waits_for_disk:
                self.schedule_end()
        except Exception as failed:
            self._life_cycle.end_after_error(failed)
            return
        self._set_timer(replica)

    def _set_timer(self, replica: Replica) -> None:
        """End a step when the next work is due, or in half a second.

        A timer that would fire too early is kept: a needless wake-up is cheaper than a new timer for each message.
        """
        due = min(replica.next_due(), self._flush_due)
        if self._timer is not None and self._timer_due <= due:
            return
        now = self._node.now()
        wait_s = min(max(due - now, 0.0005), IDLE_S)
        if self._timer is not None:
            if self._timer_due <= now + wait_s:
                return
            self._timer.cancel()
        self._timer_due = now + wait_s
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._end()
