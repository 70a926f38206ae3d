"""Runs scripts (see `effects.py`) under asyncio, over a transport."""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from ...base.support.shared_timer import SharedTimer
from ...errors import InvalidRequest
from ...model.messages import Message, Ping, Pong
from ..transports.base import CallError, Transport, is_at_work
from .effects import Call, CallFailed, Script, Sleep

T = TypeVar("T")

_WAKE_S = 0.25  # an exit can interrupt a thread only between two waits (`datasets/arrow_threads.py`)
_LOOP_TURNS_S = 10.0  # a loop that is blocked for this long is assumed to wait for its own caller

OnPingReply = Callable[[float], None]
"""Called when a node that is slow to respond to a call answers a ping, with the seconds that the ping took, so that the
caller can raise its time-outs; also for a late answer. If no majority has quick disks, two flushes are added: a message
waits for the current one and for its own."""

_LATE = 8.0  # times `silence_s`: a ping's answer is still reported up to then
_Result = Message | CallFailed | Exception | None


class Begun(NamedTuple):
    """The `effect` that a script has yielded elsewhere, and how long its calls have `waited_s` there."""

    effect: list[Call] | Sleep
    waited_s: float = 0.0


class ScriptRun(msgspec.Struct, Generic[T], eq=False):
    """A running script. It has no task of its own: each response resumes it directly, in the callback that delivers it.

    A turn of the event loop costs as much as a small step of a script, so responses don't wait for one.

    An error other than CallError (a message beyond the frame limit, say) is raised inside the script, at its yield.

    `_done` is called once, when the script has ended, possibly before `start` returns; not after `cancel`.
    `_shared`: the timer for the first ping, which is cheaper for an owner of many short scripts.
    """

    _script: Script[T]
    _transport: Transport
    _done: Callable[[ScriptRun[T]], None]
    _heard: OnPingReply | None = None
    _shared: SharedTimer | None = None
    is_over: bool = False
    value: T | None = None
    error: Exception | None = None
    _left: int = 0  # outstanding responses, plus one while calls are being sent
    _calls: list[Call] = []
    _results: list[_Result] = []  # of the current calls
    _timer: asyncio.TimerHandle | None = None
    _ping_timers: list[asyncio.TimerHandle] = []  # of the current calls
    _alive: frozenset[int] = frozenset()  # calls whose nodes have answered a ping
    _began: float = 0.0  # when the current calls were sent, if their nodes may be pinged

    def start(self) -> None:
        """Run the script until it waits."""
        self._resume(None, None)

    def take_over(self, begun: Begun) -> None:
        """Go on with a script that waits already."""
        if isinstance(begun.effect, Sleep):
            self._sleep(begun.effect)
            return
        self._call(begun.effect, begun.waited_s)
        if not self._left:
            self._resume(*self._gathered())

    def result(self) -> T:
        """Return the script's result, or raise its error."""
        if self.error is not None:
            raise self.error
        value: T = self.value  # type: ignore[assignment]  # T may be None itself
        return value

    def cancel(self) -> None:
        """Close the script and ignore the results of its outstanding calls."""
        if not self.is_over:
            self.is_over = True
            self._results = []
            self._cancel_pings()
            if self._timer is not None:
                self._timer.cancel()
            self._script.close()

    def _resume(self, result: Any, error: Exception | None) -> None:
        """Send results to the script, or raise an error in it, until it waits for further ones."""
        script = self._script
        while True:
            try:
                effect = script.send(result) if error is None else script.throw(error)
            except StopIteration as stop:
                self._end(stop.value, None)
                return
            except Exception as raised:
                self._end(None, raised)
                return
            if isinstance(effect, Sleep):
                self._sleep(effect)
                return
            self._call(effect)
            if self._left:
                return
            result, error = self._gathered()

    def _sleep(self, effect: Sleep) -> None:
        self._timer = asyncio.get_running_loop().call_later(effect.seconds, self._slept)

    def _slept(self) -> None:
        self._timer = None  # breaks a reference cycle
        self._resume(asyncio.get_running_loop().time(), None)

    def _call(self, calls: list[Call], waited_s: float = 0.0) -> None:
        """Send calls in parallel."""
        results: list[_Result] = [None] * len(calls)
        self._results = results
        self._calls = calls
        self._left = len(calls) + 1
        begin = self._transport.begin
        quiet_s = math.inf
        for index, call in enumerate(calls):
            then = partial(self._answered, results, index, call)
            try:
                begin(call.node, call.message, call.timeout_s, then)
            except Exception as error:
                then(error)
            if 0.0 < call.quiet_s < quiet_s:
                quiet_s = call.quiet_s
        self._left -= 1
        if self._left and quiet_s < math.inf:
            loop = asyncio.get_running_loop()
            self._began = loop.time() - waited_s
            if self._shared is None:
                self._ping_timers.append(loop.call_later(quiet_s - waited_s, self.wake))
            else:
                self._shared.set(self, self._began + quiet_s)

    def _answered(self, results: list[_Result], index: int, call: Call, outcome: Message | Exception) -> None:
        if results is not self._results or results[index] is not None:  # cancelled, or timed out
            if call.late is not None and not self.is_over and not isinstance(outcome, Exception) and call.late(outcome):
                self._abandon_other_calls()
            return
        if isinstance(outcome, CallError):
            heard = index in self._alive
            alive = heard and asyncio.get_running_loop().time() >= self._began + 0.99 * call.timeout_s
            results[index] = CallFailed(call.node, outcome.message, outcome.sent, alive, heard)
        else:
            results[index] = outcome
        self._left -= 1
        if not self._left:
            results, error = self._gathered()
            self._resume(results, error)

    def _abandon_other_calls(self) -> None:
        """Complete the other current calls: a late response has made them unnecessary."""
        results, calls = self._results, self._calls
        for index, call in enumerate(calls):
            if results[index] is None:
                results[index] = CallFailed(call.node, "an earlier answer came", sent=True, alive=True)
                self._left -= 1
                if not self._left:
                    self._resume(*self._gathered())

    def wake(self) -> None:
        """Ping the nodes of the calls with the shortest `quiet_s`, which has passed; schedule the other pings."""
        results, calls = self._results, self._calls
        passed_s = min([call.quiet_s for call in calls if call.quiet_s])
        for index, call in enumerate(calls):
            if call.quiet_s == passed_s:
                self._ping(results, index, call)
            elif call.quiet_s:
                self._schedule_ping(results, index, call, call.quiet_s - passed_s)

    def _schedule_ping(self, results: list[_Result], index: int, call: Call, quiet_s: float) -> None:
        """Schedule a ping to the node of a call that takes long."""
        self._ping_timers.append(asyncio.get_running_loop().call_later(quiet_s, self._ping, results, index, call))

    def _ping(self, results: list[_Result], index: int, call: Call) -> None:
        if results is not self._results or results[index] is not None:
            return
        loop = asyncio.get_running_loop()
        asked_at = loop.time()
        is_scheduled = False

        def keep_waiting() -> None:
            nonlocal is_scheduled
            if not is_scheduled and results is self._results and results[index] is None:
                is_scheduled = True
                self._alive |= {index}
                self._schedule_ping(results, index, call, call.quiet_s)

        def give_up() -> None:
            if results is self._results and results[index] is None:
                if is_at_work(self._transport, call.node):  # an overloaded machine: a retry would add to its load
                    keep_waiting()
                    return
                reason = f"{call.node} did not answer a ping"
                self._answered(results, index, call, CallError(reason, sent=True))

        def then(outcome: Message | Exception) -> None:
            if isinstance(outcome, Exception):
                if not is_scheduled:
                    give_up()
                return
            limit.cancel()
            if self._heard is not None:
                flush_s = outcome.majority_flush_us / 1e6 if isinstance(outcome, Pong) else 0.0
                self._heard(loop.time() - asked_at + 2 * flush_s)
            keep_waiting()

        limit = loop.call_later(call.silence_s, give_up)
        self._ping_timers.append(limit)
        self._transport.begin(call.node, Ping(), _LATE * call.silence_s, then)

    def _cancel_pings(self) -> None:
        if self._shared is not None:
            self._shared.due.pop(self, None)
        if self._ping_timers:
            for watch in self._ping_timers:
                watch.cancel()
            self._ping_timers.clear()
            self._alive = frozenset()

    def _gathered(self) -> tuple[list[_Result], Exception | None]:
        """Return the results of the calls, and the first error to be raised."""
        self._cancel_pings()
        for one in self._results:
            if isinstance(one, Exception):
                return self._results, one
        return self._results, None

    def _end(self, value: T | None, error: Exception | None) -> None:
        self.is_over = True
        self.value, self.error = value, error
        self._done(self)


