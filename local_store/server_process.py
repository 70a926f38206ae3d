"""Runs a `LocalServer` in a new process, for one that was forked after RocksDB had started.

RocksDB has one pool of threads for each process. A forked child inherits the pool without its threads, so that its
first flush would never end.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import msgspec

from ..cluster.config.model import Config
from ..cluster.errors import TimeTierError, Unavailable
from ..cluster.messages import Failure, failure, raise_failure
from ..cluster.support.event_loop import new_event_loop
from ..cluster.support.own_folder import FolderLock, OwnFolder
from ..cluster.support.unshared_files import close_unshared, open_unshared
from .server import LocalServer, explained_errors

_POLL_S = 0.1


class ServerProcess:
    """Like `LocalServer`. The process shares `lock`, and stops when this one closes their channel, or dies."""

    def __init__(self, folder: OwnFolder, lock: FolderLock) -> None:
        self.socket = ""
        self.is_over = asyncio.Event()
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(folder.path)],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                pass_fds=lock.descriptors,
                env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))},
                start_new_session=True,  # Ctrl-C is for the program, which may still write afterwards
            )
            self._channel = socket.socket(fileno=open_unshared(ours.detach))
        self._channel.setblocking(False)
        self._watch = asyncio.create_task(self._await_exit())

    async def start(self, config: Config | None, *, upgrades: bool) -> bool:
        loop, response = asyncio.get_running_loop(), b""
        request = json.dumps([None if config is None else config.to_json(as_given=True), upgrades])
        await loop.sock_sendall(self._channel, f"{request}\n".encode())
        while not response.endswith(b"\n"):
            if not (piece := await loop.sock_recv(self._channel, 1 << 16)):
                raise Unavailable("the process that runs the local store after a fork has ended while it started")
            response += piece
        outcome = json.loads(response)
        if not isinstance(outcome, str):
            raise_failure(msgspec.convert(outcome, Failure))
        self.socket = outcome
        return bool(outcome)

    async def stop(self) -> None:
        with contextlib.suppress(OSError):
            self._channel.shutdown(socket.SHUT_WR)
        await self._watch
        close_unshared(self._channel.detach())

    async def _await_exit(self) -> None:
        while self._process.poll() is None:  # noqa: ASYNC110  (asyncio's own way takes a thread or a signal)
            await asyncio.sleep(_POLL_S)
        self.is_over.set()


async def _serve(folder: Path, channel: socket.socket, config: str | None, upgrades: bool) -> None:
    server = LocalServer(OwnFolder(folder).open())
    outcome: str | Failure
    try:
        try:
            with explained_errors(folder):
                serves = await server.start(None if config is None else Config.from_json(config), upgrades=upgrades)
            outcome = server.socket if serves else ""
        except TimeTierError as error:
            outcome = failure(error)
        with contextlib.suppress(ConnectionError):
            channel.sendall(msgspec.json.encode(outcome) + b"\n")
        asyncio.get_running_loop().add_reader(channel, server.is_over.set)
        await server.is_over.wait()
        asyncio.get_running_loop().remove_reader(channel)
    finally:
        await server.stop()


def main() -> None:
    if request := sys.stdin.readline():
        with asyncio.Runner(loop_factory=new_event_loop) as runner, socket.socket(fileno=os.dup(0)) as channel:
            runner.run(_serve(Path(sys.argv[1]), channel, *json.loads(request)))


if __name__ == "__main__":
    main()
