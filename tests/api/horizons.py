"""Changes of a table's retention, and the lowering of its horizon by the sink and by a drop."""

from __future__ import annotations

from msgspec.structs import replace
from timetier.cluster.catalog.horizon_lowering import lower_horizons
from timetier.cluster.keys import timeline_key
from timetier.cluster.scripting.drive import drive
from timetier.cluster.transport.current_versions import current_versions

from .model import DAY_S, LEAST, policy_of
from .session import Session


class Horizons(Session):
    def set_retention(self, table: str, days: int) -> None:
        """Change a policy; 0 days remove the retention. The horizon stays until the next run of the sink."""
        self.model.policies[table] = replace(policy_of(table), retention=days * DAY_S * policy_of(table).per_second)
        self._publish_policy(table)

    def _publish_policy(self, table: str) -> None:
        self.cluster.set_policy(table, self.model.policy(table))
        self.wait()

    def sink(self, table: str, before: int | None = None) -> None:
        goals = {name: self.model.horizon_by_policy(name) for name in self.model.policies}
        due = {name: self._with_horizon(name) for name, goal in goals.items() if goal < self.model.horizons[name]}
        groups = range(self.cluster.topology.storage_groups)
        assert self.loop.run(drive(lower_horizons(self.client.view, groups), self.client.carrier)) == []
        for name, owners in due.items():
            self._note_lowering(name, owners, goals[name])
        super().sink(table, before)

    def _with_horizon(self, table: str) -> list[bytes]:
        """Return the owners whose buckets have a horizon, with all replicas ready to lower it."""
        if self.model.horizons[table] == LEAST:
            return []
        self.heal()
        self.wait()
        owners = [owner for (name, owner), one in self.model.timelines.items() if name == table and one.version]
        keys = [timeline_key(table.encode(), owner, self.cluster.shape.buckets) for owner in owners]
        found = self.loop.run(drive(current_versions(self.client.view, keys, 10.0), self.client.carrier))
        return [owner for owner, key in zip(owners, keys, strict=True) if found.horizons[key] > LEAST]

    def _note_lowering(self, table: str, owners: list[bytes], horizon: int) -> None:
        """Record that a horizon was lowered, which has given the timelines of these owners a version.

        An erased one gets none, once its replicas have removed its rows.
        """

        def is_spared(owner: bytes) -> bool:
            one = self.model.timeline(table, owner)
            return one.erased_at == one.version == self.store.table(table).timeline(owner).version

        self.model.lower_horizon(table, [owner for owner in owners if not is_spared(owner)], horizon)
