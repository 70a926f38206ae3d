"""The second way to a cluster: the light client and a real gateway, on the loop with virtual time."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import pytest
from servers.paired_gateway import start_paired
from timetier.cluster.api.client.loop_thread import LoopThread
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.sync_store import Store
from timetier.cluster.api.http.client.store import connect
from timetier.cluster.api.http.gateway.rights import VERBS, Rights
from timetier.cluster.api.http.gateway.server import Gateway
from timetier.cluster.api.http.gateway.token_cache import TokenCache
from timetier.cluster.model.config.model import GatewayConfig

from . import installed_client
from .installed_client import Translating, twin

RIGHTS = Rights(name="all", tables=("*",), verbs=(*VERBS, "consume", "issue"), signing_key=bytes(32))

both_ways = pytest.mark.parametrize(
    "over_http", [False, pytest.param(True, marks=pytest.mark.long)], ids=["direct", "http"]
)


class _AnyToken(TokenCache):
    """Reads no tokens from the cluster: those messages would count towards the cost of a call."""

    async def check(self, token: str) -> Rights:
        return RIGHTS

    async def revalidate(self, rights: Rights) -> None:
        pass

    def on_invalidated(self, rights: Rights, callback: Callable[[], object]) -> Callable[[], None]:
        return lambda: None


async def through_gateway(store: AsyncStore, thread: LoopThread) -> tuple[Gateway, Store]:
    """Start a gateway around a store, and connect to it."""
    gateway = Gateway(store, GatewayConfig(port=0))
    gateway.api.token_cache = _AnyToken(store)
    await start_paired(gateway)
    if installed_client.FOLDER is None:
        return gateway, Store(await connect(gateway.url, "any", None), thread)
    thread.__class__ = type("Thread", (type(thread), twin(LoopThread)), {})  # a store checks the class
    return gateway, cast(Store, Translating(twin(Store)(await twin(connect)(gateway.url, "any", None), thread)))
