"""Lets any number of handles and processes open one folder.

The handles of a process share a `_SharedFolder`. Of the processes, the one with the folder's lock is the *host*, and
runs the nodes: an application in its helper process, a command by itself. The others keep trying that lock. All handles
are ordinary clients, to which a takeover is a restart of the nodes: they send a write again with its request id, and
the log applies it once.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from ..cluster.api.client.loop_thread import LoopThread
from ..cluster.api.connection.local_claims import check_access
from ..cluster.api.connection.local_session import Session, mark_open, path_hash
from ..cluster.api.connection.local_stores import (
    LOCK_FILE,
    START_S,
    find_local_store,
    has_data,
    is_local_folder,
    remark_on_host,
)
from ..cluster.api.connection.socket_calls import SocketStub
from ..cluster.base.support.finalizers import finalize
from ..cluster.base.support.helper_process import find_python
from ..cluster.base.support.own_folder import FolderLock, FolderLost, OwnFolder
from ..cluster.base.support.per_process import PerProcess
from ..cluster.base.support.unshared_files import close_unshared
from ..cluster.errors import ConfigError, InvalidRequest, Unavailable
from ..cluster.model.config.changes import changed_keys, name_keys
from ..cluster.model.config.model import Config
from ..cluster.operations.router.state.file import StoredState, read_state, state_path
from ..cluster.version import CLUSTER_VERSION
from .config import ConfigLike, explained_errors, local_config
from .server_client import HelperEnded, ServerProcess

if TYPE_CHECKING:
    from ..cluster.operations.router.expiry_guard import Confirm
    from .server import LocalServer

T = TypeVar("T")

FolderLike = str | os.PathLike[str]

_OPENING_POLL_S = 0.02
_STANDBY_POLL_S = 0.1
_AFTER_FAILURE_S = 2.0

logger = logging.getLogger(__name__)


class Share:
    """One handle's part in a folder. `folder`, `config`: see `timetier.local`. Raises ConfigError, InvalidRequest.

    `is_guest`: it takes the store as it is, like a command. It keeps no program from bringing another configuration,
    and leaves the folder usable for the release that has written it. `never_forks`: the nodes may run in this process.
    `confirm`: see `LocalServer`; only with `never_forks`.
    """

    def __init__(
        self,
        folder: FolderLike | None,
        config: ConfigLike | None,
        *,
        is_guest: bool = False,
        never_forks: bool = False,
        confirm: Confirm | None = None,
    ) -> None:
        if not isinstance(folder, str | os.PathLike | None) or folder == "":
            raise InvalidRequest(f"folder={folder!r}: pass a path, or None for a temporary folder")
        self.is_open = True
        self.is_guest = is_guest
        self.confirm = confirm
        self.never_forks = never_forks or is_guest
        self.makes_temporary = folder is None
        with explained_errors(folder or "a temporary folder"), contextlib.ExitStack() as undo:
            if folder is None:
                undo.callback(os.rmdir, folder := tempfile.mkdtemp(prefix="timetier-"))
            try:
                self.folder = path = Path(folder).expanduser().resolve()
            except (ValueError, RuntimeError) as error:  # such as "~data" for "~/data"
                raise InvalidRequest(f"folder={folder!r} is not a valid path: {error}") from None
            check_access(path)
            if has_data(path) and not is_local_folder(path):
                raise ConfigError(f"{path} has a cluster's data: start it with `timetier up`, or use another folder")
            self.config = None if config is None else local_config(config, path)
            self._shared = _process().add(self)
            undo.pop_all()

    async def open(self) -> str:
        """Return the Router's socket once it serves. Raises ConfigError, Unavailable; call `close` even then."""
        with explained_errors(self.folder):
            return await self._shared.on_own_loop(self._shared.admit(self))

    async def close(self) -> None:
        """Give it up. With the last share, this process leaves the store to the others, or ends it."""
        if _process().remove(self, self._shared):
            await self._shared.end()

    def abandon(self) -> None:
        """Stop counting, without a lock or a wait. The store runs until the last other share closes, or until exit."""
        self.is_open = False


