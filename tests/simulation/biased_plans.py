"""Plans biased towards some kind of fault, for planted bugs that general plans trigger too rarely.

Each function takes a seed and returns a plan like `make_plan`, with other shares of operations and faults; no plan is
tailored to a particular bug.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import islice, permutations, product
from random import Random
from typing import Any

from timetier.cluster.model.blocks.erasure_rounds import run_timeline
from timetier.cluster.model.keys import bucket_of, timeline_hash
from timetier.cluster.model.placement.rebalancing import moving_buckets
from timetier.cluster.model.placement.static_map import load_map
from timetier.cluster.model.timelines.appends import append_id

from .plan import (
    _OPERATIONS,
    BAD_NODE_FAULTS,
    BASE_US,
    BUCKETS,
    COLD_NODES,
    LONG_KEEP_S,
    MISTYPED_US,
    RECENT_US,
    TABLE,
    TURNS_S,
    URLS,
    Fault,
    Plan,
    PlannedOperation,
    Shape,
    in_time,
    make_plan,
    map_for,
    stand_ins,
    stream,
    with_keep_last,
)

Planner = Callable[[int], Plan]

_CLOCK_ERRORS_S = (3.0, 20.0, 600.0, 3 * 86_400.0, 3e7, 8e8)  # up to 25 years


def duels(seed: int) -> Plan:
    """One timeline, written through all replicas at once, which constantly crash, pause and lose messages."""
    random = stream(seed, "duels")
    shape = _small(seed, random)
    operations = _operations(random, shape, 60, {"put": 10, "put_if": 2, "put_many": 3, "get": 2, "page": 4, "wipe": 1})
    clients = [f"client-{number}" for number in range(shape.clients)]
    kinds = random.sample(["crash", "crash at disk", "pause", "cut", "one-way cut", "isolate", "weather"], 4)
    faults = [_fault(random, number, random.choice(kinds), shape, clients) for number in range(40)]
    return Plan(seed, shape, operations, faults)


def restarts(seed: int) -> Plan:
    """One timeline, and restarts of single replicas or all of them during its writes."""
    random = stream(seed, "restarts")
    shape = _small(seed, random)
    operations = _operations(random, shape, 60, {"put": 10, "put_many": 4, "page": 5, "wipe": 1})
    clients = [f"client-{number}" for number in range(shape.clients)]
    kinds = ["crash", "crash at disk", "crash at disk", "crash all", "one-way cut", "weather"]
    faults = [_fault(random, number, random.choice(kinds), shape, clients) for number in range(30)]
    return Plan(seed, shape, operations, faults)


def appends(seed: int) -> Plan:
    """Appends to one timeline through all replicas at once, which crash and lose messages, so clients retry."""
    random = stream(seed, "appends")
    shape = replace(_small(seed, random), timeout_s=2.0, attempt_timeout_s=0.03)
    operations = _operations(random, shape, 50, {"append": 10, "append_many": 5, "put": 2, "page": 2, "count": 1})
    clients = [f"client-{number}" for number in range(shape.clients)]
    kinds = ["crash", "crash at disk", "pause", "one-way cut", "weather"]
    faults = [_fault(random, number, random.choice(kinds), shape, clients) for number in range(16)]
    return Plan(seed, shape, operations, faults)


def feeds(seed: int) -> Plan:
    """Feeds and spans of several timelines from two cache nodes, which hold pages of them, while they are written."""
    random = stream(seed, "feeds")
    shape = replace(_small(seed, random), caches=2, cache_bytes=1 << 20, page_items=random.choice([3, 8]))
    shape = replace(shape, owners=make_plan(seed, 1).shape.owners, timeout_s=2.0)
    kinds = {"put": 6, "put_many": 6, "append": 2, "delete": 2, "wipe": 0.3, "feed": 14, "span": 6, "count": 2}
    operations = _operations(random, shape, 70, kinds)
    kinds_of_faults = ["crash", "isolate", "one-way cut", "slow link", "sink"]
    return Plan(seed, shape, operations, _faults_and_sinks(random, 8, kinds_of_faults, shape))


def queues(seed: int) -> Plan:
    """A timeline is read from its oldest end, where many blocks hold only deleted items, while both ends are written.

    So a page takes several reads of the storage tier, and the timeline changes between them.
    """
    random = stream(seed, "queues")
    shape = replace(_small(seed, random), clients=8, timeout_s=2.0, duration_s=0.4, retention_us=0, page_items=1)
    shape = replace(shape, cold_after_us=100_000, window_us=8_000_000, block_rows=2, cache_bytes=0)
    owner = shape.owners
    *sunk, newest = [(BASE_US - 60_000_000 + number, b"") for number in range(13)]
    values = tuple(b"sunk %d" % number for number in range(len(sunk)))
    operations = [PlannedOperation(0, 0, 0.0, "put_many", owner * len(sunk), tuple(sunk), values)]
    deletions = tuple(PlannedOperation(0, 0, 0.0, "delete", owner, (key,)) for key in sunk)
    operations.append(PlannedOperation(1, 0, 1.5, "apply", owner, parts=deletions))
    for number in range(2, 110):
        at_s, keys = 1.6 + random.uniform(0, shape.duration_s), (random.choice(sunk[:4]), newest)
        pair = PlannedOperation(number, 0, at_s, "put_many", owner * 2, keys, (b"a%d" % number, b"b%d" % number))
        clear = PlannedOperation(number, 0, at_s, "apply", owner, parts=deletions[:4])
        read = PlannedOperation(number, 0, at_s, "span", owner, limit=random.choice([1, 3]), pages=2, oldest_first=True)
        (one,) = random.choices([pair, clear, read], [2, 4, 3])
        operations.append(replace(one, client=random.randrange(4) + (4 if one is read else 0)))
    trouble = _faults_and_sinks(random, random.choice([0, 4]), ["crash", "one-way cut", "pause", "sink"], shape)
    faults = [Fault(0, at_s, "sink") for at_s in (0.3, 0.6, 0.9)] + [replace(f, at_s=f.at_s + 1.6) for f in trouble]
    return Plan(seed, shape, sorted(operations, key=lambda one: one.at_s), _numbered(faults))


def watchers(seed: int) -> Plan:
    """Clients watch timelines on replicas that crash, lag behind and have short logs.

    With every fourth seed the buckets move meanwhile.
    """
    plan = (moves if seed % 4 == 3 else transfers)(seed)
    return replace(plan, shape=replace(plan.shape, follows=True))


def late_watchers(seed: int) -> Plan:
    """Watchers fall behind the short logs of a timeline that seldom loses an item, and so get the newer items."""
    plan, random = transfers(seed), stream(seed, "late watchers")
    kinds = {"append": 10, "append_many": 5, "put": seed % 2 * 0.5, "delete": seed % 2 * 0.2, "page": 1}
    shape = replace(plan.shape, follows=True)
    away = Fault(len(plan.faults), 0.2 * shape.duration_s, "isolate", "follower", lasts_s=0.7 * shape.duration_s)
    operations = _operations(random, shape, 80, kinds)
    if seed % 2 == 0:  # a batch with times of its own may have replaced an item, which takes a restart
        operations = [replace(one, keys=()) if one.kind.startswith("append") else one for one in operations]
    return replace(plan, shape=shape, operations=operations, faults=[*plan.faults, away])


def transfers(seed: int) -> Plan:
    """Short logs and long outages: replicas catch up by state transfer, and clients retry for a long time."""
    random = stream(seed, "transfers")
    shape = replace(_small(seed, random), log_keep_entries=4, request_id_entries=3, timeout_s=4.0)
    operations = _operations(
        random, shape, 80, {"put": 10, "put_many": 3, "put_if": 2, "delete": 3, "wipe": 1, "page": 3}
    )
    clients = [f"client-{number}" for number in range(shape.clients)]
    faults = []
    for number in range(16):
        kind = random.choice(["crash", "isolate", "one-way cut", "slow link", "weather"])
        faults.append(replace(_fault(random, number, kind, shape, clients), lasts_s=random.uniform(0.1, 0.8)))
    return Plan(seed, shape, operations, faults)


def staging(seed: int) -> Plan:
    """States come in many pieces, and their receivers crash while they collect the rows, or move them."""
    planners: list[Planner] = [transfers, transfers, old_entries, transfers, moves]
    plan, random = planners[seed % len(planners)](seed), stream(seed, "staging")
    shape = replace(plan.shape, transfer_bytes=random.choice([1, 100]), slice_rows=random.choice([1, 3]))
    first = max(fault.number for fault in plan.faults) + 1
    crashes = [
        replace(_fault(random, number, "crash while staging", shape, ["client-0"]), amount=random.randint(1, 20))
        for number in range(first, first + 8)
    ]
    return replace(plan, shape=shape, faults=[*plan.faults, *crashes])


def keys(seed: int) -> Plan:
    """Plans in which clients retry much; here they do so with idempotency keys, through another store."""
    planners: list[Planner] = [transfers, appends, old_entries, keep_last, moves, losses, restarts, sinks]
    plan = planners[seed % len(planners)](seed)
    if seed % 3 == 1:
        plan = _with_batches(plan, seed)
    shape = plan.shape
    kept = shape.log_keep_entries + stream(seed, "keys").choice([0, 4])  # more than a state brings
    return replace(plan, shape=replace(shape, has_keys=True, log_keep_entries=kept))


def reused_keys(seed: int) -> Plan:
    """The same, and each key that has got an answer comes back with another version, or with other content."""
    plan = keys(seed)
    return replace(plan, shape=replace(plan.shape, reuses_keys=True))


def indexer(seed: int) -> Plan:
    """Plans in which replicas fall behind, crash, lose their data or move buckets; a client follows the table."""
    planners: list[Planner] = [transfers, losses, moves, restarts, power_cuts, transfers]
    plan = planners[seed % len(planners)](seed)
    keep_s = stream(seed, "journals").choice([0.3, 1.0, plan.shape.log_keep_s])
    return replace(plan, shape=replace(plan.shape, has_indexer=True, log_keep_s=keep_s))


def scans(seed: int) -> Plan:
    """Plans in which items sink and expire, replicas fall behind and buckets move; clients scan and list the table."""
    planners: list[Planner] = [_doubted_writes, datasets, retention, transfers, moves, erasures, sinks]
    plan = planners[seed % len(planners)](seed)
    return replace(plan, shape=replace(plan.shape, has_scanners=True))


def _doubted_writes(seed: int) -> Plan:
    """Writes and new horizons follow one another closely, and replicas hear late that either was chosen."""
    random = stream(seed, "doubted writes")
    shape = replace(_plain(seed, random), cold_after_us=200_000, window_us=300_000, retention_us=300_000, clients=6)
    shape = replace(shape, duration_s=2.0)
    faults = _split_views(random, shape, [0.0, 0.01, 0.02], [])
    faults += [Fault(0, 0.2 + number * 0.3, "sink") for number in range(6)]
    return Plan(seed, shape, _operations(random, shape, 80, {"append": 1}), _numbered(faults))


def turns(seed: int) -> Plan:
    """Three owners write faster than slow handlers answer, and three only once. See `workloads/turns.py`."""
    random, kind = stream(seed, "turns"), ("slow", "poison", "moves")[seed % 3]
    owners = (*_movers(random), *(f"room{number}" for number in random.sample(range(100), 4)))
    shape = replace(_plain(seed, random), owners=owners, clients=1, duration_s=4.5, grows=kind == "moves")
    shape = replace(shape, has_consumers=True, turns=kind, disk_high_s=0.0005)
    operations = []
    for number in range(18):
        writing, keys = owners[::2] if number == 4 else owners[1::2], ((RECENT_US + number, b""),) * 3
        operations.append(PlannedOperation(number, 0, number / 4, "put_many", writing, keys, (b"%d" % number,) * 3))
    faults = [Fault(0, random.uniform(0.5, 1.5), "scale", lasts_s=random.choice([0.0, 0.1]), amount=2.0)]
    return Plan(seed, shape, operations, faults if shape.grows else [])


def consumers(seed: int) -> Plan:
    """Workers are killed and paused, while buckets move, replicas lose their data, items sink or clocks are wrong."""
    planners: list[Planner] = [sinks, moves, losses, all_with_a_wrong_clock, transfers, erasures, retention]
    plan = planners[seed % len(planners)](seed)
    keep_s = stream(seed, "journals").choice([0.3, 1.0, plan.shape.log_keep_s])
    changes_s = stream(seed, "changes").choice([0.05, 1.0, 0.0, 0.0])
    shape = replace(plan.shape, has_consumers=True, follows=False, log_keep_s=keep_s, changes_for_s=changes_s)
    return replace(plan, shape=shape)


def absent_workers(seed: int) -> Plan:
    """A group exists before the first write, and its workers come three days after the last. It must get them all.

    With every fifth seed no change waits for so long, so it gets gaps and the items.
    """
    planners: list[Planner] = [transfers, sinks, moves, losses, erasures, keep_last]
    plan, keep_s = planners[seed % len(planners)](seed), stream(seed, "journals").choice([0.3, 1.0])
    shape = replace(plan.shape, has_consumers=True, workers_stay_away=True, follows=False, log_keep_s=keep_s)
    faults = [fault for fault in plan.faults if fault.kind not in ("full disk", "set clock")]
    shape = replace(shape, retention_us=0, exact_clocks=True, changes_for_s=1.0 if seed % 5 == 1 else 0.0)
    return replace(plan, shape=shape, faults=faults)


def held_keys(seed: int) -> Plan:
    """The same, and keys expire long before the work of a killed worker comes again."""
    plan = consumers(seed)
    return replace(plan, shape=replace(plan.shape, keys_for_s=0.2))


def large_values(seed: int) -> Plan:
    """Large values and their collectors, among the faults of other plans and a few of their operations."""
    planners: list[Planner] = [sinks, duels, transfers, restarts, old_entries, moves, drops]
    plan = planners[seed % len(planners)](seed)
    shape = replace(plan.shape, has_large_values=True, retention_us=0)
    return replace(plan, shape=shape, operations=plan.operations[::8])


def backups(seed: int) -> Plan:
    """Backups beside large values and their collectors."""
    plan = large_values(seed)
    return replace(plan, shape=replace(plan.shape, large_values_meet="backups"))


def cuts(seed: int) -> Plan:
    """Backups while the owners of two groups are written without a pause, and replicas lag. One of them is restored.

    In turn: a power failure at the end, which leaves entries open; consumers; rival proposals; moves of buckets.
    """
    random, kind = stream(seed, "cuts"), ("power", "consumers", "rivals", "moves")[seed % 4]
    owners = (*_movers(random), *(f"room{number}" for number in random.sample(range(100), 2)))
    shape = replace(_plain(seed, random), owners=owners, clients=6, duration_s=0.6, disk_high_s=0.0005, restores=True)
    shape = replace(shape, has_consumers=kind == "consumers", grows=kind == "moves")
    shape = replace(shape, groups=2 if kind in ("power", "consumers") else 1, attempt_timeout_s=0.03)
    planned = _operations(random, shape, 120, {"put": 10, "put_if": 1, "delete": 2, "get": 1, "page": 2})
    operations = [replace(one, owners=(random.choice(owners),)) for one in planned]
    clients = [f"client-{number}" for number in range(shape.clients)]
    last_s = 2.0 if shape.has_consumers else shape.duration_s - 0.1
    faults = [Fault(0, random.uniform(0.05, last_s), "backup") for _ in range(3)]
    if kind == "rivals":  # what replicas propose just before a cut stays their secret, and most of it loses
        links = list(permutations(shape.storage_nodes(), 2))
        faults += [Fault(0, one.at_s - 0.02, "one-way cut", *link, 0.1) for one in faults for link in links]
    else:
        for backup, group in product(faults[:2], range(shape.groups)):
            *peers, lagging = random.sample([f"storage-{group}-{replica}" for replica in range(3)], 3)
            faults += [Fault(0, max(0.0, backup.at_s - 0.1), "slow link", peer, lagging, 0.2, 0.2) for peer in peers]
        faults += [_fault(random, 0, other, shape, clients) for other in ("one-way cut", "crash")]
    if shape.grows:
        faults.append(Fault(0, random.uniform(0.0, 0.3), "scale", amount=2.0))
    if kind == "power":
        faults += [Fault(0, shape.duration_s + 0.005, "crash all"), Fault(0, shape.duration_s + 0.01, "backup")]
    return Plan(seed, shape, operations, _numbered(faults))


def keyed_cuts(seed: int) -> Plan:
    """The same, and the writes have idempotency keys."""
    plan = cuts(seed)
    return replace(plan, shape=replace(plan.shape, has_keys=True))


def horizon_resets(seed: int) -> Plan:
    """Resets of a horizon beside large values and their collectors, among few faults: a reset needs all replicas."""
    planners: list[Planner] = [duels, transfers, restarts]
    plan = planners[seed % len(planners)](seed)
    shape = replace(plan.shape, has_large_values=True, large_values_meet="resets", retention_us=0)
    return replace(plan, shape=shape, operations=plan.operations[::8], faults=plan.faults[::8])


def batches(seed: int) -> Plan:
    """Mixed batches, and writes that depend on one of a few items, among the faults of other plans."""
    planners: list[Planner] = [appends, erasures, transfers, keys, watchers, old_entries, duels]
    return _with_batches(planners[seed % len(planners)](seed), seed)


def _with_batches(plan: Plan, seed: int) -> Plan:
    random = stream(seed, "batches")
    kinds = {"apply": 8, "put_new": 6, "pop": 6, "put": 3, "append": 2, "erase": 1, "page": 5, "get": 1}
    return replace(plan, operations=_operations(random, plan.shape, 70, kinds, random.sample(_KEYS, 4)))


def sinks(seed: int) -> Plan:
    """Everything sinks immediately and is written again, by many runs of the sink, while replicas fall behind."""
    random = stream(seed, "sinks first")
    shape = replace(_small(seed, random), cold_after_us=100_000, window_us=8_000_000, duration_s=3.0)
    kinds = {"put": 10, "put_many": 3, "delete": 6, "wipe": 1, "page": 4, "walk": 4, "get": 3}
    operations = _operations(random, shape, 80, kinds)
    kinds_of_faults = ["crash", "isolate", "one-way cut", "pause", "sink", "sink", "sink"]
    return Plan(seed, shape, operations, _faults_and_sinks(random, 24, kinds_of_faults, shape))


def merges(seed: int) -> Plan:
    """Plans with many runs of the sink, in short windows that are merged, for several owners of one bucket.

    Backups are taken meanwhile, cold disks are full, and replicas have to look links up on disk.
    """
    planners: list[Planner] = [sinks, erasures, retention, datasets, stalled_sinks, drops, moves, cold_moves, objects]
    plan, random = planners[seed % len(planners)](seed), stream(seed, "merges")
    first = plan.shape.owners[0]
    names = (f"mate-{number}" for number in range(100 * BUCKETS))
    mates = tuple(islice((name for name in names if _bucket_of(name) == _bucket_of(first)), 2))
    shape = replace(plan.shape, merges=True, restores=True, owners=plan.shape.owners + mates, cold_after_us=100_000)
    shape = replace(shape, window_us=random.choice([250_000, 500_000]), block_rows=random.choice([1, 2, 5]))
    if planners[seed % len(planners)] is retention:
        shape = replace(shape, retention_us=random.choice([3_000_000, 4_000_000]))
    operations = []
    for one in plan.operations:
        mate = random.choice([first, *mates])
        operations.append(replace(one, owners=tuple(mate if name == first else name for name in one.owners)))
    fills = [_fill(len(operations) + at, replace(shape, owners=(name,)), _KEYS[:5]) for at, name in enumerate(mates)]
    more = [Fault(0, 0.25, "sink"), Fault(0, 0.7, "sink")]
    for kind, times, nodes in (("sink", 2, [""]), ("backup", 2, [""]), ("forget links", 30, shape.storage_nodes())):
        more += [Fault(0, random.uniform(0.5, shape.duration_s), kind, random.choice(nodes)) for _ in range(times)]
    if not shape.has_objects and random.random() < 0.5:
        at_s = random.choice([fault.at_s for fault in [*plan.faults, *more] if fault.kind == "sink"])
        more.append(Fault(0, at_s + random.uniform(0, 0.1), "full disk", random.choice(COLD_NODES), lasts_s=0.5))
    more = [replace(fault, number=len(plan.faults) + at) for at, fault in enumerate(more)]
    return Plan(seed, shape, [*fills, *operations], [*plan.faults, *more])


def first_reads(seed: int) -> Plan:
    """Owners of one bucket sink in several windows and stripes, and are read through a cache that keeps little.

    Most writes come before the sink, so that most reads take the shortcut. Cold nodes and their disks have trouble.
    """
    random = stream(seed, "first reads")
    shape = _plain(seed, random)
    names = (f"mate-{number}" for number in range(100 * BUCKETS))
    mates = islice((name for name in names if _bucket_of(name) == _bucket_of(shape.owners[0])), 3)
    shape = replace(shape, owners=(*shape.owners, *mates), duration_s=3.0, cache_bytes=random.choice([0, 0, 2_000]))
    shape = replace(shape, cold_after_us=100_000, window_us=random.choice([500_000, 2_000_000]), merges=seed % 3 == 0)
    shape = replace(shape, block_rows=random.choice([5, 64, 64]), stripe_bytes=random.choice([30, 80, 200]))
    shape = replace(shape, retention_us=random.choice([0, 0, 0, 5_000_000]))
    keys = [(BASE_US + number * 250_000, b"\x00" * (number % 3)) for number in range(-12, 0)]
    fills = [
        _fill(100 + at, replace(shape, owners=(name,)), random.sample(keys, random.choice([1, 4, 12])))
        for at, name in enumerate(shape.owners)
    ]
    kinds = {"page": 10, "walk": 3, "feed": 3, "count": 3, "get": 2, "put": 2, "delete": 1, "erase": 0.3, "wipe": 0.2}
    operations = []
    for one in _operations(random, shape, 80, kinds, [*keys, *_KEYS]):
        turn = random.randrange(len(shape.owners))
        others = dict(zip(shape.owners, shape.owners[turn:] + shape.owners[:turn], strict=True))
        operations.append(replace(one, owners=tuple(others[name] for name in one.owners)))
    faults = [Fault(0, at_s, "sink") for at_s in (0.25, 0.6, random.uniform(1.0, 3.0))]
    weak = random.choice(COLD_NODES)  # two good copies remain
    for kind in random.choices(["crash", "pause", "slow disk", "isolate", "flip cold", "lose cold"], k=seed % 5):
        amount = float(random.randrange(1 << 30)) if kind.endswith("cold") else 0.0
        node = weak if amount else random.choice([*COLD_NODES, *shape.storage_nodes()])
        faults.append(Fault(0, random.uniform(0.5, 3.0), kind, node, lasts_s=random.choice([0.05, 0.5]), amount=amount))
    return Plan(seed, shape, [*fills, *operations], _numbered(faults))


def shares(seed: int) -> Plan:
    """Plans with many runs of the sink, each with a task for each of two cold groups, and one or two storage groups.

    Tasks start late, are repeated while they still run, and outlive their run. Buckets and blocks move meanwhile.
    """
    planners: list[Planner] = [sinks, stalled_sinks, cold_moves, erasures, retention, objects, moves, drops, merges]
    plan, random = planners[seed % len(planners)](seed), stream(seed, "shares")
    first, *_ = plan.shape.owners
    other = _owner_in(1 - int(load_map(BUCKETS).owners(2)[_bucket_of(first)]), random)
    shape = replace(plan.shape, in_subtasks=True, cold_groups=2, owners=(*plan.shape.owners, other))
    shape = replace(shape, groups=shape.groups if shape.grows else random.choice([1, 2]))
    operations = []
    for one in plan.operations:
        either = random.choice([first, other])
        operations.append(replace(one, owners=tuple(either if name == first else name for name in one.owners)))
    more = [Fault(0, random.uniform(0.3, shape.duration_s), "sink") for _ in range(3)]
    return Plan(seed, shape, operations, [*plan.faults, *_numbered(more, len(plan.faults))])


def shares_without_a_group(seed: int) -> Plan:
    """The sink runs while a storage group, or a cold node, stays down. The numbers of groups are equal or not."""
    random = stream(seed, "shares without a group")
    groups, cold_groups, is_cold = [(2, 2, False), (2, 1, False), (2, 2, True), (1, 2, True)][seed % 4]
    owners = tuple(_owner_in(group, random) for group in (0, 1, 0, 1))
    shape = replace(_plain(seed, random), in_subtasks=True, groups=groups, cold_groups=cold_groups, owners=owners)
    shape = replace(shape, clients=2, cold_after_us=100_000, window_us=8_000_000, duration_s=2.0, timeout_s=0.5)
    number = random.randrange(2) if is_cold else 1 - int(load_map(BUCKETS).owners(2)[bucket_of(run_timeline(BUCKETS))])
    replicas = [f"{'cold' if is_cold else 'storage'}-{number}-{replica}" for replica in range(3)]
    nodes = random.sample(replicas, 1 if is_cold else random.choice([2, 3]))
    kind = random.choice(["crash", "pause", "isolate"])
    faults = [Fault(0, 1.0, kind, node, lasts_s=600.0) for node in nodes]
    faults += [Fault(0, at_s, "sink") for at_s in (0.3, 1.2, 33.0)]  # the second round of erasure is due in the last
    shape = replace(shape, stays_down=nodes[0] if is_cold else f"storage group {number}", orphan_grace_s=0.0)
    # After the first run, each group gets something to sink: the other operations are mostly for the first owner.
    for_all = replace(_fill(50, shape, [(BASE_US, b"all")] * len(owners)), owners=owners, at_s=0.8)
    operations = sorted([*_operations(random, shape, 50, _REWRITES), for_all], key=lambda one: one.at_s)
    return Plan(seed, shape, operations, _numbered(faults))


def _owner_in(group: int, random: Random) -> str:
    """Return an owner of one of two groups."""
    owners = load_map(BUCKETS).owners(2)
    return random.choice([name for number in range(200) if owners[_bucket_of(name := f"far{number}")] == group])


def _bucket_of(owner: str) -> int:
    return timeline_hash(TABLE.encode(), owner.encode()) % BUCKETS


def old_entries(seed: int) -> Plan:
    """Log entries get old at once, while clients retry, replicas are away, and the sink links what was just deleted.

    With every fourth seed the buckets move meanwhile.
    """
    random = stream(seed, "old entries")
    keep_s = random.choice([0.005, 0.02, 0.1])
    if seed % 4 == 3:
        plan = moves(seed)
        return replace(plan, shape=replace(plan.shape, log_keep_s=keep_s))
    shape = replace(_small(seed, random), log_keep_s=keep_s, log_keep_entries=16, request_id_entries=16, timeout_s=4.0)
    shape = replace(shape, cold_after_us=100_000, duration_s=4.0, follows=random.random() < 0.3)
    kinds = {"put": 8, "put_many": 1, "put_if": 1, "append": 1, "delete": 9, "wipe": 0.5, "erase": 1, "page": 5}
    operations = _operations(random, shape, 60, kinds, _KEYS[: random.choice([1, 2, 8])])
    kinds_of_faults = ["crash", "crash at disk", "crash all", "isolate", "one-way cut", "one-way cut", "pause"]
    kinds_of_faults += random.choice([[], ["sink"], ["sink", "sink", "sink", "cold dataset"]])
    faults = _faults_and_sinks(random, 20, kinds_of_faults, shape)
    longer = [one if one.kind == "sink" else replace(one, lasts_s=random.uniform(0.05, 0.6)) for one in faults]
    return Plan(seed, shape, operations, longer)


def erasures(seed: int) -> Plan:
    """Spans are deleted and written again, in rows and in blocks, while replicas fail and read each other's states."""
    random = stream(seed, "erasures")
    shape = replace(_small(seed, random), cold_after_us=random.choice([100_000, 1_000_000]), duration_s=3.0, caches=2)
    shape = replace(shape, window_us=random.choice([300_000, 8_000_000]), cache_bytes=1 << 20, page_items=8)
    if random.random() < 0.5:
        shape = replace(shape, log_keep_entries=4, request_id_entries=3, timeout_s=4.0)
    kinds = {"put": 8, "put_many": 5, "append": 2, "delete": 1, "wipe": 0.3, "erase": 7, "page": 8, "get": 3}
    operations = _operations(random, shape, 90, kinds | {"walk": 2, "span": 3, "count": 1, "feed": 1})
    kinds_of_faults = ["crash", "crash at disk", "isolate", "one-way cut", "pause", "sink", "sink", "cold dataset"]
    return Plan(seed, shape, operations, _faults_and_sinks(random, 20, kinds_of_faults, shape))


