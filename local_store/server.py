"""Opens the folder of a local store, and runs its Router, nodes and gateway on an event loop in their own thread."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from pathlib import Path
from typing import Any, TypeVar

from ..cluster.client.loop_thread import LoopThread
from ..cluster.client.types import GatewayAccess
from ..cluster.connection import local_stores
from ..cluster.connection.local_connection import LocalClient
from ..cluster.connection.socket_calls import SocketServer
from ..cluster.errors import ConfigError, InvalidRequest, Unavailable
from ..cluster.identity.folder_identity import Refused
from ..cluster.identity.sockets import socket_path
from ..cluster.router.state.router_state import RouterState
from ..cluster.support.own_folder import FolderLock, OwnFolder
from ..cluster.version import CLUSTER_VERSION
from .clock import Clock
from .config import ConfigLike, local_config
from .nodes import Nodes
from .router import LocalRouter

T = TypeVar("T")

FolderLike = str | os.PathLike[str]


class LocalServer:
    """All of a local store but its clients. `folder`, `config`: see `timetier.local`. Any thread may call it.

    `socket`: of its Router, for `LocalClient.connect`.
    """

    folder: Path
    socket: Path

    def __init__(self, folder: FolderLike | None, config: ConfigLike | None) -> None:
        if not isinstance(folder, str | os.PathLike | None) or folder == "":
            raise InvalidRequest(f"folder={folder!r}: pass a path, or None for a temporary folder")
        self.is_temporary = folder is None
        self.clock = Clock()
        self._given_folder, self._given_config = folder, config
        self._thread = LoopThread("timetier-local-store")
        self._stack = contextlib.AsyncExitStack()
        self._changing = asyncio.Lock()  # held while parts start or stop
        self._gateway: GatewayAccess | None = None
        self._router: LocalRouter
        self._own: OwnFolder
        # Unlike with `atexit`, its client ends first. This object stays referenced, so it is called only at exit.
        self._at_exit = weakref.finalize(self, self._stop_at_exit)

    async def start(self) -> None:
        """Return when the store serves. Raises ConfigError, InvalidRequest, Unavailable; call `stop` even then."""
        try:
            await self._on_own_loop(self._start())
        except Refused as error:
            raise ConfigError(error.message) from None
        except OSError as error:
            place = error.filename or self._given_folder or "a temporary folder"
            raise ConfigError(f"a local store can't use {place}: {error.strerror or error}") from None

    async def stop(self) -> None:
        """Stop all parts, and remove a temporary folder."""
        if self._at_exit.detach():
            try:
                await self._on_own_loop(self._stop())
            finally:
                self._thread.stop()

    def _stop_at_exit(self) -> None:
        with contextlib.suppress(InvalidRequest), contextlib.closing(self._stop()) as stop:  # in a forked process
            self._thread.run(stop)

    @property
    def running_gateway(self) -> GatewayAccess | None:
        """The gateway, if it has been started."""
        return self._gateway

    async def gateway(self, port: int | None) -> GatewayAccess:
        """Start the gateway unless it runs. `port`: None for the configured one. Raises ConfigError."""
        return await self._on_own_loop(self._start_gateway(port))

    async def follow_schedule(self) -> None:
        """Run the sink by its schedule from now on."""

        async def follow() -> None:
            self._router.follow_schedule()

        await self._on_own_loop(follow())

    async def move_clock(self, seconds: float) -> None:
        """Move the clock forward between two steps of the nodes, which would else see one of their clocks jump."""

        async def move() -> None:
            self.clock.ahead_s += seconds

        await self._on_own_loop(move())

    async def _on_own_loop(self, work: Coroutine[Any, Any, T]) -> T:
        # A cancelled caller must not leave a part half started or half stopped.
        return await asyncio.shield(asyncio.wrap_future(self._thread.submit(work)))

    # ------------------------------------------------------------ on its own loop

    async def _start(self) -> None:
        async with self._changing:
            _outlast_thread_pools(asyncio.get_running_loop())
            stack = self._stack
            self.folder = folder = self._choose_folder()
            state = self._open_state(folder)
            with self._own.entered() as anchor:
                # Clients find the store again after a restart, but never another one that has taken its path.
                facts = anchor.stat()
                self.socket = socket_path(b"%b %d %d" % (bytes(folder), facts.st_dev, facts.st_ino), "router")
            stack.callback(shutil.rmtree, self.socket.parent, ignore_errors=True)
            nodes = Nodes(state, self.socket.parent, self.clock)
            await nodes.start(stack)
            self._router = LocalRouter(state, self.clock, nodes.update, self._connect)
            calls = SocketServer(self.socket, self._router.methods())
            stack.push_async_callback(calls.stop)
            await calls.start()
            stack.push_async_callback(self._router.stop)
            stack.enter_context(local_stores.noted_in(folder, folder, self.socket))

    def _choose_folder(self) -> Path:
        given = tempfile.mkdtemp(prefix="timetier-") if self._given_folder is None else self._given_folder
        self._own = OwnFolder(Path(given).expanduser().resolve())
        self._stack.callback(self._own.close)
        if self.is_temporary:
            self._stack.callback(_remove, self._own.open())
        return self._own.path

    def _open_state(self, folder: Path) -> RouterState:
        is_new, given = not local_stores.has_data(folder), self._given_config
        if not is_new and not local_stores.is_local_folder(folder):
            raise ConfigError(f"{folder} has a cluster's data: start it with `timetier up`, or use another folder")
        config = None if given is None and not is_new else local_config({} if given is None else given, folder)
        self._stack.callback(_lock(self._own.open(create=True)).release)
        # A new session brings a new secret: the folder may be a copy.
        state = RouterState.open(folder, local_stores.NAMESPACE, config, ray_session=local_stores.new_session())
        self._stack.callback(state.store.folder.close)
        state.settings.raise_cluster_version(CLUSTER_VERSION)  # no process of an earlier release is left
        return state

    async def _stop(self) -> None:
        async with self._changing:
            await self._stack.aclose()

    async def _connect(self) -> LocalClient:
        client = await LocalClient.connect(str(self.socket))
        client.use_clock(self.clock.wall_s)
        return client

    async def _start_gateway(self, port: int | None) -> GatewayAccess:
        from .gateway import start_gateway  # most local stores have none, and should start sooner

        async with self._changing:
            if self._gateway is None:
                async with contextlib.AsyncExitStack() as stack:
                    store = await stack.enter_async_context(await self._connect())
                    self._gateway = await start_gateway(store, self._own, port, stack)
                    self._stack.push_async_exit(stack.pop_all())
            return self._gateway


def _outlast_thread_pools(loop: asyncio.AbstractEventLoop) -> None:
    """Let a loop do the work of threads itself once the main thread has ended, when Python's pools take no more.

    The program's other threads and its exit handlers may still use the store then, and it has yet to be stopped.
    """
    in_thread = loop.run_in_executor

    async def in_place(work: Callable[..., T], *arguments: Any) -> T:
        return work(*arguments)

    def run_in_executor(pool: Executor | None, work: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:
        try:
            return in_thread(pool, work, *arguments)
        except RuntimeError as error:
            if threading.main_thread().is_alive() and "interpreter shutdown" not in str(error):
                raise
        return loop.create_task(in_place(work, *arguments))

    loop.run_in_executor = run_in_executor  # type: ignore[assignment, method-assign]


def _lock(folder: OwnFolder) -> FolderLock:
    """Keep other local stores out of a folder. Raises Unavailable if one is there, OSError."""
    try:
        with folder.entered() as anchor:
            return FolderLock(anchor, local_stores.LOCK_FILE)
    except BlockingIOError:
        other = local_stores.find_local_store(folder.path)
        where = "" if other is None else f" in process {other.pid}"
        raise Unavailable(
            f"the local store in {folder.path} is open already{where}: close it there, or reach it by "
            "timetier.connect() with TIMETIER_DATA set to that folder"
        ) from None


def _remove(folder: OwnFolder) -> None:
    """Remove a temporary folder, unless another one has taken its place."""
    with contextlib.suppress(OSError), folder.entered() as anchor:
        for path in anchor.iterdir():
            shutil.rmtree(path, ignore_errors=True)
            path.unlink(missing_ok=True)
        folder.path.rmdir()
