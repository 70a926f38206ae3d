"""Who goes back through a timeline page by page does not wait for the storage tier at each of them."""

from __future__ import annotations

import pytest
from fakes.cache_node import ModelNode
from fakes.storage_model import key_of
from support import virtual_time
from support.read_answers import travelled
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import Check, Pages, ReadPages, pack_u32

T = key_of("alice")


@pytest.mark.parametrize(("pages", "fetches"), [(2, 1), (6, 2), (9, 3)])
def test_from_the_second_older_page_on_a_fetch_reads_ahead(pages: int, fetches: int) -> None:
    async def main() -> None:
        node = ModelNode(page_items=40)
        for timestamp in range(200):
            node.world.put(T, timestamp)
        before = b""
        for newest in range(199, 199 - 10 * pages, -10):
            answer = await node.service.handle(ReadPages(1, [T], [before], pack_u32([10]), 2_000))
            assert isinstance(answer, Pages)
            (items,) = travelled(answer).items
            assert [item.timestamp for item in items] == list(range(newest - 9, newest + 1))
            before = item_key(items[0].timestamp, items[0].id)
        assert len(node.sent(Check)) == fetches

    virtual_time.run(main())
