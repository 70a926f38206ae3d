"""Changes of a cluster's settings: its configuration, its secret, and its cluster version."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterable

import msgspec

from ....errors import InvalidRequest
from ....infra.folders.folder_identity import Refused
from ....model.config.changes import check_plain_text
from ....model.config.model import Config
from ....model.config.placement import NodePlace
from ....version import CLUSTER_VERSION, OLDEST_CLUSTER_VERSION
from .changes import Changes, configured_placements, successor
from .nodes import places_of
from .store import StateStore
from .table_policies import (
    PolicyChange,
    PolicyOverride,
    check_units,
    log_ended,
    policy_changes,
    rebased_overrides,
    surviving_overrides,
    tables_with_other_unit,
    without_stricter_policies,
)


class Settings:
    """The part `RouterState.settings`."""

    def __init__(self, store: StateStore) -> None:
        self._store = store

    @property
    def changes(self) -> Changes:
        """What is recorded about changes of the configuration and of the secret."""
        return self._store.data.changes

    def rotate_secret(self, step: str) -> None:
        """Advance the rotation of the secret if `step` was its last step. A repeated call changes nothing."""
        state = self._store.data
        if state.changes.rotation == step:
            state.changes, state.secret = state.changes.rotated(state.secret, lambda: secrets.token_hex(32))
            self._store.save_in_new_epoch()

    @property
    def cluster_version(self) -> int:
        """See `cluster/version.py`."""
        return self._store.data.cluster_version

    def raise_cluster_version(self, to: int) -> None:
        """Enable the formats up to this cluster version. This can't be undone.

        The caller has checked that every process supports the version. Raises InvalidRequest if the Router does not.
        """
        if to > CLUSTER_VERSION:
            raise InvalidRequest(f"the Router does not know cluster version {to} yet: run `timetier upgrade` first")
        if to > self._store.data.cluster_version:
            self._store.data.cluster_version = to
            self._store.save_in_new_epoch()

    def leave_old_cluster_version(self) -> int | None:
        """Raise a cluster version that this release does not run, before any node starts. Return the former one."""
        if (former := self.cluster_version) >= OLDEST_CLUSTER_VERSION:
            return None
        self.raise_cluster_version(OLDEST_CLUSTER_VERSION)
        return former

    # ------------------------------------------------------------ the configuration

    def has_config(self, config: Config) -> bool:
        """Return whether `configure` would change nothing."""
        return self._successor(config).to_json() == self._store.data.config

    def configure(self, config: Config, machines: Iterable[NodePlace], written: Collection[str] | None = None) -> None:
        """Replace the configuration when the cluster starts; see `RouterState.open`. Raises Refused, ConfigError.

        `written`: see `table_policies.check_units`.
        """
        config = self._successor(config)
        check_plain_text(config, self._store.config)
        changes = msgspec.structs.replace(self.changes, former_config="", ended_tables={})
        self._apply_config(config, machines, self._tables_under(config, is_undo=False), changes, written)

    def start_with(self, config: Config, machines: Iterable[NodePlace]) -> None:
        """Like `configure`, but keep each policy whose successor deletes sooner or has another unit.

        Only running nodes can tell whether that concerns any data: see `expiry_guard.py`.
        """
        config, old = self._successor(config), (self._store.config, self._store.data.tables)
        self._store.check_gates(config)
        check_units(old, (config, self._tables_under(config, is_undo=False)), None)
        self.configure(self.started_config(config), machines)

    def revert(self, config: Config, overrides: dict[str, PolicyOverride]) -> None:
        """Take back `start_with` before any client has written: return to the configuration and overrides before it."""
        self._apply_config(config, (), overrides, self.changes, ())

    def policy_changes(self, config: Config, *, is_undo: bool = False) -> dict[str, PolicyChange]:
        """Return what a configuration would make of the policies; see `table_policies.policy_changes`."""
        old = self._store.config, self._store.data.tables
        return policy_changes(old, (config, self._tables_under(config, is_undo=is_undo)))

    def started_config(self, config: Config) -> Config:
        """Return the configuration that `start_with` puts in force."""
        return without_stricter_policies((self._store.config, self._store.data.tables), self._successor(config))

    def changes_units(self, config: Config, *, is_undo: bool) -> list[str]:
        """Return the tables whose unit `config` changes, for which `replace_config` needs `written`; "" for others."""
        tables = self._tables_under(config, is_undo=is_undo)
        return tables_with_other_unit((self._store.config, self._store.data.tables), (config, tables))

    def replace_config(
        self,
        config: Config,
        machines: Iterable[NodePlace],
        *,
        is_proven: bool,
        is_undo: bool = False,
        written: Collection[str] | None = None,
    ) -> None:
        """Replace the configuration of a running cluster, and keep the former one for `timetier restart --undo`.

        `is_proven`: all nodes run with the present configuration, so an undo may return to it. `is_undo`: `config` is
        the former configuration. `written`: see `table_policies.check_units`.
        """
        data = self._store.data
        if not is_undo:
            check_plain_text(config, self._store.config)
        if config.to_json() != data.config:
            former = data.config if is_proven else self.changes.former_config or data.config
            tables = self._tables_under(config, is_undo=is_undo)
            ended = {name: one for name, one in data.tables.items() if name not in tables}
            ended = {} if is_undo else ended if is_proven else self.changes.ended_tables | ended
            changes = msgspec.structs.replace(self.changes, former_config=former, ended_tables=ended)
            self._apply_config(config, machines, tables, changes, written)

    def _successor(self, config: Config) -> Config:
        return successor(config, self._store.config).model_copy(update={"data_dir": self._store.data_dir.absolute()})

    def _tables_under(self, config: Config, *, is_undo: bool) -> dict[str, PolicyOverride]:
        if is_undo:
            return rebased_overrides(self.changes.ended_tables | self._store.data.tables, config)
        return surviving_overrides(self._store.data.tables, config)

    def _apply_config(
        self,
        config: Config,
        machines: Iterable[NodePlace],
        tables: dict[str, PolicyOverride],
        changes: Changes,
        written: Collection[str] | None,
    ) -> None:
        store, data = self._store, self._store.data
        text = config.to_json()
        if text == data.config:
            return
        store.check_gates(config)
        old = store.topology()
        check_units((store.config, data.tables), (config, tables), written)
        placements = configured_placements(old, config.cold, store.config.cold)
        for tier, wanted, known, goal in (
            ("storage", config.storage.groups, store.config.storage.groups, self._goal(old.storage_groups)),
            ("cold", config.cold.groups, store.config.cold.groups, len(old.goal_cold_groups)),
        ):
            if wanted not in (known, goal):  # the file may be updated to what `timetier scale` has set
                raise Refused(
                    f"the configuration has {tier}.groups={wanted}, but this cluster has {goal}: write that value, and "
                    f"change it with `timetier scale --{tier}-groups` while the cluster runs"
                )
        bounds = config.cache.bounds
        cache_nodes = data.cache_nodes
        if config.cache.follows_load:
            cache_nodes = min(max(old.cache_nodes, bounds.min), bounds.max)
        elif config.cache.nodes != store.config.cache.nodes:
            cache_nodes = None  # a new configured number replaces that of `timetier scale`
        shape = msgspec.structs.replace(old, cache_nodes=cache_nodes or bounds.min)
        places = places_of(config, shape, machines, data.places)
        store.config, old_config = config, store.config
        new = store.topology()
        has_disks = any(placement.prefix is None for placement in old.placements)
        for name in ("buckets", "storage_replicas", "cold_replicas", *(["cold_disks"] if has_disks else [])):
            if getattr(new, name) != getattr(old, name):
                store.config = old_config
                raise Refused(
                    f"the configuration has {name.replace('_', '.')}={getattr(new, name)}, but this cluster was "
                    f"created with {getattr(old, name)}, which can't be changed: restore that value, or choose another "
                    "data folder"
                )
        data.cache_nodes, data.cold_placements = cache_nodes, placements
        if config.gateway.count != old_config.gateway.count:
            data.gateways = None
        log_ended(data.tables, tables, config)
        data.tables = tables
        store.refresh_nodes()
        data.addresses = {k: v for k, v in data.addresses.items() if k in store.nodes}
        data.config = text
        data.changes = changes
        data.places = {**data.places, **places}
        store.save_in_new_epoch()

    def _goal(self, present: int) -> int:
        """Return the number of storage groups at the end of a change, or `present` if there is none."""
        rebalancing = self._store.data.rebalancing
        return present if rebalancing is None or rebalancing.done else rebalancing.goal
