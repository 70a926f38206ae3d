"""Holds the Router's state in memory, saves it, and merges it with its copies on other machines.

A change that needs a majority of the copies is made on a *draft*, which is a second store that is never saved. When
`copies.py` has replicated the draft, it calls `install`. Other changes, such as a node's new address, may have been
saved in the meantime, so `install` does a three-way merge.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable
from contextlib import suppress

import msgspec

from ....base.support.own_folder import FolderLost, OwnFolder
from ....errors import InvalidRequest, Unavailable
from ....infra.folders.folder_identity import Refused
from ....model.config.changes import name_keys
from ....model.config.fields import closed_keys
from ....model.config.model import Config
from ....model.placement.static_map.map import SHIPPED_BUCKETS, StaticMap
from ....model.placement.topology import Topology
from .changes import Changes
from .file import Ballot, StateCopy, StoredState, decode, from_copy, read_state, state_path, write_state
from .table_policies import apply_to

EPOCH_GAP = 1_000  # skipped after a recovery: a former Router may have published epochs that it had not copied yet
_RETRY_AFTER_S = 1.0

logger = logging.getLogger(__name__)


class StateStore:
    """The stored fields, and what is derived from them. To make a change, modify `data` and then call `save`.

    Keep no reference to `data` between calls: a merge or a failed save replaces the object. `on_save` is called after
    each successful save. If `is_saved` is false, changes stay in memory. `folder`: the open `router/`.
    """

    def __init__(self, folder: OwnFolder, data: StoredState, static_map: StaticMap, *, is_saved: bool = True) -> None:
        self.is_saved = is_saved
        self.on_save: Callable[[], None] = lambda: None
        self.data = data
        self.folder = folder
        self.data_dir = folder.path.parent
        self.static_map = static_map
        self.config = Config.from_json(data.config)
        self.nodes = frozenset(self.topology().node_names())
        self.admitted: frozenset[str] = frozenset()  # cache nodes that are starting, and are not in the topology yet
        self._path = state_path(self.data_dir)
        self._on_disk = self.encode()
        self._base = decode(self._on_disk)  # the merge base: the state when it was opened, drafted or last copied

    def topology(self) -> Topology:
        state = self.data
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
            rebalancing=state.rebalancing,
            cold_groups=state.cold_groups or shape.cold_groups,
            cold_rebalancing=state.cold_rebalancing,
            cold_placements=state.cold_placements,
            format=state.format,
            cluster_version=state.cluster_version,
            began_without_chunks=state.began_without_chunks,
            version_bases=state.version_bases,
            cache_nodes=state.cache_nodes or shape.cache_nodes,
            restoring=state.restoring,
            map_checksum=state.map_checksum,
            static_map=b"" if shipped else self.static_map.to_bytes(),
        )

    def refresh_nodes(self) -> None:
        """Update `nodes` after the topology has gained or lost nodes."""
        self.nodes = frozenset(self.topology().node_names())

    # ------------------------------------------------------------ saving

    def check_gates(self, settings: object) -> None:
        """Raise InvalidRequest for keys that the earlier release, to which the cluster may return, can't read."""
        if keys := list(closed_keys(settings, self.data.cluster_version)):
            raise InvalidRequest(
                f"{name_keys(keys)}: new in this release: leave that out until you have run `timetier upgrade --finish`"
            )

    def save(self) -> None:
        """Write the state to disk. If this fails, restore the state that is on disk, and raise Unavailable.

        Otherwise a change that was reported as failed would later count as made.
        """
        if not self.is_saved:
            return
        state = self.encode()
        try:
            self._write(state)
        except OSError as error:
            self._replace(decode(self._on_disk))
            remedy = "put it back, or start the store anew" if isinstance(error, FolderLost) else "free some space"
            reason = f"the Router can't save its state in {self._path}: {error.strerror}: {remedy}"
            raise Unavailable(reason, retry_after_s=_RETRY_AFTER_S) from None
        self._on_disk = state
        self.on_save()

    def _write(self, state: bytes) -> None:
        with self.folder.entered() as anchor:
            with suppress(FileNotFoundError, Refused):  # then the write repairs it
                if read_state(anchor / self._path.name).cluster_id != self.data.cluster_id:
                    raise FolderLost.at(self.folder.path)  # it was emptied and filled again
            write_state(anchor / self._path.name, state)

    def save_in_new_epoch(self) -> None:
        """Like `save`, for a change of the topology. Nodes and clients fetch a topology when its epoch is higher."""
        self.data.epoch += 1
        self.save()

    def join_ray_session(self, ray_session: str) -> None:
        """If the Ray session has changed, replace the secret and forget all addresses; see `RouterState.open`."""
        if self.data.ray_session != ray_session:
            self.data.ray_session = ray_session
            self.data.secret = secrets.token_hex(32)
            self.data.changes = Changes(self.data.changes.former_config, ended_tables=self.data.changes.ended_tables)
            self.data.addresses = {}
            self.save_in_new_epoch()

    def _replace(self, state: StoredState) -> None:
        self.data, self.config = state, Config.from_json(state.config)
        self.refresh_nodes()

    # ------------------------------------------------------------ merging with copies

    @property
    def ballot(self) -> Ballot:
        """The ballot of the last copy that this state includes."""
        return self.data.ballot

    def encode(self) -> bytes:
        """Return the state as it is stored in the file and in each copy."""
        return msgspec.json.encode(self.data)

    def reset_merge_base(self) -> None:
        """Let a newer copy override the changes that were made so far."""
        self._base = decode(self.encode())

    def prefer_own_address(self, node: str) -> None:
        """Keep this store's address of a node in the next merge, even if the address has not changed here."""
        self._base.addresses.pop(node, None)

    def draft(self, found: StateCopy | None = None) -> StateStore:
        """Return a draft of this store, merged with the copy `found` if that is newer. Raises Refused."""
        own = self.data
        draft = StateStore(self.folder, decode(self.encode()), self.static_map, is_saved=False)
        draft.admitted = self.admitted
        if found is not None and found.ballot > own.ballot:
            logger.info("the Router takes a newer state from its copies")
            draft.data = from_copy(found, self.data_dir, own.namespace)
            if draft.data.ray_session != own.ray_session:
                draft.join_ray_session(own.ray_session)
                draft.data.secret, draft.data.addresses = own.secret, dict(own.addresses)  # nodes may use them
            draft._replace(_merged(self._base, decode(self.encode()), draft.data))
            draft.data.epoch += EPOCH_GAP
        return draft

    def install(self, draft: StateStore, ballot: Ballot) -> None:
        """Adopt a draft that was copied under this ballot, and keep the changes that were saved here meanwhile."""
        self._replace(_merged(draft._base, self.data, decode(draft.encode())))
        self.data.ballot, self.admitted, self._base = ballot, draft.admitted, draft.data
        self.is_saved, self._on_disk = True, self.encode()
        try:
            self._write(self._on_disk)
        except OSError as error:  # the change is committed anyway: the next start finds it in the copies
            logger.warning("the Router can't save its state in %s: %s", self._path, error.strerror)

    def install_if_equal(self, draft: StateStore) -> bool:
        """Adopt a draft if its stored fields are unchanged, so that it needs no copying. Return whether they are."""
        if draft.data == self.data:
            self.admitted = draft.admitted
        return draft.data == self.data


def _merged(base: StoredState, own: StoredState, other: StoredState) -> StoredState:
    """Apply the changes from `base` to `own`, which the Router made without a majority, to `other`."""
    fields = [name for name in StoredState.__struct_fields__ if getattr(own, name) != getattr(base, name)]
    merged = msgspec.structs.replace(other, **{name: getattr(own, name) for name in fields})
    gone = base.addresses.keys() - own.addresses.keys()
    merged.addresses = {name: address for name, address in other.addresses.items() if name not in gone}
    merged.addresses |= {name: one for name, one in own.addresses.items() if base.addresses.get(name) != one}
    if (
        other.rebalancing is not None
        and merged.rebalancing is not None
        and other.rebalancing.version > merged.rebalancing.version
    ):
        merged.rebalancing = other.rebalancing
    # An epoch identifies one topology. If both sides have changed theirs, the result needs a new epoch.
    merged.epoch = max(own.epoch, other.epoch) + (base.epoch not in (own.epoch, other.epoch))
    return merged
