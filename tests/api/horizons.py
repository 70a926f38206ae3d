"""Changes of a table's retention, the lowering of its horizon, and the versions of timelines whose items expire."""

from __future__ import annotations

from msgspec.structs import replace
from timetier.cluster.access.catalog.horizon_lowering import lower_horizons
from timetier.cluster.access.requests.current_versions import current_versions
from timetier.cluster.access.requests.single_calls import read_version
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.operations.backup.archive.format import Manifest

from .cluster import Shape
from .model import DAY_S, LEAST, Key, policy_of
from .session import Session


class Horizons(Session):
    """`_fewest`: by table, owner and version, the items that were left after a sink, in any cluster.

    `_renewed`: the timelines that have got a new version for their present horizon.
    """

    def __init__(self, shape: Shape) -> None:
        self._fewest: dict[tuple[str, bytes, int], set[Key]] = {}
        self._renewed: set[tuple[str, bytes]] = set()
        super().__init__(shape)

    def _note_sink(self, table: str) -> None:
        super()._note_sink(table)
        for place in [place for place, one in self.model.timelines.items() if place[0] == table and one.version]:
            may_be_renewed = self._backups and self.model.policy(table).retention and place not in self._renewed
            if may_be_renewed and self._version_of(*place) == self.model.next_version(*place):
                self.model.renew(*place)
                self._renewed.add(place)
            self._fewest[*place, self.model.timeline(*place).version] = set(self.model.items(*place))

    def _note_restore(self, manifest: Manifest) -> None:
        """Check that no version has more items than it once had. Only a retention may bring new versions."""
        self._renewed.clear()
        for (table, owner), one in list(self.model.timelines.items()):
            had_retention = policy_of(table).retention or manifest.tables.get(table, policy_of(table)).retention
            if (version := self._version_of(table, owner)) != one.version:
                assert had_retention or self.model.horizons[table] > LEAST, f"{owner!r} has lost its version"
                assert 0 < one.version < version <= self.model.base
                one.states[version] = one.rows
            items = self.model.items(table, owner).keys()
            assert items <= self._fewest.get((table, owner, version), items), f"version {version} names two states"

    def _version_of(self, table: str, owner: bytes) -> int:
        key = timeline_key(table.encode(), owner, self.cluster.shape.buckets)
        return self.loop.run(drive(read_version(self.client.view, key, 30.0), self.client.transport))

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
        assert self.loop.run(drive(lower_horizons(self.client.view, groups), self.client.transport)) == []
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
        found = self.loop.run(drive(current_versions(self.client.view, keys, 10.0), self.client.transport))
        return [owner for owner, key in zip(owners, keys, strict=True) if found.horizons[key] > LEAST]

    def _note_lowering(self, table: str, owners: list[bytes], horizon: int) -> None:
        """Record that a horizon was lowered, which has given the timelines of these owners a version.

        An erased one gets none, once its replicas have removed its rows.
        """

        def is_spared(owner: bytes) -> bool:
            one = self.model.timeline(table, owner)
            return one.erased_at == one.version == self.store.table(table).timeline(owner).version

        self._renewed = {place for place in self._renewed if place[0] != table}
        self.model.lower_horizon(table, [owner for owner in owners if not is_spared(owner)], horizon)
