"""Sends requests to a gateway, with authentication, connection pooling and retries.

A response is *lost* if the request was sent but no gateway answered: the connection broke, or a proxy answered instead.
Even a write that one gateway found unavailable may have been applied by another, because proxies resend requests.
Status 429 and refusals are taken at their word, unless a proxy says that it has resent the request.

All attempts of a write therefore carry the same `Idempotency-Key`. After an attempt whose outcome is unknown, no error
says that nothing was applied, unless that holds for all attempts (`keyed_writes.after_doubt`).
"""

from __future__ import annotations

import asyncio
import os
import random
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from functools import partial
from io import BytesIO
from typing import Literal, NamedTuple, TypeVar, cast

import h11
import msgspec

from ....access.requests.keyed_writes import IdempotencyKey, after_doubt
from ....base.support.backoff import Backoff
from ....errors import (
    Corrupt,
    Forbidden,
    InvalidRequest,
    OutcomeUnknown,
    Rejected,
    TimeTierError,
    TooLarge,
    Unauthorized,
    Unavailable,
    WriteManyError,
)
from ....former_paths import pickled_by_former_path
from ....model.config.defaults import CLIENT_TIMEOUT_S
from ..schema.errors import Problem, RateLimited, error_of
from ..schema.idempotency_header import (
    DIFFERED_HEADER,
    DIGEST_HEADER,
    KEY_HEADER,
    ORIGIN_HEADER,
    RESENT_HEADER,
    WHOLE_HEADER,
    format_key,
)
from ..schema.large_json import Document
from ..schema.types import PYTHON_AGENT, UNIT_HEADER, VERSION_HEADER, WRITTEN_HEADER
from .connection import Address, Connection, length_of_body
from .token_source import TokenSource

T = TypeVar("T")

MAX_CONCURRENT_CALLS = 64  # each call uses one connection; further calls wait
RETRY_TIMEOUT_S = CLIENT_TIMEOUT_S  # from the start of a call
CONNECT_TIMEOUT_S = 10.0
RESPONSE_TIMEOUT_S = 120.0  # only for a gateway that hangs, since a working gateway reports outages itself
# The progress of an upload shows only until its last bytes are in the socket's buffer. These get time by their size.
_SOCKET_BUFFER_BYTES, _SLOWEST_BYTES_PER_S = 4 << 20, 4 << 10
_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.02, 1.0


class RawItem(NamedTuple):
    """The result of `getItem`: the value from the response body, and the other fields from the headers."""

    value: bytes
    timeline_version: int
    version: int
    written_us: int


@pickled_by_former_path
class IncompleteItem(Unavailable):
    """A raw value was truncated, or its headers are missing. The request is not retried.

    Truncating the body is how a gateway signals an error after it has sent the status.
    """


class _ResponseLost(Unavailable):
    """The request was sent, but no gateway responded. `call` converts this to a public error."""


class _NotSent(Unavailable):
    """No connection could be made, so nothing was sent. `call` converts this to a public error."""


def _is_resent(response: h11.Response) -> bool:
    return RESENT_HEADER.lower().encode() in dict(response.headers)


def _bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def _key_headers(key: IdempotencyKey | None) -> dict[str, str]:
    """Return the headers by which the attempts of a write are recognised. Without a `key` it gets a random one."""
    if key is None:
        return {KEY_HEADER: os.urandom(16).hex()}
    headers = {KEY_HEADER: format_key(key)}
    if key.digest:
        headers[DIGEST_HEADER] = key.digest.hex()
    if key.origin:
        headers[ORIGIN_HEADER] = key.origin.hex()
    if key.whole is not None:
        headers[WHOLE_HEADER] = f"{format_key(key.whole)};{key.batch_number}"
    return headers


def _is_worth_a_retry(result: object) -> bool:
    return bool(getattr(result, "retry_after_s", None)) and not getattr(result, "group", "")


