"""The event loop of nodes and of the synchronous client: asyncio's, with a fast path for their most frequent work.

A turn of asyncio's loop takes some 400 bytecodes, as many as the response to a small message. So the usual turns (data
on a connection, the result of a thread, and the callbacks that follow from them) run inside the loop's selector, which
returns only when asyncio has other work: a timer, a new or closed connection, room to write. Callbacks keep their
order, and only documented parts of asyncio are used.
"""

from __future__ import annotations

import asyncio
import math
import os
import select
import selectors
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any, TypeVarTuple

import msgspec

Ts = TypeVarTuple("Ts")

_select: Any = select  # has epoll only on Linux
monotonic = partial(time.monotonic)  # freezegun would replace the function itself, wherever a module has it

_READ_BYTES = 256 << 10  # as asyncio reads
_EVENTS = 256  # of one turn; the kernel reports further ones in the next
_WAKE_UP_BYTES = 4_096  # more than the wake-ups that fit into a socket
_IDLE_S = 86_400.0
_TIDY_S = 0.1  # asyncio drops cancelled timers only in its own turns, so it gets one this soon after a timer was set


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a `QuickLoop`; asyncio's usual loop where epoll is missing, and in asyncio's debug mode."""
    # Not by the name of the system: gevent and eventlet take epoll away on Linux, too.
    if hasattr(select, "epoll") and hasattr(_Selector, "fileno"):
        loop = QuickLoop()
        if not loop.get_debug():
            return loop
        loop.close()
    return _RealTimeLoop() if os.name == "posix" else asyncio.new_event_loop()


class _RealTimeLoop(asyncio.SelectorEventLoop):
    """asyncio's loop, with a clock that tests of an application don't stop (see `monkey_patches.py`)."""

    def time(self) -> float:
        return monotonic()  # freezegun knows the package by this frame


class _Soon(msgspec.Struct, eq=False):
    """A callback for the next turn, with the methods of `asyncio.Handle`."""

    callback: Callable[..., object] | None
    args: tuple[Any, ...]
    context: Context

    def cancel(self) -> None:
        self.callback, self.args = None, ()

    def cancelled(self) -> bool:
        return self.callback is None

    def get_context(self) -> Context:
        return self.context


class _Borrowed(socket.socket):
    """A transport's socket, for `recv`: the kernel would count `os.read` among the reads of files. It stays open."""

    def __del__(self) -> None:
        self.detach()


class _Selector(selectors.DefaultSelector):
    """Runs turns until asyncio has other work, at the latest `until`. `report`: gets errors of callbacks."""

    def __init__(self, report: Callable[[dict[str, Any]], None]) -> None:
        super().__init__()
        self.soon: deque[_Soon] = deque()
        self.readers: dict[int, Callable[[], object]] = {}  # by file descriptor
        self.until = math.inf
        self._report = report
        self._epoll = _select.epoll.fromfd(os.dup(self.fileno()))  # events stay until they are handled, for both to see

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        soon, readers, poll = self.soon, self.readers, self._epoll.poll
        self.until = monotonic() + (_IDLE_S if timeout is None else timeout)
        while True:
            if soon:
                self._run_soon()
            left_s = self.until - monotonic()
            if left_s <= 0:
                return super().select(0)  # responses that have arrived count before the time-outs that wait for them
            events = poll(0 if soon else left_s, _EVENTS)
            if not (events or soon):
                return []
            for descriptor, event in events:
                if event != _select.EPOLLIN or descriptor not in readers:
                    return super().select(0)
                readers[descriptor]()

    def close(self) -> None:
        self.soon.clear()
        self.readers.clear()
        self._epoll.close()
        super().close()

    def read(self, sock: socket.socket, transport: asyncio.Transport, protocol: asyncio.Protocol) -> None:
        """Do what a transport does when its socket has data."""
        try:
            data = sock.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            del self.readers[sock.fileno()]  # the transport deals with the end of its connection
            return
        try:
            protocol.data_received(data)
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as error:
            self._report({"message": "Exception in data_received", "exception": error, "protocol": protocol})
            transport.abort()

    def _run_soon(self) -> None:
        """Run the callbacks that wait; those that they add wait for the next turn."""
        soon = self.soon
        for _ in range(len(soon)):
            call = soon.popleft()
            if call.callback is not None:
                try:
                    call.context.run(call.callback, *call.args)
                except (SystemExit, KeyboardInterrupt):
                    raise
                except BaseException as error:
                    self._report({"message": f"Exception in callback {call.callback!r}", "exception": error})


class QuickLoop(_RealTimeLoop):
    """An event loop whose usual turns run inside its selector. Needs Linux."""

    def __init__(self) -> None:
        self._turns = _Selector(self.call_exception_handler)
        super().__init__(self._turns)
        self._wake_reader, self._wake_writer = socket.socketpair()  # other threads write to it to wake the loop
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        self._turns.readers[self._wake_reader.fileno()] = self._drain_wake_ups
        self.add_reader(self._wake_reader, self._drain_wake_ups)

    def read_directly(self, transport: asyncio.Transport, protocol: asyncio.Protocol) -> Callable[[], object] | None:
        """Hand the data of a transport to its protocol on the fast path. Return a function to stop; None for TLS.

        It must be ended in `connection_lost` at the latest, since the socket's number is used again. The protocol may
        get one more piece in the turn in which its transport was paused or closed.
        """
        if transport.get_extra_info("sslcontext") is not None:
            return None
        sock = _Borrowed(fileno=transport.get_extra_info("socket").fileno())
        sock.setblocking(False)
        self._turns.readers[sock.fileno()] = partial(self._turns.read, sock, transport, protocol)
        return partial(self._turns.readers.pop, sock.fileno(), None)

    def call_soon(self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None) -> Any:
        if self.is_closed():
            raise RuntimeError("Event loop is closed")
        call = _Soon(callback, args, copy_context() if context is None else context)
        self._turns.soon.append(call)
        return call

    def call_soon_threadsafe(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> Any:
        call = self.call_soon(callback, *args, context=context)
        try:
            self._wake_writer.send(b"\0")
        except OSError as error:  # the socket is full of wake-ups, or the loop has just been closed
            if error.errno is None:  # a signal handler's TimeoutError
                raise
        return call

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> Any:
        timer = super().call_at(when, callback, *args, context=context)
        self._turns.until = min(self._turns.until, when, monotonic() + _TIDY_S)
        return timer

    def stop(self) -> None:
        super().stop()
        self._turns.until = -math.inf

    def close(self) -> None:
        super().close()
        self._wake_reader.close()
        self._wake_writer.close()

    def _drain_wake_ups(self) -> None:
        with suppress(BlockingIOError):
            self._wake_reader.recv(_WAKE_UP_BYTES)
