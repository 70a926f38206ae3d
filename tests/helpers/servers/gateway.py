"""A real gateway on loopback around an in-process cluster, in a thread; and plain HTTP requests to it."""

from __future__ import annotations

import http.client
import json
import os
from collections.abc import Coroutine, Iterator, Mapping
from contextlib import contextmanager
from email.message import Message
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from clusters.sync_tiers import BlockingTiers, tiers_in_thread
from fakes.client_model import PATIENT, FixedSource
from support.waiting import TIMEOUT_S
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.http.gateway.rights import VERBS, Rights
from timetier.cluster.api.http.gateway.server import Gateway
from timetier.cluster.api.http.gateway.tokens import create_token
from timetier.cluster.model.config.model import GatewayConfig
from timetier.cluster.model.placement.topology import TablePolicy

T = TypeVar("T")

_numbers = count()


class Reply(NamedTuple):
    status: int
    headers: Message
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def error(self) -> tuple[int, str]:
        """The status and the code."""
        return self.status, self.json.get("code", "")


class ServedGateway:
    """`server`: the `Gateway`, with its own `store`. `tiers`: the cluster, with a synchronous client of its own.

    `token`: may do everything.
    """

    def __init__(self, tiers: BlockingTiers, store: AsyncStore, server: Gateway, port: int) -> None:
        self.tiers = tiers
        self.store = store
        self.server = server
        self.port = port
        self.url: str = server.url
        self.token = self.new_token()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop of the gateway and the cluster."""
        return self.tiers.thread.run(work)

    def new_token(self, **rights: Any) -> str:
        """Create a token. `rights`: the fields of `Rights` that differ from all verbs for all tables."""
        usual: dict[str, Any] = {"name": f"token-{os.getpid()}-{next(_numbers)}", "tables": ("*",), "verbs": VERBS}
        return self.run(create_token(self.tiers.tiers.client, Rights(**usual | rights)))

    def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        token: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Reply:
        """Send `path` as it is, without TLS. `body`: bytes, or else sent as JSON. `token`: "" for none."""
        token = self.token if token is None else token
        sent = {**({"Authorization": f"Bearer {token}"} if token else {}), **(headers or {})}
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)
        try:
            connection.request(method, path, data, sent)
            response = connection.getresponse()
            return Reply(response.status, response.headers, response.read())
        finally:
            connection.close()


@contextmanager
def gateway_of(tiers: BlockingTiers, **config: Any) -> Iterator[ServedGateway]:
    """Serve one more gateway of a cluster, on a free port. `config`: fields of `GatewayConfig`."""

    async def start() -> tuple[AsyncStore, Gateway, int]:
        transport = tiers.tiers.network.transport(f"gateway-{next(_numbers)}")
        store = AsyncStore(transport, tiers.tiers.storage.topology, FixedSource(), settings=PATIENT)
        server = Gateway(store, GatewayConfig(**{"port": 0, **config}))
        return store, server, await server.start()

    store, server, port = tiers.thread.run(start())
    try:
        yield ServedGateway(tiers, store, server, port)
    finally:
        tiers.thread.run(server.drain())
        tiers.thread.run(store.close())


@contextmanager
def serve_gateway(
    folder: Path, *, tables: dict[str, TablePolicy] | None = None, **config: Any
) -> Iterator[ServedGateway]:
    """Run a cluster and a gateway. `tables`: by default only "t", in microseconds."""
    with tiers_in_thread(folder, tables=tables) as tiers, gateway_of(tiers, **config) as gateway:
        yield gateway
