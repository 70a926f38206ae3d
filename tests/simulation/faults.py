"""Triggers the planned faults, and ends all of them when the clients are done."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import cached_property

from timetier.cluster.errors import TimeTierError
from timetier.cluster.model.messages import DISK_SERVES, ApplyRebalancing, DiskReplace, DiskRetry, Message
from timetier.cluster.model.placement.cold_rebalancing import paused as paused_cold
from timetier.cluster.model.placement.cold_rebalancing import resized
from timetier.cluster.nodes.cold.service import ColdService
from timetier.cluster.operations.scaling.placement_log import paused, to_groups

from .environment.disk import SimDisk
from .environment.network import NetworkConditions
from .environment.object_store import REFUSALS, RELIABLE, StoreConditions
from .mixed_world import MixedWorld
from .plan import BAD_NODE_FAULTS, Fault, stream
from .workloads.backups import Backups
from .workloads.keyed_drops import KeyedDrop
from .workloads.tasks import task_name
from .workloads.twin import run_twin
from .workloads.workload import Workload
from .world import MACHINES, World

POWER_CUT_S = 0.3
PURGE_SHARE = 0.25  # of the runs of the sink
PURGE_S = 5.0  # then it is killed: it would wait for half an hour for a node that can't purge
OPERATOR_S = 0.2  # interval at which the simulated operator checks disks

_WEATHERS = (
    NetworkConditions(dropped=0.02),
    NetworkConditions(dropped=0.2),
    NetworkConditions(doubled=0.1, late_s=0.5),
    NetworkConditions(straggling=0.2, late_s=0.3),
    NetworkConditions(dropped=0.05, doubled=0.05, straggling=0.1, late_s=2.0),
)
_STORE_WEATHERS = {
    "store errors": StoreConditions(refused=0.3),
    "store throttles": StoreConditions(refused=0.5, trouble="throttled", more_s=0.05),
    "slow store": StoreConditions(more_s=0.5),
    "lost answers": StoreConditions(unanswered=0.25),
    "late changes": StoreConditions(late=0.5, late_s=0.6),
    "very late changes": StoreConditions(late=0.5, late_s=5.0),
    "dropped puts": StoreConditions(dropped=0.5),
    "stale listings": StoreConditions(stale_s=2.0),
    "bad store": StoreConditions(refused=0.05, unanswered=0.05, late=0.2, late_s=2.0, stale_s=0.8),
}


class Faults:
    """The faults of one run."""

    def __init__(self, world: World, workload: Workload) -> None:
        self._world = world
        self._workload = workload
        self._over = False
        self._ends: dict[str, Callable[[], None]] = {}  # of active faults, by what they affect
        self._damaged: set[str] = set()
        self.began_s = math.inf  # from when the times of the nodes' faults count

    def begin(self) -> None:
        """Schedule the faults of the run."""
        self._world.network.weather = self._world.weather
        if self._world.plan.shape.down_at_seal:
            self._await_seal()
        else:
            self.began_s = self._world.loop.now
            self._schedule(self._world.plan.faults)

    def _schedule(self, faults: Iterable[Fault]) -> None:
        for fault in faults:
            self._world.later(fault.at_s, lambda fault=fault: self._happen(fault))  # type: ignore[misc]

    def _await_seal(self) -> None:
        """Start the jobs. The nodes fail when the plan's seal is sent."""
        world, sends = self._world, self._world.network.on_message

        def watch(source: str, target: str, message: Message) -> None:
            sends(source, target, message)
            rebalancing = message.rebalancing if isinstance(message, ApplyRebalancing) else None
            if (
                rebalancing is not None
                and rebalancing.sealed
                and rebalancing.moved + 1 == world.plan.shape.down_at_seal
            ):
                world.network.on_message, self.began_s = sends, world.loop.now
                self._schedule(fault for fault in world.plan.faults if fault.node)

        world.network.on_message = watch
        self._schedule(fault for fault in world.plan.faults if not fault.node)

    def end(self) -> None:
        """End all faults: nodes run, links work, disks have space."""
        self._over = True
        world = self._world
        world.trace.note("faults", "are over")
        for end in list(self._ends.values()):
            end()
        world.machine_skew_us = [0] * MACHINES
        world.network.heal()  # after them: the end of a storm brings back the plan's usual weather
        for node in world.nodes.values():
            node.disk.crash_after = node.disk.crash_behind = node.disk.crash_staging = None
            node.disk.full = node.disk.failing = False
            node.slow = 1.0
            if node.boot is None:
                world.start(node.name)

    def _happen(self, fault: Fault) -> None:
        if self._over or (fault.node.startswith("cold-") and fault.node not in self._world.nodes):
            return
        self._world.trace.note("fault", str(fault))
        _HAPPENS[fault.kind](self, fault)

    def _until(self, what: str, lasts_s: float, end: Callable[[], None]) -> None:
        """End a fault after some time, or with all others. A fault on the same target replaces it."""

        def over() -> None:
            if self._ends.get(what) is over:
                del self._ends[what]
                self._world.trace.note("fault", f"{what} is over")
                end()

        self._ends[what] = over
        self._world.later(lasts_s, over)

    # ------------------------------------------------------------ processes

    def _crash(self, fault: Fault) -> None:
        self._world.nodes[fault.node].restart_s = fault.lasts_s
        self._world.crash(fault.node)

    def _change_release(self, fault: Fault) -> None:
        assert isinstance(self._world, MixedWorld)
        self._world.install(fault.node, is_earlier=fault.kind == "downgrade")
        self._crash(fault)

    def _finish_upgrade(self, fault: Fault) -> None:
        assert isinstance(self._world, MixedWorld)
        self._world.finish_upgrade()

    def _crash_at_disk(self, fault: Fault) -> None:
        node = self._world.nodes[fault.node]
        node.restart_s, node.disk.crash_after = fault.lasts_s, int(fault.amount)

    def _crash_unflushed(self, fault: Fault) -> None:
        """Crash as soon as this number of batches is not flushed yet."""
        node = self._world.nodes[fault.node]
        node.restart_s, node.disk.crash_behind = fault.lasts_s, int(fault.amount)

    def _crash_staging(self, fault: Fault) -> None:
        """Crash after this number of batches that write, move or delete staged rows."""
        node = self._world.nodes[fault.node]
        node.restart_s, node.disk.crash_staging = fault.lasts_s, int(fault.amount)

    def _crash_all(self, fault: Fault) -> None:
        for name, node in self._world.nodes.items():
            node.restart_s = POWER_CUT_S
            self._world.crash(name, "power cut")

    def _pause(self, fault: Fault) -> None:
        boot = self._world.nodes[fault.node].boot
        if boot is not None:
            self._world.loop.pause(boot)
            self._until(f"pause of {fault.node}", fault.lasts_s, lambda: self._world.loop.resume(boot))

    def _slow_node(self, fault: Fault) -> None:
        boot = self._world.nodes[fault.node].boot
        if boot is not None:
            self._world.loop.slow_down(boot, fault.amount)
            self._until(f"slowness of {fault.node}", fault.lasts_s, lambda: self._world.loop.slow_down(boot, 0.0))

    def _kill_client(self, fault: Fault) -> None:
        self._workload.kill_client(fault.node)

    def _sink(self, fault: Fault) -> None:
        name = f"sink-{fault.number}"
        purge = stream(self._world.plan.seed, f"{name} purges").random() < PURGE_SHARE
        purge &= not self._world.plan.shape.stays_down  # it would be killed while it waits
        purge &= not self._world.plan.shape.workers_stay_away  # it would drop what they have to get
        self._workload.jobs.run_sink(name, fault.lasts_s or PURGE_S * purge, purge=purge, stall_s=fault.amount)

    def _back_up(self, fault: Fault) -> None:
        self._workload.jobs.start(f"backup-{fault.number}", lambda store, random, _: self.backups.take(store, random))

    def _forget_links(self, fault: Fault) -> None:
        """Empty a replica's cache of links, as other buckets would."""
        if found := self._world.replica(fault.node):
            for bucket in list(found[0].links._buckets):
                found[0].links._forget(bucket)

    @cached_property
    def backups(self) -> Backups:
        """The backups that the plan takes."""
        return Backups(self._world)

    def _drop(self, fault: Fault) -> None:
        self._workload.jobs.drop_table(f"drop-{fault.number}", killed_after_s=fault.lasts_s)

    def _keyed_drop(self, fault: Fault) -> None:
        KeyedDrop(self._world, self._workload.jobs, f"drop-{fault.number}").start()

    def _scale(self, fault: Fault) -> None:
        to = to_groups(self._world.routing, int(fault.amount))
        self._workload.jobs.move_buckets(f"mover-{fault.number}", to, killed_after_s=fault.lasts_s)

    def _dying_mover(self, fault: Fault) -> None:
        to = to_groups(self._world.routing, 2)
        self._workload.jobs.move_buckets(f"mover-{fault.number}", to, killed_at=int(fault.amount))

    def _move(self, fault: Fault) -> None:
        self._workload.jobs.move_buckets(f"mover-{fault.number}", None, killed_after_s=fault.lasts_s)

    def _pause_moves(self, fault: Fault) -> None:
        self._workload.jobs.move_buckets(f"mover-{fault.number}", paused)

    def _scale_cold(self, fault: Fault) -> None:
        self._world.change_cold(lambda last: resized(last, 1, int(fault.amount), 0.0))
        self._move_blocks(fault)

    def _move_blocks(self, fault: Fault) -> None:
        self._workload.jobs.move_blocks(f"block-mover-{fault.number}", killed_after_s=fault.lasts_s)

    def _pause_blocks(self, fault: Fault) -> None:
        self._world.change_cold(lambda last: paused_cold(last, fault.amount > 1))

    def _stand_in(self, fault: Fault) -> None:
        self._workload.jobs.stand_in(f"stand-in-{fault.number}", killed_after_s=fault.lasts_s)

    def _cold_dataset(self, fault: Fault) -> None:
        self._workload.jobs.take_dataset(f"dataset-{fault.number}")

    # ------------------------------------------------------------ object stores

    def _store_weather(self, fault: Fault) -> None:
        self._store_is(_STORE_WEATHERS[fault.kind], fault)

    def _store_outage(self, fault: Fault) -> None:
        self._store_is(StoreConditions(refused=1.0, trouble=REFUSALS[int(fault.amount) % len(REFUSALS)]), fault)

    def _store_is(self, conditions: StoreConditions, fault: Fault) -> None:
        objects = self._world.objects
        objects.conditions = conditions

        def clear() -> None:
            objects.conditions = RELIABLE

        self._until("trouble of the object store", fault.lasts_s, clear)

    def _change_store(self, fault: Fault) -> None:
        self._workload.jobs.change_store(f"store-mover-{fault.number}", fault.other, int(fault.amount), fault.lasts_s)

    def _twin(self, fault: Fault) -> None:
        self._workload.jobs.supervise(f"operator-{fault.number}", run_twin(self._world, fault))

    # ------------------------------------------------------------ network

    def _isolate(self, fault: Fault) -> None:
        names = [name for name in (*self._world.nodes, *self._workload.names()) if name != fault.node]
        plan = self._world.plan
        if plan.shape.stays_down:  # so it must be down for the sinks that start later, too
            sinks = [f"sink-{one.number}" for one in plan.faults if one.kind == "sink"]
            names += sinks + [task_name(share, 0, sink) for sink in sinks for share in range(plan.shape.cold_groups)]
        self._cut_links([(fault.node, n) for n in names] + [(n, fault.node) for n in names], fault)

    def _cut(self, fault: Fault) -> None:
        self._cut_links([(fault.node, fault.other), (fault.other, fault.node)], fault)

    def _cut_one_way(self, fault: Fault) -> None:
        self._cut_links([(fault.node, fault.other)], fault)

    def _cut_links(self, links: list[tuple[str, str]], fault: Fault) -> None:
        network = self._world.network
        for source, target in links:
            network.cut(source, target)

        def repair() -> None:
            for source, target in links:
                network.repair(source, target)

        self._until(f"cut {fault.number}", fault.lasts_s, repair)

    def _slow_link(self, fault: Fault) -> None:
        network = self._world.network
        network.slow_down(fault.node, fault.other, fault.amount)
        end = f"slow link from {fault.node} to {fault.other}"
        self._until(end, fault.lasts_s, lambda: network.slow_down(fault.node, fault.other, 0.0))

    def _weather(self, fault: Fault) -> None:
        network = self._world.network
        network.weather = _WEATHERS[fault.number % len(_WEATHERS)]

        def clear() -> None:
            network.weather = self._world.weather

        self._until("weather", fault.lasts_s, clear)

    # ------------------------------------------------------------ disks

    def _slow_disk(self, fault: Fault) -> None:
        node = self._world.nodes[fault.node]
        node.slow = 50.0

        def end() -> None:
            node.slow = 1.0

        self._until(f"slow disk of {fault.node}", fault.lasts_s, end)

    def _throttled_disk(self, fault: Fault) -> None:
        node = self._world.nodes[fault.node]
        assert node.service is not None, "these plans have no other faults"
        node.service._node.flusher._limit_s = 0.0  # a flush in place takes no virtual time
        node.lag_s = lambda: fault.amount

        def end() -> None:
            node.lag_s = lambda: 0.0

        self._until(f"throttled disk of {fault.node}", fault.lasts_s, end)

    def _bad_node(self, fault: Fault) -> None:
        """Make one node far slower than its peers."""
        world = self._world
        node, began = world.nodes[fault.node], world.loop.now
        boot, others = node.boot, [name for name in (*world.nodes, *self._workload.names()) if name != fault.node]
        assert boot is not None and node.service is not None, "these plans have no other faults"
        lags_s = {
            "lagging disk": lambda: 0.3,
            "hung disk": lambda: began + fault.lasts_s - world.loop.now,
            "stalling disk": lambda: max(0.0, 1 - (world.loop.now - began) % 3),
        }

        def set_lag(lag_s: Callable[[], float], turn_s: float, link_s: float) -> None:
            node.lag_s = lag_s
            world.loop.slow_down(boot, turn_s)
            for other in others:
                world.network.slow_down(fault.node, other, link_s)

        if fault.kind in lags_s:
            node.service._node.flusher._limit_s = 0.0  # a flush in place takes no virtual time
        set_lag(lags_s.get(fault.kind, lambda: 0.0), 0.02 * ("starved" in fault.kind), 0.15 * ("far" in fault.kind))
        self._until(f"{fault.kind} of {fault.node}", fault.lasts_s, lambda: set_lag(lambda: 0.0, 0.0, 0.0))

    def _full_disk(self, fault: Fault) -> None:
        disk = self._world.nodes[fault.node].disk
        disk.full = True

        def end() -> None:
            disk.full = False

        self._until(f"full disk of {fault.node}", fault.lasts_s, end)

    def _broken_disk(self, fault: Fault) -> None:
        disk = self._world.nodes[fault.node].disk
        disk.failing = True

        def end() -> None:
            disk.failing = False

        self._until(f"broken disk of {fault.node}", fault.lasts_s, end)

    # ------------------------------------------------------------ loss of a replica's data

    def _lose(self, name: str, how: Callable[[SimDisk], bool]) -> None:
        """Crash a node, and change its folder before it restarts."""
        world = self._world
        if self._over or not world.may_lose():
            return
        disk = world.nodes[name].disk
        world.crash(name, "before it loses data")
        if how(disk):
            world.trace.note("fault", f"{name} has lost data")
            world.lost(name)
        world.start(name)

    def _wipe(self, fault: Fault) -> None:
        def wipe(disk: SimDisk) -> bool:
            disk.wipe()
            if self._world.plan.shape.has_objects:
                self._world.nodes[fault.node].stamp += f" {fault.number}"
                self._workload.jobs.follow_folders(f"router-{fault.number}")
            return True

        self._lose(fault.node, wipe)

    def _old_folder(self, fault: Fault) -> None:
        """Copy a folder, let the node live another boot on it, and restore the copy.

        Only that other boot, recorded by the peers, reveals the old folder (see docs/reference/guarantees.md).
        """
        saved = self._world.nodes[fault.node].disk.copy_folder()

        def put(disk: SimDisk) -> bool:
            disk.put_folder(saved)
            return True

        def put_back() -> None:
            now = self._world.nodes[fault.node].disk.identity
            if now and saved[1] and now["boot"] > saved[1]["boot"] and self._world.boot_is_noted(fault.node):
                self._lose(fault.node, put)

        self._world.later(fault.lasts_s / 2, lambda: self._restart(fault.node))
        self._world.later(fault.lasts_s, put_back)

    def _restart(self, name: str) -> None:
        if not self._over:
            self._world.crash(name)
            self._world.start(name)

    def _flip_log(self, fault: Fault) -> None:
        """Damage a record of the log, or lose its end although it was flushed."""

        def damage(disk: SimDisk) -> bool:
            return disk.engine.lose_end(disk.random) if disk.random.random() < 0.5 else disk.engine.flip_bit()

        self._lose(fault.node, damage)

    def _flip_row(self, fault: Fault) -> None:
        self._lose(fault.node, lambda disk: disk.engine.flip_row_bit(disk.random))

    def _bad_block(self, fault: Fault) -> None:
        """Damage a range of rows. `amount`: whether it may take the second good copy of a timeline."""
        random = stream(self._world.plan.seed, f"bad block {fault.number}")
        self._world.bad_blocks.damage(fault.node, random, fault.lasts_s, may_overlap=bool(fault.amount))

    def _lose_copies(self, fault: Fault) -> None:
        """Stop a replica. As it returns, `amount` replicas get bad blocks; if that is one, another is wiped."""
        world = self._world
        random = stream(world.plan.seed, f"lost copies {fault.number}")
        peers = [name for name in world.routing.storage_nodes(world.nodes[fault.node].group) if name != fault.node]
        random.shuffle(peers)

        def lose() -> None:
            if self._over:
                return
            world.bad_blocks.damage_copies([*peers, fault.node][: int(fault.amount)], fault.node, random)
            if fault.amount == 1:
                world.crash(peers[1], "before it loses data")
                world.nodes[peers[1]].disk.wipe()
                world.lost(peers[1])
                world.start(peers[1])

        world.later(fault.lasts_s, lose)
        self._crash(replace(fault, lasts_s=fault.lasts_s + 0.01))

    # ------------------------------------------------------------ errors that pass

    def _complain(self, fault: Fault) -> None:
        """Restart a node whose database can't be opened for a while, although its data is intact."""
        node = self._world.nodes[fault.node]
        if node.disk.complaint:
            return
        node.disk.complaint = COMPLAINTS[int(fault.amount) % len(COMPLAINTS)]
        self._restart(fault.node)

        def end() -> None:
            node.disk.complaint = ""

        self._until(f"complaint of {fault.node}", fault.lasts_s, end)

    def _complain_beside_loss(self, fault: Fault) -> None:
        """Have another replica of the group lose its data, while this one seems to be damaged.

        That lasts longer than it takes until apparent damage counts as real.
        """
        if self._world.may_lose():
            self._wipe(replace(fault, node=fault.other))
            self._complain(fault)

    # ------------------------------------------------------------ clocks and cold files

    def _clock_jump(self, fault: Fault) -> None:
        self._world.skew_us[fault.node] += int(fault.amount * 1e6)

    def _set_clock(self, fault: Fault) -> None:
        """Make the clock of a node's machine wrong by `amount` seconds; without a node, those of all machines."""
        for machine in [self._world.nodes[fault.node].number] if fault.node else range(MACHINES):
            self._world.machine_skew_us[machine] = int(fault.amount * 1e6)

    def _flip_cold(self, fault: Fault) -> None:
        folder = self._world.nodes[fault.node].cold
        files = folder.files()
        if files:
            self._world.cold_copies_needed = self._world.topology.cold_replicas - 1
            if len(files) > 1 and int(fault.amount) % 3 == 0:
                folder.swap(files[0], files[1 + int(fault.amount) % (len(files) - 1)])
                return
            folder.flip_bit(files[int(fault.amount) % len(files)], int(fault.amount) // 7)

    def _lose_cold(self, fault: Fault) -> None:
        folder = self._world.nodes[fault.node].cold
        files = folder.files()
        if files:
            self._world.cold_copies_needed = self._world.topology.cold_replicas - 1
            folder.lose(files[int(fault.amount) % len(files)])

    def _fail_cold_disk(self, fault: Fault) -> None:
        """Have a disk of a cold node fail for a while; then it works again, or is replaced."""
        folder = self._world.nodes[fault.node].cold
        ordinal, changed = divmod(int(fault.amount), 2)
        name = f"disk-{ordinal}"
        folder.failing.add(name)
        self._world.lost_disks.add(fault.node)

        def end() -> None:
            folder.failing.discard(name)
            if changed:
                self._world.cold_copies_needed = self._world.topology.cold_replicas - 1
                folder.change_disk(name)
            self._operate(fault.node, ordinal, name)

        self._until(f"{name} of {fault.node}", fault.lasts_s, end)

    def _operate(self, node: str, ordinal: int, name: str) -> None:
        """Act as an operator until a disk serves again: retry it, or replace it if it is empty."""
        world = self._world
        found = world.nodes[node]
        if name in found.cold.failing:
            return  # it has failed again; the end of that fault continues here
        disk = None if found.service is None or found.boot is None else found.service.disk_manager.disk(ordinal)
        if disk is not None and found.boot is not None:
            empty = not any(path.parent.name == name for path in found.cold.names)
            serves = disk.state == DISK_SERVES  # with an empty one: it has not been accessed since
            if serves and not empty:
                return
            if serves or not disk.readable:
                message = DiskReplace(ordinal, serves) if empty else DiskRetry(ordinal)
                if serves:
                    world.erased_disks.add((node, ordinal))
                world.loop.spawn(found.boot, _order(found.service, message))
        world.later(OPERATOR_S, lambda: self._operate(node, ordinal, name))


async def _order(service: ColdService, message: Message) -> None:
    with contextlib.suppress(TimeTierError):  # the operator retries
        await service.handle(message)


COMPLAINTS = (
    "Corruption: block checksum mismatch: stored = 1, computed = 2, type = 4  in 000015.sst offset 0 size 160",
    "Invalid argument: Found options incompatible with filesystem: IO error: While open a file for random read: "
    "CURRENT: Too many open files",
    "No space left on device (os error 28)",
)
"""Errors of RocksDB and rocksdict while the data is intact. The first one looks like damage."""

_HAPPENS: dict[str, Callable[[Faults, Fault], None]] = {
    "crash": Faults._crash,
    "late start": Faults._crash,  # of a node whose group has no buckets yet
    "upgrade": Faults._change_release,
    "downgrade": Faults._change_release,
    "finish upgrade": Faults._finish_upgrade,
    "crash at disk": Faults._crash_at_disk,
    "crash unflushed": Faults._crash_unflushed,
    "crash while staging": Faults._crash_staging,
    "crash all": Faults._crash_all,
    "pause": Faults._pause,
    "slow node": Faults._slow_node,
    "isolate": Faults._isolate,
    "cut": Faults._cut,
    "one-way cut": Faults._cut_one_way,
    "slow link": Faults._slow_link,
    "weather": Faults._weather,
    "slow disk": Faults._slow_disk,
    "throttled disk": Faults._throttled_disk,
    **dict.fromkeys(BAD_NODE_FAULTS, Faults._bad_node),
    "full disk": Faults._full_disk,
    "broken disk": Faults._broken_disk,
    "clock jump": Faults._clock_jump,
    "set clock": Faults._set_clock,
    "drop": Faults._drop,
    "keyed drop": Faults._keyed_drop,
    "kill client": Faults._kill_client,
    "flip cold": Faults._flip_cold,
    "lose cold": Faults._lose_cold,
    "fail cold disk": Faults._fail_cold_disk,
    "sink": Faults._sink,
    "backup": Faults._back_up,
    "forget links": Faults._forget_links,
    "cold dataset": Faults._cold_dataset,
    "scale": Faults._scale,
    "dying mover": Faults._dying_mover,
    "move": Faults._move,
    "pause moves": Faults._pause_moves,
    "scale cold": Faults._scale_cold,
    "move blocks": Faults._move_blocks,
    "pause blocks": Faults._pause_blocks,
    "stand-in": Faults._stand_in,
    **dict.fromkeys(_STORE_WEATHERS, Faults._store_weather),
    "store outage": Faults._store_outage,
    "change store": Faults._change_store,
    **dict.fromkeys(("copied cluster", "restored cluster", "new cluster"), Faults._twin),
    "wipe": Faults._wipe,
    "old folder": Faults._old_folder,
    "flip log": Faults._flip_log,
    "flip row": Faults._flip_row,
    "bad block": Faults._bad_block,
    "lost copies": Faults._lose_copies,
    "complaint": Faults._complain,
    "complaint beside a loss": Faults._complain_beside_loss,
}
