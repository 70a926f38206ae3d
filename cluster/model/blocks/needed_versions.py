"""The greatest version that a table's links need of an owner, and its last window: one look-up for all links."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from ..keys import MAX_TIMESTAMP
from .link import Link

DIRECT_LOOKUPS = 64  # until the links are merged, which costs as much as some hundred look-ups in each of them

# Sorted hashes of owners, their versions, and the starts of their last windows, rounded up to half the bytes.
_Columns = tuple[npt.NDArray[np.uint64], npt.NDArray[np.int64], npt.NDArray[np.float32]]
_NONE: _Columns = np.zeros(0, np.uint64), np.zeros(0, np.int64), np.zeros(0, np.float32)


class NeededVersions:
    """The maximum of `Link.needed_version` over some links."""

    __slots__ = ("_lookups", "_merged", "_unmerged")

    def __init__(self, links: Sequence[Link] = ()) -> None:
        self._merged = _NONE
        self._unmerged = list(links)
        self._lookups = 0

    def followed_by(self, links: Sequence[Link], fresh: Iterable[Link]) -> NeededVersions:
        """Return the needed versions of `links`, of which `fresh` are new windows, or next generations.

        What a replaced generation needed still counts. That is safe, since a replica can get any chosen version.
        """
        if self._merged is _NONE:
            return NeededVersions(links)
        present = set(map(id, links))
        following = NeededVersions([*[link for link in self._unmerged if id(link) in present], *fresh])
        following._merged = self._merged
        return following

    def of(self, owner_hash: int) -> int:
        """Return the version that a replica must have of an owner's timeline to answer by the links, 0 for none."""
        self._lookups += 1
        if self._unmerged and self._lookups > DIRECT_LOOKUPS:
            self._merged = _with_link(self._merged, self._unmerged.pop())  # one at a time: a large one takes a while
        owners, versions, _ = self._merged
        found = _look_up(owners, versions, owner_hash) or 0
        return max([found, *[link.needed_version(owner_hash) for link in self._unmerged]]) if self._unmerged else found

    def last_start(self, owner_hash: int) -> int | None:
        """Return an instant after which no window begins that lists an owner. None: no link lists it."""
        owners, _, starts = self._merged
        return MAX_TIMESTAMP if self._unmerged or self._merged is _NONE else _look_up(owners, starts, owner_hash)


def _look_up(owners: npt.NDArray[np.uint64], column: npt.NDArray[Any], owner_hash: int) -> int | None:
    hashes = owners.data
    at = bisect_left(hashes, owner_hash)
    return int(column.item(at)) if at < len(hashes) and hashes[at] == owner_hash else None


def _with_link(merged: _Columns, link: Link) -> _Columns:
    parts = [(link.owners, link.versions), *[(part.owners, part.versions) for part in link.carried]]
    columns = [
        merged[:2],
        *[(np.frombuffer(owners, "<u8"), np.frombuffer(versions, "<i8")) for owners, versions in parts],
    ]
    columns += [(np.array([owner], np.uint64), np.array([version], np.int64)) for owner, version in link.later]
    owners, versions = np.concatenate([one[0] for one in columns]), np.concatenate([one[1] for one in columns])
    if not len(owners):
        return merged
    start = np.nextafter(np.float32(link.window_start), np.float32(np.inf))
    starts = np.concatenate([merged[2], np.full(len(owners) - len(merged[0]), start, np.float32)])
    order = np.argsort(owners, kind="stable")  # which merges sorted runs in linear time
    owners = owners[order]
    firsts = np.flatnonzero(np.concatenate([[True], owners[1:] != owners[:-1]]))
    return owners[firsts], np.maximum.reduceat(versions[order], firsts), np.maximum.reduceat(starts[order], firsts)