def keep_last(seed: int) -> Plan:
    """Timelines are shortened, in rows and in blocks, while others write to them through several replicas.

    With every fourth seed the nodes are only slow.
    """
    random = stream(seed, "keep last")
    kinds = {"put": 4, "put_many": 4, "append": 8, "append_many": 3, "delete": 1, "wipe": 0.3, "erase": 6, "page": 6}
    if seed % 4 == 3:
        slow = slowness(seed)
        return with_keep_last(replace(slow, operations=_operations(random, slow.shape, 40, kinds)), 0.7)
    shape = replace(_small(seed, random), cold_after_us=random.choice([100_000, 1_000_000]), timeout_s=2.0)
    kinds_of_faults = ["crash", "isolate", "one-way cut", "pause", "slow link", "weather", "sink", "sink"]
    plan = Plan(
        seed, shape, _operations(random, shape, 70, kinds), _faults_and_sinks(random, 14, kinds_of_faults, shape)
    )
    return with_keep_last(plan, 0.7)


def retention(seed: int) -> Plan:
    """Many runs of the sink expire items, even late writes; timelines are wiped, and replicas fail.

    All data is read continuously, through caches that hold it, while replicas are isolated and crash.
    """
    random = stream(seed, "retention")
    shape = replace(_small(seed, random), cold_after_us=100_000, window_us=random.choice([300_000, 2_000_000]))
    shape = replace(shape, retention_us=random.choice([300_000, 1_000_000]), duration_s=3.0, caches=2)
    shape = replace(shape, cache_bytes=1 << 20, page_items=8, timeout_s=2.0)
    kinds = {"put": 8, "put_many": 2, "delete": 2, "wipe": 1, "page": 14, "walk": 2, "get": 6}
    operations = _operations(random, shape, 120, kinds)
    kinds_of_faults = ["crash", "isolate", "one-way cut", "pause", "slow link", "sink", "sink", "sink", "sink"]
    return Plan(seed, shape, operations, _faults_and_sinks(random, 20, kinds_of_faults, shape))


