"""The helper process of `server_client.py`. Each store has a thread and an event loop of its own."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import socket
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

from ..cluster.base.support.event_loop import new_event_loop
from ..cluster.base.support.garbage_collector import raise_thresholds, restore_thresholds
from ..cluster.base.support.helper_frames import frame, read_frame
from ..cluster.base.support.helper_process import serve_channels
from ..cluster.base.support.own_folder import FolderLost, OwnFolder, is_at
from ..cluster.errors import TimeTierError
from ..cluster.infra.folders.folder_identity import Refused
from ..cluster.model.config.model import Config
from ..cluster.model.messages import failure
from .config import explained_errors
from .server import LocalServer
from .server_client import Logged, Start, Started
from .unattended import UnattendedRun, leave_output

T = TypeVar("T")

_IDLE_S = 10.0  # long enough for the next test's store
_START_BYTES = 64 << 20
_UNREAD_BYTES = 1 << 20  # of logs, while the application is suspended


class _ToApplication(logging.Handler):
    """Sends records over any open channel: they all lead to the same process."""

    def __init__(self) -> None:
        super().__init__()
        self.writers: list[asyncio.StreamWriter] = []
        self._loop = asyncio.get_running_loop()

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record).encode(errors="backslashreplace").decode()
        with contextlib.suppress(RuntimeError):  # the process ends
            self._loop.call_soon_threadsafe(self._forward, Logged(record.name, record.levelno, text))

    def _forward(self, logged: Logged) -> None:
        if self.writers and self.writers[0].transport.get_write_buffer_size() < _UNREAD_BYTES:
            _send(self.writers[0], logged)


def _send(writer: asyncio.StreamWriter, message: Started | Logged) -> None:
    if not writer.is_closing():
        writer.write(frame(message))


async def _serve(channel: socket.socket, locks: list[int], logs: _ToApplication) -> None:
    reader, writer = await asyncio.open_unix_connection(sock=channel)
    loop = asyncio.get_running_loop()

    def tell(told: Started) -> None:
        loop.call_soon_threadsafe(_send, writer, told)

    left: UnattendedRun | None = None
    logs.writers.append(writer)
    channel = channel.dup()  # the transport closes its own when the application dies
    try:
        start: Start = await read_frame(reader.read, limit_bytes=_START_BYTES)
        logging.getLogger("timetier").setLevel(start.log_level)
        left = await _in_own_thread(_run_store(start, locks[0], channel, tell))
    except (ConnectionError, EOFError):
        pass  # the application has died, or has given up the start
    except Exception:
        logging.getLogger(__package__).exception("the local store has failed")
        await asyncio.sleep(0)  # for that record
    finally:
        for lock in locks:  # before the application hears of the end
            os.close(lock)
        logs.writers.remove(writer)
        channel.close()
        writer.close()
    # Under the raised thresholds, its caches would outlast many further stores. A full scan would pause open ones.
    gc.collect(1 if logs.writers else 2)
    if left is not None:
        leave_output()
        try:
            if await left.wait_until_left_alone():
                await _in_own_thread(left.make())
        except (OSError, TimeTierError, Refused) as error:  # the run stays due
            logging.getLogger(__package__).info("the sink of a closed local store has not run: %s", error)


async def _in_own_thread(work: Coroutine[Any, Any, T]) -> T:
    def run() -> T:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            return runner.run(work)

    with ThreadPoolExecutor(1, "timetier-local-store") as thread:
        return await asyncio.get_running_loop().run_in_executor(thread, run)


async def _run_store(
    start: Start, locked: int, channel: socket.socket, tell: Callable[[Started], object]
) -> UnattendedRun | None:
    """Return the run of the sink that is left. `locked`: the folder that the application has locked."""
    folder = OwnFolder(Path(os.fsdecode(start.folder)))
    server = LocalServer(folder, on_gateway=restore_thresholds)
    try:
        with explained_errors(folder.path):
            with folder.open().entered() as anchor:
                if not is_at(anchor, os.fstat(locked)):
                    raise FolderLost.at(folder.path)
            config = None if start.config is None else Config.from_json(start.config)
            serves = await server.start(config, upgrades=start.upgrades)
    except Exception as error:
        tell(Started(error=failure(error)))
    else:
        tell(Started(server.socket if serves else ""))
        asyncio.get_running_loop().add_reader(channel, server.is_over.set)
        await server.is_over.wait()
        asyncio.get_running_loop().remove_reader(channel)
    finally:
        with contextlib.closing(folder):
            await server.stop()
    with contextlib.suppress(OSError):  # the folder is gone
        return UnattendedRun(folder.path) if server.leaves_run else None
    return None


async def main() -> None:
    raise_thresholds()
    logs = _ToApplication()
    logging.getLogger().addHandler(logs)
    await serve_channels(lambda channel, locks: _serve(channel, locks, logs), idle_s=_IDLE_S)


if __name__ == "__main__":
    os.chdir("/")  # the application may remove or unmount its working folder
    asyncio.run(main())
