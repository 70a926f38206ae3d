"""Implements the cold tier's `ObjectStore` for S3, Google Cloud Storage and Azure."""

from __future__ import annotations

import asyncio
import builtins
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from ...errors import ConfigError, Unavailable
from .address import StoreAddress
from .aws_credentials import profile_hash
from .client import new_client
from .failures import diagnose
from .store import LIST_PAGE, NoSuchKey, ObjectInfo, ObjectPart, ObjectStore, Trouble, store_error

TIMEOUT_S = 10.0  # per request; the transfer time at the rate below is added
_SLOWEST_BYTES_PER_S = 1 << 20

T = TypeVar("T")


class _RangeNotSatisfiable(Exception):
    """A range begins at or after the end of its object."""


def open_store(url: str, endpoint: str = "", region: str = "") -> ObjectStore:
    """Return the objects under `url`, with the credentials of the environment. Sends no request. Raises ConfigError."""
    scheme, _, place = url.partition("://")
    bucket, _, path = place.partition("/")
    if scheme not in ("s3", "gs", "az"):
        raise ConfigError("the URL of an object store begins with s3://, gs:// or az://")
    # Retries are left to the callers. The library's ten retries would multiply theirs, and be missing from the metrics.
    return _CloudStore(url, lambda: new_client(StoreAddress(scheme, bucket, path, endpoint, region), retries=0))


class _CloudStore:
    def __init__(self, url: str, connect: Callable[[], Any]) -> None:
        self._url = url
        self._connect = connect
        self._profile_hash = profile_hash()
        self._store = connect()

    async def get(self, key: str, offset: int = 0, length: int | None = None) -> ObjectPart:
        span = (offset, offset + length) if length else {"offset": offset} if offset else None

        async def read() -> ObjectPart:
            result = await self._store.get_async(key, options={"range": span} if span else None)
            size = result.meta["size"]
            return ObjectPart(bytes(await result.bytes_async()), size)

        try:
            return await self._request("get", read, length or 0)
        except _RangeNotSatisfiable:
            return ObjectPart(b"", (await self._request("get", lambda: self._store.head_async(key)))["size"])

    async def put(self, key: str, data: bytes | memoryview) -> None:
        # Avoid multipart uploads. An interrupted one leaves hidden parts behind, which cost money and escape erasure.
        await self._request("put", lambda: self._store.put_async(key, data, use_multipart=False), len(data))

    async def list(self, folder: str, after: str = "", limit: int = LIST_PAGE) -> builtins.list[ObjectInfo]:
        start = f"{folder}/" if folder else ""

        async def first_page() -> Any:
            pages = self._store.list(folder or None, offset=start + after if after else None, chunk_size=limit)
            page: Any = await anext(pages, [])
            # A cloud's console marks a folder by the object `NAME/`, which is listed without its slash.
            found = [one for one in page if one["path"] != folder]
            if len(found) < len(page) == limit:  # a short page would be taken for the last one
                found += await anext(pages, [])
            return found[:limit]

        return [
            ObjectInfo(one["path"].removeprefix(start), one["size"], one["last_modified"].timestamp())
            for one in await self._request("list", first_page)
        ]

    async def remove(self, key: str) -> None:
        with suppress(NoSuchKey):
            await self._request("remove", lambda: self._store.delete_async(key))

    async def _request(self, kind: str, send: Callable[[], Awaitable[T]], nbytes: int = 0) -> T:
        timeout_s = TIMEOUT_S + nbytes / _SLOWEST_BYTES_PER_S
        failure: Exception
        try:
            async with asyncio.timeout(timeout_s):
                return await self._with_current_keys(kind, send)
        except TimeoutError:
            failure = self._error("slow", f"did not answer within {timeout_s:.0f} s")
        except Exception as error:
            failure = self._translate(kind, error)
        raise failure

    async def _with_current_keys(self, kind: str, send: Callable[[], Awaitable[T]]) -> T:
        """Send a request. If it is denied and the AWS profile has changed, retry once with a new client.

        The old client would keep using its cached keys for up to a minute.
        """
        used = self._store
        try:
            return await send()
        except Exception as error:
            diagnosis = diagnose(kind, error)
            if diagnosis.trouble != "credentials" and diagnosis.status != 403:
                raise
            if (current_hash := profile_hash()) != self._profile_hash:
                self._store, self._profile_hash = self._connect(), current_hash
            if self._store is used:
                raise
        return await send()

    def _translate(self, kind: str, error: Exception) -> Exception:
        diagnosis = diagnose(kind, error)
        if diagnosis.is_missing:
            return NoSuchKey()
        return _RangeNotSatisfiable() if diagnosis.status == 416 else self._error(diagnosis.trouble, diagnosis.what)

    def _error(self, trouble: Trouble, what: str) -> Unavailable:
        return store_error(trouble, f"the object store {self._url} {what}")