def clocks(seed: int) -> Plan:
    """One machine's clock steps by seconds to decades, while items expire and idle timelines are deleted.

    In a quarter of the seeds all replicas share that clock. Then its steps are large: small ones can't be noticed.
    """
    random = stream(seed, "wrong clocks")
    shape = replace(_small(seed, random), owners=make_plan(seed, 1).shape.owners, duration_s=16.0, timeout_s=2.0)
    shape = replace(shape, retention_us=random.choice([0, 9_000_000]), idle_after_us=9_000_000, exact_clocks=True)
    shape = replace(shape, grows=False, cold_grows=False)
    operations = _operations(random, shape, 50, {"append": 10, "put": 3, "put_many": 2, "delete": 1, "page": 8})
    for at, one in enumerate(operations):  # soon the first timeline is only read
        owner = random.choice(shape.owners if one.at_s < 3.0 or one.kind == "page" else shape.owners[1:])
        operations[at] = replace(one, owners=(owner,) * len(one.owners))
    faults = _faults_and_sinks(random, 12, ["crash", "isolate", "pause", "wipe", "sink", "sink", "sink"], shape)
    node, errors_s = (
        ("", _CLOCK_ERRORS_S[-3:])
        if random.random() < 0.25
        else (random.choice(shape.storage_nodes()), _CLOCK_ERRORS_S)
    )
    for at_s in [random.uniform(0.0 if node else 3.0, shape.duration_s) for _ in range(4)]:
        error_s = random.choice([-1, -1, 0, 1, 1]) * random.choice(errors_s)
        faults.append(Fault(len(faults), at_s, "set clock", node, amount=error_s))
    return Plan(seed, shape, operations, faults)


def clock_jumps(seed: int) -> Plan:
    """All clocks jump, by hours or by years. Then replicas restart and lose their data, and a new group gets buckets.

    Some sleep through the jump, but one has time to see it: else it can't be told from a stop. Only after a jump
    forward do all stop at once, since nobody knows how long that took while the clocks are behind.
    """
    random = stream(seed, "clock jumps")
    shape = replace(_small(seed, random), owners=_movers(random), duration_s=16.0, timeout_s=2.0, exact_clocks=True)
    shape = replace(shape, retention_us=random.choice([0, 9_000_000]), idle_after_us=9_000_000)
    shape = replace(shape, grows=random.random() < 0.5, cold_grows=False)
    operations = _operations(random, shape, 40, {"append": 10, "put": 3, "delete": 1, "page": 8})
    error_s = random.choice([-1, 1, 1, 1]) * random.choice([2 * 3_600.0, 9 * 3_600.0, 25 * 3_600.0, 3e8])
    jump_s, seen_s = 2.0, 7.0
    faults = [Fault(0, jump_s, "set clock", amount=error_s)]
    for replica in random.sample(range(3), random.choice([0, 1, 2] if error_s > 0 else [0, 1])):
        faults.append(Fault(0, jump_s - 0.5, "crash", f"storage-0-{replica}", lasts_s=random.uniform(1.0, 2.5)))
    if shape.grows:
        faults += [Fault(0, 0.0, "late start", f"storage-1-{replica}", lasts_s=seen_s) for replica in range(3)]
        faults.append(Fault(0, seen_s + random.uniform(0.5, 3.0), "scale", amount=2))
    kinds = ["crash", "wipe", "sink", "sink", *(["crash all", "isolate", "pause"] if error_s > 0 else [])]
    later = _faults_and_sinks(random, 14, kinds, replace(shape, duration_s=shape.duration_s - seen_s))
    faults += [replace(one, at_s=seen_s + one.at_s) for one in later]
    if random.random() < 0.3:
        faults.append(Fault(0, random.uniform(seen_s, shape.duration_s), "set clock"))
    return Plan(seed, shape, operations, _numbered(faults))


