"""Runs the Router, nodes and gateway of a local store, in the process that has locked its folder."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shlex
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from functools import partial
from typing import Any, TypeVar
from urllib.parse import urlsplit

from ..cluster.access.catalog.table_listing import written_tables
from ..cluster.api.client.types import GatewayAccess
from ..cluster.api.connection import local_stores
from ..cluster.api.connection.local_claims import claimed
from ..cluster.api.connection.local_connection import LocalClient
from ..cluster.api.connection.local_session import Session, path_hash
from ..cluster.api.connection.socket_calls import SocketServer
from ..cluster.base.status.sink_runs import StartedRun
from ..cluster.base.support.own_folder import OwnFolder
from ..cluster.base.support.task_runner import TaskRunner
from ..cluster.errors import InvalidRequest, TimeTierError
from ..cluster.infra.folders.folder_identity import FolderLocked
from ..cluster.infra.scripting.drive import drive
from ..cluster.infra.scripting.view import View
from ..cluster.infra.transports.base import Transport
from ..cluster.model.config.model import Config
from ..cluster.operations.router.erasure_keeper import ErasureKeeper
from ..cluster.operations.router.expiry_guard import Confirm, find_sooner_expiry, refuse
from ..cluster.operations.router.state.router_state import RouterState
from ..cluster.operations.sink.chunks.startup import convert_at_start
from ..cluster.version import CLUSTER_VERSION, describe_forced_upgrade
from .clock import HELD_EXPIRY, BootNote, Clock
from .config import local_config
from .nodes import Nodes
from .router import LocalRouter
from .sink_schedule import POLL_S
from .sockets import socket_folder

T = TypeVar("T")

_CONVERSION_S = local_stores.START_S / 2  # one that takes longer goes on while the store serves

_PUT_OFF_FILE = "local-store.put-off"  # is empty: its time says when a stop first left the run that is due

logger = logging.getLogger(__name__)


class LocalServer:
    """All of a local store but its clients, on the running event loop.

    `socket`: of its Router, for `LocalClient.connect`. `is_over`: set when it is to be stopped for another process.
    `leaves_run`: it has stopped while a run of the sink was due. `is_unattended`: it only makes that run.
    `confirm`: see `expiry_guard.py`; None refuses. `on_gateway`: is called before its gateway starts.
    """

    def __init__(
        self,
        folder: OwnFolder,
        *,
        is_unattended: bool = False,
        confirm: Confirm | None = None,
        on_gateway: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_gateway = on_gateway
        self._confirm = confirm or partial(refuse, options=f" --data-dir {shlex.quote(str(folder.path))}")
        self.socket = ""
        self.leaves_run = False
        self._is_unattended = is_unattended
        self._owes_runs = False  # whether its stop must see to a run that is due
        self._behind_at = 0.0  # see `catch_up`
        self.is_over = asyncio.Event()
        self._own = folder
        self._clock = Clock()
        self._stack = contextlib.AsyncExitStack()
        # Held while parts start or stop. A call that waits for it during a stop is cut off, and goes to the next host.
        self._changing = asyncio.Lock()
        self._gateway: GatewayAccess | None = None
        self._gateway_port = -1
        self._nodes: Nodes
        self._router: LocalRouter
        self._session: Session

    async def start(self, config: Config | None, *, upgrades: bool) -> bool:
        """Return True when the store serves, and False if a dying host still has a node's folder. Always call `stop`.

        `config`: None for the folder's. `upgrades`: raise the cluster version. Errors: see `explained_errors`.
        """
        async with self._changing:
            try:
                await self._start(config, upgrades)
            except FolderLocked:
                return False
        return True

    async def stop(self) -> None:
        try:
            if self._owes_runs:
                self._owes_runs = False
                with contextlib.suppress(OSError):  # its folder is gone
                    await self._put_off_run()
        finally:
            async with self._changing:
                await self._stack.aclose()

    async def catch_up(self) -> bool:
        """Start the run of the sink that was due at the start, or at the last move of the clock. True until it ends."""
        return await self._router.sinks.catch_up(self._behind_at)

    async def _put_off_run(self) -> None:
        """Leave a run that is due to the helper, or to the next opener. If that has failed for too long, make it."""
        sinks, now = self._router.sinks, self._clock.wall_s()
        if not sinks.is_behind(now):
            return
        if await self._nodes.holds_expiry():
            logger.warning("%s", HELD_EXPIRY)
        with self._own.entered() as anchor:
            note = anchor / _PUT_OFF_FILE
            if not note.exists() or not sinks.last_ended_at < note.stat().st_mtime <= now:
                note.touch(0o600)
            self.leaves_run = now - note.stat().st_mtime < sinks.max_wait_s
        if not self.leaves_run:
            logger.warning("the local store in %s is never open for long enough: its sink runs now", self._own.path)
            while await sinks.catch_up(now):  # noqa: ASYNC110  (it has no event)
                await asyncio.sleep(POLL_S)

    async def _start(self, config: Config | None, upgrades: bool) -> None:
        stack, folder = self._stack, self._own.path
        stack.enter_context(claimed(self._own))
        with self._own.entered() as anchor:
            self._session = stack.enter_context(contextlib.closing(Session(anchor)))
        is_new = not local_stores.has_data(folder)
        if config is None and is_new:
            config = local_config({}, folder)
        # Each start brings a new secret: the folder may be a copy.
        state = RouterState.open(
            folder, local_stores.NAMESPACE, config if is_new else None, ray_session=local_stores.new_session()
        )
        stack.callback(state.store.folder.close)
        before = state.config, state.tables.overrides
        if config is not None and not is_new:
            state.settings.start_with(config, ())
        if upgrades:
            state.settings.raise_cluster_version(CLUSTER_VERSION)  # no node of an earlier release is left
        elif former := state.settings.leave_old_cluster_version():
            logger.warning("%s", describe_forced_upgrade(former))
        socket = stack.enter_context(socket_folder(self._own)) / "router.sock"
        self.socket = str(socket)
        inherited = self._session.read()
        self._clock.ahead_s += inherited.ahead_s
        self._nodes = nodes = Nodes(state, socket.parent, self._clock, BootNote(self._own, self._clock))
        await nodes.start(stack)
        if inherited.ahead_s:  # days that the last host has skipped, and not stored, would look like a long stop
            await nodes.confirm_clock()
        self._router = LocalRouter(state, self._clock, nodes, self._connect, is_temporary=self._is_temporary)
        self._behind_at = self._clock.wall_s()
        own: list[Callable[..., Any]] = [self.hello, self.start_sink, self.follow_schedule, self.advance_clock]
        own += [self.gateway, self.running_gateway, self.hand_over]
        erasures = ErasureKeeper(state, self._scripting)
        methods = self._router.methods()
        methods["spread_erasures"], methods["erasure_records"] = erasures.spread, erasures.records
        calls = SocketServer(socket, methods | {method.__name__: method for method in own})
        stack.push_async_callback(calls.stop)
        await calls.start()
        stack.push_async_callback(self._router.stop)
        if config is not None and not state.settings.has_config(config):
            try:
                await self._apply_stricter_policies(state, config)
            except BaseException:
                state.settings.revert(*before)
                raise
        if self._is_unattended:
            self._router.sinks.follow_schedule()
            return
        tasks = TaskRunner("the local store")
        stack.push_async_callback(tasks.stop)
        erasures.keep_following(tasks, at_once=not is_new)  # it may be open for a moment only
        if not is_new:
            await asyncio.wait([tasks.spawn("chunks", self._convert_chunks())], timeout=_CONVERSION_S)
        stack.enter_context(local_stores.noted_in(folder, folder, socket))
        if inherited.has_schedule:
            self._follow_schedule()
        if inherited.gateway_port:
            try:
                await self._start_gateway(inherited.gateway_port)
            except TimeTierError as error:
                logger.warning("the local store in %s continues without its gateway: %s", folder, error)

    async def _apply_stricter_policies(self, state: RouterState, config: Config) -> None:
        """Put in force what `Settings.start_with` has left out. No other client knows of the store yet."""
        async with await self._connect() as store:
            written = await drive(written_tables(store.view, with_emptied=True), store.transport)
            changes = state.settings.policy_changes(config)
            if not self._is_temporary and (
                found := await drive(find_sooner_expiry(store.view, changes), store.transport)
            ):
                self._confirm(found)
        state.settings.configure(config, (), written)
        self._nodes.update(state.topology())

    @property
    def _is_temporary(self) -> bool:
        return self._session.read().temporary == path_hash(self._own.path)

    def _follow_schedule(self) -> None:
        self._router.sinks.follow_schedule()
        self._owes_runs = not self._is_temporary

    async def _connect(self) -> LocalClient:
        client = await LocalClient.connect(self.socket)
        client.use_clock(self._clock.wall_s)
        return client

    @contextlib.asynccontextmanager
    async def _scripting(self) -> AsyncIterator[tuple[View, Transport]]:
        async with await self._connect() as store:
            yield store.view, store.transport

    async def _convert_chunks(self) -> None:
        try:
            async with await self._connect() as store:
                await drive(convert_at_start(store.view), store.transport)
        except TimeTierError as error:
            logger.warning("large values of an earlier release may not be converted yet: %s", error)

    async def _start_gateway(self, port: int) -> GatewayAccess:
        from .gateway import start_gateway  # most local stores have none, and should start sooner

        self._on_gateway()
        async with contextlib.AsyncExitStack() as stack:
            store = await stack.enter_async_context(await self._connect())
            self._gateway = await start_gateway(store, self._own, port, stack)
            self._gateway_port = urlsplit(self._gateway.url).port or port
            self._stack.push_async_exit(stack.pop_all())
        return self._gateway

    # ------------------------------------------------------------ calls of clients, which repeat them at the next host

    async def hello(self) -> dict[str, Any]:
        return {**await self._router.hello(), "is_temporary": self._is_temporary}

    async def start_sink(self, options: dict[str, Any]) -> StartedRun:
        async with self._changing:
            return await self._router.start_sink(options)

    async def follow_schedule(self) -> None:
        """Run the sink by its schedule from now on. Programs ask for that; a command only does what it was told."""
        async with self._changing:
            self._session.change(has_schedule=True)
            self._follow_schedule()

    async def advance_clock(self, seconds: float, call_id: int) -> bool:
        """Move the clock forward between two steps of the nodes, which would else see one of their clocks jump.

        Return `catch_up`: the caller asks again, with 0 seconds.
        """
        if seconds and (state := self._session.read()).last_advance != call_id:
            self._session.change(ahead_s=state.ahead_s + seconds, last_advance=call_id)
            self._clock.ahead_s += seconds
            self._behind_at = self._clock.wall_s()
        return await self.catch_up()

    async def gateway(self, port: int) -> GatewayAccess:
        """Start the gateway unless it runs. Raises ConfigError."""
        async with self._changing:
            access = self._gateway or await self._start_gateway(port)
            self._session.change(gateway_port=self._gateway_port)
            return access

    async def running_gateway(self) -> GatewayAccess | None:
        async with self._changing:
            return self._gateway

    async def hand_over(self) -> None:
        """Make way for the process that is alone in the session. It only thinks so if that file was deleted."""
        if self._session.try_join():
            self._session.leave()
            raise InvalidRequest("the local store is in use")
        self._owes_runs = False
        self.is_over.set()


def outlast_thread_pools() -> None:
    """Let this loop do the work of threads itself once the main thread has ended, when Python's pools take no more.

    The program's other threads and its exit handlers may still use the store then, and it has yet to be stopped.
    """
    loop = asyncio.get_running_loop()
    in_thread = partial(type(loop).run_in_executor, loop)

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
