"""Finds the items that a table lacks. Reading an item costs more than writing it, so few are read.

None is read in an empty table, or of an owner who was never written before the load. A load writes each key once, so
its own writes don't outdate either answer. Those of others may: an item is then written although it is already there,
as after any comparison. No item is ever left out unless it was read.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from ...cluster.access.catalog.owner_pages import OwnersPage
from ...cluster.access.requests.pages import Page
from ...cluster.api.client.types import AddressLike
from ...cluster.errors import TimeTierError
from ...cluster.model.keys import MIN_TIMESTAMP
from ...cluster.model.timelines.packed_items import Item
from .rows import ItemBatch

ITEMS_A_PAGE = 10_000  # reading as many items costs about as much as a page of owners, which may scan all buckets
MAX_NEW_OWNERS = 50_000  # that are remembered

_PAGE_OWNERS = 1_000
_ITEMS_A_VERSION = 6  # an owner with fewer in a batch is not asked for: that would slow down a repeated load


class ComparedTable(Protocol):
    """The reads of a `Table` that the loader needs."""

    def get_many(self, keys: Sequence[AddressLike]) -> list[Item | None]: ...

    def timelines(self, owners: Sequence[bytes], *, limit: int, before: Any) -> list[Page]: ...

    def owners(self, *, after: str | None, limit: int) -> OwnersPage: ...


class Difference(NamedTuple):
    """`missing`: indices of the items that the table lacks, or has with another value. `stored`: such values."""

    missing: list[int]
    stored: dict[int, bytes]


def is_surely_empty(table: ComparedTable, items: int) -> bool:
    """Return whether the table has no items in any tier; False if finding out costs more than to compare `items`."""
    after = None
    for _ in range(items // ITEMS_A_PAGE):  # owners whose items are all deleted make empty pages
        try:
            page = table.owners(after=after, limit=1 if after is None else _PAGE_OWNERS)
        except TimeTierError:  # the comparison is always right, and has the retries
            return False
        if page.owners or page.next is None:
            return not page.owners
        after = page.next
    return False


class Comparison:
    """Compares the batches of one load, from several threads. `is_empty`: the table had no items before."""

    def __init__(self, table: ComparedTable, *, is_empty: bool) -> None:
        self._table = table
        self._is_empty = is_empty
        self._new_owners: set[bytes] = set()  # their later batches would find the version of the first

    def compare(self, batch: ItemBatch) -> Difference:
        """Return how the table differs from a batch."""
        if self._is_empty:
            return Difference(list(range(len(batch))), {})
        self._find_new_owners(batch)
        doubtful = [at for at, owner in enumerate(batch.owners) if owner not in self._new_owners]
        keys = [(batch.owners[at], batch.timestamps[at], batch.ids[at]) for at in doubtful]
        found = zip(doubtful, self._table.get_many(keys) if keys else [], strict=True)
        stored = {at: item.value for at, item in found if item is not None}
        missing = [at for at, value in enumerate(batch.values) if stored.get(at) != value]
        return Difference(missing, {at: stored[at] for at in missing if at in stored})

    def _find_new_owners(self, batch: ItemBatch) -> None:
        if len(self._new_owners) >= MAX_NEW_OWNERS:
            self._new_owners.clear()
        counts = Counter(batch.owners).items()
        asked = [owner for owner, count in counts if count >= _ITEMS_A_VERSION and owner not in self._new_owners]
        if asked:
            pages = self._table.timelines(asked, limit=1, before=MIN_TIMESTAMP)  # so that no item is read
            self._new_owners.update([owner for owner, page in zip(asked, pages, strict=True) if not page.version])