def all_with_a_wrong_clock(seed: int) -> Plan:
    """A general plan, with its faults, in which one machine's clock steps by seconds to decades."""
    plan, random = make_plan(seed), stream(seed, "a wrong clock")
    node, faults = random.choice(plan.shape.storage_nodes()), [one for one in plan.faults if one.kind != "clock jump"]
    for number, at_s in enumerate([0.0, random.uniform(0.0, plan.shape.duration_s)], len(plan.faults)):
        error_s = random.choice([-1, 1]) * random.choice(_CLOCK_ERRORS_S)
        faults.append(Fault(number, at_s, "set clock", node, amount=error_s))
    return replace(plan, shape=replace(plan.shape, exact_clocks=True), faults=faults)


def upgrades(seed: int) -> Plan:
    """A general plan, with its faults, in which some nodes are upgraded and go back, and then all are upgraded.

    Every fourth run stops halfway, and so comes to rest with both releases. In every third one the table is scanned.
    """
    plan, random = make_plan(seed), stream(seed, "upgrades")
    shape = plan.shape
    nodes = [
        *shape.storage_nodes(),
        *[f"cache-{group}-{number}" for group in range(shape.most_groups) for number in range(shape.caches)],
        *[f"cold-{group}-{number}" for group in range(1 + shape.cold_grows) for number in range(3)],
    ]
    random.shuffle(nodes)
    tried = random.sample(nodes, random.randint(1, len(nodes)))
    steps = [(kind, node) for kind in ("upgrade", "downgrade") for node in tried]
    steps += [("upgrade", node) for node in (nodes[::2] if seed % 4 == 3 else nodes)] + [("finish upgrade", "")]
    step_s = 0.7 * shape.duration_s / len(steps)
    rolling = [
        Fault(len(plan.faults) + index, (index + 1) * step_s, kind, node, lasts_s=step_s / 4)
        for index, (kind, node) in enumerate(steps)
    ]
    faults = [fault for fault in plan.faults if fault.kind != "backup"]  # a cut also asks nodes that can't take part
    return replace(plan, shape=replace(shape, upgrades=True, has_scanners=seed % 3 == 2), faults=[*faults, *rolling])


def time_bounds(seed: int) -> Plan:
    """Some items are beyond the table's `max_ahead` or `max_behind`, and one machine's clock is off by as much.

    No replica restarts: one that knows only two clocks may go by the wrong one.
    """
    random, bound_us = stream(seed, "time bounds"), 86_400_000_000
    shape = replace(_small(seed, random), duration_s=4.0, exact_clocks=True, time_bound_us=bound_us)
    shape = replace(shape, retention_us=0, grows=False, cold_grows=False)
    keys = [*_KEYS, *((BASE_US + int(share * bound_us), b"") for share in (-1.1, -0.9, 0.9, 1.1))]
    kinds = {"put": 10, "put_many": 3, "put_if": 2, "delete": 4, "page": 5}
    faults = _faults_and_sinks(random, 6, ["isolate", "pause", "sink"], shape)
    node, error_s = random.choice(shape.storage_nodes()), random.choice([-1, 1]) * bound_us / 1e6
    faults.append(Fault(len(faults), 0.0, "set clock", node, amount=error_s))
    later = [replace(one, at_s=1.0 + one.at_s * 0.75) for one in faults]  # when the replicas have heard one another
    return Plan(seed, shape, _operations(random, shape, 60, kinds, keys), later)


def mistakes(seed: int) -> Plan:
    """Items with a mistyped year come and go among appends, and deletions leave out the id, while replicas lag.

    With every other seed, appends shorten their timelines.
    """
    random = stream(seed, "mistakes")
    shape = replace(_plain(seed, random), duration_s=3.0, idle_after_us=0)
    keys = [(MISTYPED_US, b""), *((timestamp, item_id) for timestamp, _ in _KEYS[:2] for item_id in (b"", b"x"))]
    kinds = {"put": 6, "delete": 7, "delete_bare": 6, "append": 8, "append_many": 2, "wipe": 1, "page": 2}
    faults = _faults_and_sinks(random, 16, ["isolate", "isolate", "pause", "crash", "sink"], shape)
    return with_keep_last(Plan(seed, shape, _operations(random, shape, 90, kinds, keys), faults), 0.5 * (seed % 2))


def former_units(seed: int) -> Plan:
    """Some puts were converted to a unit that the table does not have. They share messages with the others."""
    random = stream(seed, "former units")
    shape = replace(_small(seed, random), duration_s=2.0, former_units=True, has_keys=False, upgrades=False)
    kinds = {"put": 10, "put_many": 3, "delete": 2, "page": 5}
    faults = _faults_and_sinks(random, 4, ["isolate", "pause", "sink"], shape)
    return Plan(seed, shape, _operations(random, shape, 40, kinds, _KEYS), faults)


def drops(seed: int) -> Plan:
    """The table is dropped again and again while it is written and sinks, and replicas fall behind."""
    plan, random = sinks(seed), stream(seed, "drops")
    faults = plan.faults[:14]
    for _ in range(4):
        killed_after_s = random.choice([0.0, 0.0, random.uniform(0.005, 0.1)])
        faults.append(Fault(len(faults), random.uniform(0.2, plan.shape.duration_s), "drop", lasts_s=killed_after_s))
    return replace(plan, faults=faults)


def keyed_drops(seed: int) -> Plan:
    """Drops with an idempotency key are repeated beside writers; with every other seed they repeat their writes."""
    plan, random = sinks(seed), stream(seed, "keyed drops")
    faults = plan.faults[:8]
    for _ in range(3):
        faults.append(Fault(len(faults), random.uniform(0.2, plan.shape.duration_s - 0.5), "keyed drop"))
    return replace(plan, shape=replace(plan.shape, has_keys=seed % 2 == 1), faults=faults)


def copies(seed: int) -> Plan:
    """A timeline gets the items of another one, with the ids of its appends. They sink, and appends follow."""
    plan, random = sinks(seed), stream(seed, "copies")
    shape, instants = replace(plan.shape, retention_us=0, block_rows=64), _KEYS[:2]
    keys = tuple((timestamp, append_id(entry)) for timestamp, _ in instants for entry in range(1, 25))
    operations = _operations(random, shape, 30, {"append": 10, "append_many": 3, "page": 3, "count": 1}, instants)
    values = tuple(b"copy.%d" % number for number in range(len(keys)))
    copy = PlannedOperation(len(operations), 0, 0.0, "put_many", shape.owners * len(keys), keys, values)
    return Plan(seed, shape, [copy, *(replace(one, at_s=one.at_s + 0.5) for one in operations)], plan.faults[:16])


def expiring_watchers(seed: int) -> Plan:
    """Clients watch timelines whose items expire, on replicas that may not know that yet.

    With odd seeds nothing is replaced or sinks, so that a late watcher finds expired items in the logs.
    """
    plan = retention(seed)
    shape = replace(plan.shape, follows=True)
    if seed % 2 == 0:
        return replace(plan, shape=shape)
    shape = replace(shape, follows_late=True, log_keep_entries=200, log_keep_s=LONG_KEEP_S, cold_after_us=10_000_000)
    operations = _operations(stream(seed, "expiring watchers"), shape, 60, {"append": 10, "page": 2})
    return replace(plan, shape=shape, operations=operations)


def datasets(seed: int) -> Plan:
    """Much data sinks early; then it is overwritten, deleted, wiped and expires, while replicas are isolated.

    Cold datasets are read continuously, also from a replica that lags behind.
    """
    random = stream(seed, "datasets")
    shape = replace(_small(seed, random), cold_after_us=100_000, window_us=8_000_000, duration_s=3.0, timeout_s=2.0)
    shape = replace(shape, retention_us=random.choice([0, 6_000_000]))
    keys = [(BASE_US - number * 500_000, b"") for number in range(1, 24)]
    early = _operations(random, shape, 12, {"put_many": 1}, keys)
    late = _operations(random, shape, 30, {"put": 2, "delete": 6, "wipe": 0.3}, keys)
    operations = [replace(one, at_s=one.at_s / 5) for one in early]
    operations += [replace(one, number=12 + one.number, at_s=1.0 + one.at_s * 2 / 3) for one in late]
    clients = [f"client-{number}" for number in range(shape.clients)]
    faults = [Fault(number, 0.8 + number / 10, "sink") for number in range(3)]
    for number in range(3, 36):
        kind = random.choices(["isolate", "one-way cut", "sink", "cold dataset"], [4, 2, 2, 8])[0]
        lasts_s = random.uniform(0.2, 0.8) if kind in ("isolate", "one-way cut") else 0.0
        faults.append(replace(_fault(random, number, kind, shape, clients), lasts_s=lasts_s))
    return Plan(seed, shape, operations, faults)


def rivals(seed: int) -> Plan:
    """All replicas propose to one timeline at once, over slow links that are often cut. Readers meet open entries."""
    random = stream(seed, "rivals")
    shape = replace(_plain(seed, random), clients=8, attempt_timeout_s=0.03, accept_batch_entries=1)
    faults = _split_views(random, shape, [0.0, 0.005, 0.03], [f"client-{number}" for number in range(shape.clients)])
    for turn in range(6):
        node, *peers = random.sample(shape.storage_nodes(), 3)
        faults += [Fault(0, turn * 0.25, "one-way cut", node, peer, 0.08) for peer in peers]
    keys = [(BASE_US + number, b"") for number in range(random.choice([4, 100]))]
    operations = _operations(random, shape, 120, {"put": 8, "put_many": 3, "get": 6, "page": 3}, keys)
    return Plan(seed, shape, operations, _numbered(faults))


def doubts(seed: int) -> Plan:
    """Items expire while replicas hear late of one another, and readers reach another two of them at each moment."""
    random = stream(seed, "doubts")
    shape = replace(_plain(seed, random), cold_after_us=100_000, window_us=300_000, retention_us=300_000, clients=6)
    shape = replace(shape, duration_s=3.0, page_items=8, attempt_timeout_s=0.03)
    reads = [replace(one, limit=30) for one in _operations(random, shape, 150, {"page": 1})]
    fill = _fill(len(reads), shape, [(BASE_US + number * 150_000, b"") for number in range(4, 24)])
    faults = _split_views(random, shape, [0.0, 0.2], [])
    faults += [Fault(0, 0.3 + number * 0.5, "sink") for number in range(5)]
    return Plan(seed, shape, [fill, *reads], _numbered(faults))


