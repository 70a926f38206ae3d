"""Object stores of the clouds, through obstore, which is imported late: it is optional, and does not survive a fork.

Its errors may quote signed URLs and whatever the server has echoed. So nothing of their text is passed on, and they are
not chained: only the HTTP status and the name of the error are taken from them.
"""

from __future__ import annotations

import asyncio
import builtins
import os
import re
from collections.abc import Awaitable, Callable
from datetime import timedelta
from importlib.util import find_spec
from typing import Any, TypeVar

from ..errors import ConfigError, Unavailable
from .aws_profile import NoAwsKeys, profile_options
from .store import LIST_PAGE, NoSuchKey, ObjectInfo, ObjectPart, ObjectStore, Trouble, store_error

TIMEOUT_S = 10.0  # of a request, plus the time for its bytes
_SLOWEST_BYTES_PER_S = 1 << 20

_STATUS = re.compile(r"(?:status |\()code: (\d{3})")
_CODE = re.compile(r"(?:<Code>|code: \")([A-Z][a-z][A-Za-z]{2,48})[<\"]")
_TOKEN_REQUEST = re.compile(r"/latest/(api/token|meta-data)|AssumeRoleWith|token request|TokenRequest|/oauth2/")
_NO_KEY = ("NoSuchKey", "BlobNotFound")
_NO_BUCKET = ("NoSuchBucket", "ContainerNotFound")
_BAD_KEYS = (
    "InvalidAccessKeyId",
    "SignatureDoesNotMatch",
    "ExpiredToken",
    "InvalidToken",
    "InvalidSecurity",
    "AuthenticationFailed",
)
_WRONG_REGION = re.compile(r"BareRedirect|AuthorizationHeaderMalformed|PermanentRedirect")
_WHY_AWAY = {
    "ConnectionRefused": "the connection was refused",
    "dns error": "its host name is unknown",
    "InvalidCertificate": "its TLS certificate is not trusted",
    "BadScheme": "its endpoint is not https",
}
_VERBS = {"get": "read", "put": "write", "list": "list", "remove": "remove"}

T = TypeVar("T")


class _PastTheEnd(Exception):
    """A range begins at or after the end of its object."""


def require_client() -> None:
    """Raise ConfigError unless the client library is installed."""
    if find_spec("obstore") is None:
        raise ConfigError(
            "the cold tier in an object store needs the package obstore on every machine: "
            "pip install 'timetier[bucket]'"
        )


def open_store(url: str, endpoint: str = "", region: str = "") -> ObjectStore:
    """Return the objects under `url`, with the credentials of the environment. Sends no request. Raises ConfigError."""
    require_client()
    from obstore.store import AzureStore, GCSStore, S3Store

    scheme = url.partition("://")[0]
    client: dict[str, Any] = {"timeout": timedelta(days=1)}  # `_request` has the time-out, by the size
    if endpoint.startswith("http://"):
        client["allow_http"] = True
    # Callers decide what is repeated: the library's ten retries would multiply theirs, and no counter would see them.
    options: dict[str, Any] = {"client_options": client, "retry_config": {"max_retries": 0}}
    kind: Any
    if scheme == "s3":
        if endpoint and os.environ.get("AWS_ENDPOINT_URL_S3", endpoint).rstrip("/") != endpoint.rstrip("/"):
            raise ConfigError("AWS_ENDPOINT_URL_S3 would replace cold.endpoint: unset it, or make them the same")
        kind = S3Store
        options |= profile_options() | {"disable_bulk_delete": True} | ({"region": region} if region else {})
    elif scheme == "gs":
        kind = GCSStore
    elif scheme == "az":
        kind = AzureStore
    else:
        raise ConfigError("the URL of an object store begins with s3://, gs:// or az://")
    if endpoint:
        options["base_url" if scheme == "gs" else "endpoint"] = endpoint
    try:
        return _CloudStore(url, kind.from_url(url, **options))
    except Exception:
        variables = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}[scheme]
    names = ", ".join(sorted(name for name in os.environ if name.startswith(variables))) or "none"
    needed = "; AZURE_STORAGE_ACCOUNT_NAME is needed" if scheme == "az" else ""
    raise ConfigError(
        f"the object store {url} can't be used with these credentials: check the variables {variables}* and the files "
        f"that they name (set here: {names}{needed})"
    )


