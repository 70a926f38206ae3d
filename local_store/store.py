"""`LocalStore` and `AsyncLocalStore`: a client that keeps its store open, with the calls of an operator."""

from __future__ import annotations

import asyncio
import warnings
import weakref
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self, cast

from ..cluster.access.catalog.table_listing import written_tables
from ..cluster.api.client.loop_thread import LoopThread
from ..cluster.api.client.sync_store import Store
from ..cluster.api.client.twins import blocking
from ..cluster.api.client.types import GatewayAccess
from ..cluster.api.connection.local_connection import LocalClient
from ..cluster.api.connection.local_stores import START_S, has_data
from ..cluster.base.status.job_states import ENDED, INTERRUPTED, SUCCEEDED
from ..cluster.base.status.sink_runs import SinkResult
from ..cluster.base.support.durations import parse_duration
from ..cluster.base.support.monkey_patches import refuse_frozen_loop
from ..cluster.base.support.public_names import public
from ..cluster.errors import InvalidRequest, Unavailable
from ..cluster.infra.scripting.clocks import read_clocks
from ..cluster.infra.scripting.drive import drive
from ..cluster.operations.router.sink_options import SinkOptions
from ..cluster.operations.router.state.new_policies import check_changes
from ..cluster.operations.sink_job.sink_following import follow_run
from .clock import HELD_EXPIRY

if TYPE_CHECKING:
    from ..cluster.operations.router.expiry_guard import Confirm
    from .config import ConfigLike
    from .sharing import FolderLike, Share

_POLL_S = 0.01
_RETRY_S = 0.1
_LONGEST_ADVANCE_S = 100 * 365 * 86_400  # timestamps in nanoseconds end in 2262