def late_links(seed: int) -> Plan:
    """Blocks are replaced again and again, and readers keep nothing, while replicas hear late of the new links."""
    random = stream(seed, "late links")
    shape = replace(_plain(seed, random), cold_after_us=100_000, window_us=8_000_000, duration_s=3.0)
    shape = replace(shape, cache_bytes=0, orphan_grace_s=3.0, block_rows=64)
    faults = [Fault(0, 0.3 * number, "sink") for number in range(1, 10)]
    faults += _split_views(random, shape, [0.0, 0.0, 0.0, 0.1], [])
    return Plan(seed, shape, _operations(random, shape, 120, {"put": 2, "page": 5, "get": 3}), _numbered(faults))


def sunk_deletions(seed: int) -> Plan:
    """Many items sink. Then a few of them, or a few spans, are deleted, and nothing else makes the sink rewrite."""
    random = stream(seed, "sunk deletions")
    shape = replace(_plain(seed, random), cold_after_us=2_000_000, window_us=2_000_000, duration_s=1.0)
    shape = replace(shape, block_rows=random.choice([3, 5]), cache_bytes=1 << 20, page_items=8)
    keys = [(BASE_US - 20_000_000 + number * 250_000, b"") for number in range(24)]
    late = _operations(random, shape, 20, {"page": 3, "get": 1, "span": 1}, keys)
    for at in (0, 4, 8):
        low = random.randrange(len(keys) - 3)
        deletion = PlannedOperation(at, 0, late[at].at_s, "delete", shape.owners, (keys[low + 3],))
        late[at] = replace(deletion, kind="erase", after=keys[low][0]) if seed % 2 else deletion
    cached = PlannedOperation(21, 0, 0.0, "page", shape.owners, limit=3)
    early = [_fill(20, shape, keys[:1]), cached, _fill(22, shape, keys[1:])]
    faults = [Fault(0, at_s, "sink") for at_s in (4.0, 6.0, 6.3, 6.6, 6.9, 7.2)] + [Fault(0, 5.6, "cold dataset")]
    return Plan(seed, shape, [*early, *(replace(one, at_s=one.at_s + 5.0) for one in late)], _numbered(faults))


def stalled_sinks(seed: int) -> Plan:
    """Runs of the sink pause right before they write links, longer than the grace of files; some are overtaken."""
    random = stream(seed, "stalled sinks")
    shape = replace(_plain(seed, random), cold_after_us=100_000, window_us=8_000_000, duration_s=3.5)
    shape = replace(shape, orphan_grace_s=0.3, block_rows=64)
    faults = [Fault(0, 0.3, "sink")]
    for at_s in (0.5, 1.5, 2.5, 3.5):
        faults.append(Fault(0, at_s, "sink", amount=0.5))
        if random.random() < 0.6:
            faults.append(Fault(0, at_s + random.uniform(0.2, 0.4), "sink"))
    return Plan(seed, shape, _operations(random, shape, 70, {"put": 10, "delete": 2, "page": 4}), _numbered(faults))


def conditions(seed: int) -> Plan:
    """A few conditional writes among rivals, so that they wait together while their replica gathers promises."""
    plan, random = rivals(seed), stream(seed, "conditions")
    shape = replace(plan.shape, duration_s=0.6)
    operations = _operations(random, shape, 50, {"put": 1, "put_if": 8, "page": 4})
    return Plan(seed, shape, operations, [one for one in plan.faults if one.at_s < shape.duration_s])


def busy_counts(seed: int) -> Plan:
    """Rivals shorten a timeline, by counting an item at a time, while they write and delete among those items."""
    plan, random = rivals(seed), stream(seed, "busy counts")
    kinds = {"put": 4, "put_many": 3, "delete": 6, "erase": 5, "page": 5}
    operations = [
        replace(one, keep_last=3, keys=(), after=None, condition="") if one.kind == "erase" else one
        for one in _operations(random, plan.shape, 70, kinds)
    ]
    return Plan(seed, replace(plan.shape, count_items=1), operations, plan.faults)


def cut_states(seed: int) -> Plan:
    """One replica is away twice, and crashes while it collects or moves the rows of its second state."""
    random = stream(seed, "cut states")
    shape = replace(_plain(seed, random), log_keep_entries=4, request_id_entries=3, transfer_bytes=1, slice_rows=1)
    node = random.choice(shape.storage_nodes())
    faults = [Fault(0, 0.1, "isolate", node, lasts_s=0.3), Fault(0, 1.0, "isolate", node, lasts_s=0.4)]
    faults.append(Fault(0, 1.2, "crash while staging", node, lasts_s=0.05, amount=random.randint(2, 16)))
    faults.append(Fault(0, 4.0, "pause", node, lasts_s=0.01))  # the faults end only after the transfer
    operations = _operations(random, shape, 70, {"put": 6, "put_many": 3, "page": 1})
    return Plan(seed, shape, operations, _numbered(faults))


def lost_ends(seed: int) -> Plan:
    """Logs are damaged, or lose their flushed end, soon after writes."""
    random = stream(seed, "lost ends")
    shape = replace(_plain(seed, random), duration_s=4.0)
    faults = [_fault(random, number, "flip log", shape, []) for number in range(8)]
    return Plan(seed, shape, _operations(random, shape, 60, {"put": 10, "put_many": 3, "page": 4}), faults)


def lost_answers(seed: int) -> Plan:
    """Clients get no answers for a moment, then the power fails: their retries meet replicas that remember nothing."""
    random = stream(seed, "lost answers")
    shape = replace(_plain(seed, random), duration_s=2.0, request_id_entries=64)
    faults = []
    for at_s in (0.6, 1.2, 1.8):
        for node, client in product(shape.storage_nodes(), range(shape.clients)):
            faults.append(Fault(0, at_s, "one-way cut", node, f"client-{client}", 0.2))
        faults.append(Fault(0, at_s + random.uniform(0.1, 0.2), "crash all"))
    operations = _operations(random, shape, 80, {"put": 10, "put_many": 3, "put_if": 2, "page": 2})
    return Plan(seed, shape, operations, _numbered(faults))


def torn_caches(seed: int) -> Plan:
    """Version caches lack room for the timelines, so their entries keep moving, and replicas crash at any point."""
    random = stream(seed, "torn caches")
    shape = replace(_small(seed, random), owners=tuple(f"o{number}" for number in range(12)), grows=False)
    operations = _operations(random, shape, 80, {"put": 10, "get": 3, "page": 5})
    operations = [replace(one, owners=(random.choice(shape.owners),)) for one in operations]
    faults = [_fault(random, number, "crash at disk", shape, []) for number in range(30)]
    return Plan(seed, shape, operations, [replace(one, lasts_s=0.01) for one in faults])


def crowds(seed: int) -> Plan:
    """Many clients access one timeline at the same moments, over slow links and slow disks; nothing crashes."""
    random = stream(seed, "crowds")
    shape = replace(_small(seed, random), clients=10, timeout_s=4.0, attempt_timeout_s=0.5)
    shape = replace(shape, cache_bytes=random.choice([0, 1 << 20]), slice_rows=1)
    kinds = {"put": 6, "put_many": 3, "put_if": 8, "wipe": 2, "get": 6, "page": 12}
    operations = _operations(random, shape, 100, kinds)
    operations = [replace(one, limit=5 if one.kind == "page" else 0, at_s=round(one.at_s, 1)) for one in operations]
    nodes = [*shape.storage_nodes(), "cache-0-0"]
    faults = []
    for number in range(24):
        node, other = random.sample(nodes, 2)
        kind = random.choice(["slow link", "slow link", "slow disk"])
        amount = random.choice([0.02, 0.1])
        faults.append(Fault(number, random.uniform(0, shape.duration_s), kind, node, other, 0.3, amount))
    return Plan(seed, shape, operations, faults)


def slowness(seed: int) -> Plan:
    """Storage and cache nodes that are slow for seconds, one or all of them, and nothing else: no call may fail."""
    random = stream(seed, "slowness")
    shape = replace(_small(seed, random), timeout_s=5.0, attempt_timeout_s=0.5, duration_s=4.0)
    shape = replace(shape, owners=make_plan(seed, 1).shape.owners, clients=6, disk_high_s=0.002)
    shape = replace(shape, dropped=0.0, doubled=0.0, straggling=0.0, cache_bytes=1 << 20, request_id_entries=128)
    shape = replace(shape, log_keep_s=LONG_KEEP_S, log_keep_entries=128)
    operations = _operations(random, shape, 150, {"put": 10, "put_many": 4, "get": 6, "page": 6})
    nodes = (*shape.storage_nodes(), "cache-0-0")
    faults: list[Fault] = []
    for _ in range(3):
        at_s, lasts_s, turn_s = random.uniform(0, 3.0), random.uniform(0.5, 3.0), random.choice(TURNS_S)
        for node in random.sample(nodes, random.choice([1, 3, 4])):
            faults.append(Fault(len(faults), at_s, "slow node", node, lasts_s=lasts_s, amount=turn_s))
    return Plan(seed, shape, operations, faults)


def one_bad_node(seed: int) -> Plan:
    """One node is far slower than its peers for twelve seconds, by each cause in turn: calls have to go round it."""
    random, kind = stream(seed, "one bad node"), BAD_NODE_FAULTS[seed % len(BAD_NODE_FAULTS)]
    shape = replace(_plain(seed, random), timeout_s=5.0, attempt_timeout_s=0.5, duration_s=16.0, disk_high_s=0.0005)
    shape = replace(shape, clients=2, cache_bytes=1 << 20, request_id_entries=128, timelines_in_memory=100)
    operations = _operations(random, shape, 300, {"put": 10, "get": 4, "page": 6})
    owners = [f"o{number}" for number in range(12)]
    operations = [replace(one, owners=(random.choice(owners),)) for one in operations]
    node = "cache-0-0" if "cache" in kind else random.choice(shape.storage_nodes())
    return Plan(seed, replace(shape, owners=tuple(owners)), operations, [Fault(0, 1.0, kind, node, lasts_s=12.0)])


def group_down(seed: int) -> Plan:
    """A storage group loses its majority for most of the run, or all of it; with every fifth seed the cold group."""
    random = stream(seed, "group down")
    is_cold, owners = seed % 5 == 4, tuple(f"o{number}" for number in random.sample(range(2_000), 8))
    shape = replace(_plain(seed, random), groups=2, owners=owners, clients=2, timeout_s=0.6, attempt_timeout_s=0.1)
    shape = replace(shape, duration_s=8.0, disk_high_s=0.0005, request_id_entries=128, has_consumers=seed % 10 == 3)
    kinds = {"put": 8, "append": 2, "put_many": 3, "get": 3, "get_many": 3, "page": 4, "feed": 5}
    operations = [
        replace(one, owners=tuple(random.sample(owners, len(one.owners))))
        for one in _operations(random, shape, 60, kinds)
    ]
    number = 0 if is_cold else random.randrange(2)
    replicas = [name for name in shape.storage_nodes() if name.startswith(f"storage-{number}")]
    nodes = COLD_NODES if is_cold else random.sample(replicas, random.choice([2, 3]))
    at_s, lasts_s = random.uniform(1.0, 1.5), random.choice([4.0, 60.0])
    kind = random.choice(["crash", "pause", "isolate"])
    faults = [Fault(at, at_s, kind, node, lasts_s=lasts_s) for at, node in enumerate(nodes)]
    faults += [Fault(len(faults), 0.6, "sink")] * is_cold
    down = f"{'cold' if is_cold else 'storage'} group {number}"
    return Plan(seed, replace(shape, group_down=down), operations, faults)


