"""The helper makes the run of the sink that was due when its store was closed, so that no program waits for it.

The store has stopped by then, and its folder may be copied, moved, removed or opened again. So the helper first waits
until the folder is left alone, and then starts the store for itself: without a note, so that nobody else can use it. It
stops as soon as the folder is opened or moved. Whoever opens it finds the run still due.

Where a helper does not outlast its program, as in a container, `LocalServer.stop` makes the run in the end.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

from ..cluster.api.connection.local_claims import check_access
from ..cluster.api.connection.local_session import OPEN_FILE, is_open
from ..cluster.api.connection.local_stores import LOCK_FILE, has_data
from ..cluster.base.support.own_folder import FolderLock, OwnFolder, is_at
from .readers import Readers
from .server import LocalServer

_POLL_S = 0.02
_CLOSING_S = 0.5  # the program that has closed the store still has its folder open for a moment
_QUIET_S = 2.0
_UNWATCHED_QUIET_S = 60.0  # for a copy that can't be seen
_LONGEST_WAIT_S = 3_600.0


class UnattendedRun:
    """Make it before the program hears that its store has stopped, so that it sees all readers. Raises OSError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._identity = folder.stat()  # an open descriptor would keep its disk from being unmounted
        self._readers: Readers | None = None
        with contextlib.suppress(OSError):
            self._readers = Readers(folder, ignored=OPEN_FILE)

    async def wait_until_left_alone(self) -> bool:
        """Return False if the run is no longer this helper's to make."""
        now = asyncio.get_running_loop().time
        quiet_s = _UNWATCHED_QUIET_S if self._readers is None else _QUIET_S
        began = used = now()
        try:
            await asyncio.sleep(_CLOSING_S)
            while self._is_unattended() and now() < began + _LONGEST_WAIT_S:
                if self._readers is not None and self._readers.are_at_work():
                    used = now()
                elif now() > used + quiet_s:
                    return True
                await asyncio.sleep(_POLL_S)
            return False
        finally:
            if self._readers is not None:
                self._readers.close()

    async def make(self) -> None:
        """Run the store until its sink has caught up, or somebody else wants the folder. Errors: as of its start."""
        async with contextlib.AsyncExitStack() as stack:
            own = stack.enter_context(contextlib.closing(OwnFolder(self._folder).open()))
            with own.entered() as anchor:
                try:
                    stack.callback(FolderLock(anchor, LOCK_FILE).release)
                except BlockingIOError:
                    return
            if not (self._is_unattended() and has_data(self._folder)):
                return
            check_access(self._folder)
            server = LocalServer(own, is_unattended=True)
            stack.push_async_callback(server.stop)
            if await server.start(None, upgrades=False):
                while self._is_unattended() and await server.catch_up():  # noqa: ASYNC110  (a lock has no event)
                    await asyncio.sleep(_POLL_S)

    def _is_unattended(self) -> bool:
        return is_at(self._folder, self._identity) and not is_open(self._folder)


def leave_output() -> None:
    """Close the stderr that the helper shares with its program: whoever reads that would wait for the helper's end."""
    os.dup2(nowhere := os.open(os.devnull, os.O_WRONLY), 2)
    os.close(nowhere)
