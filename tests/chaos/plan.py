"""Which faults a run has, in which order, on whom and for how long: from a seed alone.

Three replicas tolerate one fault, so there is one at a time, and the next one waits until all nodes serve again. The
plan can't know how long that takes; a run ends after its seconds, with as many faults as there was time for. So the
most valuable kinds come first, in an order drawn from the seed. Only a flipped bit stays during the next faults, since
it may be long until anything reads it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from random import Random

REPLICAS = 3  # of each tier, one in each zone
BUSY = (4, 8, 16)  # processes that take the machine's processor time, by the number of the target
SHORTEST_FLAP_S, LONGEST_FLAP_S = 6.0, 60.0
FLAP_SHARE = 0.2  # of a run


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault. `tier`: whom it hits: a tier of nodes, `gateway`, `router`, `zone`, `machine` or `cluster`.

    `first`: it belongs to those that every run has, if there is time. `cuts`: it needs a network that can be cut.
    `objects`: it needs a cold tier in an object store.
    """

    name: str
    tier: str
    shortest_s: float
    longest_s: float
    what: str
    first: bool = False
    cuts: bool = False
    objects: bool = False


KINDS = {
    kind.name: kind
    for kind in (
        Kind("kill-storage", "storage", 0, 0, "kill -9 of a storage node; Ray starts it again", first=True),
        Kind("pause-storage", "storage", 5, 10, "SIGSTOP of a storage node, SIGCONT later", first=True),
        Kind("cut-zone", "zone", 5, 10, "no packet into or out of a zone", first=True, cuts=True),
        Kind("wipe-storage", "storage", 0, 0, "kill -9 of a storage node, and its data are gone", first=True),
        Kind("flap", "storage", 1, 2, "a storage node is paused and goes on, every second or two", first=True),
        Kind("kill-zone", "zone", 5, 8, "kill -9 of a Ray node with all its actors, later started again", first=True),
        Kind("busy", "machine", 5, 10, "4, 8 or 16 busy processes beside the cluster and its clients", first=True),
        Kind("kill-gateway", "gateway", 0, 0, "kill -9 of a gateway; Ray starts it again", first=True),
        Kind("pause-gateway", "gateway", 2, 4, "SIGSTOP of a gateway, SIGCONT later", first=True),
        Kind("flip-bit", "storage", 0, 0, "a bit flips in a table file of a storage node, and stays until it is met"),
        Kind("flap-kill", "storage", 1, 2, "kill -9 of a storage node a second or two after it is back, over and over"),
        Kind("flap-cut", "zone", 1, 2, "a zone is cut off and joined, every second or two", cuts=True),
        Kind("slow-disk", "storage", 5, 10, "each flush of a storage node takes 300 ms more; needs strace"),
        Kind("hung-disk", "storage", 5, 10, "no flush of a storage node returns; needs strace"),
        Kind("slow-two-disks", "storage", 5, 10, "each flush of two replicas takes 2 s more; needs strace"),
        Kind("slow-all-disks", "storage", 5, 10, "each flush of all three replicas takes 2 s more; needs strace"),
        Kind("pause-group", "storage", 8, 10, "SIGSTOP of two replicas, so that their group is down; SIGCONT later"),
        Kind("kill-cache", "cache", 0, 0, "kill -9 of a cache node; Ray starts it again"),
        Kind("pause-cache", "cache", 5, 10, "SIGSTOP of a cache node, SIGCONT later"),
        Kind("kill-cold", "cold", 0, 0, "kill -9 of a cold node while a sink runs"),
        Kind("pause-cold", "cold", 5, 10, "SIGSTOP of a cold node, SIGCONT later"),
        Kind("kill-router", "router", 0, 0, "kill -9 of the Router; Ray starts it again"),
        Kind("restart-storage", "storage", 0, 0, "Ray ends the actor of a storage node and starts it again"),
        Kind("rolling-restart", "cluster", 0, 0, "a new secret, then `timetier restart` with a changed configuration"),
        Kind("upgrade", "cluster", 0, 0, "`timetier upgrade` to the next release; every second time, `--undo`"),
        Kind("lose-files", "cluster", 5, 10, "cold files vanish, then `timetier repair --from-backup`", objects=True),
    )
}


