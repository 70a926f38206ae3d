"""Bad blocks on the disks of replicas, and which timelines they may leave with too few good copies."""

from __future__ import annotations

from itertools import combinations
from random import Random
from typing import TYPE_CHECKING

from timetier.cluster.base.support.key_ranges import KeyRange, common, covers, only, union, within, without
from timetier.cluster.model.keys import is_system, timeline_key
from timetier.cluster.model.messages import ABOVE_ALL
from timetier.cluster.nodes.replica.state.lost_timelines import timeline_in, with_their_buckets
from timetier.cluster.nodes.replica.state.row_kinds import ITEM, LOG, end_of

from .checks.version_cache import EFFECTS
from .plan import BUCKETS, TABLE

if TYPE_CHECKING:
    from .world import World

SCRUB_S = 0.5  # between two reads of a block that nobody else meets
EVERYTHING = [(b"", ABOVE_ALL)]
_OF_TIMELINES = (b"L", b"M", b"R", b"K", b"I", b"P")


class BadBlockFaults:
    """Those of one run. `at_risk`: timelines that two replicas of a group have lost at the same time."""

    def __init__(self, world: World) -> None:
        self.at_risk: list[KeyRange] = []
        self._world = world
        self._hit: dict[str, list[KeyRange]] = {}  # by node, since all replicas were last whole

    def damage(self, name: str, random: Random, found_after_s: float, *, may_overlap: bool) -> None:
        """Make some rows of a replica unreadable. Unless it `may_overlap`, each timeline keeps two good copies."""
        world, folder = self._world, self._world.nodes[name].disk.engine
        names = sorted(folder.synced)
        if not names or world.nodes[name].boot is None:
            return
        kind = random.choice([*sorted({one[:1] for one in names}), *(b"L", b"M", b"R")])
        first = random.choice([at for at, one in enumerate(names) if one[:1] == kind] or [0])
        last = min(first + random.choice([0, 1, 3, 10]), len(names) - 1)
        block = names[first - 1] + b"\0" if first and random.random() < 0.3 else names[first], names[last] + b"\0"
        self._add(name, block, found_after_s, may_overlap=may_overlap)

    def damage_copies(self, names: list[str], lagging: str, random: Random) -> None:
        """Make rows of the same few timelines unreadable on several replicas, mostly where another one lags."""
        world = self._world
        rows = sorted(name for name in world.nodes[names[0]].disk.engine.synced if name.startswith(ITEM))
        rows = [name for name in rows if not is_system(key := timeline_in(name[1:])) and key != EFFECTS]
        missed = [name for name in rows if name not in world.nodes[lagging].disk.engine.synced]
        for key in sorted({timeline_in(random.choice(some)[1:]) for some in (rows, missed, missed) if some}):
            for name in names:
                prefix = random.choice([ITEM, ITEM, ITEM, LOG]) + key
                if its := sorted(one for one in world.nodes[name].disk.engine.synced if one.startswith(prefix)):
                    first = random.randrange(len(its))
                    last = min(first + random.choice([0, 1, 3, 100]), len(its) - 1)
                    self._add(name, (its[first], its[last] + b"\0"), 0.2, may_overlap=True)

    def _add(self, name: str, block: KeyRange, found_after_s: float, *, may_overlap: bool) -> None:
        world, folder = self._world, self._world.nodes[name].disk.engine
        if self._note(name, _timelines_in(block), may_overlap=may_overlap):
            world.trace.note("fault", f"{name} has a bad block from {block[0]!r} to {block[1]!r}")
            world.counters["bad blocks"] += 1
            world.counters["bad blocks during a rejoin"] += self._has_learner()
            folder.bad_blocks.append(block)
            world.later(found_after_s, lambda: self._scrub(name))

    def lose_all(self, name: str) -> None:
        self._note(name, EVERYTHING, may_overlap=True)

    def _note(self, name: str, hit: list[KeyRange], *, may_overlap: bool) -> bool:
        world = self._world
        if not any(node.disk.is_hurt() for node in world.nodes.values()) and not self.has_lost():
            self._hit = {}
        if not self._hit and self._has_learner():
            self._hit = {other: EVERYTHING for other, node in world.nodes.items() if node.disk.replaced}
        planned = self._hit | {name: union([*self._hit.get(name, []), *hit])}
        pairs = [pair for pair in combinations(planned, 2) if len({world.nodes[one].group for one in pair}) == 1]
        twice = union(keys for one, other in pairs for keys in common(planned[one], planned[other]))
        if without(twice, self.at_risk) and not may_overlap:
            return False
        self._hit, self.at_risk = planned, union([*self.at_risk, *twice])
        return True

    def _has_learner(self) -> bool:
        return any(node.disk.replaced for node in self._world.nodes.values())

    def _scrub(self, name: str) -> None:
        """Read the bad blocks of a replica, until they are gone."""
        world, node = self._world, self._world.nodes[name]
        if node.disk.engine.bad_blocks and node.disk.engine in node.disk.engines.values():
            if node.boot is not None and world.replica(name) is not None:
                world.loop.spawn(node.boot, _read_bad_block(world, name))
            world.later(SCRUB_S, lambda: self._scrub(name))

    def has_lost(self) -> bool:
        """Return whether a running replica abstains for any timeline."""
        found = filter(None, (self._world.replica(name) for name in self._storage()))
        return any(replica.core.quarantine.lost for replica, _ in found)

    def unhealed(self) -> str:
        """Return a replica that has damage, or has lost a timeline of which there were always two good copies."""
        for name in self._storage():
            found = self._world.replica(name)
            if found is None or self._world.nodes[name].disk.engine.bad_blocks:
                return f"{name} has a bad block, or no database"
            lost = found[0].core.quarantine.lost.items
            if healable := without(lost, self.at_risk) if not self._moves(name) else []:
                return f"{name} has lost {healable}"
            if lost and not self._world.nodes[name].service._relearner.subjects(found[0]) and not self._moves(name):
                return f"{name} does not name what it has lost: {lost}"
        return ""

    def spared_owners(self) -> list[str]:
        """Return the owners whose timelines have always had two good copies."""
        keys = {owner: timeline_key(TABLE.encode(), owner.encode(), BUCKETS) for owner in self._world.plan.shape.owners}
        return [owner for owner, key in keys.items() if not covers(self.at_risk, key)]

    def _moves(self, name: str) -> bool:
        found = self._world.replica(name)
        return found is not None and (rebalancing := found[0].handover.rebalancing) is not None and not rebalancing.done

    def _storage(self) -> list[str]:
        return [name for name, node in self._world.nodes.items() if node.tier == "storage"]


async def _read_bad_block(world: World, name: str) -> None:
    if (found := world.replica(name)) is not None and (blocks := world.nodes[name].disk.engine.bad_blocks):
        world.nodes[name].service._life_cycle.end_after_error(found[1].error_at(blocks[0]))


def _timelines_in(block: KeyRange) -> list[KeyRange]:
    """Return the timelines that may have a row in a block, or whose links may."""
    if within([block], b"S", b"T") or within([block], b"U", b"V"):
        return EVERYTHING  # it depends on what is being staged when the block is found
    hit = [
        (timeline_in(low[1:]), only(timeline_in(high[1:]))[1] if high.startswith(kind) else ABOVE_ALL)
        for kind in _OF_TIMELINES
        for low, high in within([block], kind, end_of(kind))
    ]
    return with_their_buckets(hit, BUCKETS)
