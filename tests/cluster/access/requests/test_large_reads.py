"""Pages of large values, from real replicas: they come in parts that a slow node can send, and nothing is left out."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from clusters.sync_tiers import open_tiers
from fakes.client_model import open_store
from support import virtual_time
from timetier import Item, Page
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.keys import encode_token, item_key

VALUE = bytes(1 << 20)


@pytest.mark.long
def test_a_timeline_of_large_values_is_read_in_parts_and_as_a_whole(tmp_path: Path) -> None:
    async def main() -> None:
        async with open_tiers(tmp_path) as tiers:
            table = tiers.client.table("t")
            for at in range(14):
                await table.put("alice", at, b"%02d" % at + VALUE[2:])
            page = await table.timeline("alice", limit=14)
            assert len(page.items) == 14, "parts of one version are one page"
            assert page.next is None
            found = [item.value[:2] async for item in table.iterate("alice")]
            assert found == [b"%02d" % at for at in range(13, -1, -1)]
            items = await table.get_many([("alice", at) for at in range(14)])
            assert [item is not None and item.value[:2] for item in items] == [b"%02d" % at for at in range(14)]

    virtual_time.run(asyncio.wait_for(main(), 120))


def test_parts_of_two_versions_are_no_page(monkeypatch: pytest.MonkeyPatch) -> None:
    def item(at: int) -> Item:
        return Item(at, VALUE, b"", at, 0)

    tokens = [encode_token(item_key(at)) for at in (3, 2)]
    parts = [Page([item(3)], 7, tokens[0]), Page([item(2)], 7, tokens[1]), Page([item(1)], 8, None)]

    async def part(*_: object) -> Page:
        return parts.pop(0)

    monkeypatch.setattr(AsyncStore, "read_page", part)
    store, _ = open_store()
    with store:
        page = store.table("moments").timeline("alice", limit=10)
    assert ([item.timestamp for item in page.items], page.version, page.next) == ([3, 2], 7, tokens[1])
