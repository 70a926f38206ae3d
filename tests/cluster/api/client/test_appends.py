"""Calls that append, and conditions of calls for many items, over a small faithful store."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from fakes.client_model import FixedSource, ModelStore, make_topology, open_store
from support import virtual_time
from support.client_settings import client_settings
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.api.client.types import Appended
from timetier.cluster.errors import InvalidRequest, OutcomeUnknown, TooLarge, VersionConflict, WriteManyError
from timetier.cluster.model.messages import Message, Write, Written


def play(scenario: Callable[[AsyncTable, ModelStore], Awaitable[None]], **settings: Any) -> None:
    async def run() -> None:
        model = ModelStore(make_topology())
        chosen = client_settings(**{"back_off_s": 0.001, **settings})
        async with AsyncStore(
            model.network.transport("client"), make_topology(), FixedSource(), settings=chosen
        ) as store:
            await scenario(store.table("moments"), model)

    virtual_time.run(run())


def test_an_appended_item_is_where_the_call_says() -> None:
    async def scenario(moments: AsyncTable, _: ModelStore) -> None:
        first = await moments.append("alice", b"one")
        second = await moments.append("alice", b"two", timestamp=5)
        assert isinstance(first, Appended)
        assert (first.version, second.version, second.timestamp) == (1, 2, 5)
        for place, value in ((first, b"one"), (second, b"two")):
            item = await moments.get("alice", place.timestamp, id=place.id)
            assert item is not None
            assert (item.value, item.version) == (value, place.version)

    play(scenario)


def test_concurrent_appends_all_stay() -> None:
    async def scenario(moments: AsyncTable, _: ModelStore) -> None:
        places = await asyncio.gather(*[moments.append("alice", b"%d" % number) for number in range(200)])
        assert len(set(places)) == 200
        assert len((await moments.timeline("alice", limit=1_000)).items) == 200

    play(scenario)


def test_many_appends_keep_their_order_and_are_one_write_for_each_timeline() -> None:
    async def scenario(moments: AsyncTable, model: ModelStore) -> None:
        items = [("alice" if number % 3 else "bob", b"%d" % (number % 7)) for number in range(50)]
        places = await moments.append_many(items)
        assert model.entries() == 2
        found = await moments.get_many(
            [(owner, p.timestamp, p.id) for (owner, _), p in zip(items, places, strict=True)]
        )
        assert [item and item.value for item in found] == [value for _, value in items]
        page = await moments.timeline("alice", limit=100)
        assert [item.value for item in reversed(page.items)] == [value for owner, value in items if owner == "alice"]
        assert await moments.append_many([("alice", b"x", 5), ("alice", b"y", None)], if_version=1)
        assert await moments.append_many([]) == []

    play(scenario)


def test_a_retry_of_an_append_returns_the_place_of_the_first_time() -> None:
    async def scenario(moments: AsyncTable, model: ModelStore) -> None:
        lost = 2

        async def lose(_: str, message: Message) -> Message | None:
            nonlocal lost
            if isinstance(message, Write) and lost:
                lost -= 1
                model.answer(message)
                raise ConnectionError("the answer is lost")
            return None

        model.fault = lose
        place = await moments.append("alice", b"once")
        assert place.version == 1
        (item,) = (await moments.timeline("alice")).items
        assert (item.timestamp, item.id) == (place.timestamp, place.id)

    play(scenario)


def test_an_append_whose_place_is_not_known_any_more_says_that_it_was_applied() -> None:
    async def scenario(moments: AsyncTable, model: ModelStore) -> None:
        async def forget(_: str, message: Message) -> Message | None:
            answer = model.answer(message)
            return Written(answer.outcomes, answer.versions, [[b""]]) if isinstance(answer, Written) else answer

        model.fault = forget
        with pytest.raises(OutcomeUnknown, match="was appended, as version 1 ") as caught:
            await moments.append("alice", b"x")
        assert caught.value.fields == {"version": 1}
        with pytest.raises(WriteManyError, match="was appended, as version 2 "):
            await moments.append_many([("alice", b"x")])

    play(scenario)


def test_calls_for_many_items_take_a_condition_for_one_timeline() -> None:
    async def scenario(moments: AsyncTable, _: ModelStore) -> None:
        assert await moments.put_many([("alice", 1, b"a"), ("alice", 2, b"b")], if_version=0) == [1, 1]
        calls: list[Callable[[int], Awaitable[Any]]] = [
            lambda version: moments.put_many([("alice", 3, b"c")], if_version=version),
            lambda version: moments.delete_many([("alice", 3), ("alice", 1)], if_version=version),
            lambda version: moments.append_many([("alice", b"d"), ("alice", b"e")], if_version=version),
            lambda version: moments.append("alice", b"d", if_version=version),
        ]
        for version, call in enumerate(calls, start=1):
            with pytest.raises(VersionConflict) as caught:
                await call(version - 1)
            assert caught.value.version == version
            assert await call(version)
        with pytest.raises(InvalidRequest, match="2 timelines"):
            await moments.put_many([("alice", 3, b"c"), ("bob", 3, b"c")], if_version=5)
        with pytest.raises(InvalidRequest, match="if_version=-1"):
            await moments.put_many([("alice", 3, b"c")], if_version=-1)
        assert (await moments.timeline("bob")).items == []

    play(scenario)


@pytest.mark.parametrize(
    ("items", "error", "message"),
    [
        ([("alice",)], InvalidRequest, "item 0: .*pass .owner, value. or"),
        ([("alice", b"x"), ("alice", b"x", 1, b"id")], InvalidRequest, "item 1: "),
        ([("alice", "text")], InvalidRequest, "item 0: value is a str"),
        ([("", b"x")], InvalidRequest, "item 0: owner is empty"),
        ([("alice", b"x", 1.5)], InvalidRequest, "item 0: timestamp=1.5"),
        ([("alice", bytes((64 << 20) + 1))], TooLarge, "item 0: value has"),
        ([("alice", b"x")] * 10_001, TooLarge, "more than 10000 items"),
        (5, InvalidRequest, "items=5"),
    ],
)
def test_invalid_items_are_named(items: Any, error: type[Exception], message: str) -> None:
    async def scenario(moments: AsyncTable, model: ModelStore) -> None:
        with pytest.raises(error, match=message):
            await moments.append_many(items)
        assert not model.log

    play(scenario)


def test_the_synchronous_table_appends_too() -> None:
    store, _ = open_store()
    with store:
        moments = store.table("moments")
        assert moments.append("alice", b"x", if_version=0).version == 1
        assert [place.version for place in moments.append_many([("alice", b"x"), ("alice", b"y")])] == [2, 2]
