"""Where a store without an address leads while pytest runs: to the current test's store, or nowhere.

`testing.py` sets this state, and the stores of `redirected_stores.py` consult it at each call. It belongs to the whole
process, so that it holds in all threads and in forked children. When a test has ended, stores still lead to its store,
and fail, until the next begins: what a thread or an exit hook has left of a test must not reach real data.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import sys
import traceback
import weakref
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import Any

from ...cluster.api.client.loop_thread import LoopThread
from ...cluster.api.client.store_interface import TableStore
from ...cluster.api.client.sync_store import Store
from ...cluster.api.connection.local_connection import Greeting, LocalClient, greet
from ...cluster.api.connection.local_stores import find_local_store
from ...cluster.errors import InvalidRequest, Unavailable
from ..runtime.ray_session import default_data_dir, is_connected

PLUGIN = "timetier.testing"
GUARD_VARIABLE = "TIMETIER_NOT_FOR_TESTS"
"""Tells the programs that tests start which store is the real one: it has the `default_place` of their pytest."""

_NO_STORE = (
    f"timetier.connect() without an address could reach real data, so under {PLUGIN} it needs a test's store: give the "
    "test the fixture timetier_store or a temporary_cluster(), and make no calls at import. To reach a running store "
    "on purpose, pass its address"
)

Connect = Callable[[], Coroutine[Any, Any, TableStore]]


class Destination:
    """A place that stores lead to. `stores`: the blocking connections to it, which end with it."""

    def __init__(self, connect: Connect) -> None:
        self.connect = connect
        self.stores: weakref.WeakSet[Store] = weakref.WeakSet()
        self.has_ended = False

    def connect_at_once(self) -> TableStore:
        """Return a connection on the running event loop, for a caller that can't await. Raises InvalidRequest."""
        raise InvalidRequest("under pytest this store connects at its first awaited call: await store.status() first")

    def end(self) -> None:
        """Close its blocking connections. Those of asyncio are closed by their stores, which have their loops."""
        self.has_ended = True
        for store in list(self.stores):
            store.close()


class StoreOfTest(Destination):
    """The store of one test.

    `folder`: None until it is open. `clusters`: by namespace, the temporary clusters that the test has started since,
    which come first. `is_shared`: fixtures that other tests use too are being set up.
    """

    def __init__(self) -> None:
        super().__init__(self._connect)
        self.folder: Path | None = None
        self.clusters: dict[str, Destination] = {}
        self.is_shared = False

    def connect_at_once(self) -> TableStore:
        with contextlib.ExitStack() as stack:
            stack.callback((thread := LoopThread()).stop)
            return LocalClient.of(thread.run(self._greet()))

    async def _connect(self) -> TableStore:
        return LocalClient.of(await self._greet())

    async def _greet(self) -> Greeting:
        if self.folder is None:
            raise Unavailable("timetier_store is not open yet: timetier_config and its fixtures can't call the store")
        found = None if self.has_ended else await asyncio.to_thread(find_local_store, self.folder)
        if found is None:
            raise Unavailable("the store of the test has ended: a call can't outlast timetier_store")
        return await greet(found.socket, found.folder)


async def _refuse() -> TableStore:
    raise InvalidRequest(_NO_STORE)


class _Nowhere(Destination):
    """Where stores lead outside the tests that have one."""

    def connect_at_once(self) -> TableStore:
        raise InvalidRequest(_NO_STORE)


class Phase(Enum):
    """How far the plugin has got."""

    ABSENT = auto()
    COLLECTING = auto()
    TESTING = auto()


@dataclass
class _State:
    """`test`: of the last test that has begun, if that has a store. `fixed`: connections that can't be redirected.

    `nowhere`: for all other calls, once the plugin is named. `clusters`: all temporary ones, by namespace.
    """

    phase: Phase = Phase.ABSENT
    test: StoreOfTest | None = None
    nowhere: Destination | None = None
    clusters: dict[str, Destination] = field(default_factory=dict)
    fixed: weakref.WeakSet[TableStore] = field(default_factory=weakref.WeakSet)


state = _State()


def begin_collection() -> None:
    """From now on no store without an address leads to real data."""
    state.phase, state.test = Phase.COLLECTING, None
    state.nowhere = _Nowhere(_refuse)


def begin_test_without_store() -> None:
    """A store that an earlier test has closed is open again."""
    if state.nowhere is not None:
        state.nowhere.end()
    state.test, state.nowhere = None, _Nowhere(_refuse)


def default_place() -> str:
    """Return where the environment leads a store without an address."""
    return os.getenv("RAY_ADDRESS") or str(default_data_dir())


def refuse_in_child_of_test() -> None:
    """Raise InvalidRequest if a test has started this program, and neither that nor Ray leads it to another store."""
    if (real := os.getenv(GUARD_VARIABLE)) and real == default_place() and not is_connected():
        raise InvalidRequest(_NO_STORE)


def redirects_new_store() -> bool:
    """Return whether a store without an address that is opened now may have to follow a test later.

    pytest imports a `conftest.py`, and with it the application, before the plugins that it names. Only the stack shows
    that. If a module on it names this plugin, collection begins here.
    """
    if "_pytest" not in sys.modules:
        return False
    if state.phase is not Phase.ABSENT or (state.test is not None and not state.test.has_ended):
        return True
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    if not any(str(frame.f_globals.get("__name__")).startswith("_pytest.") for frame in frames):
        return False
    if any(frame.f_code.co_name == "pytest_runtest_protocol" for frame in frames):  # tests run without the plugin
        return False
    state.test = state.nowhere = None  # of an earlier session in this process
    modules = [frame.f_code for frame in frames if frame.f_code.co_name == "<module>"]
    if any("pytest_plugins" in code.co_names and PLUGIN in repr(code.co_consts) for code in modules):
        begin_collection()
    return True


def defers_connections() -> bool:
    """Return whether it is too early to connect: no test has begun, or its store is not open."""
    if state.test is None:
        return state.phase is Phase.COLLECTING
    return state.test.folder is None


def has_fixed_connections() -> bool:
    """Return whether a store without an address is open that no test can redirect."""
    if state.fixed:
        gc.collect()  # a store that was only dropped makes no more calls
    return any(not (store.is_closed or store.is_abandoned) for store in list(state.fixed))


@contextlib.contextmanager
def cluster_in_test(namespace: str, connect: Connect) -> Iterator[None]:
    """Let the stores of a namespace lead to a temporary cluster during the block. See `StoreOfTest.clusters`."""
    clusters = {} if state.test is None else state.test.clusters
    cluster = clusters[namespace] = state.clusters[namespace] = Destination(connect)
    try:
        yield
    finally:
        clusters.pop(namespace, None)
        state.clusters.pop(namespace, None)
        cluster.end()
