"""Everything that will happen in a run, drawn from its seed before it begins.

That is the cluster, the operations and the faults. Each part has its own random stream, and operations and faults are
listed one by one, so a run can be repeated without some of them; that is how a failing seed is shrunk.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cache
from random import Random
from typing import Any
from unittest import mock

from timetier.cluster.model.keys import timeline_hash
from timetier.cluster.model.placement.static_map import load_map
from timetier.cluster.model.placement.static_map.build import build
from timetier.cluster.model.placement.static_map.map import StaticMap

RESET_TABLE = "reset"  # the only one whose horizon goes back
BUCKETS = 128  # the minimum for two groups
TABLE = "t"
BASE_US = 1_700_000_000_000_000
MISTYPED_US = BASE_US + 70 * 365 * 86_400_000_000
DEFAULT_OPERATIONS = 100
LONG_KEEP_S = 600.0  # no log entry of a run gets that old
TURNS_S = (0.002, 0.01, 0.03)  # of a slow node: duration of one callback; a write needs about ten of them
BAD_NODE_FAULTS = ("lagging disk", "hung disk", "stalling disk", "starved replica", "far replica", "far cache")

COLD_NODES = ("cold-0-0", "cold-0-1", "cold-0-2")
URLS = ("s3://history/a", "s3://history/b")
RECENT_US = BASE_US + 1_000_000_000  # items from this time on are not old before the clients are done


def room_for_three_groups() -> Any:
    """Return a context in which maps of `BUCKETS` have three groups."""
    return mock.patch("timetier.cluster.model.placement.static_map.map.MIN_BUCKETS_PER_GROUP", BUCKETS // 3)


@cache
def map_for(groups: int) -> StaticMap:
    if groups < 3:
        return load_map(BUCKETS)
    with room_for_three_groups():
        return StaticMap.from_bytes(build(BUCKETS).to_bytes(), "the map for three groups")


@dataclass(frozen=True)
class Shape:
    """The cluster and its settings, small enough for everything to happen within a few hundred operations."""

    clients: int
    caches: int
    owners: tuple[str, ...]
    timelines_in_memory: int
    log_keep_entries: int
    request_id_entries: int
    transfer_bytes: int
    slice_rows: int
    page_items: int
    cache_bytes: int
    cold_after_us: int
    window_us: int
    block_rows: int
    scan_bytes: int
    orphan_grace_s: float
    disk_low_s: float
    disk_high_s: float
    timeout_s: float
    attempt_timeout_s: float
    duration_s: float
    dropped: float
    doubled: float
    straggling: float
    groups: int = 1
    accept_batch_entries: int = 2  # minimum number of entries of one step that are sent together
    retention_us: int = 0  # 0: nothing expires
    grows: bool = False  # buckets move between one and two groups
    cold_grows: bool = False  # blocks move between one and two cold groups
    follows: bool = False  # clients watch all timelines
    follows_late: bool = False  # a further one begins from the first versions, when an item has just expired
    has_keys: bool = False  # writes have idempotency keys, and are retried through another store
    reuses_keys: bool = False  # and their keys come back with another version, or with other content
    keys_for_s: float = 0.0  # if not 0, so short that only holds keep the keys of a group's work
    changes_for_s: float = 0.0  # if not 0, so short that a group's changes end within the run, and it gets gaps
    workers_stay_away: bool = False  # once the group exists, until days after the clients are done
    has_large_values: bool = False  # see `workloads/large_values.py`
    large_values_meet: str = ""  # "backups"; or "resets" of a horizon, and then they are in `RESET_TABLE`
    has_bad_blocks: bool = False
    spares_links: bool = False  # bad blocks hit neither links nor meta rows, so that each loss can be accepted
    kills_copies: bool = False  # each rejoin begins with files, and both sides crash at its steps
    has_disk_caches: bool = False  # and each single read has others beside it, through the same store
    has_indexer: bool = False  # a client follows the changes of the table
    has_scanners: bool = False  # see `workloads/scanner.py`
    has_consumers: bool = False  # see `workloads/consumers.py`
    turns: str = ""  # see `workloads/turns.py`
    count_items: int = 10_000  # of one read for `keep_last`
    log_keep_s: float = LONG_KEEP_S
    cold_url: str = ""  # the prefix in an object store that the cluster is created with; "" for disks
    changes_store: bool = False  # blocks move between disks and object stores
    idle_after_us: int = 0  # 0: no timeline is deleted as idle
    former_units: bool = False  # some puts were converted to another unit than the table has
    time_bound_us: int = 0  # the table's `max_ahead` and `max_behind`
    exact_clocks: bool = False  # all clocks are right but for the faults "set clock", so that times can be checked
    merges: bool = False  # the sink merges old windows, and cuts them into several files
    restores: bool = False  # one of the backups is restored at the end; see `restored_world.py`
    upgrades: bool = False  # the cluster begins with an earlier release; see `mixed_world.py`
    group_down: str = ""  # such as "storage group 1": it stays down; feeds are partial. See `checks/independence.py`
    down_at_seal: int = 0  # it goes down when this bucket is sealed, of those that move to two more groups
    sealed_together: int = 1  # buckets of each batch of that move
    in_subtasks: bool = False  # runs of the sink have tasks; see `workloads/tasks.py`
    cold_groups: int = 1  # unless `cold_grows`
    stays_down: str = ""  # a storage group, or a cold node, without which runs of the sink have to do their work
    stripe_bytes: int = 0  # blocks get stripes of this size, whatever they cost; 0: as usual, so they are too small
    contest: str = ""  # how a second cluster tries to get the prefix at the end: "clone", "adoption"

    @property
    def has_objects(self) -> bool:
        """Whether the run has an object store."""
        return bool(self.cold_url) or self.changes_store

    @property
    def most_groups(self) -> int:
        """Number of storage groups that have nodes."""
        return 3 if self.down_at_seal else 2 if self.grows else self.groups

    def storage_nodes(self) -> tuple[str, ...]:
        """Return the names of all storage nodes."""
        return tuple(f"storage-{group}-{replica}" for group in range(self.most_groups) for replica in range(3))


@dataclass(frozen=True)
class PlannedOperation:
    """One operation of one client, not before `at_s`.

    `keys`: (timestamp, id); `owners`: one per key, or one for all. `condition`: version in a conditional write: "seen",
    the last one that the client saw, "old", an earlier one, or "" for an unconditional write. `after`: lower bound of a
    span. Appends have no keys if the store chooses the time. `parts`: of a batch.
    """

    number: int
    client: int
    at_s: float
    kind: str
    owners: tuple[str, ...]
    keys: tuple[tuple[int, bytes], ...] = ()
    values: tuple[bytes, ...] = ()
    limit: int = 0
    pages: int = 1
    condition: str = ""
    after: int | None = None
    oldest_first: bool = False
    keep_last: int = 0
    parts: tuple[PlannedOperation, ...] = ()


@dataclass(frozen=True)
class Fault:
    """One fault, one run of the sink, or one read of a cold dataset.

    `lasts_s`: duration; `amount`: its meaning depends on the kind.
    """

    number: int
    at_s: float
    kind: str
    node: str = ""
    other: str = ""
    lasts_s: float = 0.0
    amount: float = 0.0

    def __str__(self) -> str:
        parts = [self.kind, self.node, self.other and f"- {self.other}"]
        if self.amount:
            parts.append(f"amount {self.amount:g}")
        if self.lasts_s:
            parts.append(f"for {self.lasts_s:.3f} s")
        return " ".join(part for part in parts if part)


@dataclass(frozen=True)
class Plan:
    """Everything that is decided before a run begins."""

    seed: int
    shape: Shape
    operations: list[PlannedOperation] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)

    @property
    def has_backups(self) -> bool:
        """Whether the run takes any."""
        return self.shape.large_values_meet == "backups" or any(fault.kind == "backup" for fault in self.faults)

    def without(self, *, operations: set[int] = frozenset(), faults: set[int] = frozenset()) -> Plan:  # type: ignore[assignment]
        """Return the plan without some of its operations and faults, by number."""
        return replace(
            self,
            operations=[one for one in self.operations if one.number not in operations],
            faults=[one for one in self.faults if one.number not in faults],
        )


def stream(seed: int, name: str) -> Random:
    """Return a random stream of a run."""
    return Random(f"{seed}/{name}")


def make_plan(seed: int, operations: int = DEFAULT_OPERATIONS) -> Plan:
    """Return the plan of a seed with about this number of operations."""
    shape = _shape(stream(seed, "shape"), operations)
    shape = replace(
        shape,
        grows=shape.groups == 1 and stream(seed, "growth").random() < 0.25,
        cold_grows=stream(seed, "cold growth").random() < 0.25,
        follows=stream(seed, "followers").random() < 0.2,
        log_keep_s=stream(seed, "old entries").choice([0.02, 0.3, 1.0, *[LONG_KEEP_S] * 3]),
    )
    planned = _operations(stream(seed, "operations"), shape, operations)
    plan = Plan(seed, shape, _with_others(stream(seed, "other calls"), shape, planned), _faults(seed, shape))
    return with_keep_last(plan, stream(seed, "shortens").choice([0.0, 0.3, 0.8]))


def with_keep_last(plan: Plan, share: float) -> Plan:
    """Give `keep_last` to a share of the appends and of the deletions of spans."""
    random = stream(plan.seed, "keep_last")
    numbers = random.choice([[1, 2, 3, 5], [4], [10], [2, 12]])
    operations = []
    for one in plan.operations:
        if one.kind in ("append", "append_many", "erase") and random.random() < share:
            one = replace(one, keep_last=random.choice(numbers))
            if one.kind == "erase" and random.random() < 0.6:
                one = replace(one, keys=(), after=None)
        operations.append(one)
    return replace(plan, shape=replace(plan.shape, count_items=random.choice([1, 3, 10_000])), operations=operations)


def _shape(random: Random, operations: int) -> Shape:
    request_ids = random.choice([3, 4, 8, 16])
    return Shape(
        clients=random.randint(2, 4),
        caches=random.choice([1, 1, 2]),
        owners=_owners(random),
        timelines_in_memory=random.choice([1, 2, 4, 100]),
        log_keep_entries=request_ids + random.choice([0, 1, 4]),
        request_id_entries=request_ids,
        transfer_bytes=random.choice([100, 300, 1 << 20]),
        slice_rows=random.choice([1, 3, 500]),
        page_items=random.choice([1, 3, 8]),
        cache_bytes=random.choice([0, 2_000, 20_000, 1 << 20]),
        cold_after_us=random.choice([300_000, 1_000_000, 3_000_000]),
        window_us=random.choice([500_000, 2_000_000, 8_000_000]),
        block_rows=random.choice([2, 5, 64]),
        scan_bytes=random.choice([100, 500, 1 << 20]),
        orphan_grace_s=random.choice([0.0, 1.0, 3.0]),
        disk_low_s=0.0001,
        disk_high_s=random.choice([0.0005, 0.002, 0.01]),
        timeout_s=random.choice([1.0, 2.0, 4.0]),
        attempt_timeout_s=random.choice([0.1, 0.3]),
        duration_s=operations * random.choice([0.02, 0.04, 0.08]),
        dropped=random.choice([0.0, 0.0, 0.005, 0.02]),
        doubled=random.choice([0.0, 0.0, 0.01]),
        straggling=random.choice([0.0, 0.0, 0.02]),
        groups=random.choice([1, 1, 1, 1, 1, 2]),
        accept_batch_entries=random.choice([1, 1, 2]),
        retention_us=random.choice([0, 0, 1_500_000, 5_000_000]),
    )


def _owners(random: Random) -> tuple[str, ...]:
    """Return two to four owners; the first two share a bucket, so their rows sink together."""
    names = [f"o{number}" for number in range(2_000)]
    first = random.choice(names)
    bucket = timeline_hash(TABLE.encode(), first.encode()) % BUCKETS
    same = [n for n in names if n != first and timeline_hash(TABLE.encode(), n.encode()) % BUCKETS == bucket]
    return (first, random.choice(same), *random.sample([n for n in names if n != first and n not in same], 2))[
        : random.randint(2, 4)
    ]


# ---------------------------------------------------------------- operations

_KINDS = {
    "put": 26,
    "put_many": 10,
    "put_if": 8,
    "delete": 6,
    "delete_if": 2,
    "wipe": 2,
    "get": 12,
    "get_many": 6,
    "page": 18,
    "walk": 10,
}


def _operations(random: Random, shape: Shape, count: int) -> list[PlannedOperation]:
    kinds, weights = list(_KINDS), list(_KINDS.values())
    if random.random() < 0.3:
        weights = [weight * random.choice([0, 1, 3]) + (kind == "put") for kind, weight in _KINDS.items()]
    moments = sorted(random.uniform(0, shape.duration_s) for _ in range(count))
    if random.random() < 0.5:  # bursts
        moments = sorted(round(moment * 4) / 4 + random.uniform(0, 0.01) for moment in moments)
    keys = [
        (BASE_US + random.randrange(-8, 4 + int(shape.duration_s)) * 500_000, random.choice([b"", b"", b"x", b"\x00"]))
        for _ in range(random.choice([6, 20, 60]))
    ]
    owner_weights = [random.choice([1, 3, 6]) for _ in shape.owners]
    planned = []
    for number, at_s in enumerate(moments):
        kind = random.choices(kinds, weights)[0]
        draw = _OPERATIONS[kind]
        owners = tuple(random.choices(shape.owners, owner_weights, k=5))
        drawn = draw(random, number, owners, in_time([random.choice(keys) for _ in range(5)], shape, number, at_s))
        planned.append(replace(drawn, client=random.randrange(shape.clients), at_s=at_s))
    return planned


def in_time(keys: list[tuple[int, bytes]], shape: Shape, number: int, at_s: float) -> list[tuple[int, bytes]]:
    """Return an operation's keys. Those that the retention would refuse are moved forward, but for every fifth."""
    if not shape.retention_us or number % 5 == 0:
        return keys
    earliest = BASE_US + math.ceil((at_s * 1e6 + 200_000 - shape.retention_us) / 500_000) * 500_000
    return [(at if at >= earliest else earliest + (earliest - at) % 1_000_000, name) for at, name in keys]