@public
class AsyncLocalStore(LocalClient):
    """A `LocalStore` for one event loop, with all calls of `AsyncStore`. Get one by `await timetier.local_async()`."""

    _server: Share  # its part in the nodes, whichever process runs them

    @classmethod
    async def open(
        cls,
        folder: FolderLike | None,
        config: ConfigLike | None,
        *,
        is_guest: bool = False,
        never_forks: bool = False,
        confirm: Confirm | None = None,
    ) -> Self:
        """See `timetier.local`, and `Share` for the flags."""
        from .sharing import Share  # only now, so that `from timetier import *` stays light

        refuse_frozen_loop(asyncio.get_running_loop().time)
        return await cls._open_share(Share(folder, config, is_guest=is_guest, never_forks=never_forks, confirm=confirm))

    async def _connect_in_child(self) -> Self:
        from ..cluster.api.connection.local_claims import check_access
        from .config import explained_errors
        from .sharing import Share

        with explained_errors(self.folder):
            check_access(self.folder)  # a server may give its workers to another user
        if not (self.greeting.stub.has_its_folder() and has_data(self.folder)):  # else this would create a store
            raise Unavailable(f"the local store in {self.folder} has ended, and its folder is gone: open another one")
        share = Share(self.folder, None, is_guest=self._server.is_guest)
        share.makes_temporary = self.greeting.temporary is not None
        return await self._open_share(share)

    @classmethod
    async def _open_share(cls, share: Share) -> Self:
        try:
            store = await cls.connect(await share.open(), str(share.folder))
        except BaseException:
            await share.close()
            raise
        store._server = share
        try:
            if not share.is_guest:
                await store.router_call("follow_schedule", timeout_s=START_S)
        except BaseException:
            await store.close()
            raise
        return store

    @property
    def folder(self) -> Path:
        """The folder of its data. Commands reach it with `--data-dir FOLDER`."""
        return self._server.folder

    async def gateway(self, port: int = 0) -> GatewayAccess:
        """Serve the store over HTTP until it ends; return the `url`, and a `token` that has all rights.

        `port`: 0 for any free one. All handles get the same gateway. Raises ConfigError if the port is taken.
        """
        self._check_open()
        if type(port) is not int or not 0 <= port <= 65_535:
            raise InvalidRequest(f"port={port!r}: pass a number up to 65535, or 0 for any free one")
        return GatewayAccess(*await self.router_call("gateway", port, timeout_s=START_S))

    async def set_policy(self, /, table: str, **policy: Any) -> None:
        """Change the policy of a `table`, as `timetier tables set` does, but without asking.

        `policy`: keys of a table in the configuration, such as `retention="90d"` or `keep_last=100`; the others keep
        their values.
        """
        self._check_open()
        if not isinstance(table, str):
            raise InvalidRequest(f"table is a {type(table).__name__}: pass its name")
        check_changes(policy)
        policy = {key: one.total_seconds() if isinstance(one, timedelta) else one for key, one in policy.items()}
        if wrong := [key for key, one in policy.items() if not isinstance(one, str | int | float | None)]:
            raise InvalidRequest(f"{wrong[0]}={policy[wrong[0]]!r}: pass it as in the configuration")
        written = await drive(written_tables(self.view, with_emptied=True), self.transport)
        await self.change_policy(table, policy, is_empty=table not in written)
        await self.refresh_topology()

    async def sink(
        self, *, before: int | str | None = None, by_event_time: bool = False, purge: bool = False
    ) -> dict[str, Any]:
        """Run the sink now, and return the report of `timetier sink --json`. Raises Unavailable if the run fails.

        It moves old items to the cold tier, and applies `retention`, `keep_last` and `idle_after`. `before`,
        `by_event_time`, `purge`: as the options of that command. It warns while expiry waits for `confirm_clock()`.
        """
        self._check_open()
        if not isinstance(before, int | str | None):
            raise InvalidRequest(f"before={before!r}: pass a timestamp or an ISO date")
        if isinstance(before, int):
            from ..cluster.operations.sink_job.sink_run import check_cut_off  # only now: it imports the whole sink

            await check_cut_off(self, None, before)
        options = SinkOptions(before, bool(by_event_time), purge=bool(purge))
        report = await self._run_sink(options)
        if report["state"] != SUCCEEDED:
            raise Unavailable(f"the run of the sink has not succeeded: {report['reason'] or report['state']}")
        if report.get("expiry_held_at"):
            warnings.warn(HELD_EXPIRY, stacklevel=1)  # the caller of a blocking store is in another thread
        return dict(report)

    async def _run_sink(self, options: SinkOptions) -> SinkResult:
        """Wait for the run of another handle, and begin again if the store changes hands during this one."""
        refuse_frozen_loop(self.view.now)
        while True:
            self._check_open()
            runs = await self.router_call("runs", timeout_s=START_S)
            if active := [run["run"] for run in runs if run["state"] not in ENDED]:
                await follow_run(self._stub, {"kind": "local", "id": active[-1]}, poll_s=_POLL_S)
                continue
            try:
                started = await self.router_call("start_sink", options.non_default(), timeout_s=START_S)
            except Unavailable as error:
                if "has been active" not in error.message:  # in the words of every release
                    raise
            else:
                if (report := await follow_run(self._stub, started, poll_s=_POLL_S))["state"] != INTERRUPTED:
                    return report

    async def confirm_clock(self) -> None:
        """Accept this machine's clock after a stop of over 26 hours, or a jump, as `timetier clocks --confirm` does.

        The next run of the sink deletes for good what has expired by it. Raises Unavailable.
        """
        self._check_open()
        nodes = self.view.routing.storage_nodes(0)
        ends_s = self.view.now() + self.view.settings.timeout_s
        while True:  # another process may be taking the store over
            (reading,) = (await drive(read_clocks(self.view, nodes, confirm=True), self.transport)).values()
            if not isinstance(reading, str):
                return
            if self.view.now() > ends_s:
                raise Unavailable(f"the clock is not confirmed: {reading}")
            await asyncio.sleep(_RETRY_S)

    async def advance_clock(self, by: timedelta | float | str) -> None:
        """Move the store's clock forward `by` a duration: a `timedelta`, seconds, or text such as "90d".

        Appended items get the new time. If a run of the sink is due by then, its policies and erasure are applied when
        this returns; only `sink()` moves items to the cold tier from now on. Tokens keep the real time. Only a store in
        a temporary folder allows it, since kept data would lie in the future afterwards.
        """
        self._check_open()
        if (session := self.greeting.temporary) is None:
            raise InvalidRequest("advance_clock() needs a temporary store, as from timetier.local() without a folder")
        try:
            seconds = by.total_seconds() if isinstance(by, timedelta) else parse_duration(by)
        except (ValueError, OverflowError):
            seconds = -1.0
        if not 0 <= seconds <= _LONGEST_ADVANCE_S - session.read().ahead_s:
            raise InvalidRequest(f"by={by!r}: pass a duration such as '90d', forward, and 100 years in all at most")
        while await self.router_call("advance_clock", seconds, self.random.getrandbits(64), timeout_s=START_S):
            seconds = 0.0
            await asyncio.sleep(_POLL_S)

    def _abandon(self) -> None:
        super()._abandon()
        self._server.abandon()

    async def _release(self) -> None:
        await self._server.close()


@public
class LocalStore(Store):
    """A handle of a local store, from `timetier.local()`. It has all calls of `Store`."""

    _not_closed: ClassVar[weakref.WeakValueDictionary[LoopThread, Store]]  # released as an attribute of this class

    def close(self) -> None:
        """Close this handle, as exit does. The last one stops the store, and removes a temporary one."""
        super().close()

    @property
    def folder(self) -> Path:
        """The folder of its data. Commands reach it with `--data-dir FOLDER`."""
        assert self._connection is not None, "it can't be pickled"
        return cast(AsyncLocalStore, self._connection.store).folder  # a forked child need not connect for this

    gateway = blocking(AsyncLocalStore.gateway)
    set_policy = blocking(AsyncLocalStore.set_policy)
    sink = blocking(AsyncLocalStore.sink)
    confirm_clock = blocking(AsyncLocalStore.confirm_clock)
    advance_clock = blocking(AsyncLocalStore.advance_clock)

    @property
    def _twin(self) -> AsyncLocalStore:
        return cast(AsyncLocalStore, self._store)