def group_down_in_moves(seed: int) -> Plan:
    """One group grows to three. While a bucket is sealed, its new group goes down; or the third one, or its old one.

    With half of the seeds, four buckets are sealed together, and calls have the time to wait for the end of that.
    """
    random, static_map = stream(seed, "group down in moves"), map_for(3)
    together = 1 if seed % 10 < 5 else 4
    number, moving = random.choice(range(1, 6, together)), moving_buckets(static_map, 1, 3).tolist()
    moved, sealed = moving[: number - 1], moving[number - 1 :][:together]
    staying = [bucket for bucket in range(BUCKETS) if not static_map.owners(3)[bucket]]
    by_bucket = {_bucket_of(name): name for name in (f"o{at}" for at in random.sample(range(9_000), 4_000))}
    owners = tuple(by_bucket[bucket] for bucket in [*sealed, *moved, *random.sample(staying, 7 - len(moved))])
    target = int(static_map.owners(3)[sealed[0]])
    group = [target, 3 - target, target, 3 - target, 0][seed % 5]
    shape = replace(_plain(seed, random), grows=True, owners=owners, clients=2, timeout_s=1.5, attempt_timeout_s=0.1)
    shape = replace(shape, duration_s=12.0, disk_high_s=0.0005, request_id_entries=128)
    kinds = {"put": 8, "append": 2, "put_many": 3, "get": 3, "get_many": 3, "page": 4, "feed": 5}
    operations = [
        replace(one, owners=tuple(random.sample(owners, len(one.owners))))
        for one in _operations(random, shape, 60, kinds)
    ]
    operations = [
        replace(one, owners=owners[:1]) if len(one.owners) == 1 and random.random() < 0.3 else one for one in operations
    ]
    nodes = random.sample([f"storage-{group}-{replica}" for replica in range(3)], random.choice([2, 3]))
    kind, lasts_s = random.choice(["crash", "pause"]), random.choice([8.0, 60.0])
    faults = [Fault(0, 0.3, "scale", amount=3, lasts_s=random.choice([2.0, 8.5])), Fault(0, 0.0, "stand-in")]
    faults += [Fault(0, 0.0, kind, node, lasts_s=lasts_s) for node in nodes]
    shape = replace(shape, group_down=f"storage group {group}", down_at_seal=number, sealed_together=together)
    shape = replace(shape, timeout_s=4.0) if together > 1 else shape
    return Plan(seed, shape, operations, _numbered(faults))


def slow_disks(seed: int) -> Plan:
    """Each flush takes seconds, on all replicas or, with odd seeds, on two: no call may fail.

    A client may begin at another replica than the others, as after a flush that has blocked the loop of the first.
    """
    random = stream(seed, "slow disks")
    shape = replace(_plain(seed, random), timeout_s=5.0, attempt_timeout_s=0.5, duration_s=70.0, disk_high_s=0.0005)
    shape = replace(shape, clients=random.choice([1, 3, 6]), cache_bytes=1 << 20, request_id_entries=128)
    owners = tuple(f"o{number}" for number in range(random.choice([1, 6])))
    operations = _operations(random, shape, min(20 * shape.clients, 70), {"put": 10, "get": 2, "page": 4})
    operations = [replace(one, owners=(random.choice(owners),)) for one in operations]
    nodes, flush_s = random.sample(shape.storage_nodes(), 3 - seed % 2), random.choice([0.7, 2.0, 2.0, 4.0])
    faults = [
        Fault(number, 2.0, "throttled disk", node, lasts_s=68.0, amount=flush_s * random.uniform(0.8, 1.2))
        for number, node in enumerate(nodes)
    ]
    if random.random() < 0.5:
        faults += [Fault(len(nodes) + at, 2.0 + at / 2, "pause", node, lasts_s=2.0) for at, node in enumerate(nodes)]
    return Plan(seed, replace(shape, owners=owners), operations, faults)


def disk_caches(seed: int) -> Plan:
    """Other plans in turn, with cache nodes that have hardly any memory, and a disk cache that lies."""
    planners = make_plan, retention, moves, feeds, drops, duels, erasures, backups, horizon_resets, returns, losses
    plan = planners[seed % len(planners)](seed)
    memory = stream(seed, "disk caches").choice([1, 1, 3_000])
    return replace(
        plan, shape=replace(plan.shape, has_disk_caches=True, caches=plan.shape.caches or 1, cache_bytes=memory)
    )


def losses(seed: int) -> Plan:
    """Replicas that lose their data, or restart with an old folder, during duels."""
    random = stream(seed, "losses")
    shape = replace(_small(seed, random), duration_s=4.0)
    operations = _operations(random, shape, 80, {"put": 10, "put_if": 2, "put_many": 3, "get": 2, "page": 4})
    clients = [f"client-{number}" for number in range(shape.clients)]
    kinds = ["wipe", "wipe", "old folder", "crash", "pause", "one-way cut", "one-way cut", "slow link", "weather"]
    faults = [_fault(random, number, random.choice(kinds), shape, clients) for number in range(30)]
    return Plan(seed, shape, operations, faults)


def file_rejoins(seed: int) -> Plan:
    """Rejoins by files, in which donor and learner crash at any step."""
    plan = losses(seed)
    return replace(plan, shape=replace(plan.shape, kills_copies=True))


def bad_blocks(seed: int) -> Plan:
    """Damaged ranges of rows on one, two or three replicas, during duels and rejoins.

    In a third of the plans they may leave a timeline with fewer than two good copies.
    """
    random = stream(seed, "bad blocks")
    shape = replace(_small(seed, random), duration_s=4.0)
    shape = replace(shape, owners=(*shape.owners, "ada", "bo"))
    kinds = {"put": 10, "put_if": 2, "put_many": 3, "delete": 2, "wipe": 0.5, "get": 2, "page": 4}
    clients = [f"client-{number}" for number in range(shape.clients)]
    trouble = ["wipe", "crash", "crash at disk", "pause", "one-way cut", "one-way cut", "slow link", "weather"]
    faults = [_fault(random, number, random.choice(trouble), shape, clients) for number in range(12)]
    return _with_bad_blocks(Plan(seed, shape, _operations(random, shape, 100, kinds), faults), random)


def bad_blocks_anywhere(seed: int) -> Plan:
    """The same in other plans, so that they hit links, tasks, receipts, staged rows and buckets that move."""
    random = stream(seed, "bad blocks anywhere")
    plans = [sinks, erasures, keys, staging, retention, old_entries, sunk_deletions, watchers, moves, returns]
    return _with_bad_blocks(plans[seed % len(plans)](seed), random)


def accepted_losses(seed: int) -> Plan:
    """Some timelines are left with one good copy that lags, or with none, and an operator accepts the loss.

    That is beside merged windows, large values, consumers, watchers, idempotency keys or deletions in the cold tier.
    """
    random = stream(seed, "accepted losses")
    planners: list[Planner] = [
        lambda seed: merges(9 * seed),  # these are based on `sinks`, too
        lambda seed: _with_shape(sinks(seed), has_large_values=True, retention_us=0),
        lambda seed: _with_shape(sinks(seed), has_consumers=True),
        lambda seed: _with_shape(sinks(seed), follows=True),
        keys,
        erasures,
    ]
    plan = planners[seed % len(planners)](seed)
    shape = replace(plan.shape, has_bad_blocks=True, spares_links=True)
    operations = plan.operations[::4] if shape.has_large_values else plan.operations
    harmless = ("sink", "backup", "forget links", "crash", "pause", "one-way cut", "slow link", "weather")
    faults = [fault for fault in plan.faults if fault.kind in harmless]
    number = max(fault.number for fault in plan.faults) + 1
    at_s = random.uniform(0.3, 0.6) * shape.duration_s
    lasts_s = random.uniform(0.1, 0.35) * shape.duration_s
    lagging = random.choice(shape.storage_nodes())
    faults.append(Fault(number, at_s, "lost copies", lagging, lasts_s=lasts_s, amount=random.choice([1, 1, 2, 3])))
    faults.append(
        Fault(number + 1, at_s + lasts_s + 0.001, "clock jump", lagging)
    )  # no jump; the faults last that long
    return Plan(seed, shape, operations, faults)


def _with_shape(plan: Plan, **changes: Any) -> Plan:
    return replace(plan, shape=replace(plan.shape, **changes))


def _with_bad_blocks(plan: Plan, random: Random) -> Plan:
    groups, may_overlap = range(plan.shape.most_groups), random.random() < 1 / 3
    may_overlap &= not (plan.shape.follows or plan.shape.grows)  # watches and moves would wait for an operator
    numbers = random.sample(range(3), random.randint(1, 3))
    nodes = [f"storage-{group}-{number}" for group in groups for number in numbers]
    first = max([0, *(fault.number + 1 for fault in plan.faults)])
    rejoins = [fault.at_s + random.uniform(0, 0.05) for fault in plan.faults if fault.kind == "wipe"]
    times = [*rejoins, *(random.uniform(0.1, 1.0) * plan.shape.duration_s for _ in range(8))]
    faults = [
        Fault(number, at_s, "bad block", random.choice(nodes), "", random.choice([0.0, 0.2, 2.0]), may_overlap)
        for number, at_s in enumerate(times, first)
    ]
    return replace(plan, shape=replace(plan.shape, has_bad_blocks=True), faults=[*plan.faults, *faults])


def power_cuts(seed: int) -> Plan:
    """Slow disks that receive many writes during a flush, and power failures at that moment."""
    random = stream(seed, "power cuts")
    shape = replace(_small(seed, random), disk_low_s=0.001, disk_high_s=0.03, attempt_timeout_s=0.1, timeout_s=0.5)
    shape = replace(shape, clients=8, duration_s=1.0)
    operations = _operations(random, shape, 120, {"put": 10, "put_many": 4, "page": 2})
    clients = [f"client-{number}" for number in range(shape.clients)]
    faults = [_fault(random, number, "crash unflushed", shape, clients) for number in range(20)]
    faults = [replace(fault, amount=float(random.randint(2, 4))) for fault in faults]
    return Plan(seed, shape, operations, faults)