def _each_after_doubt(failure: WriteManyError) -> WriteManyError:
    results = [after_doubt(one) if isinstance(one, TimeTierError) else one for one in failure.results]
    return WriteManyError(WriteManyError.of(results).message, **failure.fields | {"results": results})


class GatewayClient:
    """Talks to the gateways behind one address, on one event loop."""

    def __init__(self, address: Address, token: object) -> None:
        """Raises InvalidRequest."""
        self._tokens = TokenSource(token, address.url)
        self.given_token = token
        self.address = address
        self.closing = False
        self.cluster_id = ""  # of the cluster that was connected to: the address may later lead to a restored one
        self._headers = {
            "Host": address.authority,
            "Content-Type": "application/json",
            "User-Agent": PYTHON_AGENT,
        }
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        self._open: set[Connection] = set()
        self._idle: list[Connection] = []

    async def call(
        self,
        method: str,
        path: str,
        result: type[T],
        body: object = None,
        *,
        effect: Literal["read", "write", "drop"] = "read",
        if_version: int = -1,
        if_absent: bool = False,
        key: IdempotencyKey | None = None,
        waits_s: float = 0.0,
        prefer: str = "",
        per_second: int | None = None,
    ) -> T:
        """Send a request, retrying for up to `RETRY_TIMEOUT_S`.

        The `effect` "drop" is a write without a response time-out. A write without a `key` gets a random one.
        `waits_s`: for how long the gateway may hold the request back. Such a call does not keep others waiting.
        `per_second`: the unit in which its times were converted.
        """
        data = b"" if body is None else body if isinstance(body, bytes) else Document(body)
        headers = {} if if_version < 0 else {"If-Match": f'"{if_version}"'}
        if isinstance(body, bytes):
            headers["Content-Type"] = "application/octet-stream"
        if prefer:
            headers["Prefer"] = prefer
        if per_second is not None:
            headers[UNIT_HEADER] = str(per_second)
        if if_absent:
            headers["If-None-Match"] = "*"
        if effect != "read":
            headers |= _key_headers(key)
        unseen_bytes = min(length_of_body(data), _SOCKET_BUFFER_BYTES)
        wait_s = None if effect == "drop" else RESPONSE_TIMEOUT_S + unseen_bytes / _SLOWEST_BYTES_PER_S
        attempt = partial(self.attempt, method, path, result, headers, data, wait_s, key)
        return await self._retry(attempt, waits_s, effect != "read", if_version, key)

    async def _retry(
        self,
        attempt: Callable[[], Awaitable[T]],
        waits_s: float,
        is_write: bool,
        if_version: int,
        key: IdempotencyKey | None,
    ) -> T:
        """Repeat an attempt while that may help. Then raise an error that holds for all attempts."""
        now = asyncio.get_running_loop().time
        deadline, lost, is_in_doubt = now() + waits_s + RETRY_TIMEOUT_S, 0, False
        backoff = Backoff(_MIN_BACKOFF_S, _MAX_BACKOFF_S)
        error: TimeTierError
        async with nullcontext() if waits_s else self._slots:
            while True:
                try:
                    return await attempt()
                except (Unavailable, OutcomeUnknown, Rejected, Corrupt) as failure:
                    error = failure
                except WriteManyError as failure:
                    first = failure.results[0]
                    if not isinstance(first, TimeTierError) or not all(
                        type(one) is type(first) and _is_worth_a_retry(one) for one in failure.results
                    ):
                        raise _each_after_doubt(failure) if is_in_doubt else failure from None
                    error = first  # all items failed with the same retryable error, as under overload
                except Exception as failure:  # of the function that gives a token
                    if is_in_doubt and is_write:
                        raise after_doubt(Unavailable(f"no token for a retry: {failure!r}")) from failure
                    raise
                is_lost = isinstance(error, _ResponseLost)
                lost += is_lost
                if not isinstance(error, _NotSent | RateLimited):
                    is_in_doubt |= is_lost or (isinstance(error, Unavailable | OutcomeUnknown) and is_write)
                hint_s = error.fields.get("retry_after_s")
                # The gateway has waited for a group that is down. A retry would hold a slot that other calls need.
                if hint_s is None or self.closing or error.fields.get("group"):
                    break
                pause_s = max(hint_s, backoff.next_s())
                # Always retry the first lost response, even after the deadline: a new connection may work.
                if now() + pause_s > deadline and not (is_lost and lost == 1):
                    break
                await asyncio.sleep(pause_s * random.uniform(1.0, 1.25))
        if is_in_doubt and is_write:
            unknown = after_doubt(error, if_version)
            if isinstance(error, RateLimited):
                unknown = OutcomeUnknown(unknown.message, retry_after_s=error.retry_after_s)
            raise unknown
        if isinstance(error, _ResponseLost | _NotSent | RateLimited):
            error = Unavailable(error.message, **error.fields)
        raise error if key is None else key.error_for(error)

    async def attempt(
        self,
        method: str,
        path: str,
        result: type[T],
        headers: dict[str, str],
        body: bytes | Document,
        wait_s: float | None,
        key: IdempotencyKey | None = None,
    ) -> T:
        """Send a request once, and again with a new token if need be. An error worth a retry has `retry_after_s`."""
        token = await self._tokens.get()
        try:
            return await self._send(method, path, result, headers | _bearer(token), body, wait_s, key)
        except (Unauthorized, Forbidden):
            if not self._tokens.discard(token):
                raise
        return await self._send(method, path, result, headers | _bearer(await self._tokens.get()), body, wait_s, key)

    async def _send(
        self,
        method: str,
        path: str,
        result: type[T],
        headers: dict[str, str],
        body: bytes | Document,
        wait_s: float | None,
        key: IdempotencyKey | None = None,
    ) -> T:
        try:
            connection = await self._connection()
        except Unavailable as error:
            raise _NotSent(error.message, **error.fields) from None
        received = BytesIO()  # `getvalue` does not copy
        try:
            async with asyncio.timeout(wait_s) as limit:

                def on_progress() -> None:
                    if not limit.expired():
                        limit.reschedule(wait_s and asyncio.get_running_loop().time() + wait_s)

                target = self.address.prefix + path
                response = await connection.request(method, target, self._headers | headers, body, on_progress)
                async for chunk in connection.chunks():
                    received.write(chunk)
                    on_progress()
        except BaseException as error:
            self._close(connection)
            if isinstance(error, OSError):
                if result is RawItem and received.tell() and not self.closing:
                    raise IncompleteItem(self._failure_message("has not sent the complete value", error)) from None
                raise _ResponseLost(self._failure_message("has not responded", error), retry_after_s=0.0) from None
            raise
        self._idle.append(connection)
        if key is not None:
            key.note_answer(differed=DIFFERED_HEADER.lower().encode() in dict(response.headers))
        if response.status_code == 200:
            with suppress(msgspec.DecodeError, ValueError, KeyError):
                if result is RawItem:
                    found = dict(response.headers)
                    facts = [found[name.lower().encode()] for name in ("ETag", VERSION_HEADER, WRITTEN_HEADER)]
                    return cast(T, RawItem(received.getvalue(), *[int(fact.strip(b'W/"')) for fact in facts]))
                return msgspec.json.decode(received.getvalue(), type=result)
            if result is RawItem:
                raise IncompleteItem(
                    f"{self.address.url} responds without the headers of an item: a proxy may remove them"
                )
        refusal = self._error(response, received.getvalue(), length_of_body(body))
        if KEY_HEADER in headers and _is_resent(response) and not isinstance(refusal, Unavailable | OutcomeUnknown):
            raise Unavailable(refusal.message, retry_after_s=0.0)  # the other copy may yet be applied
        raise refusal

    @asynccontextmanager
    async def stream(self, path: str, body: bytes) -> AsyncIterator[AsyncIterator[bytes]]:
        """POST a request and yield an iterator over the streamed response. It raises OSError on disconnection."""
        async with AsyncExitStack() as stack:
            token = await self._tokens.get()
            try:
                chunks = await stack.enter_async_context(self._stream(path, body, token))
            except (Unauthorized, Forbidden):
                if not self._tokens.discard(token):
                    raise
                chunks = await stack.enter_async_context(self._stream(path, body, await self._tokens.get()))
            yield chunks

    @property
    def renews_token(self) -> bool:
        return self._tokens.is_renewable

    @asynccontextmanager
    async def _stream(self, path: str, body: bytes, token: str) -> AsyncIterator[AsyncIterator[bytes]]:
        connection, headers = await self._connection(), self._headers | _bearer(token)
        try:
            try:
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    response = await connection.request("POST", self.address.prefix + path, headers, body)
                    if response.status_code != 200:
                        text = b"".join([chunk async for chunk in connection.chunks()])
                        raise self._error(response, text, len(body))
            except OSError as error:
                raise Unavailable(self._failure_message("has not responded", error)) from None
            yield connection.chunks()
        finally:
            self._close(connection)

    def close(self) -> None:
        """Abort all connections, and refuse further calls."""
        self.closing = True
        self._idle.clear()
        for connection in list(self._open):
            self._close(connection)

    async def _connection(self) -> Connection:
        """Return an idle connection or a new one. After an error nothing was sent."""
        while self._idle:
            if (connection := self._idle.pop()).try_reuse():
                return connection
            self._close(connection)
        try:
            if not self.closing:
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    connection = await Connection.open(self.address)
                self._open.add(connection)
        except ssl.SSLCertVerificationError as error:
            raise InvalidRequest(
                f"the certificate of {self.address.url} is not trusted ({error.verify_message}): use the host name "
                "that it has, and pass a private authority as ca_file="
            ) from None
        except OSError as error:
            raise Unavailable(self._failure_message("can't be reached", error), retry_after_s=0.0) from None
        if self.closing:
            self.close()
            raise Unavailable("the store is closed: connect again")
        return connection

    def _close(self, connection: Connection) -> None:
        self._open.discard(connection)
        connection.close()

    def _failure_message(self, what: str, error: OSError) -> str:
        if self.closing:
            return "the store was closed during the call"
        return f"the gateway at {self.address.url} {what}: {str(error) or type(error).__name__}"

    def _error(self, response: h11.Response, body: bytes, sent_bytes: int) -> TimeTierError:
        """Convert a response to an error. A proxy's body is never quoted, because it may echo the token."""
        status = response.status_code
        is_limited = status == 429 and not _is_resent(response)
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            problem = msgspec.json.decode(body, type=Problem)
            if problem.code == "internal":
                return _ResponseLost(problem.message)
            error = error_of(problem)
            if isinstance(error, RateLimited) and not is_limited:
                return Unavailable(error.message, **error.fields)
            if type(error) is not TimeTierError:  # other servers have JSON with `code` and `message`, too
                return error
        message = f"{self.address.url} responds with status {status}"
        after = dict(response.headers).get(b"retry-after", b"")
        hint_s = float(after) if after.isdigit() else 0.0
        if status in (408, 429):
            kind = RateLimited if is_limited else Unavailable
            return kind(f"{message}: a proxy refuses the request", retry_after_s=hint_s)
        if status == 413:
            return TooLarge(
                f"{message}: a proxy refuses a body of {sent_bytes:,} bytes. Raise its limit (nginx: "
                "client_max_body_size), or pass less in one call",
                by_proxy=True,
            )
        if status in (401, 403, 407):
            return InvalidRequest(f"{message}: a proxy refuses the request by its own rules, not a gateway")
        if status >= 500:
            return _ResponseLost(f"{message}: the gateway has failed, or a proxy can't reach it", retry_after_s=hint_s)
        if status < 300:
            return _ResponseLost(f"{message}, but not as a TimeTier gateway does")
        return InvalidRequest(f"{message}, not as a TimeTier gateway does: check the URL (redirects are not followed)")
