"""Two storage groups of pure replicas between which buckets move, one step at a time."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import TypeVar

import msgspec
from fakes.memory_engine import MemoryEngine
from timetier.cluster.base.node_names import NodeName
from timetier.cluster.errors import TimeTierError
from timetier.cluster.infra.scripting.effects import CallFailed, Script, Sleep
from timetier.cluster.model.keys import bucket_of, timeline_key
from timetier.cluster.model.messages import (
    ApplyRebalancing,
    AskBootIds,
    AskSame,
    Message,
    Pong,
    Same,
    Written,
    pack_i64,
    unpack_i64,
)
from timetier.cluster.model.placement.rebalancing import GroupShare, Rebalancing, moving_buckets, share_of
from timetier.cluster.model.placement.static_map import load_map
from timetier.cluster.nodes.replica.replica import Replica
from timetier.cluster.nodes.replica.upkeep.handover import PLACEMENT_KEY, stored_rebalancing
from timetier.cluster.nodes.storage.bucket_copies import BucketCopy

from groups.replica_group import ReplicaGroup, write_message

T = TypeVar("T")
BUCKETS = 128  # the minimum for two groups
MAP = load_map(BUCKETS)
MOVING: list[int] = moving_buckets(MAP, 1, 2).tolist()
Where = tuple[int, int]
"""A replica: group, number."""


def moving_key(number: int = 0) -> bytes:
    """Return the key of a timeline in one of the buckets that move."""
    names = (timeline_key(b"t", b"o%d" % at, BUCKETS) for at in range(10_000))
    return next(islice((key for key in names if bucket_of(key) in MOVING), number, None))


class _Side(ReplicaGroup):
    """One of the two groups. Replicas restart with the buckets that they have served."""

    def __init__(self, number: int, seed: int, owned: Sequence[int]) -> None:
        self.group = number
        self.first = owned
        super().__init__(seed, buckets=BUCKETS, owned=owned)

    def start(self, number: int) -> None:
        rebalancing = stored_rebalancing(self.members[number].engine.get(PLACEMENT_KEY))
        share = GroupShare(frozenset(self.first)) if rebalancing is None else share_of(MAP, rebalancing, self.group)
        self.owned = sorted(share.owned)
        super().start(number)
        if rebalancing is not None:
            self.replica(number).handover.resume(share)


class RebalancingGroups:
    """Groups 0 and 1. All buckets that move do so in one batch."""

    def __init__(self, seed: int = 1) -> None:
        self.groups = [_Side(0, seed, range(BUCKETS)), _Side(1, seed + 1, ())]
        self.rebalancing = Rebalancing(1, 1, 2)
        self.away: set[Where] = set()  # replicas that receive no states and can't be called

    def replica(self, place: Where) -> Replica:
        return self.groups[place[0]].replica(place[1])

    # ---- states

    def tell(self, rebalancing: Rebalancing | None = None) -> None:
        """Have all replicas apply a state, and make that durable."""
        self.rebalancing = rebalancing or self.rebalancing
        for group in range(2):
            for number in range(3):
                if (group, number) not in self.away:
                    self.apply((group, number))

    def apply(self, place: Where, *, learns: bool = False) -> None:
        """Have one replica apply the present state."""
        handover = self.replica(place).handover
        handover.place(self.rebalancing, share_of(MAP, self.rebalancing, place[0], handover.rebalancing), learns=learns)
        self._rest(place)

    def prepare(self, place: Where) -> None:
        """Have a replica prepare for a state in which the batch is sealed, as nodes do before they apply it."""
        sealed = msgspec.structs.replace(
            self.rebalancing, version=self.rebalancing.version + 1, batch=len(MOVING), sealed=True
        )
        handover = self.replica(place).handover
        for _ in handover.leave(share_of(MAP, sealed, place[0], handover.rebalancing)):
            self._rest(place)

    def next(self, **changes: object) -> None:
        """Advance to another state, and send it to all replicas."""
        self.tell(msgspec.structs.replace(self.rebalancing, version=self.rebalancing.version + 1, **changes))

    def seal(self) -> None:
        """Begin to move all buckets, and seal them."""
        self.next(batch=len(MOVING))
        self.next(sealed=True)

    def arrive(self) -> None:
        """Let the new owners serve the batch."""
        self.next(sealed=False, batch=0, moved=0 if self.rebalancing.back else len(MOVING))

    def turn(self) -> None:
        """Have buckets move in the other direction from here on."""
        version = self.rebalancing.version + 1
        turns = (*self.rebalancing.turns, (version, self.rebalancing.moved))
        self.next(back=not self.rebalancing.back, turns=turns)

    def move(self, *to: Where) -> None:
        """Move all buckets; these replicas copy them, or all that are not away."""
        self.seal()
        group = 0 if self.rebalancing.back else 1
        for place in to or [(group, number) for number in range(3) if (group, number) not in self.away]:
            self.copy(place)
        self.arrive()

    # ---- copying

    def copy(self, place: Where, *, flush: bool = True) -> None:
        """Have a replica copy all sealed buckets that it lacks. Raises Unavailable."""
        self.drive(self._copy_of(place).complete(self.replica(place).handover.version))
        if flush:
            self._rest(place)

    def preview(self, place: Where) -> int:
        """Have a replica copy what the old group has now, while that serves. Return how many timelines were behind."""
        behind = self.drive(self._copy_of(place).preview(self.replica(place).handover.version))
        self._rest(place)
        return behind

    def _copy_of(self, place: Where) -> BucketCopy:
        group = self.groups[place[0]]
        nodes = {number: [f"storage-{number}-{replica}" for replica in range(3)] for number in range(2)}
        wanted = self.replica(place).handover.wanted()
        return BucketCopy(lambda work: work(self.replica(place)), lambda: group.now, nodes, wanted)

    def _rest(self, place: Where) -> None:
        """Let what a replica has just done reach its disk and its peers."""
        group, (_, number) = self.groups[place[0]], place
        group.pump(number)
        self.replica(place).durable(group.now, group.members[number].engine.sync())
        group.run(0.01)

    def drive(self, script: Script[T]) -> T:
        """Run a script that calls replicas."""
        answers: object = None
        while True:
            try:
                effect = script.send(answers)
            except StopIteration as end:
                result: T = end.value
                return result
            if isinstance(effect, Sleep):
                for group in self.groups:
                    group.run(effect.seconds)
                answers = 0.0
            else:
                answers = [self.ask(call.node, call.message) for call in effect]

    def ask(self, node: str, message: Message) -> Message | CallFailed:
        """Call a replica by its name, such as "storage-0-2"."""
        place = NodeName.parse(node)[1:]
        if place in self.away or not self.groups[place[0]].votes(place[1]):
            return CallFailed(node, "away", sent=False)
        if isinstance(message, AskBootIds):
            return self.replica(place).boot_ids()
        if isinstance(message, ApplyRebalancing):
            assert message.rebalancing == self.rebalancing, "there is one growth at a time"
            self.apply(place)
            return Pong()
        try:
            return self.groups[place[0]].call(place[1], message)
        except TimeTierError as error:
            return CallFailed(node, error.message, sent=True)

    # ---- requests

    def write(self, place: Where, key: bytes, value: bytes, *, seen: int = 0, request_id: bytes = b"") -> int:
        """Write an item, and return the version with it."""
        message = write_message(key, request_id or value.ljust(16), [(1, value, value)], seen=seen)
        answer = self.groups[place[0]].call(place[1], message)
        assert isinstance(answer, Written)
        assert answer.outcomes == b"\x00", answer
        return unpack_i64(answer.versions)[0]

    def attempt(self, place: Where, key: bytes, value: bytes, *, seen: int = 0) -> None:
        """Send a replica a write, and let it try for a while; it may serve the timeline or not."""
        group = self.groups[place[0]]
        group.send(place[1], write_message(key, value.ljust(16), [(1, value, value)], seen=seen, timeout_ms=50))
        group.run(0.1)

    def confirms(self, group: int, key: bytes, version: int) -> int:
        """Return how many replicas of a group confirm a reader's copy of a timeline as the last version."""
        confirmed = 0
        for number in range(3):
            if (group, number) not in self.away and self.groups[group].votes(number):
                digest = self.replica((group, number)).core.versions.digest(key)
                answer = self.groups[group].call(number, AskSame(digest, pack_i64([version])))
                assert isinstance(answer, Same)
                confirmed += not answer.others
        return confirmed

    def write_alone(self, place: Where, key: bytes, value: bytes, *others: int) -> None:
        """Have a replica propose a value that only it and these others accept; nobody learns that it is chosen."""
        group, (_, number) = self.groups[place[0]], place
        pairs = {frozenset((number, other)) for other in range(3) if other != number and other not in others}
        group.cut |= pairs
        group.send(number, write_message(key, value.ljust(16), [(1, value, value)], seen=0, timeout_ms=50))
        group.run_until(lambda: all(group.replica(n).core.timelines.of(key).record for n in (number, *others)))
        for other in others:  # their votes get lost
            group.cut.add(frozenset((number, other)))
        group.events = [event for event in group.events if event.kind != "peer"]
        group.run(0.2)
        group.cut.clear()

    def lose(self, place: Where, *, hears: bool = True) -> None:
        """Have a replica lose its data, and copy what its peers serve now: nothing, as far as a test needs it.

        `hears`: whether it applies the current state of the rebalancing.
        """
        group, (_, number) = self.groups[place[0]], place
        member = group.members[number]
        member.engine, member.memory = MemoryEngine(), bytearray(len(member.memory))
        group.incarnations[number] += 1
        group.start(number)
        group.run_until(lambda: group.votes(number))
        if hears:
            self.apply(place, learns=True)
