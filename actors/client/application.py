"""The store that an application gets from `timetier.connect()`, unless it names a gateway."""

from __future__ import annotations

from typing import cast

from ...cluster.api.client.store import AsyncStore
from ...cluster.api.client.sync_store import Store
from ...cluster.api.connection.following import Follower
from . import redirection
from .connection import connect_application


def open_store(address: str | None, namespace: str) -> Store:
    """See `timetier.connect`."""
    if _is_redirected(address, namespace):
        from .redirected_stores import RedirectedStore

        return RedirectedStore(namespace)
    return Store.open(lambda: _connect_for_good(address, namespace))


async def open_async_store(address: str | None, namespace: str) -> AsyncStore:
    """See `timetier.connect_async`."""
    if _is_redirected(address, namespace):
        from .redirected_stores import RedirectedAsyncStore

        return cast(AsyncStore, await RedirectedAsyncStore.open(namespace))  # it is registered as one
    return await _connect_for_good(address, namespace)


def _is_redirected(address: str | None, namespace: str) -> bool:
    is_valid = isinstance(namespace, str) and namespace != ""  # else an attempt to connect raises the error
    return address is None and is_valid and redirection.redirects_new_store()


async def _connect_for_good(address: str | None, namespace: str) -> AsyncStore:
    if address is None:
        redirection.refuse_in_child_of_test()
    store = await connect_application(address, namespace=namespace)
    if address is None and not isinstance(store, Follower):  # the program may yet call `pytest.main()`
        redirection.state.fixed.add(store)
    return store
