"""What stands between a client and the gateways: a load balancer that loses answers, and repeats and delays writes.

Requests go to the gateways in turn, and the retry of a write to the next after that of its last attempt. A request to
a paused gateway stays in its socket, and may be carried out long after its retry. The stream of a watch is passed on
as it comes, and breaks now and then.

Only requests with an idempotency key are repeated: at once, as a proxy does that has lost an answer, or up to
`_LONGEST_DELAY_S` later. The answer says so, as the manual requires of a proxy. Others are held back that long, so that
they arrive after their own retry.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import partial
from random import Random

import aiohttp
from aiohttp import web
from timetier.cluster.api.http.schema.idempotency_header import RESENT_HEADER
from yarl import URL

from .settings import SECTIONS, TABLE

LOST_SHARE = 0.05  # of the answers: without that, few retries would be of a write that has been applied
_MISHAPS = {"repeated": 0.05, "repeated_late": 0.05, "held_back": 0.03, "": 0.87}  # shares of the writes
_LONGEST_DELAY_S = 4 * SECTIONS["storage"]["log_keep_for"]
_MAX_WAIT_S = 1.0  # for one request; doubled for each retry of a write, so that a slow cluster is still heard
_LONG_WAIT_S = 20.0  # for the requests of scenarios, which scan all buckets or carry megabytes
_OF_ONE_HOP = {"connection", "content-length", "expect", "host", "keep-alive", "transfer-encoding"}

_Exchange = contextlib.AbstractAsyncContextManager[aiohttp.ClientResponse]


class Balancer:
    """Passes requests on to `gateways` (URLs).

    `counts`: requests `answered`, `lost` on purpose, `broken` or `silent`; writes `retried_elsewhere`, and by
    their `_MISHAPS`; `streams_cut`.
    """

    def __init__(self, gateways: Sequence[str], random: Random) -> None:
        self.counts: Counter[str] = Counter()
        self._gateways = gateways
        self._random = random
        self._turns = itertools.count(random.randrange(len(gateways)))
        self._tried: dict[str, tuple[int, int]] = {}  # first turn and attempts, by the key of an unanswered write
        self._copies: set[asyncio.Task[None]] = set()

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[str]:
        """Listen on loopback, and yield the URL."""
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as self._session:
            runner = web.ServerRunner(web.Server(self._pass_on, handler_cancellation=True), shutdown_timeout=1.0)
            await runner.setup()
            try:
                await web.TCPSite(runner, "127.0.0.1", 0).start()
                yield f"http://127.0.0.1:{runner.addresses[0][1]}"
            finally:
                await runner.cleanup()
                for copy in self._copies:
                    copy.cancel()
                await asyncio.gather(*self._copies, return_exceptions=True)

    async def _pass_on(self, request: web.BaseRequest) -> web.StreamResponse:
        key = request.headers.get("Idempotency-Key", "")
        turn, attempts = self._tried.pop(key) if key in self._tried else (next(self._turns), 0)
        self.counts["retried_elsewhere"] += attempts % len(self._gateways) > 0
        is_short = request.path.startswith(f"/v1/tables/{TABLE}/")
        data = await request.content.read() if request.body_exists else None
        send = partial(self._send, request.method, request.raw_path, _end_to_end(request.headers), data)
        if mishap := key and self._random.choices(list(_MISHAPS), list(_MISHAPS.values()))[0]:
            self.counts[mishap] += 1
            delay_s = 0.0 if mishap == "repeated" else _LONGEST_DELAY_S * self._random.random() ** 2
            copy = asyncio.create_task(_send_later(delay_s, partial(send, turn + attempts + 1)))
            self._copies.add(copy)
            copy.add_done_callback(self._copies.discard)
            if mishap == "held_back":
                return web.Response(status=504, text=mishap)
        try:
            async with (
                asyncio.timeout(_MAX_WAIT_S * 2**attempts if is_short else _LONG_WAIT_S) as timeouts,
                send(turn + attempts) as answer,
            ):
                if answer.content_type == "text/event-stream":
                    timeouts.reschedule(None)
                    return await self._stream(request, answer)
                body = await answer.read()
        except TimeoutError:
            outcome = "silent"
        except aiohttp.ClientError:
            outcome = "broken"
        else:
            outcome = "lost" if self._random.random() < LOST_SHARE else "answered"
        self.counts[outcome] += 1
        if outcome == "answered":
            headers = _end_to_end(answer.headers) | ({RESENT_HEADER: "true"} if mishap else {})
            return web.Response(status=answer.status, headers=headers, body=body)
        if key:
            self._tried[key] = turn, attempts + 1
        return web.Response(status=504 if outcome == "silent" else 502, text=outcome)

    def _send(self, method: str, path: str, headers: dict[str, str], data: bytes | None, turn: int) -> _Exchange:
        url = URL(self._gateways[turn % len(self._gateways)] + path, encoded=True)
        return self._session.request(method, url, headers=headers, data=None if data is None else io.BytesIO(data))

    async def _stream(self, request: web.BaseRequest, answer: aiohttp.ClientResponse) -> web.StreamResponse:
        response = web.StreamResponse(status=answer.status, headers=_end_to_end(answer.headers))
        with contextlib.suppress(aiohttp.ClientError, OSError):  # either side has gone
            await response.prepare(request)
            async for chunk in answer.content.iter_any():
                if self._random.random() < LOST_SHARE:
                    self.counts["streams_cut"] += 1
                    await response.write(chunk[: len(chunk) // 2])
                    break
                await response.write(chunk)
        return response


async def _send_later(delay_s: float, send: Callable[[], _Exchange]) -> None:
    await asyncio.sleep(delay_s)
    with contextlib.suppress(aiohttp.ClientError, TimeoutError):
        async with asyncio.timeout(_LONG_WAIT_S), send() as answer:
            await answer.read()


def _end_to_end(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name.lower() not in _OF_ONE_HOP}