Drawn = Callable[[Random, int, tuple[str, ...], list[tuple[int, bytes]]], PlannedOperation]


def _put(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    return PlannedOperation(number, 0, 0, "put", owners[:1], (keys[0],), (_value(random, number, 0),))


def _put_if(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    condition = random.choice(["seen", "seen", "seen", "old"])
    return replace(_put(random, number, owners, keys), condition=condition)


def _put_many(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    count = random.randint(2, 5)
    values = tuple(_value(random, number, at) for at in range(count))
    several = owners[:count] if random.random() < 0.6 else owners[:1] * count
    return PlannedOperation(number, 0, 0, "put_many", several, tuple(keys[:count]), values)


def _delete(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    return PlannedOperation(number, 0, 0, "delete", owners[:1], (keys[0],))


def _delete_bare(
    random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]
) -> PlannedOperation:
    return replace(_delete(random, number, owners, keys), kind="delete_bare")


def _delete_if(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    return replace(_delete(random, number, owners, keys), condition=random.choice(["seen", "old"]))


def _wipe(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    return PlannedOperation(number, 0, 0, "wipe", owners[:1], condition=random.choice(["", "", "seen"]))


def _erase(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    low, high = min(keys[:3])[0], max(keys[:3])[0]
    after = random.choice([low, None])
    before = ((high, b""),) if after is None or (low < high and random.random() < 0.7) else ()
    condition = random.choice(["", "", "", "seen"])
    return PlannedOperation(number, 0, 0, "erase", owners[:1], before, after=after, condition=condition)


def _get(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    return PlannedOperation(number, 0, 0, "get", owners[:1], (keys[0],))


def _get_many(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    count = random.randint(2, 5)
    return PlannedOperation(number, 0, 0, "get_many", owners[:count], tuple(keys[:count]))


def _page(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    before = (keys[0],) if random.random() < 0.2 else ()
    return PlannedOperation(number, 0, 0, "page", owners[:1], before, limit=random.choice([1, 2, 5, 50]))


def _walk(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    return PlannedOperation(
        number, 0, 0, "walk", owners[:1], limit=random.choice([1, 2, 4]), pages=random.randint(2, 6)
    )


def _append(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    condition = random.choice(["", "", "", "seen", "old"])
    return PlannedOperation(
        number, 0, 0, "append", owners[:1], _times(random, keys[:1]), (_value(random, number, 0),), condition=condition
    )


def _append_many(
    random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]
) -> PlannedOperation:
    count = random.randint(2, 5)
    values = tuple(_value(random, number, at) for at in range(count))
    if random.random() < 0.4:
        return PlannedOperation(number, 0, 0, "append_many", owners[:count], _times(random, keys[:count]), values)
    condition = random.choice(["", "", "", "seen"])
    same = owners[:1] * count
    return PlannedOperation(
        number, 0, 0, "append_many", same, _times(random, keys[:count]), values, condition=condition
    )


def _apply(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    parts = []
    for at, draw in enumerate(random.choices([_put, _append, _delete, _erase, _wipe], [4, 4, 2, 2, 1], k=len(keys))):
        part = draw(random, number, owners, random.sample(keys, len(keys)))
        parts.append(replace(part, values=(_value(random, number, at),)))
    some, condition = tuple(parts[: random.randint(2, len(parts))]), random.choice(["", "", "", "seen"])
    return PlannedOperation(number, 0, 0, "apply", owners[:1], condition=condition, parts=some)


def _put_new(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    return replace(_put(random, number, owners, keys), kind="put_new")


def _pop(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    return PlannedOperation(number, 0, 0, "pop", owners[:1], (keys[0],))


def _times(random: Random, keys: list[tuple[int, bytes]]) -> tuple[tuple[int, bytes], ...]:
    """Return times for appended items: none, different ones, or one for all."""
    return random.choice([(), tuple(keys), tuple(keys[:1] * len(keys))])


def _feed(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    before = (keys[0],) if random.random() < 0.2 else ()
    limit, pages = random.choice([1, 2, 5, 50]), random.choice([1, 1, 2, 4])
    return PlannedOperation(number, 0, 0, "feed", tuple(dict.fromkeys(owners)), before, limit=limit, pages=pages)


def _span(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    times = sorted(key[0] for key in keys[:2])
    after, before = random.choice([times[0], None]), random.choice([keys[:1], []])
    if before and after is not None:
        before = [(times[1], b"")]
    return PlannedOperation(
        number,
        0,
        0,
        "span",
        owners[:1],
        tuple(before),
        limit=random.choice([1, 2, 5, 50]),
        pages=random.choice([1, 1, 3]),
        after=after,
        oldest_first=random.random() < 0.6,
    )


def _count(random: Random, number: int, owners: tuple[str, ...], keys: list[tuple[int, bytes]]) -> PlannedOperation:
    return replace(_span(random, number, owners, keys), kind="count")


_OTHERS = {
    "put": ("append",),
    "put_if": ("append",),
    "put_many": ("append_many",),
    "delete": ("erase",),
    "get_many": ("count",),
    "page": ("feed", "span"),
    "walk": ("feed", "span"),
}


def _with_others(random: Random, shape: Shape, planned: list[PlannedOperation]) -> list[PlannedOperation]:
    """Replace some operations by appends, feeds, and reads and deletions of spans, in half of the seeds."""
    if random.random() < 0.5:
        return planned
    share = random.choice([0.2, 0.5, 0.9])
    keys = [key for one in planned for key in one.keys] or [(BASE_US, b"")]
    result = []
    for one in planned:
        if one.kind in _OTHERS and random.random() < share:
            draw = _OPERATIONS[random.choice(_OTHERS[one.kind])]
            owners = (one.owners[0], *random.choices(shape.owners, k=4))
            drawn = draw(random, one.number, owners, random.choices(keys, k=5))
            one = replace(drawn, client=one.client, at_s=one.at_s)
        result.append(one)
    return result


_OPERATIONS: dict[str, Drawn] = {
    "put": _put,
    "put_many": _put_many,
    "put_if": _put_if,
    "delete": _delete,
    "delete_if": _delete_if,
    "wipe": _wipe,
    "get": _get,
    "get_many": _get_many,
    "page": _page,
    "walk": _walk,
    "delete_bare": _delete_bare,
    "append": _append,
    "append_many": _append_many,
    "feed": _feed,
    "span": _span,
    "count": _count,
    "erase": _erase,
    "apply": _apply,
    "put_new": _put_new,
    "pop": _pop,
}


def _value(random: Random, number: int, at: int) -> bytes:
    """Return a value that no other operation writes."""
    return f"v{number}.{at}".encode() + b"." * random.choice([0, 0, 10, 200])


# ---------------------------------------------------------------- faults

_FAULTS = {
    "crash": 10,
    "crash at disk": 14,
    "crash all": 2,
    "pause": 8,
    "slow node": 6,
    "isolate": 5,
    "cut": 5,
    "one-way cut": 6,
    "slow link": 4,
    "weather": 6,
    "slow disk": 3,
    "full disk": 3,
    "broken disk": 3,
    "clock jump": 5,
    "kill client": 3,
    "flip cold": 3,
    "lose cold": 2,
    "wipe": 4,
    "old folder": 4,
    "flip log": 3,
    "flip row": 3,
}
_OF_STORAGE = frozenset({"broken disk", "wipe", "old folder", "flip log", "flip row"})


def _faults(seed: int, shape: Shape) -> list[Fault]:
    random = stream(seed, "faults")
    storage = shape.storage_nodes()
    caches = tuple(f"cache-{group}-{number}" for group in range(shape.most_groups) for number in range(shape.caches))
    nodes = (*storage * 3, *caches, *COLD_NODES)
    clients = tuple(f"client-{number}" for number in range(shape.clients))
    weak_cold = random.choice(COLD_NODES)  # cold files are damaged on one node only: two copies remain
    # Each seed uses only some kinds of faults (Groce et al., "Swarm testing", 2012).
    kinds = [kind for kind in _FAULTS if random.random() < 0.5] or ["crash"]
    weights = [_FAULTS[kind] for kind in kinds]
    many = random.choice([0, 3, 6, 12, 20, 30])
    faults = []
    for number in range(many):
        kind = random.choices(kinds, weights)[0]
        node = random.choice(storage if kind in _OF_STORAGE else nodes)
        other = random.choice([name for name in (*nodes, *clients) if name != node])
        at_s = random.uniform(0, shape.duration_s)
        lasts_s = random.choice([0.02, 0.2, 1.0, 2.5]) * random.uniform(0.5, 1.5)
        amount = 0.0
        if kind == "crash at disk":
            node = random.choice((*storage * 3, *COLD_NODES))
            amount = float(random.choice([1, 2, 3, 5, 10, 30, 100]))
        elif kind == "clock jump":
            amount = random.choice([-1, 1]) * random.choice([0.01, 1.0, 60.0])
        elif kind == "slow link":
            amount = random.choice([0.01, 0.1, 0.5])
        elif kind == "slow node":
            amount = random.choice(TURNS_S)
        elif kind == "kill client":
            node = random.choice(clients)
        elif kind in ("flip cold", "lose cold"):
            node, amount = weak_cold, float(random.randrange(1 << 30))
        faults.append(Fault(number, at_s, kind, node, other, lasts_s, amount))
    faults += _cold_disks(stream(seed, "cold disks"), shape, weak_cold, len(faults))
    faults += _sinks(stream(seed, "sinks"), shape, len(faults))
    faults += _datasets(stream(seed, "cold datasets"), shape, faults)
    faults += _moves(stream(seed, "moves"), shape, len(faults))
    faults += stand_ins(seed, shape, len(faults))
    faults += _cold_moves(stream(seed, "cold moves"), shape, faults)
    return faults + _backups(seed, shape, faults)


def _backups(seed: int, shape: Shape, faults: list[Fault]) -> list[Fault]:
    """Return backups for every third seed. Each begins close to a fault, a run of the sink or a move."""
    random = stream(seed, "backups")
    moments = [fault.at_s for fault in faults] or [random.uniform(0, shape.duration_s)]
    return [
        Fault(len(faults) + at, max(0.0, random.choice(moments) + random.uniform(-0.1, 0.1)), "backup")
        for at in range(2 if seed % 3 == 1 else 0)
    ]


def _cold_disks(random: Random, shape: Shape, node: str, number: int) -> list[Fault]:
    """Return failures of one cold node's disks; each recovers after a while, or is replaced by an empty one."""
    faults: list[Fault] = []
    for _ in range(random.choice([0, 0, 0, 1, 2])):
        at_s = random.uniform(0.2, 1.0) * shape.duration_s
        lasts_s = random.choice([0.2, 1.0, 2.5]) * random.uniform(0.5, 1.5)
        amount = float(random.randrange(4))  # encodes the ordinal, and whether the disk is replaced
        faults.append(Fault(number + len(faults), at_s, "fail cold disk", node, lasts_s=lasts_s, amount=amount))
    return faults


def _sinks(random: Random, shape: Shape, number: int) -> list[Fault]:
    """Return runs of the sink, each of which may be killed; sometimes two at once."""
    runs: list[Fault] = []
    for _ in range(random.choice([0, 2, 3, 5])):
        at_s = random.uniform(0.2, 1.0) * shape.duration_s
        for _ in range(random.choice([1, 1, 2])):
            killed_after_s = random.choice([0.0, 0.0, random.uniform(0.001, 0.05), random.uniform(0.01, 0.5)])
            runs.append(Fault(number + len(runs), at_s, "sink", lasts_s=killed_after_s))
            at_s += random.uniform(0, 0.05)
    return runs


def _datasets(random: Random, shape: Shape, faults: list[Fault]) -> list[Fault]:
    """Return reads of cold datasets, none if nothing sinks."""
    sinks = [fault.at_s for fault in faults if fault.kind == "sink"]
    count = random.choice([0, 1, 2, 4]) if sinks else 0
    moments = [random.uniform(min(sinks), shape.duration_s) for _ in range(count)]
    return [Fault(len(faults) + number, at_s, "cold dataset") for number, at_s in enumerate(moments)]


def _moves(random: Random, shape: Shape, number: int) -> list[Fault]:
    """Return changes of the number of storage groups; the mover may be killed or run twice at once."""
    if not shape.grows:
        return []
    moves = [Fault(number, random.uniform(0.0, 0.3) * shape.duration_s, "scale", amount=2)]
    for _ in range(random.choice([1, 2, 4, 8])):
        kind = random.choice(["move", "move", "move", "scale", "pause moves"])
        at_s = random.uniform(moves[0].at_s, shape.duration_s)
        killed_after_s = random.choice([0.0, random.uniform(0.001, 0.05), random.uniform(0.01, 0.5)])
        amount = float(random.choice([1, 2]))
        moves.append(Fault(number + len(moves), at_s, kind, lasts_s=killed_after_s, amount=amount))
    return moves


def _cold_moves(random: Random, shape: Shape, faults: list[Fault]) -> list[Fault]:
    """Return changes of the number of cold groups, none if nothing sinks; the mover may be killed."""
    sinks = [fault.at_s for fault in faults if fault.kind == "sink"]
    if not shape.cold_grows or not sinks:
        return []
    moves = [Fault(len(faults), random.uniform(0.0, 1.0) * shape.duration_s, "scale cold", amount=2)]
    for _ in range(random.choice([1, 2, 4, 8])):
        kind = random.choice(["move blocks", "move blocks", "scale cold", "pause blocks"])
        at_s = random.uniform(min(sinks), shape.duration_s + 1.0)
        killed_after_s = random.choice([0.0, random.uniform(0.001, 0.05), random.uniform(0.01, 0.5)])
        amount = float(random.choice([1, 2]))
        moves.append(Fault(len(faults) + len(moves), at_s, kind, lasts_s=killed_after_s, amount=amount))
    return moves


def stand_ins(seed: int, shape: Shape, number: int) -> list[Fault]:
    """Return processes that finish the steps of dead movers, and may die too."""
    random = stream(seed, "stand-ins")
    if not shape.grows:
        return []
    return [
        Fault(number + at, random.uniform(0.0, shape.duration_s), "stand-in", lasts_s=random.choice([0.0, 0.3, 1.0]))
        for at in range(random.choice([0, 1, 2]))
    ]
