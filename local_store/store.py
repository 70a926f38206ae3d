"""`LocalStore` and `AsyncLocalStore`: a client that owns its store, with the calls that take an operator's place."""

from __future__ import annotations

import asyncio
import warnings
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self, cast

from ..cluster.client.catalog.table_listing import written_tables
from ..cluster.client.loop_thread import LoopThread
from ..cluster.client.store_interface import TableStore
from ..cluster.client.sync_store import Store, documented_by
from ..cluster.client.types import GatewayAccess
from ..cluster.config.fields import parse_duration
from ..cluster.connection.local_connection import LocalClient
from ..cluster.connection.sink_following import follow_run
from ..cluster.errors import InvalidRequest, Unavailable
from ..cluster.router.sink_options import SinkOptions
from ..cluster.scripting.clocks import read_clocks
from ..cluster.scripting.drive import drive
from ..cluster.status.job_states import SUCCEEDED

if TYPE_CHECKING:
    from .config import ConfigLike
    from .server import FolderLike, LocalServer

_POLL_S = 0.01
_RETRY_S = 0.1
_LONGEST_ADVANCE_S = 100 * 365 * 86_400  # timestamps in nanoseconds end in 2262


class AsyncLocalStore(LocalClient):
    """A `LocalStore` for one event loop, with all calls of `AsyncStore`. Get one by `await timetier.local_async()`."""

    _server: LocalServer

    @classmethod
    async def open(cls, folder: FolderLike | None, config: ConfigLike | None) -> Self:
        """See `timetier.local`."""
        from .server import LocalServer  # only now, so that `from timetier import *` stays light

        server = LocalServer(folder, config)
        try:
            await server.start()
            store = await cls.connect(str(server.socket))
        except BaseException:
            await server.stop()
            raise
        store._server = server
        store.use_clock(server.clock.wall_s)
        return store

    @property
    def folder(self) -> Path:
        """The folder of its data. While the store is open, commands reach it with `--data-dir FOLDER`."""
        return self._server.folder

    async def gateway(self, port: int = 0) -> GatewayAccess:
        """Serve the store over HTTP until it is closed; return the `url`, and a `token` that has all rights.

        `port`: 0 for any free one. Later calls return the same gateway. Raises ConfigError if the port is taken.
        """
        self._check_open()
        if type(port) is not int or not 0 <= port <= 65_535:
            raise InvalidRequest(f"port={port!r}: pass a number up to 65535, or 0 for any free one")
        return await self._server.gateway(port)

    async def _running_gateway(self) -> GatewayAccess | None:
        return self._server.running_gateway

    async def set_policy(self, table: str, **policy: Any) -> None:
        """Change the policy of a `table`, as `timetier tables set` does, but without asking.

        `policy`: keys of a table in the configuration, such as `retention="90d"` or `keep_last=100`; the others keep
        their values. Open the table afterwards, since a `Table` keeps the policy that it began with.
        """
        self._check_open()
        if not isinstance(table, str):
            raise InvalidRequest(f"table is a {type(table).__name__}: pass its name")
        policy = {key: one.total_seconds() if isinstance(one, timedelta) else one for key, one in policy.items()}
        if wrong := [key for key, one in policy.items() if not isinstance(one, str | int | float | None)]:
            raise InvalidRequest(f"{wrong[0]}={policy[wrong[0]]!r}: pass it as in the configuration")
        written = await drive(written_tables(self.view, with_emptied=True), self.carrier)
        await self.router_call("set_table", table, policy, table not in written)
        await self.refresh_topology()

    async def sink(
        self, *, before: int | str | None = None, by_event_time: bool = False, purge: bool = False
    ) -> dict[str, Any]:
        """Run the sink once, and return the report of `timetier sink --json`. Raises Unavailable if the run fails.

        It moves old items to the cold tier, and applies `retention`, `keep_last` and `idle_after`. `before`,
        `by_event_time`, `purge`: as the options of that command. It warns while expiry waits for `confirm_clock()`.
        """
        self._check_open()
        if not isinstance(before, int | str | None):
            raise InvalidRequest(f"before={before!r}: pass a timestamp or an ISO date")
        options = SinkOptions(before, bool(by_event_time), purge=bool(purge))
        report = await follow_run(self._stub, await self.router_call("start_sink", options), poll_s=_POLL_S)
        if report["state"] != SUCCEEDED:
            raise Unavailable(f"the run of the sink has not succeeded: {report['reason'] or report['state']}")
        if report.get("expiry_held_at"):
            warnings.warn(
                "the store was closed for more than a day, or the clock has jumped, so retention and idle_after don't "
                "count that time: if this machine's clock is right, call store.confirm_clock() before sink()",
                stacklevel=1,  # the caller of a blocking store is in another thread
            )
        return dict(report)

    async def confirm_clock(self) -> None:
        """Accept this machine's clock after a stop of over 26 hours, or a jump, as `timetier clocks --confirm` does.

        The next `sink()` deletes for good what has expired by it. Raises Unavailable.
        """
        self._check_open()
        nodes = self.view.routing.storage_nodes(0)
        ends_s = self.view.now() + self.view.settings.timeout_s
        while True:  # another process may be taking the store over
            (reading,) = (await drive(read_clocks(self.view, nodes, confirm=True), self.carrier)).values()
            if not isinstance(reading, str):
                return
            if self.view.now() > ends_s:
                raise Unavailable(f"the clock is not confirmed: {reading}")
            await asyncio.sleep(_RETRY_S)

    async def advance_clock(self, by: timedelta | float | str) -> None:
        """Move the store's clock forward `by` a duration: a `timedelta`, seconds, or text such as "90d".

        Appended items get the new time, and the next `sink()` goes by it. Tokens keep the real time. Only a store in a
        temporary folder allows it, since kept data would lie in the future afterwards.
        """
        self._check_open()
        if not self._server.is_temporary:
            raise InvalidRequest("advance_clock() needs a temporary store, as from timetier.local() without a folder")
        try:
            seconds = by.total_seconds() if isinstance(by, timedelta) else parse_duration(by)
        except (ValueError, OverflowError):
            seconds = -1.0
        if not 0 <= seconds <= _LONGEST_ADVANCE_S - self._server.clock.ahead_s:
            raise InvalidRequest(f"by={by!r}: pass a duration such as '90d', forward, and 100 years in all at most")
        await self._server.move_clock(seconds)

    async def _release(self) -> None:
        await self._server.stop()