def complaints(seed: int) -> Plan:
    """Engines that report errors although their data is intact, even while another replica has lost its data.

    There are also damaged logs, and crashes.
    """
    random = stream(seed, "complaints")
    shape = replace(_small(seed, random), duration_s=9.0)
    operations = _operations(random, shape, 80, {"put": 10, "put_if": 2, "put_many": 3, "get": 2, "page": 4})
    clients = [f"client-{number}" for number in range(shape.clients)]
    faults = []
    for number in range(12):
        kind = random.choice(["complaint", "complaint", "complaint beside a loss", "flip log", "crash", "crash all"])
        fault = _fault(random, number, kind, shape, clients)
        amount = random.randrange(3) if kind == "complaint" else 0
        seems_damaged = kind == "complaint" and not amount  # this is taken for real damage after five seconds
        group = fault.node.rpartition("-")[0]
        other = random.choice([name for name in shape.storage_nodes() if name != fault.node and name.startswith(group)])
        lasts_s = random.uniform(0.5, 3.0) if seems_damaged else 8.0 if "complaint" in kind else fault.lasts_s
        faults.append(replace(fault, other=other, lasts_s=lasts_s, amount=float(amount)))
    faults.append(
        Fault(len(faults), shape.duration_s + 5.0, "clock jump", "storage-0-0")
    )  # complaints may last this long
    return Plan(seed, shape, operations, faults)


def moves(seed: int) -> Plan:
    """Buckets move to a second group and back, again and again, while they are written.

    The mover may be killed, or reach the replicas of one group late. Replicas are cut off from their peers, or
    sleep through a move, or lose data.
    """
    random = stream(seed, "moves first")
    shape = replace(_small(seed, random), grows=True, owners=_movers(random), duration_s=2.0)
    shape = replace(shape, timeout_s=random.choice([0.5, 2.0]), cache_bytes=1 << 20, caches=random.choice([1, 2]))
    kinds = {"put": 10, "put_many": 3, "put_if": 3, "wipe": 0.5, "get": 4, "page": 8}
    operations = _operations(random, shape, 90, kinds)
    clients = [f"client-{number}" for number in range(shape.clients)]
    faults = []
    for number in range(random.choice([4, 6, 8])):
        at_s, killed_after_s = random.uniform(0, shape.duration_s), random.choice([0.0, 0.0, random.uniform(0.01, 0.3)])
        faults.append(Fault(number, at_s, "scale", lasts_s=killed_after_s))
    in_order = sorted(faults, key=lambda fault: fault.at_s)
    faults = [replace(fault, amount=2.0 - at % 2) for at, fault in enumerate(in_order)]
    for mover in random.sample(faults, 2):
        group = random.randrange(2)
        for replica in random.sample(range(3), 2):
            at_s, lasts_s = mover.at_s + random.uniform(0, 0.1), random.uniform(0.05, 0.4)
            link = f"mover-{mover.number}", f"storage-{group}-{replica}"
            faults.append(Fault(len(faults), at_s, "one-way cut", *link, lasts_s=lasts_s))
    trouble = ["crash", "isolate", "cut off", "cut off", "one-way cut", "pause", "crash at disk", "wipe", "slow link"]
    if random.random() < 0.25:
        trouble = ["sink"]
    kinds_of_trouble = random.sample(trouble, min(3, len(trouble)))
    for number in range(len(faults), 26):
        kind = random.choice(["move", *kinds_of_trouble, *kinds_of_trouble])
        fault = _fault(random, number, "cut" if kind == "cut off" else kind, shape, clients)
        if kind == "cut off":
            group, replica = random.randrange(2), random.randrange(3)
            node, other = f"storage-{group}-{replica}", f"storage-{group}-{(replica + random.choice([1, 2])) % 3}"
            fault = replace(fault, node=node, other=other, lasts_s=random.uniform(0.1, 0.8))
        elif kind == "isolate":
            fault = replace(fault, lasts_s=random.uniform(0.1, 0.8))
        elif kind in ("move", "sink"):
            fault = replace(fault, node="", other="", lasts_s=random.choice([0.0, random.uniform(0.01, 0.3)]))
        faults.append(fault)
    return Plan(seed, shape, operations, faults + stand_ins(seed, shape, len(faults)))


def returns(seed: int) -> Plan:
    """A group is added and removed, with time to delete what has moved, while items sink, expire and are deleted."""
    random = stream(seed, "returns")
    shape = replace(_small(seed, random), grows=True, owners=_movers(random), duration_s=4.0, timeout_s=2.0)
    shape = replace(shape, cold_after_us=100_000, retention_us=random.choice([0, 3_000_000]), dropped=0.0)
    kinds = {
        "put": 10,
        "put_many": 3,
        "append": 2,
        "delete": 3,
        "wipe": 0.5,
        "erase": 1,
        "get": 4,
        "page": 6,
        "walk": 2,
    }
    operations = _operations(random, shape, 80, kinds)
    trouble = random.sample(["crash", "crash at disk", "isolate", "pause", "wipe"], 2)
    faults = _faults_and_sinks(random, 12, ["sink", "sink", *trouble], shape)
    for turn in range(random.choice([2, 3, 4])):
        faults.append(Fault(len(faults), turn + random.uniform(0.3, 0.9), "scale", amount=2.0 - turn % 2))
    return Plan(seed, shape, operations, faults)


def dead_movers(seed: int) -> Plan:
    """The mover of buckets dies, at any step, and nothing else fails: so no call may fail."""
    random = stream(seed, "dead movers")
    shape = replace(_small(seed, random), grows=True, owners=_movers(random), duration_s=3.0, clients=6)
    shape = replace(shape, timeout_s=4.0, attempt_timeout_s=0.5, disk_high_s=0.002, cache_bytes=1 << 20)
    shape = replace(shape, dropped=0.0, doubled=0.0, straggling=0.0, request_id_entries=128, log_keep_entries=128)
    shape = replace(shape, log_keep_s=LONG_KEEP_S)
    operations = _operations(random, shape, 120, {"put": 10, "put_many": 4, "get": 6, "page": 6})
    moments = sorted(random.uniform(0.0, shape.duration_s) for _ in range(random.choice([1, 2])))
    steps = [*range(2, 9), *[4] * 7]  # the fourth state ends the first batch, which stays sealed without it
    faults = [Fault(number, at_s, "dying mover", amount=random.choice(steps)) for number, at_s in enumerate(moments)]
    faults.append(Fault(len(faults), 0.0, "stand-in"))
    return Plan(seed, shape, operations, faults)


def new_groups(seed: int) -> Plan:
    """A new group takes long to start, gets its buckets and returns them. No call may fail, nor one of `changes`."""
    plan, random = dead_movers(seed), stream(seed, "new groups")
    start_s = random.choice([0.5, 8.0])
    faults = [Fault(0, 0.0, "late start", f"storage-1-{replica}", lasts_s=start_s) for replica in range(3)]
    faults += [Fault(0, start_s + 0.5, "scale", amount=2), Fault(0, start_s + random.uniform(1, 3), "scale", amount=1)]
    operations = [replace(one, at_s=one.at_s + start_s * (one.at_s > 0.3)) for one in plan.operations]
    return Plan(seed, replace(plan.shape, has_indexer=True), operations, _numbered(faults))


def cold_moves(seed: int) -> Plan:
    """Blocks move to a second cold group and back, again and again, while the sink writes others.

    The mover may be killed or run twice at once, and cold nodes are cut off.
    """
    random = stream(seed, "cold moves")
    shape = replace(_small(seed, random), cold_grows=True, owners=_movers(random), duration_s=3.0)
    shape = replace(shape, orphan_grace_s=random.choice([0.0, 0.3]))
    shape = replace(shape, cold_after_us=100_000, timeout_s=2.0, retention_us=0)
    operations = _operations(random, shape, 70, {"put": 10, "put_many": 5, "delete": 2, "get": 6, "page": 8, "walk": 4})
    faults: list[Fault] = []
    at_s = 0.4
    for turn in range(6):
        for kind in ("sink", "scale cold", *random.choices(["move blocks", "sink"], [3, 1], k=random.randint(1, 3))):
            killed_after_s = random.choice([0.0, 0.0, 0.0, random.uniform(0.01, 0.2)])
            groups = 2.0 - turn % 2 if kind == "scale cold" else 0.0
            faults.append(Fault(len(faults), at_s, kind, lasts_s=killed_after_s, amount=groups))
            at_s += random.choice([0.02, 0.2, 0.2, 0.3])
    for _ in range(random.choice([0, 1, 3])):
        node, other = random.sample([f"cold-{group}-{replica}" for group in range(2) for replica in range(3)], 2)
        kind, lasts_s = random.choice(["crash", "isolate", "pause", "slow link"]), random.uniform(0.02, 0.3)
        faults.append(Fault(len(faults), random.uniform(0.4, at_s), kind, node, other, lasts_s, 0.1))
    return Plan(seed, shape, operations, faults)


_STORE_TROUBLE = (
    "store errors",
    "store throttles",
    "slow store",
    "lost answers",
    "late changes",
    "very late changes",
    "dropped puts",
    "stale listings",
    "bad store",
    "store outage",
)
_OF_COLD_DISKS = ("flip cold", "lose cold", "fail cold disk", "scale cold", "move blocks", "pause blocks")
_REWRITES = {"put": 10, "put_many": 4, "delete": 4, "wipe": 0.5, "erase": 1, "page": 5, "walk": 3, "get": 3}


def all_in_objects(seed: int) -> Plan:
    """A general plan whose cold tier is in an object store, which has trouble, too."""
    plan, random = make_plan(seed, 60), stream(seed, "all in objects")
    shape = replace(plan.shape, cold_url=URLS[0], cold_grows=False, cold_after_us=300_000)
    faults = [fault for fault in plan.faults if fault.kind not in _OF_COLD_DISKS]
    more = [Fault(0, random.uniform(0.3, 1.0) * shape.duration_s, "sink") for _ in range(2)]
    return Plan(seed, shape, plan.operations, _numbered(faults + more + _store_trouble(random, more, 2)))


def objects(seed: int) -> Plan:
    """Items sink to an object store in trouble, and are replaced and erased; runs and cold nodes die or pause."""
    random = stream(seed, "objects")
    shape = _in_objects(seed, random)
    faults = _faults_and_sinks(random, 9, ["sink"] * 5 + ["cold dataset"], shape)
    faults += _store_trouble(random, faults, random.choice([2, 4])) + _cold_trouble(random, shape, COLD_NODES)
    return Plan(seed, shape, _operations(random, shape, 50, _REWRITES), _numbered(faults))


def store_moves(seed: int) -> Plan:
    """Blocks move from disks to an object store and back, or between two prefixes, with the sink at work.

    A move may be turned back before it has ended, and whoever carries it out may be killed.
    """
    random = stream(seed, "store moves")
    first, *route = random.choice(
        [("", URLS[0], ""), ("", URLS[0], "", URLS[0]), (URLS[0], "", URLS[0]), (URLS[0], URLS[1], "")]
    )
    shape = replace(_in_objects(seed, random), cold_url=first, changes_store=True, owners=_movers(random))
    shape = replace(shape, duration_s=8.0, orphan_grace_s=random.choice([0.0, 0.3]))
    faults = [Fault(0, 2.4, "sink"), *_faults_and_sinks(random, 4, ["sink", "sink", "sink", "cold dataset"], shape)]
    for turn, url in enumerate(route):
        at_s = 2.7 + (turn + random.uniform(0.0, 0.3)) * 5.5 / len(route)
        order = Fault(0, at_s, "change store", "", url, amount=random.choice([1, 1, 2]) if url else 1)
        if random.random() < 0.3:
            faults.append(replace(order, lasts_s=random.uniform(0.05, 0.5)))
            order = replace(order, at_s=at_s + 0.6)
        faults.append(order)
    nodes = [f"cold-{group}-{replica}" for group in range(2) for replica in range(3)]
    faults += _store_trouble(random, faults, random.choice([0, 1, 2])) + _cold_trouble(random, shape, nodes)
    return Plan(seed, shape, _operations(random, shape, 50, _REWRITES), _numbered(faults))


