"""The methods that the Router of a cluster and that of a local store have in common.

Other releases call them, so their names, parameters and results must stay compatible.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ...base.status.sink_runs import SinkRun
from ...model.config.model import Config
from .state.router_state import RouterState
from .state.table_policies import PolicyChange


class BaseRouter:
    """A subclass provides the state, and makes changes durable and known."""

    async def _opened_state(self) -> RouterState:
        """Return the state as it is, even if it may be out of date."""
        raise NotImplementedError

    async def _commit_for_epoch(self, change: Callable[[RouterState], object]) -> int:
        """Make a change and publish it. Return the first epoch that includes it."""
        raise NotImplementedError

    async def config(self) -> str:
        """Return the cluster's configuration, as JSON."""
        state = await self._opened_state()
        return state.config.to_json()

    async def runs(self) -> list[SinkRun]:
        """Return the last 20 sink runs, oldest first."""
        state = await self._opened_state()
        return state.sink.runs

    async def set_restoring(self, restore: str, phase: str) -> int:
        """Close the cluster for a restore, or reopen it; see `RouterState.set_restoring`. Return the epoch."""
        return await self._commit_for_epoch(lambda state: state.set_restoring(restore, phase))

    async def raise_version_base(self, table: str, base: int) -> int:
        """See `RouterState.raise_version_base`. Return the first epoch that includes it."""
        return await self._commit_for_epoch(lambda state: state.raise_version_base(table, base))

    # ------------------------------------------------------------ tables

    async def set_table(self, name: str, changes: dict[str, Any] | None, is_empty: bool) -> int:
        """Change a table's policy; see `TableOverrides.set_table`. Return the first epoch that includes it."""
        return await self._commit_for_epoch(lambda state: state.tables.set_table(name, changes, is_empty=is_empty))

    async def unset_table(self, name: str, keep_unit: bool) -> int:
        """Remove the policy override of a dropped table. Return the first epoch that includes the change."""
        return await self._commit_for_epoch(lambda state: state.tables.unset_table(name, keep_unit=keep_unit))

    async def plan_table(
        self, name: str, changes: dict[str, Any] | None, is_empty: bool
    ) -> tuple[dict[str, Any] | None, dict[str, Any] | None]:
        """Return the policy of a table before and after `set_table`, as in the configuration."""
        state = await self._opened_state()
        before, after = state.tables.plan_table(name, changes, is_empty=is_empty)
        return None if before is None else before.model_dump(), None if after is None else after.model_dump()

    async def plan_config(self, config: str, is_undo: bool) -> dict[str, PolicyChange]:
        """Return what a configuration would make of the policies; see `Settings.policy_changes`."""
        state = await self._opened_state()
        return state.settings.policy_changes(Config.from_json(config), is_undo=is_undo)

    async def started_config(self, config: str) -> str:
        """Return what a start would put in force of a configuration; see `Settings.start_with`."""
        state = await self._opened_state()
        return state.settings.started_config(Config.from_json(config)).to_json()

    async def set_tables(self) -> dict[str, dict[str, Any]]:
        """Return the policies that were set and replace the configured ones, by table, as in the configuration."""
        state = await self._opened_state()
        return {name: dict(one.policy) for name, one in state.tables.overrides.items()}