@dataclass(frozen=True, slots=True)
class Fault:
    """One planned fault. `target`: replica or number of the node, number of the zone, or place in `BUSY`.

    `hold_s`: how long it lasts, 0 for one that passes by itself. `seed`: for what it decides meanwhile.
    """

    kind: Kind
    target: int
    hold_s: float
    seed: int = 0

    def describe(self) -> str:
        """Return a readable description."""
        where = {"router": "", "cluster": "", "machine": f" with {BUSY[self.target]} processes"}.get(
            self.kind.tier, f" of {self.kind.tier} {self.target}"
        )
        length = f" for {self.hold_s:.1f} s" if self.hold_s else ""
        return f"{self.kind.name}{where}{length}"


def plan(
    seed: int, seconds: float, *, only: Sequence[str] = (), cuts: bool = True, objects: bool = False
) -> Iterator[Fault]:
    """Faults of a run, without end: first those that every run has, then all kinds, then all over again.

    `seconds`: of the run, for what comes and goes. `only`: names of the kinds to use; all of them if it is empty.
    `cuts`: whether the network can be cut. `objects`: whether the cold tier is in an object store. Raises ValueError
    for an unknown kind, and when none is left.
    """
    unknown = [name for name in only if name not in KINDS]
    if unknown:
        raise ValueError(f"no fault is called {unknown[0]!r}: pass one of {', '.join(KINDS)}")
    if not objects and (needy := [name for name in only if KINDS[name].objects]):
        raise ValueError(f"{needy[0]} needs --object-store")
    kinds = [kind for kind in KINDS.values() if not only or kind.name in only]
    kinds = [kind for kind in kinds if (cuts or not kind.cuts) and (objects or not kind.objects)]
    if not kinds:
        raise ValueError("this machine can't cut a network, and other faults were not asked for")
    random = Random(seed)
    return _faults(kinds, random, min(LONGEST_FLAP_S, max(SHORTEST_FLAP_S, seconds * FLAP_SHARE)))


def each_once(faults: Iterator[Fault]) -> list[Fault]:
    """Return the first fault of each kind in a plan, as short as its kind allows.

    Those of the whole cluster come last: they have to wait for moves and jobs, and hold up the next ones. A bit flips
    right after the wipe, so that it is met during the other faults and the run need not wait for that.
    """
    found: dict[Kind, Fault] = {}
    while (fault := next(faults)).kind not in found:
        is_flap = fault.kind.name.startswith("flap")
        found[fault.kind] = replace(fault, hold_s=SHORTEST_FLAP_S if is_flap else fault.kind.shortest_s)
    ordered = sorted(found.values(), key=lambda fault: fault.kind.tier == "cluster")
    if (flip := found.get(KINDS["flip-bit"])) and (wipe := found.get(KINDS["wipe-storage"])):
        ordered.remove(flip)
        ordered.insert(ordered.index(wipe) + 1, flip)
    return ordered


def _faults(kinds: list[Kind], random: Random, flap_s: float) -> Iterator[Fault]:
    first = [kind for kind in kinds if kind.first]
    rest = [kind for kind in kinds if not kind.first]
    while True:
        for part in (first, rest):
            random.shuffle(part)
            for kind in part:
                yield _fault(kind, random, flap_s)


def _fault(kind: Kind, random: Random, flap_s: float) -> Fault:
    target = random.randrange(REPLICAS)
    length_s = random.uniform(kind.shortest_s, kind.longest_s)
    seed = random.getrandbits(32)
    if kind.name.startswith("flap"):
        return Fault(kind, target, flap_s, seed)
    return Fault(kind, target, length_s, seed)