class LocalStore(Store):
    """A store that runs in this process, from `timetier.local()`. It has all calls of `Store`, and ends when closed."""

    # Not left to the garbage collector, which may run in the very thread that it would have to wait for.
    _not_closed: ClassVar[set[LocalStore]] = set()

    def __init__(self, store: TableStore, thread: LoopThread) -> None:
        super().__init__(store, thread)
        self._not_closed.add(self)

    def close(self) -> None:
        """Stop the store, and remove a temporary folder. It is also called when the process exits."""
        super().close()
        self._not_closed.discard(self)

    @property
    def folder(self) -> Path:
        """The folder of its data. While the store is open, commands reach it with `--data-dir FOLDER`."""
        return self._local.folder

    @documented_by(AsyncLocalStore.gateway)
    def gateway(self, port: int = 0) -> GatewayAccess:
        return self.run(self._local.gateway(port))

    @documented_by(AsyncLocalStore.set_policy)
    def set_policy(self, table: str, **policy: Any) -> None:
        self.run(self._local.set_policy(table, **policy))

    @documented_by(AsyncLocalStore.sink)
    def sink(
        self, *, before: int | str | None = None, by_event_time: bool = False, purge: bool = False
    ) -> dict[str, Any]:
        return self.run(self._local.sink(before=before, by_event_time=by_event_time, purge=purge))

    @documented_by(AsyncLocalStore.confirm_clock)
    def confirm_clock(self) -> None:
        self.run(self._local.confirm_clock())

    @documented_by(AsyncLocalStore.advance_clock)
    def advance_clock(self, by: timedelta | float | str) -> None:
        self.run(self._local.advance_clock(by))

    @property
    def _local(self) -> AsyncLocalStore:
        return cast(AsyncLocalStore, self._store)
