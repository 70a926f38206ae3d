"""What a reader makes of a disk that is out: it goes elsewhere at once, and never takes a file on it for missing."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random

import pytest
from fakes.cold_model import cold_file, topology
from msgspec.structs import replace
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.infra.object_stores.store import STORE_REASON
from timetier.cluster.infra.scripting.effects import Call, CallFailed, Script, Sleep
from timetier.cluster.infra.scripting.health.suspicion import Suspicion
from timetier.cluster.model.blocks.block import DecodedBlock, read_index
from timetier.cluster.model.blocks.block_cache import BlockCache
from timetier.cluster.model.blocks.link import FORMAT
from timetier.cluster.model.messages import BlockBytes, Failure, LinkRef, Message
from timetier.cluster.model.placement.cold_placement import ColdPlacement, ObjectPrefix
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.nodes.cache.reader.block_reader import BlockReader
from timetier.cluster.nodes.cache.reader.merged_range import StartOver
from timetier.cluster.nodes.cache.reader.read_timeouts import ReadTimeouts
from timetier.cluster.nodes.cache.reader.settings import ReaderSettings

DATA = cold_file("a")
ENTRY = read_index(DATA).blocks[0]
REF = LinkRef(1, 0, FORMAT, "a", ENTRY.offset, ENTRY.length, ENTRY.crc, b"", b"\xff")
GOOD = BlockBytes(DATA[ENTRY.offset : ENTRY.offset + ENTRY.length])
AWAY = Failure("Unavailable", "disk 1 is failed", {"reason": "disk"})
MISSING = Failure("Corrupt", "a is missing", {"reason": "missing"})
DAMAGED = Failure("Corrupt", "a is damaged", {"reason": "checksum"})


class Reading:
    """Reads one block; `answers`: by replica in the order of asking, one for good, or one after the other."""

    def __init__(
        self,
        answers: Callable[[int, int], Message | CallFailed],
        deadline_s: float = 5.0,
        *,
        shape: Topology | None = None,
        ahead: Sequence[LinkRef] = (),
    ) -> None:
        self.now = 0.0
        self.suspicion = Suspicion(lambda: self.now, first_s=0.1, longest_s=1.0)
        routing = Routing(shape or topology())
        self.order = routing.cold_order(REF.bucket, REF.window_start, REF.cold_group)
        self.asked: list[str] = []
        self.probes: list[Script[None]] = []  # closing one would end the silence
        self._answers = answers
        self.reader = reader = BlockReader(
            routing,
            BlockCache[DecodedBlock](1 << 20),
            self.suspicion,
            Counters(),
            ReadTimeouts(ReaderSettings(attempt_timeout_s=0.5), self.suspicion, lambda: self.now),
            clock=lambda: self.now,
            back_off_s=0.05,
        )
        self._script = reader.read([REF], b"owner-000", deadline_s, ahead=ahead)

    def probe(self) -> None:
        """Have each node of a silent group probed once."""
        for probe in self.reader.probes():
            self.probes.append(probe)
            calls = next(probe)
            assert isinstance(calls, list)
            probe.send([self._answer(call) for call in calls])

    def run(self) -> list[tuple[LinkRef, DecodedBlock]]:
        """What the read brings, or raises."""
        answer: object = None
        while True:
            try:
                effect = self._script.send(answer)
            except StopIteration as end:
                blocks: list[tuple[LinkRef, DecodedBlock]] = end.value
                return blocks
            if isinstance(effect, Sleep):
                self.now += effect.seconds
                answer = None
                continue
            assert isinstance(effect, list)
            answer = [self._answer(call) for call in effect]

    def _answer(self, call: Call) -> Message | CallFailed:
        turn = self.asked.count(call.node)
        self.asked.append(call.node)
        self.now += 0.001
        return self._answers(self.order.index(call.node), turn)


def test_the_next_replica_is_asked_at_once_and_nothing_is_held_against_the_node() -> None:
    reading = Reading(lambda replica, turn: AWAY if replica == 0 else GOOD)
    assert len(reading.run()) == 1
    assert reading.asked == reading.order[:2]
    assert reading.now < 0.01
    assert all(reading.suspicion.is_clean(node) for node in reading.order), "its other disks are well"


def test_a_node_that_had_less_time_than_usual_is_not_suspected_for_being_late() -> None:
    late = CallFailed("", "no block in time", sent=True)
    hasty = Reading(lambda replica, turn: late, deadline_s=0.01)
    with pytest.raises(Unavailable):
        hasty.run()
    assert all(hasty.suspicion.is_clean(node) for node in hasty.order)
    silent = Reading(lambda replica, turn: late if replica == 0 else GOOD)
    assert len(silent.run()) == 1
    assert silent.suspicion.names() == [silent.order[0]]


def test_a_block_with_one_copy_away_and_the_others_damaged_is_not_given_up_as_corrupt() -> None:
    reading = Reading(lambda replica, turn: AWAY if replica == 1 else DAMAGED)
    with pytest.raises(Unavailable):
        reading.run()
    back = Reading(lambda replica, turn: (AWAY if turn < 3 else GOOD) if replica == 1 else DAMAGED)
    assert len(back.run()) == 1


def test_a_file_that_is_away_on_one_node_and_missing_on_the_others_starts_the_read_over_but_is_never_called_lost() -> (
    None
):
    reading = Reading(lambda replica, turn: AWAY if replica == 2 else MISSING)
    with pytest.raises(StartOver) as caught:
        reading.run()
    assert not caught.value.file, "a read that has started over too often ends with Unavailable, not with Corrupt"
    gone = Reading(lambda replica, turn: MISSING)
    with pytest.raises(StartOver) as caught:
        gone.run()
    assert caught.value.file == "a"


def test_all_copies_damaged_is_corrupt_and_all_away_is_unavailable() -> None:
    with pytest.raises(Corrupt):
        Reading(lambda replica, turn: DAMAGED).run()
    with pytest.raises(Unavailable):
        Reading(lambda replica, turn: AWAY).run()


@pytest.mark.parametrize("seed", range(20))
def test_a_read_ends_well_as_soon_as_one_copy_is_good(seed: int) -> None:
    print(f"seed {seed}")
    random = Random(seed)
    until = [random.randrange(4) for _ in range(3)]
    kinds = [random.choice([AWAY, DAMAGED]) for _ in range(3)]
    kinds[random.randrange(3)] = AWAY  # else it is given up, rightly
    reading = Reading(lambda replica, turn: kinds[replica] if turn < until[replica] else GOOD)
    assert len(reading.run()) == 1


def test_a_failing_object_store_is_named_and_its_nodes_are_not_suspected() -> None:
    throttled = Failure("Unavailable", "the object store is throttling", {"reason": STORE_REASON, "retry_after_s": 1.0})
    reading = Reading(lambda replica, turn: throttled)
    with pytest.raises(Unavailable, match="can't be read: the object store is throttling"):
        reading.run()
    assert all(reading.suspicion.is_clean(node) for node in reading.order) and len(reading.asked) < 30


def test_a_refusal_names_the_present_trouble_of_the_object_store() -> None:
    trouble = ["is throttling"]
    reading = Reading(lambda replica, turn: Failure("Unavailable", trouble[-1], {"reason": STORE_REASON}))
    with pytest.raises(Unavailable, match="is throttling"):
        reading.run()
    trouble.append("does not accept the credentials")
    reading.probe()
    with pytest.raises(Unavailable, match="does not accept the credentials"):
        next(reading.reader.read([REF], b"owner-000", reading.now + 5.0))


def test_blocks_are_read_ahead_on_disks_and_in_an_object_store() -> None:
    in_store = replace(topology(), cold_placements=(ColdPlacement(0, 1, ObjectPrefix("s3://b/p")),))
    guess = LinkRef(1, 50, FORMAT, "b", ENTRY.offset, ENTRY.length, ENTRY.crc, b"", b"\xff")
    for shape in (topology(), in_store):
        reading = Reading(lambda replica, turn: GOOD, shape=shape, ahead=[guess])
        assert len(reading.run()) == len(reading.asked) == 2
