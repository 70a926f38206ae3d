"""Encodes changes as JSON, in pieces that concurrent event streams can share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterator, Sequence

import msgspec
from cachetools import FIFOCache

from ....access.requests.changes import Change
from ....model.keys import owner_bytes
from ....model.timelines.heads import is_whole
from ..schema import events, json_values
from ..schema.large_json import PIECE_BYTES
from ..schema.names import split

CHANGE_BYTES = 500  # memory of a change, apart from its value
_RUN_BYTES = 64 << 10
_CACHE_BYTES = 16 << 20
_encode = msgspec.json.Encoder().encode  # JSON has no line breaks, so no value can end its event


class PieceCache:
    """Caches recently encoded pieces, because one stream often releases a piece just before another needs it."""

    def __init__(self) -> None:
        self._pieces: FIFOCache[Hashable, tuple[bytes, int]] = FIFOCache(_CACHE_BYTES, lambda sized: sized[1])

    def get(self, key: Hashable, key_bytes: int, encode: Callable[[], bytes]) -> bytes:
        if key not in self._pieces:
            piece = encode()
            self._pieces[key] = piece, min(key_bytes + len(piece), _CACHE_BYTES)
        return self._pieces[key][0]

    def clear(self) -> None:
        self._pieces.clear()


def runs_of(changes: tuple[Change, ...]) -> Iterator[tuple[tuple[Change, ...], int]]:
    """Split changes into runs that are encoded together, and yield each run with its size in memory.

    A change with a large value forms a run of its own.
    """
    are_whole = [is_whole(change.id, change.value) for change in changes]
    start = size = 0
    for end, change in enumerate(changes, 1):
        size += len(change.value) + CHANGE_BYTES
        if size >= _RUN_BYTES or end == len(changes) or not (are_whole[end - 1] and are_whole[end]):
            yield changes[start:end], size
            start, size = end, 0


def encode_run(changes: Sequence[Change], as_json: bool) -> bytes:
    """Encode changes as JSON array elements, without brackets. With `as_json`, JSON values go into `value_json`."""
    found = list(map(_change, changes))
    if as_json:
        json_values.embed(found)
    return _encode(found)[1:-1]


class LargeValue:
    """A large value that several streams share.

    The first stream to acquire `lock` reads the value and calls `set`, which divides it into the byte ranges `spans`.
    """

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.spans: list[range] = []
        self._raw = b""
        self._is_text = True

    async def set(self, raw: bytes) -> None:
        spans = list(_between_characters(raw))
        try:
            for span in spans:
                raw[span.start : span.stop].decode()
                await asyncio.sleep(0)
        except UnicodeDecodeError:
            self._is_text = False
            spans = [range(at, at + PIECE_BYTES) for at in range(0, len(raw), PIECE_BYTES)]
        self._raw, self.spans = raw, spans

    def opening(self, change: Change) -> bytes:
        """Return the JSON of a change up to the opening quote of its value. The caller closes the string and object."""
        found = _change(change)
        found.value = found.value_base64 = msgspec.UNSET
        return _encode(found)[:-1] + (b',"value":"' if self._is_text else b',"value_base64":"')

    def encode(self, span: range) -> bytes:
        piece = self._raw[span.start : span.stop]
        return _encode(piece.decode() if self._is_text else piece)[1:-1]


def _between_characters(raw: bytes) -> Iterator[range]:
    """Split `raw` into byte ranges that end at UTF-8 character boundaries."""
    start = 0
    while start < len(raw):
        stop = start + PIECE_BYTES
        for _ in range(3):
            if stop < len(raw) and 0x80 <= raw[stop] < 0xC0:  # a continuation byte
                stop -= 1
        yield range(start, stop)
        start = stop


def _change(one: Change) -> events.Change:
    names = *split(owner_bytes(one.owner)), *split(one.id), *split(one.value)
    found = events.Change(one.kind, one.version, one.is_last, str(one.timestamp), one.written_us, *names)
    if one.end is not None:
        found.end_timestamp = str(one.end[0])
        found.end_id, found.end_id_base64 = split(one.end[1])
    return found
