"""A compact set of the keys that a file has held so far, to detect repeated keys.

A key is stored as 127 bits of its hash and 64 bits of its value's hash, in an open-addressing hash table that is
filled by whole batches (NumPy, linear probing). This takes 25 bytes per slot and 33 to 67 bytes per key. The
probability that two different keys share 127 bits is below 1e-18 even for ten billion rows.

The columns of a large table lie in temporary files that are mapped to memory. So the system can write them back when
memory is short, and the size of a load is bounded by the disk.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import xxhash

from ...cluster.base.support.system_calls import reserve

_FIRST_SLOTS = 1 << 12
MAPPED_BYTES = 16 << 20  # a column of this size or more lies in a file
_PIECE_SLOTS = 1 << 16  # copied at a time when the table grows, to need little more memory than the tables
_LENGTH_BYTES = [bytes((length,)) for length in range(256)]
_SPREAD = np.uint64(0x9E3779B97F4A7C15)  # odd, so that different numbers have different products

Digests = npt.NDArray[np.uint64]  # [n, 2]
Counts = npt.NDArray[np.uint64]


def key_digests(owners: Sequence[bytes], timestamps: Sequence[int], ids: Sequence[bytes]) -> npt.NDArray[np.uint64]:
    """Return the hashes of item keys: uint64[n, 2]. `timestamps`: int64. The last bit of each hash is set."""
    digest = xxhash.xxh3_128_digest
    times = np.asarray(timestamps, dtype="<i8").tobytes()
    joined = b"".join(
        [
            digest(b"".join((_LENGTH_BYTES[len(owner)], owner, times[8 * row : 8 * row + 8], item_id)))
            for row, (owner, item_id) in enumerate(zip(owners, ids, strict=True))
        ]
    )
    return _as_pairs(joined)


def owner_digests(owners: Sequence[bytes]) -> npt.NDArray[np.uint64]:
    """Return the hashes of owners: uint64[n, 2]. The last bit of each hash is set."""
    return _as_pairs(b"".join([xxhash.xxh3_128_digest(owner) for owner in owners]))


def value_digests(values: Sequence[bytes], cut_ns: npt.NDArray[np.int64] | None = None) -> npt.NDArray[np.uint64]:
    """Return the hashes of values, and of what was cut off their times: uint64[n]."""
    digests = np.array([xxhash.xxh3_64_intdigest(value) for value in values], dtype=np.uint64)
    return digests if cut_ns is None else digests + cut_ns.astype(np.uint64) * _SPREAD


def combined(digests: Digests, values: Sequence[bytes]) -> Digests:
    """Return the hashes of keys together with values."""
    return digests * _SPREAD + (owner_digests(values) ^ np.array([0, 1], dtype=np.uint64))  # the last bit stays set


def with_numbers(digests: Digests, numbers: Counts) -> Digests:
    """Return the hashes of keys together with numbers."""
    return np.stack([digests[:, 0] + numbers * _SPREAD, digests[:, 1]], axis=1)


def _as_pairs(joined: bytes) -> npt.NDArray[np.uint64]:
    pairs = np.frombuffer(joined, dtype="<u8").reshape(-1, 2).copy()
    pairs[:, 1] |= np.uint64(1)  # so that no hash is all zero, which marks an empty slot
    return pairs


@dataclass(frozen=True)
class Repeats:
    """Repeated keys of one batch.

    `duplicates`: rows with the value that their key already had. `overwritten`: rows whose value was replaced by a
    later row of the same key. `conflicting`: indices of the rows that replaced a different value.
    """

    duplicates: int
    overwritten: int
    conflicting: list[int]


class KeyMemory:
    """Stores for each key its last value, and whether it ever had two different ones. Or else a number.

    `keys`: number of keys. `conflicting_keys`: number of keys that had different values.
    """

    def __init__(self) -> None:
        self.keys = 0
        self.conflicting_keys = 0
        self._allocate(_FIRST_SLOTS)

    def note(self, digests: npt.NDArray[np.uint64], values: npt.NDArray[np.uint64]) -> Repeats:
        """Add the rows of a batch, in the order of the file. `digests`: uint64[n, 2], `values`: uint64[n]."""
        slots, fresh = self._added(digests)
        order = np.argsort(slots, kind="stable")  # groups rows by key, in the order of the file
        same_key = np.zeros(len(order), dtype=bool)
        same_key[1:] = slots[order[1:]] == slots[order[:-1]]
        before = self._values[slots[order]]
        before[1:][same_key[1:]] = values[order[:-1]][same_key[1:]]
        known = same_key | ~fresh[order]
        equal = before == values[order]
        replaced = order[known & ~equal]
        self._values[slots[order]] = values[order]  # of several rows with one key, the last in the file wins
        conflicting = np.unique(slots[replaced])
        self.conflicting_keys += int((self._flags[conflicting] == 0).sum())
        self._flags[conflicting] = 1
        return Repeats(int((known & equal).sum()), len(replaced), sorted(replaced.tolist()))

    def count(self, digests: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
        """Return for each row of a batch how many rows have had its key, itself included. Do not mix with `note`."""
        slots, _ = self._added(digests)
        order = np.argsort(slots, kind="stable")
        grouped = slots[order]
        earlier_in_batch = np.arange(len(order)) - np.searchsorted(grouped, grouped)
        counts = np.empty(len(order), dtype=np.uint64)
        counts[order] = self._values[grouped] + earlier_in_batch.astype(np.uint64) + np.uint64(1)
        np.maximum.at(self._values, slots, counts)
        return counts

    def raise_to(self, digests: Digests, numbers: Counts) -> None:
        """Give each key the highest of its numbers so far."""
        slots, _ = self._added(digests)
        np.maximum.at(self._values, slots, numbers)

    def get(self, digests: Digests) -> Counts:
        """Return the number or the last value of each key, 0 for an unknown one."""
        places = (digests[:, 0] & np.uint64(self._mask)).astype(np.int64)
        pending = np.arange(len(digests))
        while len(pending):
            found = self._digests[places[pending]]
            pending = pending[(found[:, 1] != 0) & (found != digests[pending]).any(axis=1)]
            places[pending] = (places[pending] + 1) & self._mask
        return np.asarray(self._values[places])

    def digests(self) -> Iterator[Digests]:
        """Yield all keys, some at a time."""
        for start in range(0, len(self._digests), _PIECE_SLOTS):
            piece = self._digests[start : start + _PIECE_SLOTS]
            yield piece[piece[:, 1] != 0]

    def take_final(self, digests: npt.NDArray[np.uint64], values: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
        """Return which rows of a batch hold their key's last value: one row per key, over all calls together.

        bool[n]. Raises KeyError if a row was not passed to `note` before.
        """
        slots, fresh = self._slots_of(digests)
        if fresh.any():
            raise KeyError("a key was not noted before")
        final = (self._values[slots] == values) & (self._flags[slots] < 2)
        rows = np.flatnonzero(final)
        first_rows = rows[np.unique(slots[rows], return_index=True)[1]]
        self._flags[slots[first_rows]] = 2
        chosen = np.zeros(len(slots), dtype=bool)
        chosen[first_rows] = True
        return chosen

    def _added(self, digests: Digests) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.bool_]]:
        """Insert keys, and return what `_slots_of` does."""
        self._reserve(len(digests))
        slots, fresh = self._slots_of(digests)
        self.keys += len(np.unique(slots[fresh]))
        return slots, fresh

    def _allocate(self, slots: int) -> None:
        self._mask = slots - 1
        self._digests = _zeros((slots, 2), np.uint64)
        self._values = _zeros((slots,), np.uint64)
        self._flags = _zeros((slots,), np.uint8)  # 1: held different values, 2: taken

    def _reserve(self, more: int) -> None:
        """Grow the table for `more` keys, so that it is at most three quarters full."""
        slots = self._mask + 1
        while (self.keys + more) * 4 > slots * 3:
            slots *= 2
        if slots == self._mask + 1:
            return
        digests, values, flags = self._digests, self._values, self._flags
        self._allocate(slots)
        for start in range(0, len(digests), _PIECE_SLOTS):
            piece = slice(start, start + _PIECE_SLOTS)
            used = np.flatnonzero(digests[piece, 1]) + start
            places, _ = self._slots_of(digests[used])
            self._values[places] = values[used]
            self._flags[places] = flags[used]

    def _slots_of(self, digests: npt.NDArray[np.uint64]) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.bool_]]:
        """Return the slot of each row's key, and whether this call has inserted the key (for all its rows)."""
        places = (digests[:, 0] & np.uint64(self._mask)).astype(np.int64)
        fresh = np.zeros(len(digests), dtype=bool)
        pending = np.arange(len(digests))
        while len(pending):
            at = places[pending]
            empty = self._digests[at, 1] == 0
            self._digests[at[empty]] = digests[pending[empty]]  # if several keys compete for a slot, one wins
            settled = (self._digests[at] == digests[pending]).all(axis=1)
            fresh[pending[settled & empty]] = True
            pending = pending[~settled]
            places[pending] = (places[pending] + 1) & self._mask
        return places, fresh


def _zeros(shape: tuple[int, ...], kind: type[np.unsignedinteger[Any]]) -> npt.NDArray[Any]:
    """Return an array of zeros: in memory, or in a file of its own if it is large and the disk has room for it."""
    size = int(np.prod(shape)) * np.dtype(kind).itemsize
    if size >= MAPPED_BYTES:
        try:
            with tempfile.TemporaryFile() as file:  # the mapping keeps it
                reserve(file.fileno(), size)  # a full disk would end the process later
                return np.memmap(file, dtype=kind, mode="r+", shape=shape)
        except OSError:
            pass  # no room there: memory may have some
    return np.zeros(shape, dtype=kind)
