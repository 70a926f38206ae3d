"""Decides which policies the tables of a backup bring along when they are restored.

A table gets the policy that it had, unless someone has chosen one for it in the cluster. That one stays, so an operator
can restore data under another policy than the one that has deleted them. Only the unit can't differ: stored timestamps
would stand for other times, by which all items might expire.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from ....access.catalog.table_listing import written_tables
from ....errors import InvalidRequest
from ....infra.scripting.effects import Script
from ....infra.scripting.view import View
from ....model.config.tables import MAX_TABLES, UNIT_NAMES, TableConfig, policy_fields
from ....model.placement.topology import TablePolicy, Topology
from ..archive.format import Manifest
from ..archive.target import Target
from ..upkeep.contents import tables_in

SetPolicy = Callable[[str, dict[str, Any]], Awaitable[None]]
"""Gives a table a policy, as in the configuration, and returns when the restore's view has it."""

_NO_LIMIT = {"retention": "never", "idle_after": "never", "keep_last": "all"}


@dataclass(slots=True)
class PolicyPlan:
    """The `policies` that a restore sets, by table. `set_policy`: None if the cluster's policies are fixed."""

    set_policy: SetPolicy | None
    policies: dict[str, TableConfig] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def add_backup(self, topology: Topology, target: Target, manifest: Manifest) -> None:
        """Plan the restore of a backup to an empty cluster. Blocks. Raises InvalidRequest, Corrupt, Unavailable."""
        if (topology.tables, topology.default_table) == (manifest.tables, manifest.default_table):
            return  # spares reading the name of every timeline
        stored = tables_in(target, manifest)
        for table in sorted({*stored, *manifest.tables}):
            now, then = topology.policy(table), manifest.tables.get(table, manifest.default_table)
            if then is None or now == then:
                continue
            has_other_unit = now is not None and now.per_second != then.per_second
            if not (stored.get(table) or table in manifest.tables or has_other_unit):
                continue  # it was dropped, and at most its horizon is left
            if table not in topology.tables and self.set_policy is not None:
                self._bring(topology, table, then)
            elif now is None:
                self.warnings.append(f"table {table!r} is not configured here: its items can't be reached")
            elif has_other_unit and table in stored:
                raise _unit_conflict(table, now, then, is_unused=True)
            else:
                self._keep(f"table {table!r}", now, then)
        if topology.default_table and manifest.default_table:
            self._keep("default_table, which new tables get,", topology.default_table, manifest.default_table)

    def add_table(self, view: View, manifest: Manifest, table: str, into: str) -> Script[None]:
        """Plan the restore of one table to a running cluster. Raises InvalidRequest, Unavailable."""
        topology = view.routing.topology
        then = manifest.tables.get(table, manifest.default_table)
        now = topology.policy(into) if then and self.set_policy else view.routing.policy(into)  # that one may raise
        if then is None or now == then:
            return
        is_unused = into not in (yield from written_tables(view, with_emptied=True))
        is_empty = is_unused or into not in (yield from written_tables(view))
        is_chosen = into in topology.tables and (is_unused or not _has_only_a_unit(topology, into))
        may_set = self.set_policy is not None and is_empty and not is_chosen
        if now is None and not is_unused:
            raise InvalidRequest(
                f"table {into!r} has data but no policy here, so its unit is unknown: configure it, or restore --as a "
                "new table"
            )
        if now is not None and now.per_second != then.per_second and not (may_set and is_unused):
            raise _unit_conflict(into, now, then, is_unused=is_unused)
        if now is None or may_set:
            self._bring(topology, into, then)
        else:
            self._keep(f"table {into!r}", now, then)

    async def apply(self) -> dict[str, dict[str, Any]]:
        """Set the policies that are not set yet, and return them. Raises InvalidRequest, Unavailable."""
        applied = {table: policy.model_dump() for table, policy in self.policies.items()}
        for table, policy in applied.items():
            assert self.set_policy is not None, "else none is planned"
            await self.set_policy(table, {"timestamps": "times"} | policy)  # a dump omits that default
        self.policies = {}
        return applied

    def _bring(self, topology: Topology, table: str, policy: TablePolicy) -> None:
        """Plan a policy. What the Router would refuse is refused here, before anything has changed."""
        if table not in topology.tables and len(topology.tables) + len(self.policies) >= MAX_TABLES:
            raise InvalidRequest(
                f"more than {MAX_TABLES:,} tables would need their own policy: configure the backup's default_table"
            )
        try:
            self.policies[table] = TableConfig.of(policy)
        except ValueError:
            raise InvalidRequest(
                f"the backup's policy ({describe_policy(policy_fields(policy))}) is not valid in this release: choose "
                f"one with `timetier tables set {table}`"
            ) from None

    def _keep(self, subject: str, now: TablePolicy, then: TablePolicy) -> None:
        here, there = policy_fields(now), policy_fields(then)
        differences = [
            f"{key} = {_text(key, here[key])} (in the backup {_text(key, there[key])})"
            for key in here
            if here[key] != there[key]
        ]
        if differences:
            self.warnings.append(f"{subject} keeps the policy that it has here: {', '.join(differences)}")


def describe_policy(policy: dict[str, Any]) -> str:
    """Describe a policy with the keys of the configuration, without the limits that it lacks."""
    return ", ".join(f"{key} = {_text(key, value)}" for key, value in policy.items() if value not in (None, "times"))


def _has_only_a_unit(topology: Topology, table: str) -> bool:
    """Return whether a policy is what a drop leaves of it: the default one, but in the unit of the table's horizon."""
    own, default = map(policy_fields, (topology.tables[table], topology.default_table or TableConfig().policy()))
    return [key for key in own if own[key] != default[key]] == ["timestamp_unit"]


def _unit_conflict(table: str, now: TablePolicy, then: TablePolicy, *, is_unused: bool) -> InvalidRequest:
    unit = UNIT_NAMES[then.per_second]
    remedy = f"run `timetier tables set {table} --timestamp-unit {unit}`" if is_unused else "restore --as a new table"
    return InvalidRequest(
        f"table {table!r} has another timestamp_unit here ({UNIT_NAMES[now.per_second]}) than the items in the backup "
        f"({unit}), so their times would be wrong: {remedy}"
    )


def _text(key: str, value: Any) -> str:
    if value is None:
        return _NO_LIMIT.get(key, "any")
    if isinstance(value, float):
        return f"{value / 86_400:.0f}d" if value % 86_400 == 0 else f"{value:.12g}s"
    return str(value)
