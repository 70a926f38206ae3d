"""The HTTP gateway of a local store, and its token."""

from __future__ import annotations

import contextlib
import errno
from contextlib import AsyncExitStack

from ..cluster.api.client.types import GatewayAccess
from ..cluster.api.connection.cluster_store import ClusterStore
from ..cluster.api.http.gateway.rights import ALL_TABLES, VERBS, Rights
from ..cluster.api.http.gateway.server import Gateway
from ..cluster.api.http.gateway.tokens import create_token, digest_of, read_tokens, revoke_token
from ..cluster.base.support.durable_file import write_durably
from ..cluster.base.support.own_folder import OwnFolder
from ..cluster.errors import ConfigError

TOKEN_NAME = "dev"
TOKEN_FILE = "gateway-token"
_DRAIN_S = 2.0


async def start_gateway(store: ClusterStore, folder: OwnFolder, port: int, stack: AsyncExitStack) -> GatewayAccess:
    """Serve a store on a port. `stack` stops the gateway. Raises ConfigError."""
    settings, token = store.config.gateway, await _token(store, folder)
    gateway = Gateway(store, settings)
    stack.push_async_callback(gateway.drain, _DRAIN_S)
    try:
        await gateway.start(port)
    except (OSError, OverflowError) as error:
        is_taken = getattr(error, "errno", None) == errno.EADDRINUSE
        why = "another program has it: end that, or choose another port (0 for any)" if is_taken else error
        raise ConfigError(f"can't listen on port {port} of {settings.host}: {why}") from None
    return GatewayAccess(gateway.url, token)


async def _token(store: ClusterStore, folder: OwnFolder) -> str:
    """Return a token with all rights. It is kept beside the data, so that an application's settings outlive a stop."""
    path = folder.path / TOKEN_FILE
    _, tokens = await read_tokens(store)
    known = next((rights for rights in tokens if rights.name == TOKEN_NAME), None)
    if known is not None:
        with contextlib.suppress(FileNotFoundError):
            if digest_of(token := path.read_text(errors="replace").strip()) == known.digest:
                return token
        await revoke_token(store, TOKEN_NAME)
    token = await create_token(store, Rights(name=TOKEN_NAME, tables=(ALL_TABLES,), verbs=(*VERBS, "consume", "issue")))
    with folder.entered() as anchor:
        write_durably(anchor / TOKEN_FILE, token.encode())
    return token
