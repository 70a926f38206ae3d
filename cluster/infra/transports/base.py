"""Interface of the transports, which send a message to a node by name and return its response."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Protocol

from ...errors import TimeTierError
from ...former_paths import pickled_by_former_path
from ...model.messages import Message, Pong, decode, encode, failure
from ...model.placement.address import Address

_PONG = Pong()

Handler = Callable[[Message], Awaitable[Message | None]]
"""A node's request handler: takes a message and returns the response (None for a one-way message)."""

Then = Callable[[Message | Exception], None]
"""Called once with the outcome of a call: the response (also a `Failure`), or CallError if there was none."""

Reply = Callable[[Message | Exception | None], None]
"""Called once with the response to a message, or with the error that a `Handler` would raise."""

Begin = Callable[[Message, Reply], bool]
"""A node's fast path, for messages that need no task: it responds by `Reply`, at once or later, and returns True.
For any other message it does nothing and returns False, and the `Handler` takes it. Raises errors of the message."""


@pickled_by_former_path
class CallError(TimeTierError):
    """A call without a response. `sent`: False if the peer surely never received the frame."""

    sent: bool = True


class Transport(Protocol):
    """Sends messages to nodes. All methods are called on one event loop."""

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        """Return the response of `node`, also if it is a `Failure`. Raises CallError after `timeout_s` seconds.

        The frame reaches the node at most once. Writes rely on that: if it arrived again after W further entries,
        the response "stale" would look as if the write had not been applied.
        """

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        """Start a `call`. `then` may be called before this returns."""

    def send(self, node: str, message: Message) -> bool:
        """Send a one-way message, best effort, in order per node. False if dropped (no connection, full queue)."""

    def update(self, addresses: Mapping[str, Address]) -> None:
        """Replace the addresses of the nodes; connections to unchanged addresses stay."""

    async def close(self) -> None:
        """Close all connections; calls in flight end with CallError."""


def is_at_work(transport: Transport, node: str) -> bool:
    """Return whether an unresponsive node is known to be busy. False if the transport has no `is_at_work`."""
    check: Callable[[str], bool] | None = getattr(transport, "is_at_work", None)
    return check is not None and check(node)


def use_secret(transport: Transport, secret: str) -> None:
    """Let a transport connect with another secret (hex), if it needs one."""
    use: Callable[[bytes], None] | None = getattr(transport, "use_secret", None)
    if use is not None:
        use(bytes.fromhex(secret))


def no_fast_path(message: Message, reply: Reply) -> bool:
    """Leave every message to the handler: a `Begin` for nodes without a fast path."""
    return False


def still_wanted(reply: Reply) -> Callable[[], bool]:
    """Return a function that checks whether the caller still waits for a response, as far as the transport knows.

    It is the `is_wanted` of a `Reply`; without one the response is assumed to be wanted.
    """
    check: Callable[[], bool] = getattr(reply, "is_wanted", _always)
    return check


def _always() -> bool:
    return True


class _FutureReply:
    """A `Reply` that sets the result of a future."""

    __slots__ = ("_answer",)

    def __init__(self, answer: asyncio.Future[Any]) -> None:
        self._answer = answer

    def __call__(self, outcome: Message | Exception | None) -> None:
        resolve(self._answer, outcome)

    def is_wanted(self) -> bool:
        return not self._answer.done()


def resolve(answer: asyncio.Future[Any], outcome: Message | Exception | None) -> None:
    """Set the result or exception of a future, unless it is done, as after a cancellation."""
    if answer.done():
        return
    if isinstance(outcome, Exception):
        answer.set_exception(outcome)
    else:
        answer.set_result(outcome)


async def call_fast_path(begin: Begin, message: Message) -> Message | None:
    """Return the response of a fast path to a message that it accepts, or raise the error, as a `Handler` does."""
    answer: asyncio.Future[Message | None] = asyncio.get_running_loop().create_future()
    if not begin(message, _FutureReply(answer)):
        raise AssertionError(f"the fast path does not accept a {type(message).__name__}")
    return await answer


_begun: set[asyncio.Task[Message]] = set()  # the loop itself keeps only weak references to tasks


def begin_task(call: Coroutine[Any, Any, Message], then: Then) -> None:
    """Run a call that is a coroutine in its own task."""
    task = asyncio.get_running_loop().create_task(call)
    _begun.add(task)

    def on_done(done: asyncio.Task[Message]) -> None:
        _begun.discard(done)
        if done.cancelled():
            then(CallError("the call was cancelled", sent=True))
        else:
            error = done.exception()
            then(error if isinstance(error, Exception) else done.result())

    task.add_done_callback(on_done)


async def answer_frame(handler: Handler, frame: bytes | memoryview) -> bytes:
    """Decode a frame, call the handler, and encode its response (b"" for none).

    Raises ProtocolError only for a malformed frame: errors of the handler are returned as `Failure`.
    """
    message = decode(frame)
    reply: Message | Exception | None
    try:
        reply = await handler(message)
    except Exception as error:
        reply = error
    return encode_reply(reply)


def encode_reply(reply: Message | Exception | None) -> bytes:
    """Encode a response; b"" for none. Errors become a `Failure`, also that of a response that is too large."""
    try:
        if reply is None:
            return b""
        return encode(failure(reply) if isinstance(reply, Exception) else reply)
    except Exception as error:
        return encode(failure(error))


def decode_answer(frame: bytes | memoryview) -> Message:
    """Decode a reply frame; an empty one, to a message without a response of its own, is a `Pong`."""
    return decode(frame) if len(frame) else _PONG