class _Process:
    """The open folders of this process, by device and inode."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self._folders: dict[tuple[int, int], _SharedFolder] = {}

    def add(self, share: Share) -> _SharedFolder:
        own = OwnFolder(share.folder).open(create=True)
        with self.lock, own.entered() as anchor:
            facts = anchor.stat()
            identity = facts.st_dev, facts.st_ino
            if identity in self._folders:
                own.close()
            else:
                self._folders[identity] = _SharedFolder(identity, own, anchor)
            self._folders[identity].shares.add(share)
            return self._folders[identity]

    def remove(self, share: Share, shared: _SharedFolder) -> bool:
        """Return whether it was the last share of its folder."""
        with self.lock:
            was_open, share.is_open = share.is_open, False
            if not was_open or any(other.is_open for other in shared.shares):
                return False
            return self.forget(shared)

    def forget(self, shared: _SharedFolder) -> bool:
        """Return False for a folder that has ended, or that the parent of this process has opened."""
        return self._folders.get(shared.identity) is shared and bool(self._folders.pop(shared.identity))


_process = PerProcess(_Process)


class _SharedFolder:
    """This process's part in a store, on an event loop in its own thread."""

    def __init__(self, identity: tuple[int, int], own: OwnFolder, anchor: Path) -> None:
        self.identity = identity
        self.shares: weakref.WeakSet[Share] = weakref.WeakSet()  # under `_Process.lock`
        self._admitted: weakref.WeakSet[Share] = weakref.WeakSet()  # without guests
        self._own = own
        with contextlib.ExitStack() as files:
            files.callback(own.close)
            self._session = files.enter_context(contextlib.closing(Session(anchor)))
            files.callback(close_unshared, mark_open(anchor))
            self._thread = LoopThread("timetier-local-store")
            self._files = files.pop_all()
        self._is_member = False  # of the session; a process with only guests is none
        self._may_fork = False
        self._cluster_id = ""
        self._server: LocalServer | ServerProcess | None = None
        self._hosting = contextlib.AsyncExitStack()
        self._standby: asyncio.Task[None] | None = None
        self._changing = asyncio.Lock()
        # Unlike with `atexit`, its clients end first. This object stays referenced, so it is called only at exit.
        self._at_exit = finalize(self, self._end_at_exit)

    async def on_own_loop(self, work: Coroutine[Any, Any, T]) -> T:
        # A cancelled caller must not leave a part half started or half stopped.
        return await asyncio.shield(asyncio.wrap_future(self._thread.submit(work)))

    async def end(self) -> None:
        self._at_exit.detach()
        ending = self._thread.submit(self._end())
        try:
            await asyncio.shield(asyncio.wrap_future(ending))
        finally:
            ending.add_done_callback(lambda _: self._thread.stop())

    def _end_at_exit(self) -> None:
        if _process().forget(self):
            self._thread.run(self._end())

    # ------------------------------------------------------------ opening

    async def admit(self, share: Share) -> str:
        async with self._changing:
            self._may_fork = self._may_fork or not share.never_forks
            try:
                try:
                    socket = await self._reach(share)
                except HelperEnded:  # a second helper tells a kill from a broken installation
                    socket = await self._reach(share)
                self._cluster_id = self._cluster_id or read_state(state_path(self._own.path)).cluster_id
                if not share.is_guest:
                    self._admitted.add(share)
                    self._is_member = True
            finally:
                await self._settle_lock()
            self._standby = self._standby or asyncio.create_task(self._stand_by())
            return socket

    async def _settle_lock(self) -> None:
        if not self._is_member:
            self._session.leave()
        while self._is_member and not self._session.try_join():  # noqa: ASYNC110  (a lock of a file has no event)
            await asyncio.sleep(_OPENING_POLL_S)

    async def _reach(self, share: Share) -> str:
        now, is_alone = asyncio.get_running_loop().time, False
        deadline = now() + START_S
        while share.is_open and now() < deadline:
            if share.is_guest:
                may_enter = self._may_host()
            else:
                is_alone = is_alone or (not self._is_member and self._session.try_alone())
                may_enter = is_alone or self._session.try_join()
            keys = _differences(self._stored(), share.config) if may_enter and not is_alone else []
            if keys and not (is_alone := self._try_alone_again()):
                raise self._conflict(keys)
            if is_alone:
                await self._begin_session(share)
            if may_enter and (socket := await self._host_or_find(share)):
                return socket
            await asyncio.sleep(_OPENING_POLL_S)
        raise Unavailable(
            f"another process has locked {self._own.path}, and does not serve it to this one: try again if it is still "
            "starting; end it if it is suspended, of another user, or in another container"
            + remark_on_host(self._own.path)
        )

    def _try_alone_again(self) -> bool:
        """Return True if only handles that the program has dropped, or a passing look at the lock, were in the way."""
        if self._admitted:
            gc.collect()
        if any(share.is_open for share in self._admitted):
            return False
        return self._session.try_alone(keeps_state=self._is_member)

    async def _begin_session(self, share: Share) -> None:
        """Stop a host that only has guests, if the store has to start with another configuration or cluster version."""
        if share.makes_temporary:
            self._session.change(temporary=path_hash(self._own.path))
        running = find_local_store(self._own.path)
        if (running is None and self._server is None) or (stored := self._stored()) is None:
            return
        keys = _differences(stored, share.config)
        if not keys and stored.cluster_version >= CLUSTER_VERSION:
            return
        if running is None or self._server is not None:
            await self._stop_hosting()
            return
        try:
            await SocketStub(running.socket).call("hand_over")
        except Unavailable:
            pass  # it has ended meanwhile, or is asked again
        except InvalidRequest:  # it is in use
            if keys:
                raise self._conflict(keys) from None

    async def _host_or_find(self, share: Share) -> str:
        """Return the socket of a store that suits the share; "" if there is none yet."""
        if self._server is None and await self._try_to_host(
            share.config, upgrades=not share.is_guest, confirm=share.confirm
        ):
            assert self._server is not None
            return self._server.socket
        running = self._server or find_local_store(self._own.path)
        return "" if running is None or _differences(self._stored(), share.config) else running.socket

    def _stored(self) -> StoredState | None:
        """Return the Router's state. Raises FolderLost if the store that this process has opened is gone."""
        with self._own.entered():
            path = state_path(self._own.path)
            stored = read_state(path) if path.exists() else None
        if self._cluster_id and (stored is None or stored.cluster_id != self._cluster_id):
            raise FolderLost.at(self._own.path)
        return stored

    def _conflict(self, keys: list[str]) -> ConfigError:
        running = find_local_store(self._own.path)
        host = "" if running is None else " in this process" if self._server else f" in process {running.pid}"
        return ConfigError(
            f"the local store in {self._own.path} is open{host} with another configuration ({name_keys(keys)}): "
            "pass the same one or none, or first close the store wherever it is open"
        )

    # ------------------------------------------------------------ hosting

    def _may_host(self) -> bool:
        """Return False while another process begins a session, for which a guest makes way."""
        if self._is_member:
            return True
        try:
            return self._session.try_alone() or self._session.try_join()
        finally:
            self._session.leave()

    async def _try_to_host(self, config: Config | None, *, upgrades: bool, confirm: Confirm | None = None) -> bool:
        try:
            with self._own.entered() as anchor:
                lock = FolderLock(anchor, LOCK_FILE)
        except BlockingIOError:
            return False
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(lock.release)
            check_access(self._own.path)
            if self._cluster_id:
                self._stored()  # a takeover must not create a store, or open another one
            server = self._new_server(lock, confirm)
            stack.push_async_callback(server.stop)
            if not await server.start(config, upgrades=upgrades):
                return False
            self._server, self._hosting = server, stack.pop_all()
        return True

    def _new_server(self, lock: FolderLock, confirm: Confirm | None) -> LocalServer | ServerProcess:
        if self._may_fork and find_python():
            return ServerProcess(self._own, lock)
        from .server import LocalServer, outlast_thread_pools  # loads RocksDB

        outlast_thread_pools()
        return LocalServer(self._own, confirm=confirm)

    async def _stop_hosting(self) -> None:
        if self._server is not None:
            self._server.is_over.set()  # for `_stand_by`
        self._server = None
        await self._hosting.aclose()

    async def _stand_by(self) -> None:
        """Take the store over whenever it has no host."""
        logged = ""
        while True:
            await (asyncio.sleep(_STANDBY_POLL_S) if self._server is None else self._server.is_over.wait())
            try:
                async with self._changing:
                    if self._server is not None and self._server.is_over.is_set():
                        await self._stop_hosting()
                    elif self._server is None and self._may_host():
                        await self._try_to_host(None, upgrades=self._is_member)
            except Exception as error:  # such as a full disk, which may pass
                if str(error) != logged:
                    logger.warning("can't take over the local store in %s: %s", self._own.path, logged := str(error))
                await asyncio.sleep(_AFTER_FAILURE_S)

    async def _end(self) -> None:
        async with self._changing:
            if self._standby is not None:
                self._standby.cancel()
            with self._files:
                try:
                    await self._stop_hosting()
                finally:
                    is_temporary = self._session.read().temporary == path_hash(self._own.path)
                    if self._session.try_alone() and is_temporary:
                        _remove(self._own)


def _differences(stored: StoredState | None, config: Config | None) -> list[str]:
    if stored is None or config is None:
        return []
    kept = Config.of_running_cluster(stored.config)
    return [key for key in changed_keys(kept, config.replacing(kept)) if key != "data_dir"]


def _remove(folder: OwnFolder) -> None:
    """Remove a temporary folder, unless another one has taken its place."""
    with contextlib.suppress(OSError), folder.entered() as anchor:
        for path in anchor.iterdir():
            shutil.rmtree(path, ignore_errors=True)
            path.unlink(missing_ok=True)
        folder.path.rmdir()
