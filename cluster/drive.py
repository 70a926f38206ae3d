"""Runs scripts (see `effects.py`) under asyncio, over a carrier."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Generic, TypeVar

from .carriers.base import CallError, Carrier, is_at_work
from .effects import Call, CallFailed, Script, Sleep
from .errors import InvalidRequest
from .messages import Message, Ping

T = TypeVar("T")

_LOOP_TURNS_S = 10.0  # a loop that is blocked for this long is assumed to wait for its own caller

Heard = Callable[[float], None]
"""Called when a node that is slow to respond to a call answers a ping, with the seconds that the ping took. Also called
for a late answer to a ping, so that the caller can raise its time-outs."""

_LATE = 8.0  # times `silence_s`: a ping's answer is still reported up to then
_Result = Message | CallFailed | Exception | None


class Running(Generic[T]):
    """A running script. It has no task of its own: each response resumes it directly, in the callback that delivers it.

    A turn of the event loop costs as much as a small step of a script, so responses don't wait for one.

    An error other than CallError (a message beyond the frame limit, say) is raised inside the script, at its yield.
    """

    __slots__ = (
        "_alive",
        "_began",
        "_calls",
        "_carrier",
        "_done",
        "_heard",
        "_left",
        "_results",
        "_script",
        "_timer",
        "_watches",
        "error",
        "is_over",
        "value",
    )

    def __init__(
        self,
        script: Script[T],
        carrier: Carrier,
        done: Callable[[Running[T]], None],
        heard: Heard | None = None,
    ) -> None:
        """`done` is called once, when the script has ended, possibly before `start` returns; not after `cancel`."""
        self.is_over = False
        self.value: T | None = None
        self.error: Exception | None = None
        self._script = script
        self._carrier = carrier
        self._done = done
        self._heard = heard
        self._left = 0  # outstanding responses, plus one while calls are being sent
        self._calls: list[Call] = []
        self._results: list[_Result] = []  # of the current calls
        self._timer: asyncio.TimerHandle | None = None
        self._watches: list[asyncio.TimerHandle] = []  # timers that watch the current calls
        self._alive: set[int] = set()  # calls whose nodes have answered a ping
        self._began = 0.0  # when the current calls were sent, if they are watched

    def start(self) -> None:
        """Run the script until it waits."""
        self._resume(None, None)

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
            self._end_watches()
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
                self._timer = asyncio.get_running_loop().call_later(effect.seconds, self._slept)
                return
            self._call(effect)
            if self._left:
                return
            result, error = self._gathered()

    def _slept(self) -> None:
        self._timer = None  # breaks a reference cycle
        self._resume(asyncio.get_running_loop().time(), None)

    def _call(self, calls: list[Call]) -> None:
        """Send calls in parallel."""
        results: list[_Result] = [None] * len(calls)
        self._results = results
        self._calls = calls
        self._left = len(calls) + 1
        begin = self._carrier.begin
        watched: dict[float, list[int]] = {}  # by `quiet_s`: a timer costs as much as sending a call
        for index, call in enumerate(calls):
            then = partial(self._answered, results, index, call)
            try:
                begin(call.node, call.message, call.timeout_s, then)
            except Exception as error:
                then(error)
            if call.quiet_s and results[index] is None:
                watched.setdefault(call.quiet_s, []).append(index)
        for quiet_s, indices in watched.items():
            self._watch(results, indices, quiet_s)
        self._left -= 1

    def _answered(self, results: list[_Result], index: int, call: Call, outcome: Message | Exception) -> None:
        if results is not self._results or results[index] is not None:  # cancelled, or timed out
            if call.late is not None and not self.is_over and not isinstance(outcome, Exception) and call.late(outcome):
                self._need_no_more()
            return
        if isinstance(outcome, CallError):
            alive = index in self._alive and asyncio.get_running_loop().time() >= self._began + 0.99 * call.timeout_s
            results[index] = CallFailed(call.node, outcome.message, outcome.sent, alive)
        else:
            results[index] = outcome
        self._left -= 1
        if not self._left:
            self._resume(*self._gathered())

    def _need_no_more(self) -> None:
        """Complete the other current calls: a late response has made them unnecessary."""
        results, calls = self._results, self._calls
        for index, call in enumerate(calls):
            if results[index] is None:
                results[index] = CallFailed(call.node, "an earlier answer came", sent=True, alive=True)
                self._left -= 1
                if not self._left:
                    self._resume(*self._gathered())

    def _watch(self, results: list[_Result], indices: list[int], quiet_s: float) -> None:
        """Schedule pings to the nodes of calls that may take long."""
        loop = asyncio.get_running_loop()
        if not self._watches:
            self._began = loop.time()
        self._watches.append(loop.call_later(quiet_s, self._were_quiet, results, self._calls, indices))

    def _were_quiet(self, results: list[_Result], calls: list[Call], indices: list[int]) -> None:
        for index in indices:
            self._ask_for_life(results, index, calls[index])

    def _ask_for_life(self, results: list[_Result], index: int, call: Call) -> None:
        if results is not self._results or results[index] is not None:
            return
        loop = asyncio.get_running_loop()
        asked_at = loop.time()
        is_watched = False

        def go_on() -> None:
            nonlocal is_watched
            if not is_watched and results is self._results and results[index] is None:
                is_watched = True
                self._alive.add(index)
                self._watch(results, [index], call.quiet_s)

        def give_up() -> None:
            if results is self._results and results[index] is None:
                if is_at_work(self._carrier, call.node):  # an overloaded machine: a retry would add to its load
                    go_on()
                    return
                reason = f"{call.node} did not answer a ping"
                self._answered(results, index, call, CallError(reason, sent=True))

        def then(outcome: Message | Exception) -> None:
            if isinstance(outcome, Exception):
                if not is_watched:
                    give_up()
                return
            limit.cancel()
            if self._heard is not None:
                self._heard(loop.time() - asked_at)
            go_on()

        limit = loop.call_later(call.silence_s, give_up)
        self._watches.append(limit)
        self._carrier.begin(call.node, Ping(), _LATE * call.silence_s, then)

    def _end_watches(self) -> None:
        for watch in self._watches:
            watch.cancel()
        self._watches.clear()
        self._alive.clear()

    def _gathered(self) -> tuple[list[_Result], Exception | None]:
        """Return the results of the calls, and the first error to be raised."""
        if self._watches:
            self._end_watches()
        for one in self._results:
            if isinstance(one, Exception):
                return self._results, one
        return self._results, None

    def _end(self, value: T | None, error: Exception | None) -> None:
        self.is_over = True
        self.value, self.error = value, error
        self._done(self)


def run_from_thread(
    loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T], *, patience_s: float = _LOOP_TURNS_S
) -> T:
    """Run a coroutine on `loop` from another thread, wait for it and return its result.

    Raises InvalidRequest if the loop is blocked for `patience_s` seconds, as when its own thread waits for the caller.
    """
    begun = threading.Event()
    try:
        loop.call_soon_threadsafe(begun.set)
    except RuntimeError:  # the loop is closed
        coroutine.close()
        raise InvalidRequest("the store's event loop is closed: connect again") from None
    if not begun.wait(patience_s):
        coroutine.close()
        raise InvalidRequest(
            "the store's event loop is blocked, probably by this call: call it by `await asyncio.to_thread(...)`"
        )
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result()


async def drive(script: Script[T], carrier: Carrier, heard: Heard | None = None) -> T:
    """Run a script whose calls go over `carrier` and return its result. Cancelling the driver closes the script.

    `heard`: see `Heard`.
    """
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def done(_: Running[T]) -> None:
        if not future.done():
            future.set_result(None)

    running = Running(script, carrier, done, heard)
    running.start()
    try:
        if not running.is_over:
            await future
    finally:
        running.cancel()
    return running.result()
