"""A transport that limits the rate of file transfers, so that repairs leave the peers' network and disks to readers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ...infra.scripting.rate_limits import TokenBucket
from ...infra.transports.base import Then, Transport
from ...infra.transports.layer import TransportLayer
from ...model.messages import FilePiece, Message


class RateLimitedTransport(TransportLayer):
    """Limits the rate at which pieces of files are received.

    `on_piece`: called with the node and the bytes of each piece of a file. `clock`: monotonic seconds.
    """

    def __init__(
        self,
        inner: Transport,
        bucket: TokenBucket,
        clock: Callable[[], float],
        on_piece: Callable[[str, int], None] = lambda node, nbytes: None,
    ) -> None:
        super().__init__(inner)
        self._bucket = bucket
        self._clock = clock
        self._on_piece = on_piece

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        """Call a node; after a piece of a file, wait until the rate allows the next one."""
        answer = await self._transport.call(node, message, timeout_s)
        if isinstance(answer, FilePiece):
            self._bucket.take(len(answer.data), self._clock())
            self._on_piece(node, len(answer.data))
            wait_s = self._bucket.wait_s(self._clock())
            if wait_s > 0:
                await asyncio.sleep(wait_s)
        return answer

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        self._transport.begin(node, message, timeout_s, then)

    async def close(self) -> None:
        await self._transport.close()
