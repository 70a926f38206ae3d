"""The small entries that a replica has accepted last, in memory, for the answers to revalidations (*pure*).

Most pages that a revalidation can't confirm lack one or two items. With those in the answer, they need no strong read.

What is here for an entry is what the log has for it, unless a state has replaced that (see `Timeline.floor`): another
value for the same entry takes its place, and all is dropped when buckets move.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from ....model.messages import DELETE

MOST_AT_ONCE = 16  # more entries in one step are a bulk write, which shall not pay for this
_MOST_ENTRIES = 4_096
_MOST_ENTRY_BYTES = 4_096
_MOST_ITEMS = 8


class RecentEntry(NamedTuple):
    timeline: bytes
    written: int
    kinds: bytes
    keys: list[bytes]
    values: list[bytes]


class RecentEntries(OrderedDict[tuple[bytes, int], RecentEntry]):
    """By the digest of the timeline and the number of the entry, oldest first."""

    def note(self, digest: bytes, number: int, entry: RecentEntry) -> None:
        """Record what is written to the log, if it only puts and deletes a few small items."""
        is_small = 0 < len(entry.keys) <= _MOST_ITEMS and sum(map(len, entry.values)) <= _MOST_ENTRY_BYTES
        if not is_small or max(entry.kinds) > DELETE:
            self.pop((digest, number), None)
            return
        self[digest, number] = entry
        if len(self) > _MOST_ENTRIES:
            self.popitem(last=False)