def owners(seed: int) -> Plan:
    """A second cluster runs on the prefix: a copy, a restored or a new one. At the end another contests it."""
    random = stream(seed, "owners")
    shape = replace(_in_objects(seed, random), duration_s=2.0, contest=random.choice(["clone", "adoption"]))
    kind = random.choice(["copied cluster", "copied cluster", "restored cluster", "new cluster"])
    faults = [Fault(0, 0.3, "sink"), *_faults_and_sinks(random, 3, ["sink"], shape)]
    faults.append(Fault(0, random.uniform(0.5, 2.0), kind, amount=random.randrange(2)))
    faults += _store_trouble(random, faults, random.choice([0, 1]))
    return Plan(seed, shape, _operations(random, shape, 25, _REWRITES), _numbered(faults))


def store_outages(seed: int) -> Plan:
    """The object store fails for seconds, and nothing else: no call for recent items may fail."""
    random = stream(seed, "store outages")
    shape = replace(_in_objects(seed, random), clients=10, timeout_s=1.0, attempt_timeout_s=0.5, duration_s=4.0)
    shape = replace(shape, dropped=0.0, doubled=0.0, straggling=0.0, disk_high_s=0.002, log_keep_s=LONG_KEEP_S)
    shape = replace(shape, request_id_entries=128, log_keep_entries=128, cache_bytes=random.choice([0, 0, 1 << 20]))
    shape = replace(shape, window_us=500_000)  # many blocks, whose reads nodes can't merge
    recent = [(RECENT_US + number * 500_000, b"") for number in range(8)]
    operations = [replace(one, at_s=one.at_s / 20) for one in _operations(random, shape, 6, {"put_many": 1})]
    operations += _operations(random, shape, 50, {"put": 0.3, "page": 3, "get": 4})
    operations += _operations(random, shape, 30, {"put": 3, "put_many": 1, "delete": 1, "get": 4}, recent)
    operations = [replace(one, number=n) for n, one in enumerate(sorted(operations, key=lambda one: one.at_s))]
    faults = [Fault(0, at_s, "sink") for at_s in (0.5, random.uniform(1.0, 4.0), random.uniform(1.0, 4.0))]
    faults.append(Fault(0, random.uniform(0.9, 1.3), "store outage", lasts_s=3.0, amount=random.randrange(100)))
    return Plan(seed, shape, operations, _numbered(faults))


def _in_objects(seed: int, random: Random) -> Shape:
    shape = replace(_small(seed, random), cold_url=URLS[0], grows=False, cold_grows=False, retention_us=0)
    shape = replace(
        shape, cold_after_us=100_000, window_us=random.choice([500_000, 8_000_000]), duration_s=4.0, timeout_s=2.0
    )
    return replace(shape, orphan_grace_s=random.choice([0.0, 0.3, 1.0]))


def _store_trouble(random: Random, jobs: Sequence[Fault], count: int) -> list[Fault]:
    """Return troubles of the object store, which begin when one of the jobs does, or soon after."""
    kinds = random.sample([*_STORE_TROUBLE, "late changes", "very late changes", "dropped puts"], 2)
    moments = [job.at_s + random.uniform(0.0, 0.2) for job in random.choices(jobs, k=count)]
    return [
        Fault(0, at_s, random.choice(kinds), lasts_s=random.uniform(0.5, 2.5), amount=random.randrange(100))
        for at_s in moments
    ]


def _cold_trouble(random: Random, shape: Shape, nodes: Sequence[str]) -> list[Fault]:
    return [
        Fault(
            0,
            random.uniform(0.0, shape.duration_s),
            random.choice(["crash", "pause", "isolate", "slow node"]),
            random.choice(nodes),
            lasts_s=random.choice([0.05, 0.5, 2.0]),
            amount=random.choice(TURNS_S),
        )
        for _ in range(random.choice([0, 2, 5]))
    ]


def _numbered(faults: Sequence[Fault], first: int = 0) -> list[Fault]:
    return [replace(fault, number=number) for number, fault in enumerate(faults, first)]


def _movers(random: Random) -> tuple[str, ...]:
    """Return two owners whose buckets move when a second group is added."""
    moving = set(moving_buckets(load_map(BUCKETS), 1, 2).tolist())
    names = [f"o{number}" for number in range(200)]
    names = [name for name in names if timeline_hash(TABLE.encode(), name.encode()) % BUCKETS in moving]
    return tuple(random.sample(names, 2))


def _small(seed: int, random: Random) -> Shape:
    shape = make_plan(seed, 1).shape
    return replace(
        shape,
        clients=4,
        caches=1,
        groups=1,
        owners=shape.owners[:1],
        follows=False,
        disk_high_s=random.choice([0.0005, 0.005]),
        attempt_timeout_s=random.choice([0.03, 0.1]),
        timeout_s=random.choice([0.1, 0.5, 2.0]),
        duration_s=1.5,
    )


def _plain(seed: int, random: Random) -> Shape:
    """Return a small cluster in which nothing is lost, moves, expires or is trimmed, unless its plan says so."""
    shape = replace(_small(seed, random), dropped=0.0, doubled=0.0, straggling=0.0, timeout_s=4.0, retention_us=0)
    return replace(shape, grows=False, cold_grows=False, log_keep_s=LONG_KEEP_S, log_keep_entries=128)


def _fill(number: int, shape: Shape, keys: Sequence[tuple[int, bytes]]) -> PlannedOperation:
    """Return a write of these items at the start."""
    values = tuple(b"f%d.%d" % (number, at) for at in range(len(keys)))
    return PlannedOperation(number, 0, 0.0, "put_many", shape.owners * len(keys), tuple(keys), values)


def _split_views(random: Random, shape: Shape, delays_s: list[float], clients: list[str]) -> list[Fault]:
    """Return faults that keep changing the delays between replicas, and the one that the cache and each client lack."""
    storage, turn_s, faults = shape.storage_nodes(), 0.1, []
    for at_s in [turn * turn_s for turn in range(int(shape.duration_s / turn_s))]:
        for node, other in permutations(storage, 2):
            if delay_s := random.choice(delays_s):
                faults.append(Fault(0, at_s, "slow link", node, other, turn_s, delay_s))
        faults += [Fault(0, at_s, "cut", name, random.choice(storage), turn_s) for name in ("cache-0-0", *clients)]
    return faults


_KEYS = tuple((BASE_US + number * 500_000, b"") for number in range(-4, 4))


def _operations(
    random: Random, shape: Shape, count: int, weights: Mapping[str, float], keys: Sequence[tuple[int, bytes]] = _KEYS
) -> list[PlannedOperation]:
    moments = sorted(random.uniform(0, shape.duration_s) for _ in range(count))
    planned = []
    kinds = random.choices(list(weights), list(weights.values()), k=count)
    for number, (at_s, kind) in enumerate(zip(moments, kinds, strict=True)):
        drawn = _OPERATIONS[kind](
            random, number, shape.owners * 5, in_time([random.choice(keys) for _ in range(5)], shape, number, at_s)
        )
        planned.append(replace(drawn, client=random.randrange(shape.clients), at_s=at_s))
    return planned


def _fault(random: Random, number: int, kind: str, shape: Shape, clients: list[str]) -> Fault:
    storage = shape.storage_nodes()
    node = random.choice(storage)
    others = [*storage, *clients] if kind != "slow link" else list(storage)
    other = random.choice([name for name in others if name != node])
    if kind == "one-way cut" and random.random() < 0.5:
        node, other = other, node
    at_s = random.uniform(0, shape.duration_s)
    amount = {"crash at disk": float(random.randint(1, 12)), "slow link": 0.3}.get(kind, 0.0)
    return Fault(number, at_s, kind, node, other, random.choice([0.01, 0.05, 0.3]) * random.uniform(0.5, 1.5), amount)


def _faults_and_sinks(random: Random, count: int, kinds: list[str], shape: Shape) -> list[Fault]:
    """Return faults of these kinds, with runs of the sink among them, of which some are killed."""
    clients = [f"client-{number}" for number in range(shape.clients)]
    faults = []
    for number in range(count):
        kind = random.choice(kinds)
        fault = _fault(random, number, kind, shape, clients)
        if kind == "sink":
            fault = replace(fault, node="", other="", lasts_s=random.choice([0.0, 0.0, 0.0, random.uniform(0.01, 0.2)]))
        faults.append(fault)
    return faults


OBJECT_PLANS: dict[str, Planner] = {
    "objects": objects,
    "store moves": store_moves,
    "owners": owners,
    "store outages": store_outages,
    "all in objects": all_in_objects,
}

TABLE_PLANS: dict[str, Planner] = {
    "clocks": clocks,
    "clock jumps": clock_jumps,
    "all with a wrong clock": all_with_a_wrong_clock,
    "drops": drops,
    "keyed drops": keyed_drops,
    "copies": copies,
    "large values": large_values,
    "backups": backups,
    "cuts": cuts,
    "keyed cuts": keyed_cuts,
    "horizon resets": horizon_resets,
    "time bounds": time_bounds,
    "former units": former_units,
}

PLANS: dict[str, Planner] = {
    "everything": make_plan,
    "duels": duels,
    "restarts": restarts,
    "appends": appends,
    "feeds": feeds,
    "queues": queues,
    "watchers": watchers,
    "late watchers": late_watchers,
    "crowds": crowds,
    "rivals": rivals,
    "doubts": doubts,
    "sunk deletions": sunk_deletions,
    "stalled sinks": stalled_sinks,
    "torn caches": torn_caches,
    "late links": late_links,
    "conditions": conditions,
    "busy counts": busy_counts,
    "cut states": cut_states,
    "lost ends": lost_ends,
    "lost answers": lost_answers,
    "transfers": transfers,
    "staging": staging,
    "keys": keys,
    "reused keys": reused_keys,
    "indexer": indexer,
    "scans": scans,
    "consumers": consumers,
    "absent workers": absent_workers,
    "held keys": held_keys,
    "turns": turns,
    "batches": batches,
    "sinks": sinks,
    "merges": merges,
    "first reads": first_reads,
    "shares": shares,
    "shares without a group": shares_without_a_group,
    "old entries": old_entries,
    "erasures": erasures,
    "keep last": keep_last,
    "retention": retention,
    "expiring watchers": expiring_watchers,
    "datasets": datasets,
    "losses": losses,
    "file rejoins": file_rejoins,
    "bad blocks": bad_blocks,
    "bad blocks anywhere": bad_blocks_anywhere,
    "accepted losses": accepted_losses,
    "slowness": slowness,
    "disk caches": disk_caches,
    "slow disks": slow_disks,
    "one bad node": one_bad_node,
    "group down": group_down,
    "group down in moves": group_down_in_moves,
    "power cuts": power_cuts,
    "complaints": complaints,
    "moves": moves,
    "returns": returns,
    "cold moves": cold_moves,
    "dead movers": dead_movers,
    "new groups": new_groups,
    "upgrades": upgrades,
    "mistakes": mistakes,
    **TABLE_PLANS,
    **OBJECT_PLANS,
}
