"""The helper process of `relay_client.py`. It makes Ray calls for other processes. Its argument is Ray's address."""

from __future__ import annotations

import asyncio
import faulthandler
import os
import socket
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from typing import Any

from ...cluster.base.support.error_reasons import root_cause
from ...cluster.base.support.helper_frames import frame, read_frame
from ...cluster.base.support.helper_process import serve_channels
from ...cluster.errors import TimeTierError
from .blocking_calls import in_thread, ray_future
from .ray_session import address_of_ray, connect_ray, has_lost_ray, is_ray_client, own_actor

_POLL_S = 1.0
_LEAVE_S = 10.0  # Ray's exit handlers may wait for a head that does not respond


class _Requests:
    """Its public coroutines, but for `serve`, are what a `Relay` may ask for."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._handles: dict[tuple[str, str], Any] = {}

    async def address(self) -> str:
        await in_thread(connect_ray, self._address)
        threading.Thread(target=_end_with_ray, daemon=True).start()
        return address_of_ray()

    async def look_up(self, name: str, namespace: str) -> None:
        self._handles[name, namespace] = await in_thread(own_actor, name, namespace)

    async def named_actors(self) -> Any:
        from ray.util import list_named_actors

        return await in_thread(lambda: list_named_actors(all_namespaces=True))

    async def call(self, name: str, namespace: str, method: str, arguments: tuple[Any, ...]) -> Any:
        bound = getattr(self._handles[name, namespace], method)
        return await ray_future(lambda: bound.options(max_task_retries=0).remote(*arguments), blocks=is_ray_client())

    async def serve(self, channel: socket.socket, _descriptors: list[int]) -> None:
        """Respond to a channel's request, unless the caller stops waiting."""
        loop = asyncio.get_running_loop()
        with channel, suppress(OSError, EOFError):
            channel.setblocking(False)
            request = await read_frame(partial(loop.sock_recv, channel))
            responding = loop.create_task(self._response(*request))
            loop.add_reader(channel, responding.cancel)
            try:
                response = await responding
            finally:
                loop.remove_reader(channel)
            await loop.sock_sendall(channel, response)

    async def _response(self, request: str, *arguments: Any) -> bytes:
        try:
            return frame((await getattr(self, request)(*arguments), None))
        except Exception as error:
            return frame((None, _without_ray(error)))


def _without_ray(error: Exception) -> Exception:
    """Return an error that can be unpickled without importing Ray."""
    raised = getattr(error, "cause", None) or error  # what the actor has raised
    if isinstance(raised, TimeTierError):
        return raised
    return error if type(error).__module__ == "builtins" else ConnectionError(root_cause(error))


def _end_with_ray() -> None:
    """A process can't join another Ray, so its callers start a new helper."""
    while not has_lost_ray():
        time.sleep(_POLL_S)
    os._exit(0)


def main(address: str) -> None:
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # its stderr to be: what Ray prints is not for the application's users
    asyncio.run(serve_channels(_Requests(address).serve))
    faulthandler.dump_traceback_later(_LEAVE_S, exit=True)


if __name__ == "__main__":
    main(sys.argv[1])
