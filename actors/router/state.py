"""The durable state of the Router: one checksummed JSON file, which is replaced durably before any response.

The copies on other machines are kept by `copies.py`, which makes changes on a `draft`, and then `install`s that.

This module does not use Ray. The file holds the cluster's secret, so only its owner may read it.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import time
import uuid
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from ...cluster.cold_placement import ColdPlacement, ObjectPrefix
from ...cluster.config.changes import name_keys
from ...cluster.config.fields import closed_keys
from ...cluster.config.model import Config, load_config
from ...cluster.config.placement import NodePlace, place_nodes
from ...cluster.errors import Corrupt, InvalidRequest, Unavailable
from ...cluster.identity.folder_identity import Refused, has_identity
from ...cluster.placement.address import Address
from ...cluster.placement.cold_rebalancing import ColdRebalancing, finished
from ...cluster.placement.rebalancing import Rebalancing
from ...cluster.placement.static_map import load_map
from ...cluster.placement.static_map.map import SHIPPED_BUCKETS, StaticMap
from ...cluster.placement.topology import BEGINNING, COPYING, FIRST_FORMAT, FORMAT, SCALED_FORMAT, Restoring, Topology
from ...cluster.support.durable_file import make_folder_durably, write_durably
from ...cluster.version import CLUSTER_VERSION, FIRST_CLUSTER_VERSION, why_too_old
from .changes import Changes, configured_placements, successor
from .register import NO_BALLOT, Ballot, Copy
from .table_policies import (
    PolicyChange,
    PolicyOverride,
    apply_to,
    check_units,
    effective,
    log_ended,
    rebased_overrides,
    surviving_overrides,
    tables_with_other_unit,
    with_policy,
)

MAP_FILE = "static.map"
MAX_RUNS = 20
MAX_CACHE_NODES = 64  # per storage group, as the configuration allows
MAX_GATEWAYS = 64  # per zone, likewise
_RETRY_AFTER_S = 1.0
MAX_REPORT_BYTES = 16_384
GRANTED, FORMATTED, LOST = "granted", "formatted", "lost"
_EPOCH_GAP = 1_000  # a former Router may have published epochs that it had not copied yet

logger = logging.getLogger(__name__)


class Damaged(Refused):
    """A file of the Router's folder is damaged or missing, and can be replaced by a copy."""


class NamesInUse(InvalidRequest):
    """Groups can't be admitted while earlier nodes of the same names run."""


class _State(msgspec.Struct):
    cluster_id: str
    namespace: str
    config: str
    secret: str
    map_checksum: str
    epoch: int = 1
    addresses: dict[str, Address] = {}
    folders: dict[str, str] = {}
    runs: list[dict[str, Any]] = []
    scheduled_at: float | None = None
    places: dict[str, NodePlace] = {}
    cache_nodes: int | None = None  # per group, as set by load or `timetier scale`; None: as configured
    restoring: Restoring | None = None
    ray_session: str = ""  # the Ray session in which `secret` and `addresses` are valid
    storage_groups: int | None = None  # as set by `timetier scale`; None: as configured
    growth: Rebalancing | None = None  # the last state of a change of that number
    former: Rebalancing | None = None  # while a change is not under way yet: the last state of the one before
    cold_groups: int | None = None  # as set by `timetier scale`; None: as configured
    cold_growth: ColdRebalancing | None = None  # the last change of that number
    format: int = FIRST_FORMAT
    tables: dict[str, PolicyOverride] = {}  # policies that replace the configured ones
    ballot: Ballot = NO_BALLOT  # of the last copy that this state includes
    changes: Changes = Changes()
    cold_placements: tuple[ColdPlacement, ...] = ()  # see `Topology`; only a new cluster takes them from `config`
    gateways: int | None = None  # per zone, as set by `timetier scale`; None: as configured
    cluster_version: int = FIRST_CLUSTER_VERSION


class _File(msgspec.Struct):
    crc: int
    state: msgspec.Raw


