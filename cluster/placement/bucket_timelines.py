"""Internal timelines in a bucket of the caller's choice, which are available whenever its owners are (*pure*).

A timeline's bucket follows from its name. So of the names NAME-0, NAME-1 and so on, the first that falls into the
bucket is taken. Data are stored under these names, so the rule must stay the same in later releases.
"""

from __future__ import annotations

from array import array
from functools import lru_cache

from ..keys import timeline_hash, timeline_key


class _Search:
    """The first number of each bucket, as far as they are known. The threads of a process may share it."""

    def __init__(self, name: bytes, buckets: int) -> None:
        self._name = name
        self._numbers = array("q", [-1]) * buckets
        self._searched = 0  # all lower numbers

    def owner_in(self, bucket: int) -> bytes:
        numbers, number = self._numbers, self._searched
        while numbers[bucket] < 0:
            its_bucket = timeline_hash(b"_timetier", b"%b-%d" % (self._name, number)) % len(numbers)
            if numbers[its_bucket] < 0:
                numbers[its_bucket] = number
            self._searched = number = number + 1
        return b"%b-%d" % (self._name, numbers[bucket])


_search_for = lru_cache(maxsize=16)(_Search)


def timeline_in_bucket(name: bytes, bucket: int, buckets: int) -> bytes:
    """Return the key of a bucket's internal timeline with this name.

    >>> timeline_in_bucket(b"probe", 5, 64)[:4]
    b'\\x00\\x00\\x00\\x05'
    """
    return timeline_key(b"_timetier", _search_for(name, buckets).owner_in(bucket), buckets)
