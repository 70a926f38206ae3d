"""The errors that a node's server counts for the dashboard and the metrics."""

from __future__ import annotations

import asyncio

from timetier.cluster.base.support.latencies import Latencies
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport, host_id
from timetier.cluster.model.messages import (
    CONFLICT,
    OK,
    UNAVAILABLE,
    UNKNOWN,
    Damage,
    FoundItems,
    ReadItems,
    Written,
    pack_i64,
)


def test_an_answer_without_a_cold_block_or_a_majority_counts_as_an_error():
    latencies, secret = Latencies({ReadItems: "reads"}), bytes(32)
    answers = [
        FoundItems(bytes([OK]), pack_i64([1]), [None]),
        FoundItems(bytes([UNAVAILABLE]), pack_i64([1]), [None], [Damage(0, "a.arrow", 8, "the store is away")]),
        *(Written(bytes([OK, outcome]), pack_i64([1, 1])) for outcome in (CONFLICT, UNAVAILABLE, UNKNOWN)),
    ]

    async def handle(message):
        return answers.pop(0)

    async def run():
        server = DirectServer(handle, secret, name="cache-0-0", tcp_host="127.0.0.1", latencies=latencies)
        await server.start()
        transport = DirectTransport(secret, host_id=host_id())
        transport.update({"cache-0-0": server.address})
        for errors in (0, 1, 1, 2, 3):
            await transport.call("cache-0-0", ReadItems(1, [b"t"], [b"k"], 1_000), 60.0)
            assert latencies.read()["reads"]["errors"] == errors
        await transport.close()
        await server.stop()

    asyncio.run(run())
