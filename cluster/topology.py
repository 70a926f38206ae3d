"""The cluster's topology: epoch, groups, nodes, tables. Pure data, distributed by the Router."""

from __future__ import annotations

import msgspec

from .carriers.base import Address
from .cold_rebalancing import ColdRebalancing
from .keys import digest_seed, is_internal
from .rebalancing import Rebalancing

FORMAT = 2  # of this document and of the data folders; a node rejects a greater one
FIRST_FORMAT = 1  # of a cluster whose numbers of groups have never changed: earlier versions can serve it


BEGINNING, COPYING = "beginning", "copying"


class Restoring(msgspec.Struct, frozen=True):
    """A restore from a backup, in progress.

    `restore`: its name. `phase`: `BEGINNING` until every storage replica was found empty, then `COPYING`.
    """

    restore: str
    phase: str


class TablePolicy(msgspec.Struct, frozen=True):
    """Policy of one table. Durations are in units of its timestamps (`per_second` of them make a second).

    `cold_after`, `window`: units. `retention`: units, or 0 for no limit. `keep_last`: items of each timeline, or 0 for
    no limit. `idle_after`: units without a write after which a timeline is deleted, or 0 for never.
    """

    per_second: int
    cold_after: int
    window: int
    retention: int = 0
    keep_last: int = 0
    idle_after: int = 0


class Topology(msgspec.Struct, frozen=True):
    """One version of the cluster's topology. `epoch` grows with each change.

    Node names are `storage-G-R`, `cache-G-N` and `cold-G-R` (group, replica or number).
    `default_table`: policy of tables that are not listed, or None if only listed ones exist.
    `secret`: shared by all members, hex; used for the direct carrier's challenge and response.
    `other_secret`: accepted by nodes too, while the secret is rotated. `seed`: see `digest_seed`.
    `config`: the configuration in force, see `Config.for_nodes`; a node applies it when it starts.
    `restoring`: while it is set, reads and writes are rejected.
    `growth`: the last state of a change of the number of storage groups; while it lasts, `storage_groups` counts the
    groups that are to be removed, and those that are being filled. Likewise `cold_growth` and `cold_groups`.
    `map_checksum`: of the static map that the cluster was created with; `static_map`: that map, b"" if it is
    the one that ships with the package (too large to be sent around).
    """

    cluster_id: str
    namespace: str
    epoch: int
    buckets: int
    storage_groups: int
    storage_replicas: int
    cold_groups: int
    cold_replicas: int
    cold_disks: int
    cache_nodes: int  # per storage group
    tables: dict[str, TablePolicy]
    default_table: TablePolicy | None
    addresses: dict[str, Address]
    secret: str
    map_checksum: str = ""
    static_map: bytes = b""
    format: int = FIRST_FORMAT
    restoring: Restoring | None = None
    growth: Rebalancing | None = None
    cold_growth: ColdRebalancing | None = None
    other_secret: str = ""
    seed: int | None = None
    config: str = ""

    @property
    def digest_seed(self) -> int:
        """The seed of timeline digests. It outlasts a rotation of the secret, since version caches are built on it."""
        return digest_seed(self.secret) if self.seed is None else self.seed

    @property
    def first_cold_groups(self) -> int:
        """The number of cold groups that places blocks whose links name no group."""
        return self.cold_groups if self.cold_growth is None else self.cold_growth.first

    @property
    def used_cold_groups(self) -> int:
        """The number of cold groups that may have files: the nodes of others are only starting."""
        return self.cold_groups if self.cold_growth is None else self.cold_growth.groups

    @property
    def cold_shape(self) -> tuple[int, int, str]:
        """The values that place cold blocks: clusters in which they are equal can share files and links."""
        return self.cold_groups, self.first_cold_groups, self.map_checksum

    def storage_node(self, group: int, replica: int) -> str:
        return f"storage-{group}-{replica}"

    def cold_node(self, group: int, replica: int) -> str:
        return f"cold-{group}-{replica}"

    def cache_node(self, group: int, number: int) -> str:
        return f"cache-{group}-{number}"

    def node_names(self) -> list[str]:
        """Return the names of all nodes of this topology, whether or not they run."""
        return [
            *[self.storage_node(g, r) for g in range(self.storage_groups) for r in range(self.storage_replicas)],
            *[self.cache_node(g, n) for g in range(self.storage_groups) for n in range(self.cache_nodes)],
            *[self.cold_node(g, r) for g in range(self.cold_groups) for r in range(self.cold_replicas)],
        ]

    def policy(self, table: str) -> TablePolicy | None:
        """Return the policy of a table, or None if there is no such table."""
        return None if is_internal(table) else self.tables.get(table, self.default_table)
