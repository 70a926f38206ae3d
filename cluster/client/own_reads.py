"""Keeps the reads of the store's own commands out of the reads by age, by which `cold_after` is chosen."""

from __future__ import annotations

from .store import AsyncStore
from .sync_store import Store


def mark_reads_as_own(store: Store | AsyncStore) -> None:
    """Have nodes leave out all later reads of items and pages through this connection."""
    (store._store if isinstance(store, Store) else store).view.reads_are_own = True
