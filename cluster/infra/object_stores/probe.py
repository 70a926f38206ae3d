"""Checks that an object store allows every operation that cold nodes need, before a cluster relies on it."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from ...errors import ConfigError, Unavailable
from .store import TRANSIENT, NoSuchKey, ObjectStore

FOLDER = "probe"
_DATA = b"TimeTier tries its rights with this object. It may be removed.\n"
_ATTEMPTS = 3
_PAUSE_S = 0.25
_RIGHTS = {
    "s3": {"write": "s3:PutObject", "read": "s3:GetObject", "list": "s3:ListBucket", "remove": "s3:DeleteObject"},
    "gs": {
        "write": "storage.objects.create",
        "read": "storage.objects.get",
        "list": "storage.objects.list",
        "remove": "storage.objects.delete",
    },
    "az": {
        "write": "blobs/write",
        "read": "blobs/read",
        "list": "blobs/read",
        "remove": "blobs/delete and containers/write",  # obstore deletes with a batch request to the container
    },
}

T = TypeVar("T")


async def probe(store: ObjectStore, url: str) -> None:
    """Write, read, list and remove a small object in the store at `url`.

    Raises ConfigError for a missing permission, bucket or credentials, and Unavailable for a transient error.
    """
    name = secrets.token_hex(8)
    key = f"{FOLDER}/{name}"

    async def step(verb: str, request: Callable[[], Awaitable[T]], attempts: int = _ATTEMPTS) -> T:
        try:
            return await request()
        except NoSuchKey:
            raise ConfigError(f"the object store {url} does not have an object that was just written") from None
        except Unavailable as error:
            trouble = error.fields.get("trouble")
            if trouble == "denied":
                right = _RIGHTS[url.partition("://")[0]][verb]
                raise ConfigError(f"the right to {verb} is missing: grant {right} for {url} ({error})") from None
            if trouble not in TRANSIENT:
                raise ConfigError(error.message, trouble=trouble) from None
            if attempts == 1 or trouble == "slow":
                raise
        await asyncio.sleep(_PAUSE_S)
        return await step(verb, request, attempts - 1)

    async def miss() -> None:
        with suppress(NoSuchKey):  # S3 reports a missing key only to clients that may list the bucket
            await store.get(f"{key}-none", 0, 1)

    await step("write", lambda: store.put(key, _DATA))
    try:
        if await step("read", lambda: store.get(key, 1, 8)) != (_DATA[1:9], len(_DATA)):
            raise ConfigError(f"the object store {url} does not return the requested range of an object")
        await step("list", lambda: store.list(FOLDER, limit=1))  # listings may lag, so its entries don't matter
        await step("list", miss)
    except (ConfigError, Unavailable):
        with suppress(ConfigError, Unavailable):  # `step` retries, since a server may disconnect after a refusal
            await step("remove", lambda: store.remove(key))
        raise
    await step("remove", lambda: store.remove(key))
