"""The guard of every configuration that makes a table with data expire sooner. *Pure* (a script).

A running cluster passes it before its configuration is replaced. A stopped store has no nodes that could count. So it
starts without the stricter policies (`Settings.start_with`), and gets them once it has passed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from ...access.catalog.expiry_counts import Expiring, count_expiring
from ...access.catalog.table_listing import table_names
from ...base.support.formatting import count
from ...errors import ConfigError
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.config.changes import written_age
from .state.table_policies import PolicyChange, stricter_limits


class SoonerExpiry(NamedTuple):
    """A `table` with data, its stricter `limits` (see `stricter_limits`), and what they would delete at once."""

    table: str
    limits: dict[str, float]
    expiring: Expiring

    def text(self) -> str:
        older, too_long, idle = self.expiring
        losses = [f"about {count(older[0].items, 'item')} would expire"] if older else []
        losses += [f"about {count(too_long, 'owner')} would lose older items"] if too_long else []
        losses += [f"about {count(idle, 'idle timeline')} would be deleted"] if idle else []
        limits = ", ".join(f"{key} = {value}" for key, value in self._written().items())
        loss = " and ".join(losses) + " with the next run of the sink, for ever" if losses else "no item is due yet"
        return f"the configuration makes table {self.table} expire sooner ({limits}): {loss}"

    def command(self) -> str:
        """Return the command that sets these limits, after which the guard has nothing to ask."""
        options = (f"--{key.replace('_', '-')} {value}" for key, value in self._written().items())
        return f"timetier tables set {self.table} {' '.join(options)}"

    def _written(self) -> dict[str, str]:
        return {key: str(one) if key == "keep_last" else written_age(one) for key, one in self.limits.items()}


Confirm = Callable[[Sequence[SoonerExpiry]], None]
"""Gets at least one table, and returns if the configuration may be applied. Else it raises."""


def refuse(found: Sequence[SoonerExpiry], options: str = "") -> None:
    """The `Confirm` of programs. `options`: those by which a command finds the store."""
    commands = " and ".join(f"`{one.command()}{options}`" for one in found)
    raise ConfigError(f"{'; '.join(one.text() for one in found)}. Keep the former policy, or confirm it by {commands}")


def is_stricter(changes: Mapping[str, PolicyChange]) -> bool:
    """Return whether any table may expire sooner. `changes`: see `table_policies.policy_changes`."""
    return any(stricter_limits(*change) for change in changes.values())


def find_sooner_expiry(view: View, changes: Mapping[str, PolicyChange]) -> Script[list[SoonerExpiry]]:
    """Return the tables with data that would expire sooner. Raises Unavailable."""
    found = []
    for table in sorted((yield from table_names(view))):
        before, after = changes.get(table, changes[""])
        if after is None or (before is not None and before.timestamp_unit != after.timestamp_unit):
            continue  # `check_units` refuses another unit for data, whatever the answer would be
        if limits := stricter_limits(before, after):
            expiring = yield from count_expiring(view, table, after.timestamp_unit, limits)
            found.append(SoonerExpiry(table, limits, expiring))
    return found
