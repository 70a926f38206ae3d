"""Threads and sessions as earlier releases stored them: values whole (format 1), and large ones in chunks."""

from __future__ import annotations

import asyncio
import json
import random
from typing import Any
from uuid import UUID

import pytest
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from msgspec.msgpack import encode
from servers.gateway import ServedGateway
from support.graphs import echo, thread
from support.old_chunks import put_in_chunks, reserve
from support.waiting import until
from timetier.integrations.langgraph import TimeTierSaver
from timetier.integrations.openai_agents import TimeTierSession

pytestmark = [pytest.mark.long, pytest.mark.parametrize("converted", [False, True])]

LARGE = random.Random(1).randbytes(600_000).hex()


class CountingSaver(InMemorySaver):
    get_next_version: Any = BaseCheckpointSaver.get_next_version


def convert(gateway: ServedGateway, items: int) -> None:
    def is_done() -> bool:
        gateway.tiers.sink("t", before=-1)
        return gateway.tiers.table().count("a") == items

    until(is_done, "the sink has converted the chunks")


def test_an_old_thread_reads_back_and_goes_on(gateway: ServedGateway, converted: bool) -> None:
    table, model = gateway.tiers.table(), CountingSaver()
    state = echo(model).invoke({"log": [LARGE]}, thread("a"))
    last: Any = model.get_tuple(thread("a"))
    id, dump = last.checkpoint["id"], model.serde.dumps_typed
    timestamp = (int(UUID(id).hex[:12] + UUID(id).hex[13:16], 16) - 122_192_928_000_000_000) // 10
    saved = {"thread": "a", "namespace": "", "id": id, "parent": None}
    value = encode(saved | {"metadata": dump(last.metadata), "checkpoint": dump(last.checkpoint)})
    first, second = (encode({"task": "t", "path": "", "values": [[0, "c", dump(one)]]}) for one in (LARGE, "again"))
    put_in_chunks(table, "a", timestamp, value, f"{id}  ".encode(), 1 << 20)
    put_in_chunks(table, "a", timestamp, first, f"{id}  01".encode(), 1 << 20)
    table.put("a", timestamp, second, id=f"{id}  02")
    if converted:
        convert(gateway, 3)
    saver = TimeTierSaver(table)
    saver.copy_thread("a", "b")
    for name in "ab":
        (found,) = saver.list(thread(name))
        assert (found.checkpoint, found.pending_writes) == (last.checkpoint, [("t", "c", LARGE)])
        echo(saver).invoke({"log": ["more"]}, thread(name))
        saver.prune([name])
        assert echo(TimeTierSaver(table)).get_state(thread(name)).values == {"log": [*state["log"], "more", "3"]}


def test_an_old_session_reads_back_and_goes_on(gateway: ServedGateway, converted: bool) -> None:
    table = gateway.tiers.table()
    items: list[Any] = [{"role": "user", "content": text} for text in ("look", LARGE, "more")]
    timestamp = table.append("a", json.dumps(items[0]).encode()).timestamp
    put_in_chunks(table, "a", timestamp, json.dumps(items[1]).encode(), reserve(table, "a", timestamp), 1 << 20)
    if converted:
        convert(gateway, 2)
    session = TimeTierSession("a", table)
    asyncio.run(session.add_items(items[2:]))
    assert (asyncio.run(session.get_items()), asyncio.run(session.get_items(2))) == (items, items[1:])
    assert [asyncio.run(session.pop_item()) for _ in range(4)] == [*items[::-1], None]
