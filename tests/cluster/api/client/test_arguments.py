"""What callers may pass: objects that only resemble what is asked for, and iterables without an end."""

from __future__ import annotations

import asyncio
import enum
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
from fakes.client_model import FixedSource, ModelStore, make_topology
from support.client_settings import client_settings
from timetier.cluster.access.requests.read_requests import ReadQueries
from timetier.cluster.access.requests.reads_and_writes import WriteRequest
from timetier.cluster.api.client import arguments
from timetier.cluster.api.client.bounds import before_key
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.types import Put
from timetier.cluster.errors import InvalidRequest, Rejected, TooLarge
from timetier.cluster.model.keys import encode_token, table_bytes
from timetier.cluster.model.messages import ReadItems, ReadPages, Write, encode, pack_i64, pack_u32

TABLE, BUCKETS = b"moments", 1024


class Text(str):
    """Text that ignores case, and has methods of its own."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, str) and self.lower() == other.lower()

    def __hash__(self) -> int:
        return hash(self.lower())

    def encode(self, *_: Any, **__: Any) -> bytes:
        return b"something else"


class Data(bytes):
    def __len__(self) -> int:
        return 3

    def __bytes__(self) -> bytes:
        return b"something else"


class Number(enum.IntEnum):
    FIVE = 5


OWNERS: list[tuple[Any, bytes]] = [
    (Text("Alice"), b"Alice"),
    (np.str_("Alice"), b"Alice"),
    (Data(b"Alice"), b"Alice"),
    (np.bytes_(b"Alice"), b"Alice"),
]
"""Owners and ids that are taken, and the bytes that they are."""

INSTANTS: list[Any] = [Number.FIVE, np.int64(5), np.uint8(5), np.array(5)]
"""Each a whole number: five."""

NO_VALUES: list[Any] = [bytearray(b"v"), memoryview(b"v"), np.str_("v"), np.void(b"v"), np.array([1]), "v", None, 5]


def as_sent(found: Any) -> bytes:
    """What the requests are in the messages that carry them. Raises TypeError when they can't be encoded."""
    if isinstance(found, arguments.GroupedWrites):
        return b"".join(map(as_sent, found.requests)) + bytes(found.places)
    if isinstance(found, WriteRequest):
        versions = pack_i64([found.if_version])
        counts = pack_u32([len(found.keys)])
        return encode(
            Write(1, [found.timeline], [b"id"], versions, versions, counts, found.kinds, found.keys, found.values, 9)
        )
    if found.limits:
        return encode(ReadPages(1, found.timelines, found.keys, pack_u32(found.limits), 9))
    return encode(ReadItems(1, found.timelines, found.keys, 9))


CALLS: list[Callable[[Any, Any, Any], Any]] = [
    lambda name, five, value: arguments.put_request(TABLE, BUCKETS, (name, five, value, name), five),
    lambda name, five, value: arguments.delete_request(TABLE, BUCKETS, (name, five, name), five),
    lambda name, five, value: arguments.wipe_request(TABLE, BUCKETS, name, five),
    lambda name, five, value: arguments.put_requests(TABLE, BUCKETS, [(name, five, value)]),
    lambda name, five, value: arguments.put_requests(TABLE, BUCKETS, [(name, five, value, name), ("bob", five, value)]),
    lambda name, five, value: arguments.put_requests(TABLE, BUCKETS, [Put(name, five, value)] * 2),
    lambda name, five, value: arguments.delete_requests(TABLE, BUCKETS, [(name, five), (name, five, name)]),
    lambda name, five, value: arguments.item_queries(TABLE, BUCKETS, [(name, five)]),
    lambda name, five, value: arguments.item_queries(TABLE, BUCKETS, [(name, five, name), (name, five)]),
    lambda name, five, value: arguments.page_queries(TABLE, BUCKETS, [name, "bob"], arguments.checked_limit(five)),
    lambda name, five, value: ReadQueries(
        [arguments.timeline_of(table_bytes("moments"), name, BUCKETS)],
        [before_key(five, 1)],
        [arguments.checked_limit(five)],
    ),
]


@pytest.mark.parametrize("call", CALLS)
def test_whatever_is_taken_is_sent_as_the_plain_bytes_and_numbers_that_it_is(call: Callable[..., Any]) -> None:
    # Others first, which are equal to one of a type that ignores case: nobody may get their timeline.
    arguments.timeline_of(TABLE, "alice", BUCKETS)
    plain = as_sent(call(b"Alice", 5, b"value"))
    for name, raw in OWNERS:
        assert as_sent(call(name, 5, b"value")) == plain, type(name)
        assert raw == b"Alice"
    for five in INSTANTS:
        assert as_sent(call(b"Alice", five, b"value")) == plain, type(five)
    for value in (np.bytes_(b"value"), Data(b"value")):
        assert as_sent(call(b"Alice", 5, value)) == plain, type(value)


def test_a_table_and_a_page_token_are_what_they_hold_whatever_their_type() -> None:
    token = encode_token(b"\x80" + bytes(7) + b"\0\1")
    for kind in (np.str_, Text):
        assert before_key(kind(token), 1) == before_key(token, 1)
        assert type(table_bytes(kind("moments"))) is bytes
        assert table_bytes(kind("moments")) == b"moments"