class RouterState:
    """The durable state of the Router.

    Every method that makes a change returns after the change is on disk. If the write fails, it raises Unavailable, and
    nothing has changed. `on_save` is called after each such change. Without `is_saved`, changes stay in memory.
    """

    def __init__(self, path: Path, state: _State, static_map: StaticMap, *, is_saved: bool = True) -> None:
        self.is_saved = is_saved
        self.on_save: Callable[[], None] = lambda: None
        self._path = path
        self._state = state
        self._static_map = static_map
        self.config = Config.from_json(state.config)
        self._nodes = frozenset(self._shape().node_names())
        self._admitted: frozenset[str] = frozenset()  # cache nodes that are starting, and are not in the topology yet
        self._on_disk = msgspec.json.encode(state)
        self._base = _decode(self._on_disk)  # what it was when it was opened, drafted or last copied

    @classmethod
    def open(
        cls,
        data_dir: Path,
        namespace: str,
        config: Config | None,
        machines: Iterable[NodePlace] = (),
        ray_session: str = "",
    ) -> RouterState:
        """Open the state in `data_dir`, or create that of a new cluster.

        `config`: replaces the stored one if it keeps the shape of the cluster; None = the stored one, or the
        default for a new cluster. `machines`: available for nodes that have no place yet. `ray_session`: name of the
        Ray session in which the cluster runs. If it has changed, the cluster gets a new secret and no addresses: the
        folder may be a copy, whose nodes would otherwise treat those of the original as their peers.

        Raises Refused when the state must not be used or is missing, ConfigError when nodes can't be placed; nothing
        has changed then.
        """
        path = data_dir / "router" / "state.json"
        if not path.exists():
            _refuse_orphans(data_dir)
            first = config or load_config(None, data_dir=data_dir).model_copy(update={"namespace": namespace})
            shape = first.topology(cluster_id="", namespace="", epoch=0, addresses={}, secret="")
            places = _places_of(first, shape, machines, {})
            make_folder_durably(path.parent)
            static_map = load_map(first.buckets)
            write_durably(path.with_name(MAP_FILE), static_map.to_bytes())
            created = _State(uuid.uuid4().hex, namespace, first.to_json(), secrets.token_hex(32), static_map.checksum)
            created.places, created.cold_placements, created.format = places, shape.cold_placements, shape.format
            created.ray_session, created.cluster_version = ray_session, CLUSTER_VERSION
            made = cls(path, created, static_map)
            made._save()
            return made
        opened = cls.load(data_dir, namespace, ray_session)
        assert opened is not None, "its file exists"
        if config is not None:
            opened.configure(config, machines)
        return opened

    @classmethod
    def load(cls, data_dir: Path, namespace: str, ray_session: str) -> RouterState | None:
        """Like `open` with the stored configuration, but return None if there is no state. Also raises Damaged."""
        path = data_dir / "router" / "state.json"
        if not path.exists():
            return None
        state = _in_folder(_read(path), data_dir, namespace)
        opened = cls(path, state, _read_map(path.with_name(MAP_FILE), state.map_checksum))
        opened._join_ray_session(ray_session)
        opened._base = _decode(opened.encode())
        return opened

    @classmethod
    def recover(
        cls, data_dir: Path, namespace: str, copy: Copy, maps: Iterable[bytes], ray_session: str
    ) -> RouterState:
        """Like `load`, but from a copy, and one of these encoded maps. It is not saved before its first `install`."""
        path = data_dir / "router" / "state.json"
        state = _of_copy(copy, data_dir, namespace)
        opened = cls(path, state, _find_map(maps, state), is_saved=False)
        make_folder_durably(path.parent)
        write_durably(path.with_name(MAP_FILE), opened.encoded_map())
        opened._join_ray_session(ray_session)
        opened._state.epoch += _EPOCH_GAP
        opened._base = _decode(opened.encode())
        return opened

    # ------------------------------------------------------------ copies

    @property
    def ballot(self) -> Ballot:
        """The ballot of the last copy that this state includes."""
        return self._state.ballot

    def encode(self) -> bytes:
        """Return the value of a copy."""
        return msgspec.json.encode(self._state)

    def encoded_map(self) -> bytes:
        """Return the static map, which is kept beside each copy."""
        return self._static_map.to_bytes()

    def draft(self, found: Copy | None = None) -> RouterState:
        """Return a twin whose changes stay in memory. `found`: replaces its content if it is newer. Raises Refused."""
        own = self._state
        draft = RouterState(self._path, _decode(self.encode()), self._static_map, is_saved=False)
        draft._admitted = self._admitted
        if found is not None and found.ballot > own.ballot:
            logger.info("the Router takes a newer state from its copies")
            draft._state = _of_copy(found, self._path.parents[1], own.namespace)
            if draft._state.ray_session != own.ray_session:
                draft._join_ray_session(own.ray_session)
                draft._state.secret, draft._state.addresses = own.secret, dict(own.addresses)  # nodes may use them
            draft._replace(_merged(self._base, _decode(self.encode()), draft._state))
            draft._state.epoch += _EPOCH_GAP
        return draft

    def install(self, draft: RouterState, ballot: Ballot) -> None:
        """Take over a draft that was copied under this ballot, and keep what has changed here since it was made."""
        self._replace(_merged(draft._base, self._state, _decode(draft.encode())))
        self._state.ballot, self._admitted, self._base = ballot, draft._admitted, draft._state
        self.is_saved, self._on_disk = True, self.encode()
        try:
            self._write(self._on_disk)
        except OSError as error:  # the change counts all the same, and the next start finds it in the copies
            logger.warning("the Router can't save its state in %s: %s", self._path, error.strerror)

    def install_if_equal(self, draft: RouterState) -> bool:
        """Take over a draft that has nothing new to be copied. Return whether it is one."""
        if draft._state == self._state:
            self._admitted = draft._admitted
        return draft._state == self._state

    def _replace(self, state: _State) -> None:
        self._state, self.config = state, Config.from_json(state.config)
        self._nodes = frozenset(self._shape().node_names())

    # ------------------------------------------------------------ content

    def has_config(self, config: Config) -> bool:
        """Return whether `configure` would change nothing."""
        return self._successor(config).to_json() == self._state.config

    def configure(self, config: Config, machines: Iterable[NodePlace]) -> None:
        """Replace the configuration; see `open`. Raises Refused, ConfigError."""
        config = self._successor(config)
        changes = msgspec.structs.replace(self.changes, former_config="", ended_tables={})
        self._apply_config(config, machines, self._tables_under(config, is_undo=False), changes, None)

    def _successor(self, config: Config) -> Config:
        return successor(config, self.config).model_copy(update={"data_dir": self._path.parents[1].absolute()})

    @property
    def cluster_id(self) -> str:
        return self._state.cluster_id

    @property
    def epoch(self) -> int:
        return self._state.epoch

    @property
    def runs(self) -> list[dict[str, Any]]:
        """The last runs of the sink, oldest first."""
        return list(self._state.runs)

    @property
    def scheduled_at(self) -> float | None:
        """Reference time of the sink's schedule, in seconds since 1970; None if there was no schedule so far.

        It is the start of the last scheduled run or, before the first run, the time when the schedule was first read.
        """
        return self._state.scheduled_at

    @property
    def places(self) -> dict[str, NodePlace]:
        """Place of each node of the topology; empty without zones.

        The places of removed nodes stay on disk: if a storage group is added again, its folders are there.
        """
        if self.config.zones is None:
            return {}
        return {name: place for name, place in self._state.places.items() if name in self._nodes}

    @property
    def folders(self) -> dict[str, str]:
        """Formatting state by node: `granted`, `formatted`, or `lost` if it may start empty and copy all its files."""
        return dict(self._state.folders)

    def topology(self) -> Topology:
        """Return the current topology."""
        return self._shape()

    @property
    def cluster_version(self) -> int:
        """See `cluster/version.py`."""
        return self._state.cluster_version

    def raise_cluster_version(self, to: int) -> None:
        """Open the gates up to this version, for good. The caller has made sure that every process knows it.

        Raises InvalidRequest if the Router itself does not.
        """
        if to > CLUSTER_VERSION:
            raise InvalidRequest(f"the Router does not know cluster version {to} yet: run `timetier upgrade` first")
        if to > self._state.cluster_version:
            self._state.cluster_version = to
            self._state.epoch += 1
            self._save()

    def _check_gates(self, settings: object) -> None:
        """Raise InvalidRequest for keys that the earlier release, to which the cluster may return, can't read."""
        if keys := list(closed_keys(settings, self.cluster_version)):
            raise InvalidRequest(
                f"{name_keys(keys)}: new in this release: leave that out until you have run `timetier upgrade --finish`"
            )

    def lift_epoch(self, above: int) -> None:
        """Raise the epoch above `above`: a caller has seen that one, so this state is an older copy."""
        if self._state.epoch <= above:
            self._state.epoch = above + 1
            self._save()

    def register(self, address: Address) -> bool:
        """Register the address of a node. Return whether it has changed (the epoch is higher then)."""
        self._check_node(address.name)
        self._base.addresses.pop(address.name, None)  # so that no copy replaces it, even if it is the known one
        if self._state.addresses.get(address.name) == address:
            return False
        self._state.addresses[address.name] = address
        self._state.epoch += 1
        self._save()
        return True

    def may_format(self, node: str) -> bool:
        """Return whether `node` may format an empty folder: only if it has never reported a formatted one."""
        self._check_node(node)
        if self._state.folders.get(node) in (FORMATTED, LOST):
            return False
        if self._state.folders.get(node) != GRANTED:
            self._state.folders[node] = GRANTED
            self._save()
        return True

    def formatted(self, node: str) -> None:
        """Record that `node` has a formatted folder and is about to vote."""
        self._check_node(node)
        if self._state.folders.get(node) != FORMATTED:
            self._state.folders[node] = FORMATTED
            self._save()

    def lose(self, node: str) -> None:
        """Let a cold node that was formatted start with an empty folder. Raises InvalidRequest."""
        self._check_node(node)
        if not node.startswith("cold-"):
            raise InvalidRequest(f"{node} is not a cold node: only cold nodes can be refilled by a command")
        if node in _in_object_store(self._shape()):
            raise InvalidRequest(
                f"{node} has no files of its own, and needs no refill: its group is in an object store"
            )
        if self.config.cold.replicas == 1:
            raise InvalidRequest(f"{node} has no other replica to copy its files from: restore its folder")
        if self._state.folders.get(node) == FORMATTED:
            self._state.folders[node] = LOST
            self._save()

    def is_lost(self, node: str) -> bool:
        """Return whether `node` may start with an empty folder, and copy its files from its peers."""
        self._check_node(node)
        return self._state.folders.get(node) == LOST

    def admit_cache_nodes(self, count: int, machines: Iterable[NodePlace]) -> dict[str, NodePlace]:
        """Let the cache nodes of a topology with `count` per group register, before it is published.

        Return the places of all its nodes; empty without zones. The admission is lost when the Router restarts, and
        must then be requested again. Raises InvalidRequest, ConfigError.
        """
        self._check_cache_nodes(count)
        shape = msgspec.structs.replace(self._shape(), cache_nodes=count)
        places = _places_of(self.config, shape, machines, self._state.places)
        if not places.items() <= self._state.places.items():
            self._state.places = {**self._state.places, **places}
            self._save()
        self._admitted = frozenset(shape.node_names())
        return places

    def admit_storage_groups(self, count: int, machines: Iterable[NodePlace]) -> dict[str, NodePlace]:
        """Add storage groups without any bucket, so that their nodes can start. Return the places of all nodes.

        Until buckets are ordered to move there, another call replaces them, or removes them again. Raises
        InvalidRequest, and ConfigError if there is no room for them.
        """
        known, present = self._state.growth, self._shape().storage_groups
        former, owning = known, present  # the last finished change, and the number of groups that own buckets
        if known is not None and not known.done:
            if known.is_under_way and count > known.high:
                raise InvalidRequest(
                    f"the cluster is changing between {known.low} and {known.high} storage groups: wait until that is "
                    "done"
                )
            if not known.is_under_way:
                former, owning = self._state.former, known.low
        self._static_map.owners(count)  # raises InvalidRequest for an impossible number
        wanted = max(count, owning)
        shape = msgspec.structs.replace(self._shape(), storage_groups=wanted)
        places = _places_of(self.config, shape, machines, self._state.places)
        if wanted != present:
            version = 0 if former is None else former.version
            prepared = Rebalancing(version, owning, wanted, turns=((version + 1, 0),))
            self._state.places = {**self._state.places, **places}
            self._state.growth, self._state.former = (prepared, former) if wanted > owning else (former, None)
            self._state.storage_groups = wanted
            self._change_groups()
        return places

    def is_progress(self, growth: Rebalancing) -> bool:
        """Return whether a state of the rebalancing only says how far it has come, which the storage nodes know."""
        known = self._state.growth
        if known is None or not known.is_under_way or growth.done:
            return False
        return (growth.turns, growth.paused) == (known.turns, known.paused)

    def publish_growth(self, growth: Rebalancing) -> bool:
        """Record a state of the rebalancing, unless a later one is known. Return whether it has changed.

        At the end, groups that have lost all their buckets no longer belong to the cluster.
        """
        known = self._state.growth
        if known is not None and growth.version <= known.version:
            return False
        self._state.growth, self._state.former = growth, None
        self._state.storage_groups = growth.low if growth.done and not growth.moved else growth.high
        self._change_groups()
        return True

    def admit_cold_groups(
        self, count: int, machines: Iterable[NodePlace], prefix: ObjectPrefix | None = None
    ) -> dict[str, NodePlace]:
        """Add cold groups without any file, so that their nodes can start. Return the places of all nodes.

        `prefix`: where they store; None: on disks. Until blocks are ordered to move there, another call replaces them,
        or removes them again. Raises InvalidRequest, and ConfigError if there is no room for them.
        """
        self._static_map.owners(count)  # raises InvalidRequest for an impossible number
        old = self._shape()
        shape = old.admitting_cold(count, prefix)
        for group in shape.all_cold_groups:
            # A node serves the store that it was started for, so an earlier one of the same name has to be gone.
            if group in old.all_cold_groups:
                is_taken = old.prefix_of(group) != shape.prefix_of(group)
            else:
                is_taken = any(node in self._state.addresses for node in shape.cold_nodes(group))
            if is_taken:
                raise NamesInUse(f"the former nodes of cold group {group} still run: run `timetier scale` again")
        places = _places_of(self.config, shape, machines, self._state.places)
        self._state.places = {**self._state.places, **places}
        self._set_cold(shape)
        return places

    def change_cold(self, to: Callable[[ColdRebalancing | None], ColdRebalancing]) -> ColdRebalancing:
        """Begin to move blocks between cold groups, or change that rebalancing. Return the new state.

        `to`: computes it from the previous state. Raises InvalidRequest.
        """
        growth = to(self._state.cold_growth)
        self._set_cold(self._shape().with_cold_growth(growth))
        return growth

    def finish_cold(self, version: int) -> bool:
        """Record that this version of the cold rebalancing is complete. Return False if there is a later version.

        Groups that are empty no longer belong to the cluster.
        """
        growth = self._state.cold_growth
        if growth is None or growth.version != version:
            return False
        self._set_cold(self._shape().with_cold_growth(finished(growth)))
        return True

    def _set_cold(self, shape: Topology) -> None:
        old, state = self._shape(), self._state
        if shape != old:
            gone = _in_object_store(old) - _in_object_store(shape)  # a node with disks would need a machine, too
            state.places = {node: place for node, place in state.places.items() if node not in gone}
            state.cold_growth, state.cold_groups = shape.cold_growth, shape.cold_groups
            state.cold_placements = shape.cold_placements
            self._change_groups()

    def _change_groups(self) -> None:
        """Save changed numbers of groups. Nodes that are removed may start with new folders if they are added again."""
        is_first = self._state.growth is None and self._state.cold_growth is None
        self._state.format = FORMAT if self._state.cold_placements else FIRST_FORMAT if is_first else SCALED_FORMAT
        nodes = frozenset(self._shape().node_names())
        self._state.folders = {name: state for name, state in self._state.folders.items() if name in nodes}
        self._state.epoch += 1
        self._save()
        self._nodes = nodes

    def publish_cache_nodes(self, count: int, storage_groups: int | None = None) -> bool:
        """Set the number of cache nodes per group. Return whether it has changed (the epoch is higher then).

        `storage_groups`: the number of groups whose nodes have been started. Raises Unavailable if it has changed.

        The addresses of removed nodes are kept until `forget_absent`, so that calls in flight to them can complete.
        Raises InvalidRequest.
        """
        self._check_cache_nodes(count)
        shape = self._shape()
        if storage_groups not in (None, shape.storage_groups):
            raise Unavailable("the number of storage groups has changed meanwhile: scale the cache nodes again")
        if count == shape.cache_nodes:
            return False
        self._state.cache_nodes = count
        self._state.epoch += 1
        self._save()
        self._nodes = frozenset(self._shape().node_names())
        return True

    @property
    def gateways(self) -> int:
        """The number of gateways in each zone."""
        return self.config.gateway.count if self._state.gateways is None else self._state.gateways

    def set_gateways(self, count: int) -> None:
        """Set that number, until the configured one changes. Raises InvalidRequest."""
        if not 0 <= count <= MAX_GATEWAYS:
            raise InvalidRequest(f"gateways={count}: pass 0 to {MAX_GATEWAYS} (per zone)")
        self._state.gateways = count
        self._save()

    def forget_absent(self) -> bool:
        """Drop the addresses of nodes that are no longer in the topology. Return whether there were any."""
        self._admitted = frozenset()
        kept = {name: address for name, address in self._state.addresses.items() if name in self._nodes}
        if len(kept) == len(self._state.addresses):
            return False
        self._state.addresses = kept
        self._state.epoch += 1
        self._save()
        return True

    def set_restoring(self, restore: str, phase: str) -> bool:
        """Set the phase of a restore from a backup. Return whether it has changed (the epoch is higher then).

        `BEGINNING` closes the cluster; `COPYING` records that all of it was found empty; "" reopens the cluster, after
        the restore or if nothing of it was installed. Raises InvalidRequest while another restore is in progress.
        """
        present = self._state.restoring
        wanted = Restoring(restore, phase) if phase else None
        if present == wanted:
            return False
        if present is not None and present.restore != restore:
            raise InvalidRequest(
                f"restore {present.restore} is in progress: finish it, or cancel it with `timetier restore --abandon`"
            )
        if phase == BEGINNING and present is not None:
            return False  # it is already in a later phase
        if phase not in ("", BEGINNING, COPYING) or (phase == COPYING and present is None):
            raise InvalidRequest(f"phase={phase!r}: invalid for restore {restore} in its current phase")
        self._state.restoring = wanted
        self._state.epoch += 1
        self._save()
        return True

    @property
    def set_tables(self) -> dict[str, PolicyOverride]:
        """The policies of tables that replace the configured ones."""
        return dict(self._state.tables)

    def set_table(self, name: str, changes: Mapping[str, Any] | None, *, is_empty: bool = False) -> bool:
        """Change fields of a table's policy; None: as configured. Return whether it has changed (the epoch is higher).

        The fields are those of the configuration. `is_empty`: see `table_policies.with_policy`. Raises InvalidRequest.
        """
        tables = with_policy(self.config, self._state.tables, name, changes, is_empty=is_empty)
        if tables == self._state.tables:
            return False
        self._check_gates(effective(self.config, tables, name))
        self._state.tables = tables
        self._state.epoch += 1
        self._save()
        return True

    def plan_table(self, name: str, changes: Mapping[str, Any] | None, *, is_empty: bool = False) -> PolicyChange:
        """Return what `set_table` would do. Raises the same errors."""
        tables = with_policy(self.config, self._state.tables, name, changes, is_empty=is_empty)
        return effective(self.config, self._state.tables, name), effective(self.config, tables, name)

    def report_run(self, report: dict[str, Any]) -> None:
        """Record the progress of a sink run: a JSON object with `run` (its id) and `state`.

        Only changes of the state are written to disk; other progress is kept in memory. Raises InvalidRequest.
        """
        run, state = report.get("run"), report.get("state")
        if not isinstance(run, str) or not isinstance(state, str):
            raise InvalidRequest("a report of a sink run needs `run` and `state`, both str")
        try:
            size = len(msgspec.json.encode(report))
        except (TypeError, ValueError) as error:
            raise InvalidRequest(f"a report of a sink run must be plain JSON: {error}") from None
        if size > MAX_REPORT_BYTES:
            raise InvalidRequest(f"a report of a sink run has {size} bytes, the limit is {MAX_REPORT_BYTES}")
        runs = self._state.runs
        before = next((entry for entry in runs if entry.get("run") == run), None)
        entry = {**(before or {}), **report, "reported_at": time.time()}
        if before is None:
            self._state.runs = [*runs, entry][-MAX_RUNS:]
        else:
            runs[runs.index(before)] = entry
        if before is None or any(before.get(name) != entry.get(name) for name in ("state", "kind")):
            self._save()

    def count_schedule_from(self, at: float) -> None:
        """Record the reference time of the sink's schedule."""
        self._state.scheduled_at = at
        self._save()

    @property
    def changes(self) -> Changes:
        """What is recorded about changes of the configuration and of the secret."""
        return self._state.changes

    def changes_units(self, config: Config, *, is_undo: bool) -> bool:
        """Return whether `replace_config` depends on which tables have data."""
        tables = self._tables_under(config, is_undo=is_undo)
        return bool(tables_with_other_unit((self.config, self._state.tables), (config, tables)))

    def replace_config(
        self,
        config: Config,
        machines: Iterable[NodePlace],
        *,
        is_proven: bool,
        is_undo: bool = False,
        written: Collection[str] | None = None,
    ) -> None:
        """Like `configure`, but so that it can be undone. `is_proven`: all nodes run the present configuration.

        `is_undo`: this is the return to the former one. `written`: see `table_policies.check_units`.
        """
        if config.to_json() != self._state.config:
            former = self._state.config if is_proven else self.changes.former_config or self._state.config
            tables = self._tables_under(config, is_undo=is_undo)
            ended = {name: one for name, one in self._state.tables.items() if name not in tables}
            ended = {} if is_undo else ended if is_proven else self.changes.ended_tables | ended
            changes = msgspec.structs.replace(self.changes, former_config=former, ended_tables=ended)
            self._apply_config(config, machines, tables, changes, written)

    def _tables_under(self, config: Config, *, is_undo: bool) -> dict[str, PolicyOverride]:
        if is_undo:
            return rebased_overrides(self.changes.ended_tables | self._state.tables, config)
        return surviving_overrides(self._state.tables, config)

    def rotate_secret(self, step: str) -> None:
        """Take the step of a rotation that follows `step`, unless it has been taken."""
        state = self._state
        if state.changes.rotation == step:
            state.changes, state.secret = state.changes.rotated(state.secret, lambda: secrets.token_hex(32))
            state.epoch += 1
            self._save()

    def _join_ray_session(self, ray_session: str) -> None:
        if self._state.ray_session != ray_session:
            self._state.ray_session = ray_session
            self._state.secret = secrets.token_hex(32)
            self._state.changes = Changes(self.changes.former_config, ended_tables=self.changes.ended_tables)
            self._state.addresses = {}
            self._state.epoch += 1
            self._save()

    def _apply_config(
        self,
        config: Config,
        machines: Iterable[NodePlace],
        tables: dict[str, PolicyOverride],
        changes: Changes,
        written: Collection[str] | None,
    ) -> None:
        text = config.to_json()
        if text == self._state.config:
            return
        self._check_gates(config)
        old = self._shape()
        check_units((self.config, self._state.tables), (config, tables), written)
        placements = configured_placements(old, config.cold, self.config.cold)
        for tier, wanted, known, goal in (
            ("storage", config.storage.groups, self.config.storage.groups, self._goal(old.storage_groups)),
            ("cold", config.cold.groups, self.config.cold.groups, len(old.goal_cold_groups)),
        ):
            if wanted not in (known, goal):  # it may follow `timetier scale`
                raise Refused(
                    f"the configuration has {tier}.groups={wanted}, but this cluster has {goal}: write that value, and "
                    f"change it with `timetier scale --{tier}-groups` while the cluster runs"
                )
        bounds = config.cache.bounds
        cache_nodes = self._state.cache_nodes
        if config.cache.follows_load:
            cache_nodes = min(max(old.cache_nodes, bounds.min), bounds.max)
        elif config.cache.nodes != self.config.cache.nodes:
            cache_nodes = None  # a new configured number replaces that of `timetier scale`
        shape = msgspec.structs.replace(old, cache_nodes=cache_nodes or bounds.min)
        places = _places_of(config, shape, machines, self._state.places)
        self.config, old_config = config, self.config
        new = self._shape()
        has_disks = any(placement.prefix is None for placement in old.placements)
        for name in ("buckets", "storage_replicas", "cold_replicas", *["cold_disks"] * has_disks):
            if getattr(new, name) != getattr(old, name):
                self.config = old_config
                raise Refused(
                    f"the configuration has {name.replace('_', '.')}={getattr(new, name)}, but this cluster was "
                    f"created with {getattr(old, name)}, which can't be changed: restore that value, or choose another "
                    "data folder"
                )
        self._state.cache_nodes, self._state.cold_placements = cache_nodes, placements
        if config.gateway.count != old_config.gateway.count:
            self._state.gateways = None
        log_ended(self._state.tables, tables, config)
        self._state.tables = tables
        self._nodes = frozenset(self._shape().node_names())
        self._state.addresses = {k: v for k, v in self._state.addresses.items() if k in self._nodes}
        self._state.config = text
        self._state.changes = changes
        self._state.places = {**self._state.places, **places}
        self._state.epoch += 1
        self._save()

    def _goal(self, present: int) -> int:
        """Return the number of storage groups at the end of a change, or `present` if there is none."""
        growth = self._state.growth
        return present if growth is None or growth.done else growth.goal

    def _shape(self) -> Topology:
        state = self._state
        shape = self.config.topology(
            cluster_id=state.cluster_id,
            namespace=state.namespace,
            epoch=state.epoch,
            addresses=dict(state.addresses),
            secret=state.secret,
        )
        shipped = self.config.buckets == SHIPPED_BUCKETS
        return msgspec.structs.replace(
            state.changes.publish(apply_to(shape, state.tables), self.config),
            storage_groups=state.storage_groups or shape.storage_groups,
            growth=state.growth,
            cold_groups=state.cold_groups or shape.cold_groups,
            cold_growth=state.cold_growth,
            cold_placements=state.cold_placements,
            format=state.format,
            cluster_version=state.cluster_version,
            cache_nodes=state.cache_nodes or shape.cache_nodes,
            restoring=state.restoring,
            map_checksum=state.map_checksum,
            static_map=b"" if shipped else self._static_map.to_bytes(),
        )

    def _check_node(self, node: str) -> None:
        if node not in self._nodes and node not in self._admitted:
            raise InvalidRequest(f"this cluster has no node {node!r}")

    def _check_cache_nodes(self, count: int) -> None:
        if not 1 <= count <= MAX_CACHE_NODES:
            raise InvalidRequest(f"cache_nodes={count}: pass 1 to {MAX_CACHE_NODES} (per storage group)")
        bounds = self.config.cache.bounds
        if self.config.cache.follows_load and not bounds.min <= count <= bounds.max:
            raise InvalidRequest(
                f"cache_nodes={count}: pass {bounds.min} to {bounds.max}, the configured bounds (cache.nodes)"
            )

    def _save(self) -> None:
        """Write the state to disk. If this fails, restore the state that is on disk, and raise Unavailable.

        Otherwise a change that was reported as failed would later count as made.
        """
        if not self.is_saved:
            return
        state = self.encode()
        try:
            self._write(state)
        except OSError as error:
            self._replace(_decode(self._on_disk))
            reason = f"the Router can't save its state in {self._path}: {error.strerror}: free some space"
            raise Unavailable(reason, retry_after_s=_RETRY_AFTER_S) from None
        self._on_disk = state
        self.on_save()

    def _write(self, state: bytes) -> None:
        write_durably(self._path, msgspec.json.encode(_File(zlib.crc32(state), msgspec.Raw(state))))


