"""The cluster's topology: epoch, groups, nodes, tables. Pure data, distributed by the Router."""

from __future__ import annotations

import msgspec

from ...base.node_names import node_name
from ...base.support.calendar_years import YEAR_S, years_before
from ...errors import InvalidRequest
from ...former_paths import pickled_by_former_path
from ...version import FIRST_CLUSTER_VERSION
from ..keys import MAX_TIMESTAMP, MIN_TIMESTAMP, digest_seed, is_internal, is_parts_table, main_table
from .address import Address
from .cold_placement import ColdPlacement, ObjectPrefix, lowest_free, name_of
from .cold_rebalancing import ColdRebalancing, resized
from .rebalancing import Rebalancing

FORMAT = 3  # of this document and of the data folders; a node rejects a greater one
SCALED_FORMAT = 2  # of a cluster without `cold_placements`: its cold groups are on disks, and numbered from 0
FIRST_FORMAT = 1  # of a cluster whose numbers of groups have never changed: earlier versions can serve it


BEGINNING, COPYING, ERASING = PHASES = "beginning", "copying", "erasing"


class Restoring(msgspec.Struct, frozen=True):
    """A restore from a backup, in progress.

    `restore`: its name. `phase`: `BEGINNING` until every storage replica was found empty, `COPYING` until all
    have the backup, then `ERASING`.
    """

    restore: str
    phase: str


@pickled_by_former_path
class TablePolicy(msgspec.Struct, frozen=True):
    """The policy of one table. Durations are in timestamp units, of which `per_second` make a second.

    - `cold_after`: the age at which items sink to the cold tier.
    - `window`: the span of time by which cold items are grouped into blocks.
    - `retention`: the age at which items expire, or 0 for never.
    - `keep_last`: how many items each timeline keeps, or 0 for no limit.
    - `idle_after`: a timeline is deleted after this long without a write, or never if 0.
    - `max_ahead`, `max_behind`: how far from now the timestamp of a written item may be, or 0 for no limit.
    - `has_times`: false if its timestamps are other numbers, such as sequence numbers or Snowflake ids.
    """

    per_second: int
    cold_after: int
    window: int
    retention: int = 0
    keep_last: int = 0
    idle_after: int = 0
    max_ahead: int = 0
    max_behind: int = 0
    has_times: bool = True

    def expired_before(self, now_us: int) -> int:
        """Return the timestamp below which items are older than the retention; the least of all if there is none.

        Whole years are the calendar's, so leap days make them longer.
        """
        if not self.retention:
            return MIN_TIMESTAMP
        now = now_us * self.per_second // 1_000_000
        years, rest = divmod(self.retention, YEAR_S * self.per_second)
        return max(MIN_TIMESTAMP, now - self.retention if rest else years_before(now, years, self.per_second))

    def time_bounds(self, now_us: int) -> tuple[int, int]:
        """Return the earliest and the latest timestamp that `max_behind` and `max_ahead` allow."""
        now = now_us * self.per_second // 1_000_000
        earliest = now - self.max_behind if self.max_behind else MIN_TIMESTAMP
        return earliest, now + self.max_ahead if self.max_ahead else MAX_TIMESTAMP

    def for_parts(self) -> TablePolicy:
        """Return the policy of the internal table that holds the parts of this table's large values.

        Parts sink when items do, but only garbage collection deletes them. Their windows are short, because the sink
        holds a window in memory and rewrites all of it to remove one value.
        """
        return TablePolicy(self.per_second, self.cold_after, window=1)


