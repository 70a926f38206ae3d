"""The catalog of the store's own timelines, in the table `_timetier` (*pure*).

Data are stored under these names, so they must stay the same in later releases. A new one needs its repair after a loss
(`backup/salvage/dependents.py`), and is in no backup unless `backed_up.py` says so. Consumer groups have a table of
their own (`consumers/positions.py`), and cold links are in each bucket's system timeline (`keys.py`).
"""

from __future__ import annotations

from array import array
from enum import Enum
from functools import lru_cache

from ..keys import split_timeline, timeline_hash, timeline_key

INTERNAL_TABLE = b"_timetier"


class Internal(Enum):
    """A kind of internal timeline. `owner`: that of its timelines, up to the first hyphen. `title`: for people."""

    SINK = b"sink", "the record of the sink's runs"
    DROPPED = b"dropped", "the list of the files of dropped tables"
    CHUNKS = b"chunks", "the list of large values of earlier releases"
    PREFIXES = b"prefixes", "the record of the prefixes and backups that the cluster owns"
    PLACEMENT = b"placement", "the log of moving buckets"
    BACKUPS = b"backups", "the record of the folders of backups"
    RESTORE = b"restore", "the record of a restore"
    TOKENS = b"tokens", "the tokens"
    REVOKED = b"revoked", "the revocations of a token's subjects"
    RATES = b"rates", "the rates of a token's subjects"
    ERASED = b"erased", "the record of erased owners"
    ERASURES = b"erasures", "the copies of the records of a bucket's erased owners"
    PROBE = b"probe", "the timeline by which clients probe a storage group"
    BATCHES = b"batches", "the record of writes with an idempotency key"
    DROPS = b"drops", "the record of drops with an idempotency key"
    LEASES = b"leases", "the leases of former consumer groups"
    TABLES = b"tables", "the names of tables that gateways have reserved"

    def __init__(self, owner: bytes, title: str) -> None:
        self.owner = owner
        self.title = title

    def timeline(self, buckets: int, suffix: bytes = b"") -> bytes:
        """Return the key of its timeline in a cluster with that many buckets. `suffix`: where there are several."""
        return timeline_key(INTERNAL_TABLE, self.owner + b"-" + suffix if suffix else self.owner, buckets)

    def in_bucket(self, bucket: int, buckets: int) -> bytes:
        """Return the key of its timeline in one bucket, which is available whenever the bucket's owners are.

        A timeline's bucket follows from its name. So of the owners NAME-0, NAME-1 and so on, the first that falls into
        the bucket is taken.
        """
        return timeline_key(INTERNAL_TABLE, _search_for(self.owner, buckets).owner_in(bucket), buckets)


_BY_OWNER = {kind.owner: kind for kind in Internal}


def groups_timeline(buckets: int) -> bytes:
    """Return the key of the list of consumer groups, in their own table. Storage nodes read it too."""
    return timeline_key(b"_consumers", b"groups", buckets)


def kind_of(timeline: bytes) -> Internal | None:
    """Return what a timeline is; None for one of another table, or of a later release."""
    _, table, owner = split_timeline(timeline)
    return _BY_OWNER.get(owner.partition(b"-")[0]) if table == INTERNAL_TABLE else None


class _Search:
    """The first number of each bucket, as far as they are known. The threads of a process may share it."""

    def __init__(self, name: bytes, buckets: int) -> None:
        self._name = name
        self._numbers = array("q", [-1]) * buckets
        self._searched = 0  # all lower numbers

    def owner_in(self, bucket: int) -> bytes:
        numbers, number = self._numbers, self._searched
        while numbers[bucket] < 0:
            its_bucket = timeline_hash(INTERNAL_TABLE, b"%b-%d" % (self._name, number)) % len(numbers)
            if numbers[its_bucket] < 0:
                numbers[its_bucket] = number
            self._searched = number = number + 1
        return b"%b-%d" % (self._name, numbers[bucket])


_search_for = lru_cache(maxsize=16)(_Search)
