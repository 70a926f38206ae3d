"""An answer counts, also when its node was taken for silent: the next one need not do the same again."""

from __future__ import annotations

import asyncio
import random

from fakes.client_model import FixedSource, ModelStore, make_topology
from support import virtual_time
from support.client_settings import client_settings
from timetier.cluster.access.requests.reads_and_writes import WriteBatch
from timetier.cluster.api.client.arguments import append_request
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.scripting.view import ClientSettings, View
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import OK, Message, Ping, Write, Written, pack_i64

SETTINGS = ClientSettings(timeout_s=5.0, attempt_timeout_s=0.5, quiet_s=0.1)


def test_a_write_ends_with_the_first_good_answer_whoever_gives_it() -> None:
    async def scenario() -> None:
        model = ModelStore(make_topology())
        asked: list[str] = []

        async def slow(node: str, message: Message) -> Message | None:
            if isinstance(message, Write) and node not in asked:
                asked.append(node)
            if isinstance(message, Write | Ping):
                await asyncio.sleep(0.8 if node == asked[0] else 60.0)
            return None

        model.fault = slow
        store = AsyncStore(model.network.transport("client"), make_topology(), FixedSource(), settings=SETTINGS)
        async with store:
            loop = asyncio.get_running_loop()
            began = loop.time()
            assert await store.table("moments").put("alice", 1, b"v") == 1
            assert len(asked) == 2, "the first one was silent for too long"
            assert 0.8 <= loop.time() - began < 0.9
            assert model.entries() == 1
            await asyncio.sleep(0.3)  # until the node has also said that it is there
            assert store.view.silence_s(asked[0], stays=True) > 0.5, "the client has learnt patience"

    virtual_time.run(scenario())


def test_the_place_of_an_appended_item_is_not_forgotten_for_an_answer_that_lacks_it() -> None:
    topology, key = make_topology(), item_key(5, b"~a1")
    request = append_request(b"moments", topology.buckets, 1, ("alice", b"v", None), None)
    batch = WriteBatch(
        View(topology, now=lambda: 0.0, random=random.Random(1), settings=client_settings()), [request], 5.0
    )
    assert batch.take_late([0], Written(bytes((OK,)), pack_i64([1]), [[key]]))
    assert batch.take_response("storage-0-1", [0], Written(bytes((OK,)), pack_i64([1]), [[b""]]))
    assert request.appended == [key]