def run_from_thread(
    loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T], *, max_wait_s: float = _LOOP_TURNS_S
) -> T:
    """Run a coroutine on `loop` from another thread, wait for it and return its result.

    Raises InvalidRequest if the loop is blocked for `max_wait_s` seconds, as when its own thread waits for the caller.
    """
    begun = threading.Event()
    try:
        loop.call_soon_threadsafe(begun.set)
    except RuntimeError:  # the loop is closed
        coroutine.close()
        raise InvalidRequest("the store's event loop is closed: connect again") from None
    try:
        if not any(begun.wait(min(max_wait_s, _WAKE_S)) for _ in range(math.ceil(max_wait_s / _WAKE_S))):
            raise InvalidRequest(
                "the store's event loop is blocked, probably by this call: call it by `await asyncio.to_thread(...)`"
            )
        result = asyncio.run_coroutine_threadsafe(coroutine, loop)
    except BaseException:
        coroutine.close()
        raise
    while not concurrent.futures.wait([result], _WAKE_S).done and not result.cancelled():
        pass
    return result.result()


async def drive(
    script: Script[T],
    transport: Transport,
    heard: OnPingReply | None = None,
    timer: SharedTimer | None = None,
    begun: Begun | None = None,
) -> T:
    """Run a script whose calls go over `transport` and return its result. Cancelling the driver closes the script.

    `heard`: see `OnPingReply`. `timer`: makes a short script cheaper. `begun`: see `Begun`.
    """
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def done(_: ScriptRun[T]) -> None:
        if not future.done():
            future.set_result(None)

    running = ScriptRun(script, transport, done, heard, timer)
    if begun is None:
        running.start()
    else:
        running.take_over(begun)
    try:
        if not running.is_over:
            await future
    finally:
        running.cancel()
    return running.result()
