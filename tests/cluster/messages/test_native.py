"""What the C module does is what msgspec and the Python code do; all else it leaves to them."""

from __future__ import annotations

import random
from types import ModuleType
from typing import Any

import msgspec
import pytest
from timetier.cluster.client.columns import (
    TimelineKeys,
    item_columns_in_python,
    page_tokens_in_python,
    put_columns_in_python,
)
from timetier.cluster.client.types import Put
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.keys import MAX_TIMESTAMP, MIN_TIMESTAMP
from timetier.cluster.messages import Damage, FoundItems, Message, Pages, Ping, native, pack_i64
from timetier.cluster.timelines.packed_items import Item

pytestmark = pytest.mark.native

INTS = [0, 1, 127, 128, 255, 256, 65_535, 65_536, (1 << 32) - 1, 1 << 32, MAX_TIMESTAMP]
INTS += [-number - 1 for number in INTS] + [-32, -33]


def module() -> ModuleType:
    assert native.module is not None, "the C module is missing: a C compiler and `pip install -e .` build it"
    return native.module


def decode(frame: bytes | memoryview) -> Message | None:
    found: Message | None = module().Answers(Item, FoundItems, Pages).decode(frame)
    return found


def item(rng: random.Random) -> Item:
    value, id = rng.randbytes(rng.choice([0, 1, 255, 256, 65_536])), rng.randbytes(rng.choice([0, 0, 9]))
    return Item(rng.choice(INTS), value, id, rng.choice(INTS), rng.choice(INTS))


def answers(rng: random.Random) -> list[FoundItems | Pages]:
    """Return responses of random length."""
    count = rng.choice([0, 1, 15, 16, 40])
    columns = bytes(count), pack_i64([rng.choice(INTS) for _ in range(count)])
    found = FoundItems(*columns, [rng.choice([None, item(rng)]) for _ in range(count)])
    return [
        found,
        Pages(*columns, bytes(count), [[item(rng) for _ in range(rng.choice([0, 1, 3]))] for _ in range(count)]),
    ]


@pytest.mark.parametrize("seed", range(5))
def test_responses_are_decoded_as_msgspec_does(seed: int) -> None:
    rng = random.Random(seed)
    for message in [one for _ in range(10) for one in answers(rng)]:
        frame = msgspec.msgpack.encode(message)
        found = decode(frame)
        assert found == decode(memoryview(frame)) == message
        assert type(found) is type(message)
        items = [one for page in message.items for one in (page if isinstance(page, list) else [page])]
        assert {type(one) for one in items} <= {Item, type(None)}


def test_70_000_items_are_decoded() -> None:
    message = FoundItems(bytes(70_000), b"", [None] * 70_000)
    assert decode(msgspec.msgpack.encode(message)) == message


@pytest.mark.parametrize("seed", range(5))
def test_a_damaged_response_is_left_to_msgspec_or_decoded_alike(seed: int) -> None:
    rng = random.Random(seed)
    decoder = msgspec.msgpack.Decoder(FoundItems | Pages)
    small = Item(1, b"value", b"id", 1 << 20, 1 << 40)
    for message in (FoundItems(b"\0\0", bytes(16), [small, None]), Pages(b"\0", bytes(8), b"\1", [[small, small]])):
        frame = msgspec.msgpack.encode(message)
        for end in range(len(frame)):
            assert decode(frame[:end]) is None
        assert decode(frame + b"\0") is None
        for _ in range(3_000):
            spoilt = bytearray(frame)
            spoilt[rng.randrange(len(frame))] = rng.randrange(256)
            found = decode(bytes(spoilt))
            assert found is None or found == decoder.decode(spoilt)


def test_other_frames_are_left_to_msgspec() -> None:
    damaged = FoundItems(b"\7", bytes(8), [None], [Damage(0, "file", 1, "why")])
    for message in (Ping(), damaged):
        assert decode(msgspec.msgpack.encode(message)) is None
    assert decode(b"") is None
    with pytest.raises(TypeError):
        decode("text")  # type: ignore[arg-type]
    with pytest.raises(TypeError):
        module().Answers(int, FoundItems, Pages)


def test_addresses_become_the_same_columns() -> None:
    rng = random.Random(1)
    timelines = TimelineKeys(b"table", 1024)
    plain: list[Any] = [(rng.choice(["a", b"a", "é", b"b"]), rng.choice(INTS)) for _ in range(500)]
    for count in (1, 500):
        found = module().item_columns(plain[:count], timelines)
        assert found == item_columns_in_python(plain[:count], timelines) and found is not None
    for other in [
        ("a", 1, b""),
        ["a", 1],
        ("a", True),
        ("a", 1.0),
        ("a", MAX_TIMESTAMP + 1),
        ("a", MIN_TIMESTAMP - 1),
        (1, 1),
    ]:
        assert module().item_columns([*plain, other], timelines) is None
        assert item_columns_in_python([*plain, other], timelines) is None
    for columns in (module().item_columns, item_columns_in_python):
        with pytest.raises(InvalidRequest, match="empty"):
            columns([("a", 1), ("", 1)], timelines)
    with pytest.raises(TypeError):
        module().item_columns(plain, None)


@pytest.mark.parametrize("make", [lambda *fields: fields, Put], ids=["tuples", "puts"])
def test_items_to_write_become_the_same_columns(make: Any) -> None:
    rng = random.Random(1)
    timelines = TimelineKeys(b"table", 1024)
    plain = [make(rng.choice(["a", b"a", "é", str(at)]), rng.choice(INTS), rng.randbytes(at % 90)) for at in range(300)]
    for count in (1, 2, 17, 300):
        found = module().put_columns(plain[:count], timelines, Put)
        assert found == put_columns_in_python(plain[:count], timelines, Put) and found is not None
    others = [None, (), ("a", 1), ["a", 1, b""], ("a", 1, b"", b""), Put("a", 1, b"", b"id"), Put("a", 1, b"", "")]
    others += [make(1, 1, b""), make("a", True, b""), make("a", MAX_TIMESTAMP + 1, b""), make("a", 1, bytearray(1))]
    for columns in (module().put_columns, put_columns_in_python):
        assert columns([], timelines, Put) is None
        assert columns([("a", 1, b""), Put("b", 1, b"")], timelines, Put) is None
        for other in others:
            assert columns([*plain, other, *plain], timelines, Put) is columns([other], timelines, Put) is None
        with pytest.raises(InvalidRequest, match="empty"):
            columns([*plain, make("", 1, b"")], timelines, Put)
    assert module().put_columns([1], timelines, int) is None
    with pytest.raises(TypeError):
        module().put_columns(plain, None, Put)


@pytest.mark.parametrize("seed", range(3))
def test_pages_get_the_same_tokens(seed: int) -> None:
    rng = random.Random(seed)
    pages = [[Item(rng.choice(INTS), b"", b"", 1, 1) for _ in range(rng.choice([1, 3]))] for _ in range(100)] + [[]]
    more = bytes([*rng.choices([0, 1], k=100), 0])
    tokens = module().page_tokens(pages, more)
    assert tokens == page_tokens_in_python(pages, more) and tokens is not None
    pages[-1], more = [Item(1, b"", b"id", 1, 1)], more[:-1] + b"\1"
    assert module().page_tokens(pages, more) is page_tokens_in_python(pages, more) is None
    others: list[Any] = [[], [[]], [[None]], [[()]], None]
    for wrong in others:
        assert module().page_tokens(wrong, b"\1") is None
