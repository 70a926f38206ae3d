"""A link in front of a node's socket that delays what passes, in order, as TCP does.

    python -m benchmarks.bad_disk.relay FRONT BACK

Each line of its standard input sets the seconds that are added in each direction, and the share of the packets that are
lost, and so come after a retransmission. It ends with that input.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
import time

RETRANSMISSION_S = 0.2  # Linux's shortest
_PACKETS = 1_000  # on the way in one direction


class Link:
    """The connections to the socket at `back`."""

    def __init__(self, back: str) -> None:
        self.delay_s = self.lost = 0.0
        self._back = back

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Relay one connection."""
        with contextlib.suppress(OSError), contextlib.closing(writer):
            back_reader, back_writer = await asyncio.open_unix_connection(self._back)
            await asyncio.gather(self._pass_on(reader, back_writer), self._pass_on(back_reader, writer))

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        on_the_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_PACKETS)

        async def deliver() -> None:
            while True:
                due, data = await on_the_way.get()
                if (left_s := due - time.monotonic()) > 0:
                    await asyncio.sleep(left_s)
                writer.write(data)

        delivering = asyncio.create_task(deliver())
        try:
            while data := await reader.read(1 << 20):
                delay_s = self.delay_s + RETRANSMISSION_S * (random.random() < self.lost)
                await on_the_way.put((time.monotonic() + delay_s, data))
        finally:
            delivering.cancel()
            writer.close()


async def _run(front: str, back: str) -> None:
    link = Link(back)
    server = await asyncio.start_unix_server(link.serve, front)
    print("ready", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        link.delay_s, link.lost = map(float, line.split())
    server.close()


if __name__ == "__main__":
    asyncio.run(_run(*sys.argv[1:]))