def cluster_of(copy: Copy) -> str:
    """Return the id of the cluster whose state this is."""
    return _decode(copy.value).cluster_id


def _decode(value: bytes) -> _State:
    return msgspec.json.decode(value, type=_State)


def _of_copy(copy: Copy, data_dir: Path, namespace: str) -> _State:
    state = _check_format(_decode(copy.value), "the copy of the Router's state")
    state.ballot = copy.ballot
    return _in_folder(state, data_dir, namespace)


def _in_folder(state: _State, data_dir: Path, namespace: str) -> _State:
    """Return the state with the current path of its folder, which may have been moved. Raises Refused."""
    if state.namespace != namespace:
        raise Refused(
            f"{data_dir} belongs to the cluster of namespace {state.namespace!r}, not {namespace!r}: "
            "use a separate data folder for each cluster"
        )
    state.config = Config.from_json(state.config).model_copy(update={"data_dir": data_dir.absolute()}).to_json()
    return state


def _merged(base: _State, own: _State, other: _State) -> _State:
    """Return `other`, with the changes from `base` to `own`: those that the Router makes without a majority."""
    fields = [name for name in _State.__struct_fields__ if getattr(own, name) != getattr(base, name)]
    merged = msgspec.structs.replace(other, **{name: getattr(own, name) for name in fields})
    gone = base.addresses.keys() - own.addresses.keys()
    merged.addresses = {name: address for name, address in other.addresses.items() if name not in gone}
    merged.addresses |= {name: one for name, one in own.addresses.items() if base.addresses.get(name) != one}
    if other.growth is not None and merged.growth is not None and other.growth.version > merged.growth.version:
        merged.growth = other.growth
    # An epoch names one topology, so a mixture of two needs a new one.
    merged.epoch = max(own.epoch, other.epoch) + (base.epoch not in (own.epoch, other.epoch))
    return merged


