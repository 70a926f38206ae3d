"""Await the results of other threads on an event loop: of blocking functions and of Ray calls.

A cancelled caller continues immediately; the call itself runs to its end, and its result is dropped. Futures of Ray
are never cancelled: Ray sets their results in any case, and fails with an error on a cancelled one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from ...cluster.base.support.client_threads import ClientThread

T = TypeVar("T")
_Settle = Callable[[Any, BaseException | None], None]


def in_thread(function: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:
    """Run a blocking function in a thread of its own, and return a future of its result.

    Unlike a thread of `asyncio.to_thread`, this one never delays the exit of the process, however long the function
    takes.
    """
    answer, settle = _answer()

    def run() -> None:
        try:
            result = function(*arguments)
        except BaseException as error:
            settle(None, error)
        else:
            settle(result, None)

    ClientThread("timetier-waiting", run).start()
    return answer


def ray_future(begin: Callable[[], Any], *, blocks: bool) -> asyncio.Future[Any]:
    """Make a Ray call, and return a future of its result. `begin`: makes the call, and returns Ray's reference.

    For an actor of a `Relay` it returns a coroutine instead.
    `blocks`: whether `begin` may block, as it does with Ray Client, which requests the reference from its server.
    """
    answer, settle = _answer()

    def take(done: Any) -> None:
        error = ConnectionError("the call was cancelled") if done.cancelled() else done.exception()
        settle(None if error else done.result(), error)

    def relay(call: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.create_task(call)
        task.add_done_callback(take)
        answer.add_done_callback(lambda _: task.cancel())

    def run() -> None:
        try:
            reference = begin()
            if isinstance(reference, Coroutine):
                answer.get_loop().call_soon_threadsafe(relay, reference)
            else:
                reference.future().add_done_callback(take)
        except BaseException as error:
            settle(None, error)

    if blocks:
        ClientThread("timetier-calling", run).start()
    else:
        run()
    return answer


def _answer() -> tuple[asyncio.Future[Any], _Settle]:
    """Return a future of the running loop, and a function that completes it from any thread."""
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[Any] = loop.create_future()

    def settle(result: Any, error: BaseException | None) -> None:
        if answer.done():
            return  # cancelled meanwhile
        if error is None:
            answer.set_result(result)
        else:
            answer.set_exception(error)

    def settle_soon(result: Any, error: BaseException | None) -> None:
        with contextlib.suppress(RuntimeError):  # the loop was closed meanwhile
            loop.call_soon_threadsafe(settle, result, error)

    return answer, settle_soon