class Topology(msgspec.Struct, frozen=True):
    """One version of the cluster's topology. `epoch` grows with each change.

    Nodes are named `storage-G-R`, `cache-G-N` and `cold-G-R`, for group G and replica R or number N.

    - `default_table`: the policy of tables that are not in `tables`, or None if no other tables are allowed.
    - `secret`: the shared secret, in hex, for the direct transport's challenge-response authentication.
    - `other_secret`: a second secret that nodes accept during a rotation.
    - `seed`: see `digest_seed`.
    - `config`: the configuration that nodes apply when they start. See `Config.for_nodes`.
    - `restoring`: set during a restore, when reads and writes are rejected.
    - `rebalancing`: the latest state of a rebalancing. During a rebalancing, `storage_groups` includes the groups being
      added or removed. The same holds for `cold_rebalancing` and `cold_groups`. JSON has `growth` for it.
    - `cold_placements`: the numbers of the cold groups and where they store files. () means on disks, numbered from 0.
    - `map_checksum`, `static_map`: the static map that the cluster was created with. `static_map` is b"" for the map
      that ships with the package, which is too large to send around.
    - `cluster_version`: determines which format gates are open. See `version.py`.
    - `began_without_chunks`: the release that created the cluster is known to have stored no chunks unannounced.
    - `version_bases`: by table, the version above which writes go on since a restore. See `version_bases.py`.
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
    rebalancing: Rebalancing | None = msgspec.field(default=None, name="growth")
    cold_rebalancing: ColdRebalancing | None = msgspec.field(default=None, name="cold_growth")
    other_secret: str = ""
    seed: int | None = None
    config: str = ""
    cold_placements: tuple[ColdPlacement, ...] = ()
    cluster_version: int = FIRST_CLUSTER_VERSION
    began_without_chunks: bool = False
    version_bases: dict[str, int] = {}

    @property
    def digest_seed(self) -> int:
        """The seed of timeline digests. It outlasts a rotation of the secret, since version caches are built on it."""
        return digest_seed(self.secret) if self.seed is None else self.seed

    @property
    def deletes_by_time(self) -> bool:
        """Whether any table has a `retention` or an `idle_after`."""
        policies = filter(None, (*self.tables.values(), self.default_table))
        return any(policy.retention or policy.idle_after for policy in policies)

    @property
    def first_cold_groups(self) -> int:
        """The initial number of cold groups, which locates the blocks of links that name no group."""
        return self.cold_groups if self.cold_rebalancing is None else self.cold_rebalancing.first

    @property
    def placements(self) -> tuple[ColdPlacement, ...]:
        """The placements of all cold groups, by their numbers: one, or two during a move to another store."""
        return self.cold_placements or (ColdPlacement(0, self.cold_groups),)

    @property
    def all_cold_groups(self) -> list[int]:
        """The cold groups that have nodes, in increasing order."""
        return [group for placement in self.placements for group in placement.numbers]

    @property
    def used_cold_groups(self) -> list[int]:
        """The cold groups that may have files, in increasing order. Groups that are still starting are left out."""
        rebalancing = self.cold_rebalancing
        return (
            self.all_cold_groups
            if rebalancing is None
            else sorted({*rebalancing.before_groups, *rebalancing.goal_groups})
        )

    @property
    def goal_cold_groups(self) -> range:
        """The cold groups that receive new blocks, and to which existing blocks move."""
        return range(self.cold_groups) if self.cold_rebalancing is None else self.cold_rebalancing.goal_groups

    @property
    def goal_prefix(self) -> ObjectPrefix | None:
        """Where new blocks are stored; None: on disks."""
        return self.prefix_of(self.goal_cold_groups.start)

    def is_leaving(self, group: int) -> bool:
        """Return whether a cold group refuses new files: it is being removed, or no move to it has begun yet."""
        return self.cold_rebalancing is not None and group not in self.cold_rebalancing.goal_groups

    def prefix_of(self, group: int) -> ObjectPrefix | None:
        """Return a cold group's prefix in an object store, or None if the group uses disks or does not exist."""
        for placement in self.cold_placements:
            if group in placement.numbers:
                return placement.prefix
        return None

    @property
    def cold_change(self) -> str:
        """What `cold_rebalancing` changes, in words: "from 1 to 2 cold groups", "from disks to s3://bucket/prefix"."""
        rebalancing = self._cold_state
        if rebalancing.before_start == rebalancing.goal_start:
            return f"from {rebalancing.before} to {rebalancing.goal} cold groups"
        return f"from {name_of(self.prefix_of(rebalancing.before_start))} to {name_of(self.goal_prefix)}"

    @property
    def cold_shape(self) -> tuple[int, int, str]:
        """The values that determine block placement. Clusters that agree on them can share files and links."""
        return self.cold_groups, self.first_cold_groups, self.map_checksum

    def storage_node(self, group: int, replica: int) -> str:
        return node_name("storage", group, replica)

    def cold_node(self, group: int, replica: int) -> str:
        return node_name("cold", group, replica)

    def cold_nodes(self, group: int) -> list[str]:
        return [self.cold_node(group, replica) for replica in range(self.cold_replicas)]

    def cache_node(self, group: int, number: int) -> str:
        return node_name("cache", group, number)

    def node_names(self) -> list[str]:
        """Return the names of all nodes of this topology, whether or not they run."""
        return [
            *[self.storage_node(g, r) for g in range(self.storage_groups) for r in range(self.storage_replicas)],
            *[self.cache_node(g, n) for g in range(self.storage_groups) for n in range(self.cache_nodes)],
            *[node for group in self.all_cold_groups for node in self.cold_nodes(group)],
        ]

    def policy(self, table: str) -> TablePolicy | None:
        """Return the policy of a table, or None if there is no such table."""
        policy = None if is_internal(table) else self.tables.get(main_table(table), self.default_table)
        return policy.for_parts() if policy is not None and is_parts_table(table) else policy

    # ------------------------------------------------------------ changes of the cold tier, as the Router makes them

    def admitting_cold(self, groups: int, prefix: ObjectPrefix | None) -> Topology:
        """Return this topology with nodes for `groups` cold groups under `prefix`, without moving blocks yet.

        Groups that were admitted earlier but never became the target of a move are dropped. Raises InvalidRequest.
        """
        rebalancing = self._cold_state
        used = self._used_placements(rebalancing)
        start = next((start for start, placement in used.items() if placement.prefix == prefix), None)
        if start is None:
            for other in used.values():
                if prefix is not None and other.prefix is not None and prefix.overlaps(other.prefix):
                    raise InvalidRequest(
                        f"{prefix.url} overlaps {other.prefix.url}, where the cold blocks are: choose another prefix, "
                        "or change cold.endpoint and cold.region with `timetier restart --config`"
                    )
            start = lowest_free(self.used_cold_groups, groups)
        if rebalancing.is_under_way:
            # Raises InvalidRequest unless this continues or reverses the current move.
            resized(rebalancing, rebalancing.goal, groups, 0.0, start)
        used[start] = ColdPlacement(start, max(groups, used[start].groups if start in used else 0), prefix)
        return self._placed(rebalancing, used)

    def moving_cold(self, groups: int, prefix: ObjectPrefix | None, mb_per_s: float = 0.0) -> ColdRebalancing:
        """Return the state in which all blocks move to groups that were admitted. Raises InvalidRequest."""
        for placement in self.placements:
            if placement.prefix == prefix:
                return resized(self.cold_rebalancing, self.cold_groups, groups, mb_per_s, placement.start)
        raise InvalidRequest(f"the nodes of cold groups on {name_of(prefix)} have not been started")

    def with_cold_rebalancing(self, rebalancing: ColdRebalancing) -> Topology:
        """Return this topology with a new rebalancing state, keeping only the cold groups that the state uses.

        Raises InvalidRequest if those groups have not been admitted.
        """
        if not {*rebalancing.before_groups, *rebalancing.goal_groups} <= set(self.all_cold_groups):
            raise InvalidRequest(
                f"the nodes of {max(rebalancing.before, rebalancing.goal)} cold groups have not been started"
            )
        return self._placed(rebalancing, self._used_placements(rebalancing))

    @property
    def _cold_state(self) -> ColdRebalancing:
        return self.cold_rebalancing or ColdRebalancing(0, self.cold_groups, self.cold_groups, self.cold_groups)

    def _used_placements(self, rebalancing: ColdRebalancing) -> dict[int, ColdPlacement]:
        # If both ranges have the same start, the longer one wins.
        ranges = sorted((rebalancing.before_groups, rebalancing.goal_groups), key=len)
        return {one.start: ColdPlacement(one.start, len(one), self.prefix_of(one.start)) for one in ranges}

    def _placed(self, rebalancing: ColdRebalancing, by_start: dict[int, ColdPlacement]) -> Topology:
        """Return this topology with these placements. Fields that match a new cluster are reset to their defaults."""
        placements = tuple(by_start[start] for start in sorted(by_start))
        groups = sum(placement.groups for placement in placements)
        as_created = rebalancing.before_groups == rebalancing.goal_groups == range(rebalancing.first) == range(groups)
        return msgspec.structs.replace(
            self,
            cold_groups=groups,
            cold_rebalancing=None if as_created else rebalancing,
            cold_placements=() if placements == (ColdPlacement(0, groups),) else placements,
        )
