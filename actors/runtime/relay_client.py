"""Access to a Ray through a helper process (`relay_main.py`), which makes this one's actor calls.

That keeps Ray out of an application that has no use for it. It also serves where Ray can't be used: a process can join
one Ray at a time, and none after a fork. The calls are few: items are sent over this process's own sockets, unless the
cluster is accessed through `ray://`.

A call has a channel of its own, with one frame each way. No frame has a class of Ray.
"""

from __future__ import annotations

import os
import pickle
import socket
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from ...cluster.base.support import formatting
from ...cluster.base.support.helper_frames import frame, read_frame, read_frame_blocking
from ...cluster.base.support.helper_process import NO_SIGPIPE, HelperProcess

JOIN_S = 120.0  # how long Ray may take to admit a process

_LOOK_UP_S = 60.0
_OF_ONE_RAY = ("RAY_ADDRESS", "RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH")


class Relay:
    """This process's side, which its forked children can use too. Calls raise ConnectionError for failures of Ray."""

    def __init__(self, address: str, settings: Mapping[str, str] | None = None) -> None:
        """Block until the helper is connected to the Ray at `address`. Raises OSError, and the errors of `connect_ray`.

        `settings`: environment variables for authentication; None = those of this process.
        """
        environment = None
        if settings is not None:
            environment = {name: value for name, value in os.environ.items() if name not in _OF_ONE_RAY} | {**settings}
        self._helper = HelperProcess(f"{__package__}.relay_main", address, environment=environment)
        try:
            self.address: str = self._ask(JOIN_S, "address")  # as Ray has it, also for "auto"
        except BaseException:
            self.close()
            raise

    @property
    def works(self) -> bool:
        """Whether the helper is still running."""
        return self._helper.is_running

    def close(self) -> None:
        """End the helper, unless a forked process uses it too."""
        self._helper.close()

    def get_actor(self, name: str, namespace: str) -> Any:
        """Look up an actor, like `ray_session.get_actor`."""
        self._ask(_LOOK_UP_S, "look_up", name, namespace)
        return _Actor(self, name, namespace)

    def named_actors(self) -> list[dict[str, str]]:
        """Return the `name` and `namespace` of each named actor. Blocks."""
        return list(self._ask(_LOOK_UP_S, "named_actors"))

    async def call(self, name: str, namespace: str, method: str, arguments: tuple[Any, ...]) -> Any:
        """Call a method of an actor that was looked up before. The caller limits the time."""
        import asyncio  # commands that need no store should start sooner

        loop = asyncio.get_running_loop()
        with self._channel() as channel:
            channel.setblocking(False)
            await loop.sock_sendall(channel, frame(("call", name, namespace, method, arguments)))
            response = await read_frame(partial(loop.sock_recv, channel))
        return _result(*response)

    def _ask(self, timeout_s: float, *request: str) -> Any:
        with self._channel() as channel, channel.makefile("rb") as responses:
            channel.settimeout(timeout_s)
            channel.sendall(frame(request), NO_SIGPIPE)
            try:
                response = read_frame_blocking(responses)
            except TimeoutError:
                response = None, ConnectionError(f"no response within {formatting.seconds(timeout_s)}")
        return _result(*response)

    @contextmanager
    def _channel(self) -> Iterator[socket.socket]:
        try:
            with self._helper.open_channel() as channel:
                opener = os.getpid()
                try:
                    yield channel
                finally:
                    if os.getpid() == opener:
                        with suppress(OSError):
                            channel.shutdown(socket.SHUT_RDWR)  # a forked child may have it open too
        except (OSError, EOFError, pickle.UnpicklingError) as error:
            why = f"can't be reached: {error}" if self.works else "has ended"
            raise ConnectionError(f"the helper process that connects this one to Ray {why}") from None


def _result(result: Any, error: Exception | None) -> Any:
    if error is not None:
        raise error
    return result


class _Actor:
    """Replacement for an actor handle of Ray, in calls by `ray_future`."""

    def __init__(self, relay: Relay, name: str, namespace: str) -> None:
        self._call = partial(relay.call, name, namespace)

    def __getattr__(self, method: str) -> _Method:
        return _Method(partial(self._call, method))


class _Method:
    def __init__(self, call: Callable[[tuple[Any, ...]], Coroutine[Any, Any, Any]]) -> None:
        self._call = call

    def options(self, **options: Any) -> _Method:
        """Return the same method: the helper never retries calls."""
        return self

    def remote(self, *arguments: Any) -> Coroutine[Any, Any, Any]:
        return self._call(arguments)
