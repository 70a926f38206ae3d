"""Tokens and requests for the gateways of a cluster in the connected Ray."""

from __future__ import annotations

import asyncio
import urllib.error
import urllib.request
from typing import Any

from support.seeds import seeded
from timetier.actors.client.connection import connect_async
from timetier.cluster.api.http.gateway.rights import VERBS, Rights
from timetier.cluster.api.http.gateway.tokens import create_token

ITEMS = "/v1/tables/moments/owners/over-http/items"


def new_token(namespace: str, name: str = "") -> str:
    """Return a token that may do everything."""

    async def create() -> str:
        async with await connect_async(namespace=namespace) as store:
            return await create_token(store, Rights(name=name or seeded.randbytes(4).hex(), tables=("*",), verbs=VERBS))

    return asyncio.run(create())


def _opener(token: str) -> urllib.request.OpenerDirector:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.addheaders = [("Authorization", f"Bearer {token}")]
    return opener


def open_stream(url: str, token: str) -> Any:
    """Return the response to a watch through a gateway."""
    return _opener(token).open(f"{url}/v1/tables/moments/watch?owner=over-http", timeout=300)


def assert_serves(url: str, token: str) -> None:
    """Write an item through a gateway, and read it back."""
    opener = _opener(token)
    value = seeded.randbytes(8).hex().encode()
    opener.open(url + ITEMS, value, timeout=300).close()
    with opener.open(url + ITEMS, timeout=300) as page:
        assert value in page.read()


def refuses(url: str, token: str) -> bool:
    """Return whether a gateway takes a token for invalid."""
    try:
        assert_serves(url, token)
    except urllib.error.HTTPError as error:
        with error:
            return error.code == 401
    return False