def _places_of(
    config: Config, shape: Topology, machines: Iterable[NodePlace], placed: Mapping[str, NodePlace]
) -> dict[str, NodePlace]:
    """Return the place of each node of a topology; empty without zones. Raises ConfigError."""
    if config.zones is None:
        return {}
    return place_nodes(config.zones, shape.node_names(), machines, placed, _in_object_store(shape))


def _in_object_store(shape: Topology) -> set[str]:
    return {node for group in shape.all_cold_groups if shape.prefix_of(group) for node in shape.cold_nodes(group)}


def _read(path: Path) -> _State:
    remedy = "restore it from a copy: without it the cluster can't verify that the data belongs to it"
    try:
        file = msgspec.json.decode(path.read_bytes(), type=_File)
        if zlib.crc32(file.state) != file.crc:
            raise Damaged(f"{path} is damaged (its checksum does not match): {remedy}")
        state = msgspec.json.decode(file.state, type=_State)
    except msgspec.MsgspecError as error:
        raise Damaged(f"{path} is damaged ({error}): {remedy}") from None
    return _check_format(state, str(path))


def _check_format(state: _State, what: str) -> _State:
    if state.format > FORMAT:
        raise Refused(
            f"{what} has format {state.format}, but this program supports up to {FORMAT}: use a newer TimeTier"
        )
    if reason := why_too_old(state.cluster_version):
        raise Refused(f"{what}: {reason}")
    return state


