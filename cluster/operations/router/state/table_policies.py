"""Overrides of table policies, set while the cluster runs (`timetier tables set`). *Pure*.

An override replaces the configured policy, also after a restart with the same configuration. It ends when the
section of that table in the configuration file is edited: the latest change wins. `timetier restart --undo` does not
count as an edit: it keeps all overrides, and brings back the overrides that the restart has ended.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Mapping
from typing import Any

import msgspec
from pydantic import ValidationError

from ....errors import InvalidRequest
from ....infra.folders.folder_identity import Refused
from ....model.config.model import Config, TableConfig
from ....model.config.tables import MAX_TABLES, check_table_name
from ....model.placement.topology import Topology

logger = logging.getLogger(__name__)


PolicyChange = tuple[TableConfig | None, TableConfig | None]
"""The policy of a table before and after a change; None: there is no such table."""


class PolicyOverride(msgspec.Struct, frozen=True):
    """A policy that was set, and the section of the configuration at that time (None: there was none).

    Both are `TableConfig`s as JSON objects.
    """

    policy: dict[str, Any]
    configured: dict[str, Any] | None


Policies = tuple[Config, Mapping[str, PolicyOverride]]
"""All that decides the policies of tables."""


def effective(config: Config, overrides: Mapping[str, PolicyOverride], name: str) -> TableConfig | None:
    """Return the current policy of a table, None if there is no such table."""
    if name in overrides:
        return _parsed(overrides[name].policy)
    return config.tables.get(name, config.default_table)


def with_policy(
    config: Config,
    overrides: Mapping[str, PolicyOverride],
    name: str,
    changes: Mapping[str, Any] | None,
    *,
    is_empty: bool,
) -> dict[str, PolicyOverride]:
    """Return the overrides after changing fields of one policy. `changes`: None to follow the configuration again.

    `is_empty`: the unit may change, since nothing was ever written in the present one. Raises InvalidRequest.
    """
    others = {table: policy for table, policy in overrides.items() if table != name}
    if changes is None:
        if name in overrides and not is_empty and (following := effective(config, others, name)) is not None:
            _require_same_unit(name, _parsed(overrides[name].policy), following)
        return others
    try:
        check_table_name(name)
    except ValueError as error:
        raise InvalidRequest(str(error)) from None
    before = effective(config, overrides, name) or TableConfig()
    try:
        after = TableConfig.model_validate({**before.model_dump(), **_with_cold_after(changes, before)})
    except ValidationError as error:
        problems = [(*map(str, one["loc"]), str(one["msg"]).removeprefix("Value error, ")) for one in error.errors()]
        raise InvalidRequest(f"table {name!r}: {'; '.join(': '.join(parts) for parts in problems)}") from None
    if not is_empty:
        _require_same_unit(name, before, after)
    configured = config.tables.get(name)
    if after == configured:
        return others
    if len(others) >= MAX_TABLES:
        raise InvalidRequest(f"{len(others)} policies were set: write some of them into the configuration file")
    return {**others, name: PolicyOverride(after.model_dump(), None if configured is None else configured.model_dump())}


def _with_cold_after(changes: Mapping[str, Any], before: TableConfig) -> Mapping[str, Any]:
    """Add a `cold_after` of half the retention, if only a retention is given and items would not sink within it."""
    if changes.get("retention") is None or "cold_after" in changes:
        return changes
    retention = TableConfig(retention=changes["retention"], cold_after=0.0).retention or 0.0
    return {**changes, "cold_after": retention / 2} if retention <= before.cold_after else changes


def changes_after_drop(
    config: Config, overrides: Mapping[str, PolicyOverride], name: str, *, keep_unit: bool
) -> dict[str, Any] | None:
    """Return the changes for `with_policy` by which a dropped table follows the configuration again.

    `keep_unit`: it has a retention horizon, which in a coarser unit would hide all future writes.
    """
    configured = config.tables.get(name, config.default_table) or TableConfig()
    unit = (effective(config, overrides, name) or configured).timestamp_unit
    if keep_unit and unit != configured.timestamp_unit:
        return {**configured.model_dump(), "timestamp_unit": unit}
    return None


def surviving_overrides(overrides: Mapping[str, PolicyOverride], config: Config) -> dict[str, PolicyOverride]:
    """Return the overrides that survive a new configuration: those whose section in it is unchanged."""
    return {
        name: one
        for name, one in overrides.items()
        if config.tables.get(name) == (one.configured and _parsed(one.configured))
    }


def log_ended(overrides: Mapping[str, PolicyOverride], kept: Collection[str], config: Config) -> None:
    """Warn of each override that a new configuration has replaced by another policy."""
    for name, one in overrides.items():
        if name not in kept and config.tables.get(name) != _parsed(one.policy):
            logger.warning(
                "table %s: its section in the configuration was edited, and replaces what `timetier tables set` had "
                "set: %s",
                name,
                one.policy,
            )


def rebased_overrides(overrides: Mapping[str, PolicyOverride], config: Config) -> dict[str, PolicyOverride]:
    """Return overrides with the same policies, as if they had been set under this configuration."""
    return {
        name: PolicyOverride(one.policy, None if section is None else section.model_dump())
        for name, one in overrides.items()
        if (section := config.tables.get(name)) != _parsed(one.policy)
    }


def tables_with_other_unit(old: Policies, new: Policies, more: Collection[str] = ()) -> list[str]:
    """Return the tables whose unit differs, of those with a policy and `more`. "" stands for all the others."""
    pairs = policy_changes(old, new, more)
    return [name for name, (one, two) in pairs.items() if one and two and one.timestamp_unit != two.timestamp_unit]


def stricter_limits(before: TableConfig | None, after: TableConfig | None) -> dict[str, float]:
    """Return the keys of `after` by which items are deleted sooner than `before`, with their values."""
    if after is None:
        return {}  # the sink leaves a table without a policy alone
    former = {} if before is None else before.model_dump()
    if former.get("timestamp_unit") != after.timestamp_unit:
        former["retention"] = None  # all items have other ages then
    limits = {"retention": after.retention, "keep_last": after.keep_last, "idle_after": after.idle_after}
    return {key: one for key, one in limits.items() if one is not None and one < (former.get(key) or math.inf)}


def policy_changes(old: Policies, new: Policies, more: Collection[str] = ()) -> dict[str, PolicyChange]:
    """Return both policies of each table that has its own in either, and of `more`. "" stands for all the others."""
    names = {"", *more, *old[0].tables, *old[1], *new[0].tables, *new[1]}
    return {name: (effective(*old, name), effective(*new, name)) for name in sorted(names)}


def without_stricter_policies(old: Policies, config: Config) -> Config:
    """Return `config` with the old section in place of each that would delete items sooner, or has another unit."""
    while True:  # the old `default_table` may be stricter for a table that has lost its section
        new = config, surviving_overrides(old[1], config)
        names = {name for name, change in policy_changes(old, new).items() if stricter_limits(*change)}
        names.update(tables_with_other_unit(old, new))
        if not names:
            return config
        tables = {name: one for name, one in config.tables.items() if name not in names}
        tables |= {name: one for name, one in old[0].tables.items() if name in names}
        default = old[0].default_table if "" in names else config.default_table
        kept = config.model_copy(update={"tables": tables, "default_table": default})
        assert kept != config, "the old sections give the old policies"
        config = kept


def check_units(old: Policies, new: Policies, written: Collection[str] | None) -> None:
    """Raise Refused if stored timestamps would be read in another unit, by which all items may expire.

    `written`: the tables with data; None if that is unknown, as before the nodes have started.
    """
    for name in tables_with_other_unit(old, new, written or ()):
        before, after = effective(*old, name), effective(*new, name)
        assert before is not None
        assert after is not None
        # Without `written`, a new section may describe a new table: a start leaves it out until the nodes can tell. One
        # with a retention and the default unit is refused at once, since its author may have forgotten the unit.
        is_new = bool(name) and name not in old[0].tables and name not in old[1]
        is_suspect = after.retention is not None and after.timestamp_unit == TableConfig().timestamp_unit
        if (is_new and not is_suspect) if written is None else name not in written:
            continue
        key = f"tables.{name}" if name in new[0].tables or name in new[1] else "default_table"
        whose = f"table {name!r} counts timestamps" if name else "its tables count timestamps"
        if_empty = "; in a cluster without data, change it by `timetier restart --config`" if written is None else ""
        raise Refused(
            f"the configuration has {key}.timestamp_unit={after.timestamp_unit}, but {whose} in "
            f"{before.timestamp_unit}: write that value{if_empty}; {_correction(name or 'NAME', after)}"
        )


def apply_to(shape: Topology, overrides: Mapping[str, PolicyOverride]) -> Topology:
    """Return a topology of the configuration with the overrides applied."""
    if not overrides:
        return shape
    return msgspec.structs.replace(
        shape, tables={**shape.tables, **{name: _parsed(one.policy).policy() for name, one in overrides.items()}}
    )


def _require_same_unit(name: str, before: TableConfig, after: TableConfig) -> None:
    if after.timestamp_unit != before.timestamp_unit:
        raise InvalidRequest(
            f"table {name!r} counts timestamps in {before.timestamp_unit}: that can't change, since the store would "
            f"read all stored timestamps as {after.timestamp_unit}; use another table; {_correction(name, after)}"
        )


def _correction(name: str, wanted: TableConfig) -> str:
    unit = wanted.timestamp_unit
    return f"if they were always {unit}, run `timetier tables set {name} --timestamp-unit {unit} --correct-unit`"


def _parsed(policy: Mapping[str, Any]) -> TableConfig:
    return TableConfig.model_validate(policy)
