"""Opens, creates or recovers the Router's durable state, and puts its parts together."""

from __future__ import annotations

import secrets
import uuid
from collections.abc import Iterable
from pathlib import Path

from ....base.support.durable_file import write_durably
from ....base.support.own_folder import OwnFolder
from ....errors import InvalidRequest
from ....infra.folders.folder_identity import Refused, nodes_with_data
from ....model.config.changes import check_plain_text
from ....model.config.model import Config, load_config
from ....model.config.placement import NodePlace
from ....model.placement.static_map import load_map
from ....model.placement.topology import BEGINNING, PHASES, Restoring, Topology
from ....model.timelines.version_bases import with_base
from ....version import CLUSTER_VERSION
from .file import MAP_FILE, StateCopy, StoredState, find_map, from_copy, in_folder, read_map, read_state, state_path
from .nodes import NodeRegistry, places_of
from .scaling import Scaling
from .settings import Settings
from .sink_history import SinkHistory
from .store import EPOCH_GAP, StateStore
from .tables import TableOverrides


class RouterState:
    """The durable state of the Router: one part for each subject, all on the same `store`.

    Every method that makes a change, here or in a part, returns after the change is on disk. If the write fails, the
    method raises Unavailable, and nothing has changed.
    """

    def __init__(self, store: StateStore) -> None:
        self.store = store
        self.nodes = NodeRegistry(store)
        self.scaling = Scaling(store)
        self.settings = Settings(store)
        self.tables = TableOverrides(store)
        self.sink = SinkHistory(store)

    @classmethod
    def open(
        cls,
        data_dir: Path,
        namespace: str,
        config: Config | None,
        machines: Iterable[NodePlace] = (),
        ray_session: str = "",
    ) -> RouterState:
        """Open the state in `data_dir`, or create the state of a new cluster.

        `config` replaces the stored configuration, provided that it keeps the shape of the cluster. With None, the
        stored configuration stays, and a new cluster gets the default. `machines` are available for nodes that have no
        place yet.

        `ray_session` is the name of the Ray session in which the cluster runs. If it has changed, the cluster gets a
        new secret and forgets all addresses. The folder may be a copy, whose nodes must not treat the nodes of the
        original as their peers.

        Raises Refused if the state is missing or must not be used, and ConfigError if nodes can't be placed. Nothing
        has changed then.
        """
        path = state_path(data_dir)
        if not path.exists():
            _refuse_orphans(data_dir)
            first = config or load_config(None, data_dir=data_dir).model_copy(update={"namespace": namespace})
            check_plain_text(first, None)
            shape = first.topology(cluster_id="", namespace="", epoch=0, addresses={}, secret="")
            places = places_of(first, shape, machines, {})
            folder = OwnFolder(path.parent).open(create=True)
            static_map = load_map(first.buckets)
            with folder.entered() as anchor:
                write_durably(anchor / MAP_FILE, static_map.to_bytes())
            created = StoredState(
                uuid.uuid4().hex, namespace, first.to_json(), secrets.token_hex(32), static_map.checksum
            )
            created.places, created.cold_placements, created.format = places, shape.cold_placements, shape.format
            created.ray_session, created.cluster_version = ray_session, CLUSTER_VERSION
            created.began_without_chunks = True
            store = StateStore(folder, created, static_map)
            store.save()
            return cls(store)
        opened = cls.load(data_dir, namespace, ray_session)
        assert opened is not None, "its file exists"
        if config is not None:
            opened.settings.configure(config, machines)
        return opened

    @classmethod
    def load(cls, data_dir: Path, namespace: str, ray_session: str) -> RouterState | None:
        """Like `open` with the stored configuration, but return None if there is no state. Also raises Damaged."""
        path = state_path(data_dir)
        if not path.exists():
            return None
        folder = OwnFolder(path.parent).open()
        state = in_folder(read_state(path), data_dir, namespace)
        store = StateStore(folder, state, read_map(path.with_name(MAP_FILE), state.map_checksum))
        store.join_ray_session(ray_session)
        store.reset_merge_base()
        return cls(store)

    @classmethod
    def recover(
        cls, data_dir: Path, namespace: str, copy: StateCopy, maps: Iterable[bytes], ray_session: str
    ) -> RouterState:
        """Like `load`, but from a copy. `maps`: encoded static maps. Only `StateStore.install` saves it."""
        folder = OwnFolder(state_path(data_dir).parent)
        state = from_copy(copy, data_dir, namespace)
        store = StateStore(folder, state, find_map(maps, state), is_saved=False)
        with folder.open(create=True).entered() as anchor:
            write_durably(anchor / MAP_FILE, store.static_map.to_bytes())
        store.join_ray_session(ray_session)
        store.data.epoch += EPOCH_GAP
        store.reset_merge_base()
        return cls(store)

    def draft(self, found: StateCopy | None = None) -> RouterState:
        """Return a state whose changes stay in memory; see `StateStore.draft`."""
        return RouterState(self.store.draft(found))

    @property
    def config(self) -> Config:
        return self.store.config

    @property
    def cluster_id(self) -> str:
        return self.store.data.cluster_id

    @property
    def epoch(self) -> int:
        return self.store.data.epoch

    def topology(self) -> Topology:
        return self.store.topology()

    def lift_epoch(self, above: int) -> None:
        """Raise the epoch beyond `above`. A caller has seen that epoch, so this state comes from an older copy."""
        if self.store.data.epoch <= above:
            self.store.data.epoch = above + 1
            self.store.save()

    def set_restoring(self, restore: str, phase: str) -> bool:
        """Set the phase of a restore from a backup. Return whether it has changed (the epoch is higher then).

        `BEGINNING` closes the cluster. "" reopens it, after the restore or if the restore has installed nothing.
        Raises InvalidRequest while another restore is in progress.
        """
        present = self.store.data.restoring
        wanted = Restoring(restore, phase) if phase else None
        if present == wanted:
            return False
        if present is not None and present.restore != restore:
            raise InvalidRequest(
                f"restore {present.restore} is in progress: finish it, or cancel it with `timetier restore --abandon`"
            )
        if phase not in ("", *(PHASES if present else [BEGINNING])):
            raise InvalidRequest(f"phase={phase!r}: invalid for restore {restore} in its current phase")
        if phase and present and PHASES.index(phase) < PHASES.index(present.phase):
            return False
        self.store.data.restoring = wanted
        self.store.save_in_new_epoch()
        return True

    def raise_version_base(self, table: str, base: int) -> bool:
        """Let a table's next versions lie above `base`. Return whether that is a change. Raises InvalidRequest."""
        bases = with_base(self.store.data.version_bases, table, base)
        if bases == self.store.data.version_bases:
            return False
        self.store.data.version_bases = bases
        self.store.save_in_new_epoch()
        return True


def _refuse_orphans(data_dir: Path) -> None:
    """Raise Refused if the folder holds data of nodes: a new cluster must not be created on old data."""
    orphans = nodes_with_data(data_dir)
    if orphans:
        raise Refused(
            f"{data_dir} holds the data of {', '.join(orphans[:3])}, but router/state.json is missing: restore that "
            "file, or choose an empty data folder"
        )