def _read_map(path: Path, checksum: str) -> StaticMap:
    """Read the map of buckets to groups that the cluster was created with. Raises Refused."""
    remedy = "restore it from a copy: it defines which group holds which data"
    try:
        found = StaticMap.from_bytes(path.read_bytes(), str(path))
    except FileNotFoundError:
        raise Damaged(f"{path} is missing: {remedy}") from None
    except Corrupt as error:
        raise Damaged(f"{error.message}; {remedy}") from None
    if found.checksum != checksum:
        raise Damaged(f"{path} is not the map of this cluster ({found.checksum} instead of {checksum}): {remedy}")
    return found


def _find_map(maps: Iterable[bytes], state: _State) -> StaticMap:
    """Return the map of a state: one of these, or else the one that this version builds. Raises Refused."""
    for encoded in maps:
        with contextlib.suppress(Corrupt):
            if (found := StaticMap.from_bytes(encoded, MAP_FILE)).checksum == state.map_checksum:
                return found
    if (found := load_map(Config.from_json(state.config).buckets)).checksum == state.map_checksum:
        return found
    raise Refused(f"no machine of this Ray has the static map of this cluster: restore router/{MAP_FILE} from a copy")


def _refuse_orphans(data_dir: Path) -> None:
    """Raise Refused if the folder holds data of nodes: a new cluster must not be created on old data."""
    orphans = sorted(path.name for path in data_dir.glob("*") if path.is_dir() and has_identity(path))
    if orphans:
        raise Refused(
            f"{data_dir} holds the data of {', '.join(orphans[:3])}, but router/state.json is missing: restore that "
            "file, or choose an empty data folder"
        )
