"""Reads elements of an Arrow column of byte strings from its two buffers, without Arrow's objects (*pure*)."""

from __future__ import annotations

from typing import Any


class BinaryColumn:
    """`offsets`: int32, of each element and of the end, in bytes of which `data` has those from `base` on."""

    __slots__ = ("_base", "_data", "_offsets")

    def __init__(self, offsets: memoryview, data: Any, base: int = 0) -> None:
        self._offsets = offsets
        self._data = memoryview(data)
        self._base = base

    def element(self, at: int) -> bytes:
        return self._joined(at, at + 1)

    def part(self, first: int, last: int) -> list[bytes]:
        """Return elements first .. last-1."""
        start, data = self._offsets[first], self._joined(first, last)
        return [data[self._offsets[at] - start : self._offsets[at + 1] - start] for at in range(first, last)]

    def has_data(self, first: int, last: int) -> bool:
        """Return whether any of the elements first .. last-1 is not empty."""
        return self._offsets[last] > self._offsets[first]

    def size(self, first: int, last: int) -> int:
        """Return the bytes of elements first .. last-1."""
        return self._offsets[last] - self._offsets[first]

    def columns(self, first: int, last: int) -> tuple[bytes, bytes]:
        """Return the offsets and the data of elements first .. last-1."""
        return bytes(self._offsets[first : last + 1]), self._joined(first, last)

    def place_of(self, wanted: bytes, low: int) -> int:
        """Return the first index from `low` on whose element is not less than `wanted`, in a sorted column."""
        high = len(self._offsets) - 1
        while low < high:
            middle = (low + high) >> 1
            if self._joined(middle, middle + 1) < wanted:
                low = middle + 1
            else:
                high = middle
        return low

    def _joined(self, first: int, last: int) -> bytes:
        return self._data[self._offsets[first] - self._base : self._offsets[last] - self._base].tobytes()
