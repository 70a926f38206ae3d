"""Has a `LocalServer` run in a helper process (`server_main.py`), so that RocksDB stays out of the application's.

RocksDB has one pool of threads for each process. A forked child inherits the pool without its threads: its first flush
would never end, and its exit crashes. One helper runs all stores of a process, so only the first waits for its start.

Each store has a channel, whose frames are a `Start` one way; `Logged` and one `Started` the other way. The store
stops when the application closes the channel or dies.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from functools import partial
from typing import Any

import msgspec

from ..cluster.api.connection.local_stores import process_state, remark_on_process
from ..cluster.base.support.helper_frames import frame, read_frame
from ..cluster.base.support.helper_process import HelperProcess
from ..cluster.base.support.own_folder import FolderLock, OwnFolder
from ..cluster.base.support.per_process import PerProcess
from ..cluster.base.support.unshared_files import close_unshared, open_unshared
from ..cluster.errors import Unavailable
from ..cluster.model.config.model import Config
from ..cluster.model.messages import Failure, raise_failure

_LOOK_S = 5.0


class HelperEnded(Unavailable):
    """It was killed, or can't run at all."""


class Start(msgspec.Struct):
    """See `LocalServer.start`."""

    folder: bytes
    config: str | None
    upgrades: bool
    log_level: int


class Started(msgspec.Struct):
    socket: str = ""  # "" if it has to be tried again
    error: Failure | None = None


class Logged(msgspec.Struct):
    logger: str
    level: int
    text: str


_helpers = PerProcess(dict[tuple[int, int], HelperProcess])  # by user and group, which a server may change


class ServerProcess:
    """Like `LocalServer`. The helper takes `lock` over, so that no child of this process can inherit it."""

    def __init__(self, folder: OwnFolder, lock: FolderLock) -> None:
        self.socket = ""
        self.is_over = asyncio.Event()
        self._folder = folder.path
        self._started: asyncio.Future[Started] = asyncio.get_running_loop().create_future()
        channel, self._pid = _open_channel(lock.descriptors)
        self._channel = socket.socket(fileno=open_unshared(channel.detach))
        self._channel.setblocking(False)
        lock.leave_to_copies()
        self._listening = asyncio.create_task(self._listen())

    async def start(self, config: Config | None, *, upgrades: bool) -> bool:
        given = None if config is None else config.to_json(as_given=True)
        log_level = min(logging.INFO, logging.getLogger("timetier").getEffectiveLevel())
        request = frame(Start(bytes(self._folder), given, upgrades, log_level))
        with contextlib.suppress(ConnectionError):  # it has ended
            await asyncio.get_running_loop().sock_sendall(self._channel, request)
        if not await self._unless_suspended(self._started, self._listening):
            raise Unavailable(f"the local store in {self._folder} does not start{remark_on_process(self._pid)}")
        if not self._started.done():
            raise HelperEnded(f"the helper process has ended while it started the local store in {self._folder}")
        started = self._started.result()
        if started.error is not None:
            raise_failure(started.error)
        self.socket = started.socket
        return bool(self.socket)

    async def stop(self) -> None:
        with contextlib.suppress(OSError):
            self._channel.shutdown(socket.SHUT_WR)
        if not await self._unless_suspended(self._listening):  # it stops the store when it is resumed
            self._listening.cancel()
            await asyncio.wait([self._listening])
        close_unshared(self._channel.detach())

    async def _unless_suspended(self, *events: asyncio.Future[Any]) -> bool:
        """Wait for the first of `events`, however slow the helper is. Return False if it is suspended."""
        while True:
            done, _ = await asyncio.wait(events, timeout=_LOOK_S, return_when=asyncio.FIRST_COMPLETED)
            if done or process_state(self._pid) == "suspended":
                return bool(done)

    async def _listen(self) -> None:
        receive = partial(asyncio.get_running_loop().sock_recv, self._channel)
        with contextlib.suppress(ConnectionError, EOFError):
            while True:
                message: Started | Logged = await read_frame(receive)
                if isinstance(message, Started):
                    self._started.set_result(message)
                else:
                    logging.getLogger(message.logger).log(message.level, "%s", message.text)
        self.is_over.set()


def _open_channel(descriptors: list[int]) -> tuple[socket.socket, int]:
    """Return a channel to this process's helper, and the helper's pid."""
    helpers, user = _helpers(), (os.geteuid(), os.getegid())
    with contextlib.suppress(KeyError, OSError):  # it has ended, as it does when it is idle
        return helpers[user].open_channel(descriptors), helpers[user].pid
    try:
        helper = helpers[user] = HelperProcess(f"{__package__}.server_main")
        return helper.open_channel(descriptors), helper.pid
    except ConnectionError as error:
        raise HelperEnded(f"can't run a local store: {error}") from None
    except TimeoutError as error:
        raise Unavailable(f"can't run a local store: {error}") from None