class _CloudStore:
    """Implements `ObjectStore`."""

    def __init__(self, url: str, store: Any) -> None:
        self._url = url
        self._store = store

    async def get(self, key: str, offset: int = 0, length: int | None = None) -> ObjectPart:
        span = (offset, offset + length) if length else {"offset": offset} if offset else None

        async def read() -> ObjectPart:
            result = await self._store.get_async(key, options={"range": span} if span else None)
            size = result.meta["size"]
            return ObjectPart(bytes(await result.bytes_async()), size)

        try:
            return await self._request("get", read, length or 0)
        except _PastTheEnd:
            return ObjectPart(b"", (await self._request("get", lambda: self._store.head_async(key)))["size"])

    async def put(self, key: str, data: bytes | memoryview) -> None:
        # Not in parts: an upload that breaks off would leave them in the bucket, invisible, paid for and not erased.
        await self._request("put", lambda: self._store.put_async(key, data, use_multipart=False), len(data))

    async def list(self, folder: str, after: str = "", limit: int = LIST_PAGE) -> builtins.list[ObjectInfo]:
        start = f"{folder}/" if folder else ""

        async def first_page() -> Any:
            pages = self._store.list(folder or None, offset=start + after if after else None, chunk_size=limit)
            return await anext(pages, [])

        return [
            ObjectInfo(one["path"].removeprefix(start), one["size"], one["last_modified"].timestamp())
            for one in await self._request("list", first_page)
        ]

    async def remove(self, key: str) -> None:
        try:
            await self._request("remove", lambda: self._store.delete_async(key))
        except NoSuchKey:
            return

    async def _request(self, kind: str, send: Callable[[], Awaitable[T]], nbytes: int = 0) -> T:
        timeout_s = TIMEOUT_S + nbytes / _SLOWEST_BYTES_PER_S
        failure: Exception
        try:
            async with asyncio.timeout(timeout_s):
                return await send()
        except TimeoutError:
            failure = self._error("slow", f"did not answer within {timeout_s:.0f} s")
        except Exception as error:
            failure = self._translate(kind, f"{type(error).__name__}: {error}")
        raise failure

    def _translate(self, kind: str, text: str) -> Exception:
        """Return our error for the text of one of obstore."""
        status = int(found[1]) if (found := _STATUS.search(text)) else 0
        code = found[1] if (found := _CODE.search(text)) else ""
        answer = " ".join(filter(None, [f"HTTP {status}" if status else "", code]))
        # A bare 404 may come from a proxy, or a wrong endpoint. Azure's answer to a removal has no code.
        if kind in ("get", "remove") and (code in _NO_KEY or 'reason: "The specified blob does not exist' in text):
            return NoSuchKey()
        if NoAwsKeys.__name__ in text or _TOKEN_REQUEST.search(text):
            places = "none in the variables of the environment or in a profile, and no role has provided any"
            return self._error("credentials", f"needs credentials: there are {places}")
        if code in _NO_BUCKET:
            return self._error("no bucket", f"has no such bucket ({answer})")
        if status == 416:
            return _PastTheEnd()
        if _WRONG_REGION.search(text):
            return self._error("no bucket", "has this bucket in another region: set cold.region")
        if code in _BAD_KEYS or status == 401:
            return self._error("credentials", f"does not accept the credentials ({answer})")
        if status == 403 or code == "AccessDenied":
            return self._error("denied", f"denies the right to {_VERBS[kind]} ({answer})")
        if status == 429 or code in ("SlowDown", "SlowDownRead", "SlowDownWrite", "ServerBusy"):
            return self._error("throttled", f"is throttling requests ({answer})")
        if answer:
            return self._error("away" if status >= 500 else "failed", f"failed to {_VERBS[kind]} ({answer})")
        if "HttpError" in text or "reqwest" in text:
            why = next((why for sign, why in _WHY_AWAY.items() if sign in text), "the connection failed")
            return self._error("away", f"can't be reached: {why}")
        return self._error("failed", f"failed to {_VERBS[kind]}: its answer was not understood")

    def _error(self, trouble: Trouble, what: str) -> Unavailable:
        return store_error(trouble, f"the object store {self._url} {what}")
