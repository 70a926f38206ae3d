"""Cutting values into pieces, and joining them."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.msgpack import Ext, encode
from timetier.integrations.pieces import Key, cut, join

pytestmark = pytest.mark.long


class Shelf:
    def __init__(self, room: int = 1 << 30) -> None:
        self.keys: dict[bytes, Key] = {}
        self.room = room

    def keep(self, piece: bytes) -> Key | None:
        if len(self.keys) < self.room:
            self.keys.setdefault(piece, (1, b"%d" % len(self.keys)))
        return self.keys.get(piece)

    def store(self, value: bytes) -> int:
        """Return the bytes that a value adds."""
        before = sum(map(len, self.keys))
        stored = cut(value, self.keep)
        assert join(stored, {key: piece for piece, key in self.keys.items()})[0] == value
        return len(stored) + sum(map(len, self.keys)) - before


@pytest.mark.parametrize("room", [0, 50, 1 << 30])
def test_any_bytes_are_joined_to_what_they_were(room: int) -> None:
    rng = random.Random(1)
    state = encode({"log": [Ext(5, encode([rng.randbytes(rng.choice([9, 300, 9_000]))])) for _ in range(99)]})
    for value in (b"", state, state[:-1], state + b"\x00", encode([0.5] * 9_999)):
        Shelf(room).store(value)
    for first in range(256):
        Shelf(room).store(bytes([first]) * 9_000)  # also nested without end
        Shelf(room).store(bytes([first]) + rng.randbytes(9_000))
        Shelf(room).store(state[:first] + rng.randbytes(1) + state[first + 1 :])


@pytest.mark.parametrize(
    "state",
    [
        lambda texts: texts,
        lambda texts: texts[-1_000:],
        lambda texts: sorted(texts),
        lambda texts: [text[:50] for text in texts],
        lambda texts: {text[:20]: text for text in texts},
        lambda texts: Ext(1, encode({"inner": texts})),
        "".join,
    ],
)
def test_a_small_change_adds_few_bytes(state: Callable[[list[str]], Any]) -> None:
    rng, shelf = random.Random(1), Shelf()
    texts = [rng.randbytes(200).hex() for _ in range(3_020)]
    assert shelf.store(encode(state(texts[:3_000]))) > 150_000
    assert sum(shelf.store(encode(state(texts[:count]))) for count in range(3_001, 3_021)) < 20 * 6_000