@pytest.mark.parametrize("value", NO_VALUES, ids=lambda value: type(value).__name__)
def test_what_is_no_bytes_is_refused_by_every_call_that_writes(value: Any) -> None:
    with pytest.raises(InvalidRequest, match=f"value is a {type(value).__name__}"):
        arguments.put_request(TABLE, BUCKETS, ("alice", 5, value, b""), None)
    for item in (("alice", 5, value), Put("alice", 5, value)):
        with pytest.raises(InvalidRequest, match=f"item 1: value is a {type(value).__name__}"):
            arguments.put_requests(TABLE, BUCKETS, [("bob", 5, b""), item])


def test_an_id_that_can_not_be_one_is_refused_and_said_which() -> None:
    wrongs: list[Any] = [bytearray(b"x"), [], 5.0, True]
    for wrong in wrongs:
        with pytest.raises(InvalidRequest, match="item 1: id="):
            arguments.put_requests(TABLE, BUCKETS, [Put("bob", 5, b""), Put("alice", 5, b"", wrong)])


def test_an_odd_value_of_one_caller_fails_nobody_else() -> None:
    async def scenario() -> None:
        topology = make_topology()
        model = ModelStore(topology)
        async with AsyncStore(
            model.network.transport("client"), topology, FixedSource(), settings=client_settings()
        ) as store:
            table = store.table("moments")
            odd: list[Any] = [np.bytes_(b"v"), Data(b"v"), *NO_VALUES]
            calls = [table.put(f"owner{n}", 1, odd[n // 2] if n % 2 else b"v") for n in range(2 * len(odd))]
            found = await asyncio.gather(*calls, return_exceptions=True)
            assert found[::2] == [1] * len(odd)
            assert found[1:4:2] == [1, 1]
            assert all(type(error) is InvalidRequest for error in found[5::2])
            one: Any = np.int64(1)
            items = await asyncio.gather(*(table.get(np.str_(f"owner{n}"), one) for n in range(4)))
            assert [item.value for item in items if item is not None] == [b"v"] * 4

    asyncio.run(scenario())


# ---------------------------------------------------------------- without an end


class Endless:
    """Gives the same for ever, and counts."""

    def __init__(self, item: Callable[[int], Any]) -> None:
        self.given = 0
        self._item = item

    def __iter__(self) -> Iterator[Any]:
        for number in itertools.count():
            self.given += 1
            assert self.given < 50_000, "it reads on without an end"
            yield self._item(number)


BIG = bytes(1 << 20)
MANY: list[tuple[str, Callable[[Any], Any], Callable[[int], Any], int]] = [
    ("put_many", lambda each: arguments.put_requests(TABLE, BUCKETS, each), lambda n: ("a", n, b""), 10_000),
    ("put_many by id", lambda each: arguments.put_requests(TABLE, BUCKETS, each), lambda n: ("a", n, b"", "i"), 10_000),
    ("large values", lambda each: arguments.put_requests(TABLE, BUCKETS, each), lambda n: ("a", n, BIG), 256),
    ("large, as lists", lambda each: arguments.put_requests(TABLE, BUCKETS, each), lambda n: ["a", n, BIG], 256),
    ("large, iterated", lambda each: arguments.put_requests(TABLE, BUCKETS, each), lambda n: iter(("a", n, BIG)), 256),
    ("get_many", lambda each: arguments.item_queries(TABLE, BUCKETS, each), lambda n: ("a", n), 10_000),
    ("get_many by id", lambda each: arguments.item_queries(TABLE, BUCKETS, each), lambda n: ("a", n, "i"), 10_000),
    ("delete_many", lambda each: arguments.delete_requests(TABLE, BUCKETS, each), lambda n: ("a", n), 10_000),
    ("timelines", lambda each: arguments.page_queries(TABLE, BUCKETS, each, 1), lambda n: f"a{n}", 10_000),
]


@pytest.mark.parametrize(("call", "item", "limit"), [one[1:] for one in MANY], ids=[one[0] for one in MANY])
def test_an_endless_iterable_is_refused_just_past_the_limit(
    call: Callable[[Any], Any], item: Callable[[int], Any], limit: int
) -> None:
    endless = Endless(item)
    with pytest.raises(TooLarge, match="split it"):
        call(endless)
    assert limit <= endless.given <= limit + 32


@pytest.mark.parametrize("call", [arguments.put_requests, arguments.item_queries, arguments.delete_requests])
def test_an_item_without_an_end_is_refused(call: Callable[..., Any]) -> None:
    endless = Endless(lambda n: "a")
    with pytest.raises(Rejected, match=r"item 0: .*pass "):
        call(TABLE, BUCKETS, [endless])
    assert endless.given <= 5


def test_items_of_an_iterable_are_written_as_those_of_a_list() -> None:
    for count in (0, 1, 15, 16, 17, 100):
        rows = [(f"owner{n}", n, b"v") for n in range(count)]
        kinds: list[list[Any]] = [rows, [*rows, ("bob", 1, b"v", "id")], [list(row) for row in rows]]
        for items in kinds:
            one, other = (arguments.put_requests(TABLE, BUCKETS, given) for given in (iter(items), items))
            assert (list(one.requests), one[1:]) == (list(other.requests), other[1:])
