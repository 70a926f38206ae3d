"""Stores the table policies that `timetier tables set` has set. `table_policies.py` has the rules."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .store import StateStore
from .table_policies import PolicyChange, PolicyOverride, changes_after_drop, effective, with_policy


class TableOverrides:
    """The part `RouterState.tables`."""

    def __init__(self, store: StateStore) -> None:
        self._store = store

    @property
    def overrides(self) -> dict[str, PolicyOverride]:
        """The policies of tables that replace the configured ones."""
        return dict(self._store.data.tables)

    def set_table(self, name: str, changes: Mapping[str, Any] | None, *, is_empty: bool = False) -> bool:
        """Change fields of a table's policy. Return whether the policy has changed (the epoch is higher then).

        `changes`: fields as in the configuration; None returns to the configured policy. `is_empty`: see
        `table_policies.with_policy`. Raises InvalidRequest.
        """
        tables = with_policy(self._store.config, self._store.data.tables, name, changes, is_empty=is_empty)
        if tables == self._store.data.tables:
            return False
        self._store.check_gates(effective(self._store.config, tables, name))
        self._store.data.tables = tables
        self._store.save_in_new_epoch()
        return True

    def unset_table(self, name: str, *, keep_unit: bool) -> None:
        """Remove the override of a dropped table; see `changes_after_drop`."""
        changes = changes_after_drop(self._store.config, self.overrides, name, keep_unit=keep_unit)
        self.set_table(name, changes, is_empty=True)

    def plan_table(self, name: str, changes: Mapping[str, Any] | None, *, is_empty: bool = False) -> PolicyChange:
        """Return what `set_table` would do. Raises the same errors."""
        tables = with_policy(self._store.config, self._store.data.tables, name, changes, is_empty=is_empty)
        return effective(self._store.config, self._store.data.tables, name), effective(self._store.config, tables, name)
