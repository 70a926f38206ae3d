"""A replica that has restarted writes without a Prepare, and never displaces what its earlier boot has got chosen."""

from __future__ import annotations

import pytest
from clusters.storage_cluster import StorageCluster
from groups.replica_group import key_of
from groups.scripted_group import ALICE, FIRST, SECOND, THIRD, ScriptedGroup, rid
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.model.keys import item_key, priority
from timetier.cluster.model.messages import (
    OK,
    PUT,
    Accept,
    Accepts,
    Prepare,
    Settle,
    Write,
    Written,
    pack_i64,
    pack_u32,
    unpack_i64,
)
from timetier.cluster.nodes.replica.state.rows import OFFERED

OTHER = next(key for key in map(key_of, "abcdefghijk") if priority(key, 3)[0] == FIRST)
PATHS = {"single accept": ([ALICE], 1), "flight": ([ALICE, OTHER], 1), "several items": ([ALICE], 2)}
on_every_path = pytest.mark.parametrize("path", PATHS)


class Group(ScriptedGroup):
    """Its timelines have one entry, of the first replica's first boot."""

    def __init__(self, path):
        super().__init__(1)
        self.timelines, self.items = PATHS[path]
        assert self.version_of(self.write(1)) == 1
        self.run(3.0)
        self.members[FIRST].engine.sync()  # its meta rows, so that the next boot knows the entries as chosen

    def write(self, number, replica=FIRST):
        count = len(self.timelines)
        keys = [item_key(number, bytes([item])) for item in range(self.items)] * count
        requests = [rid(number)] * count, pack_i64([0] * count), pack_i64([-1] * count), pack_u32([self.items] * count)
        items = bytes([PUT]) * len(keys), keys, [b"%d" % number] * len(keys)
        return self.send(replica, Write(1, self.timelines, *requests, *items, 5_000))

    def version_of(self, token):
        self.run_until(lambda: token in self.answers)
        answer = self.answers.pop(token)
        assert isinstance(answer, Written)
        assert set(answer.outcomes) == {OK}
        (version,) = set(unpack_i64(answer.versions))
        return version

    def cut_power(self):
        """Restart the first replica without what it had not flushed, once its last messages have arrived."""
        self.members[FIRST].engine.crash(keep=0)
        self.crash(FIRST)
        self.run(0.01)
        self.start(FIRST)
        self.run_until(lambda: self.votes(FIRST))

    def counted(self, name):
        return self.replica(FIRST).core.counters.totals[name]

    def second_entry(self, replica):
        found = self.replica(replica)
        return found.acceptor.read_value(found.core.timelines.of(ALICE), 2).values[0]


@on_every_path
def test_the_first_write_after_a_restart_needs_neither_a_prepare_nor_a_second_flush(path):
    group = Group(path)
    group.cut_power()
    group.holds = lambda source, target, message: target == FIRST
    token = group.write(2)
    group.run(0.02)
    group.release()
    assert group.version_of(token) == 2
    assert group.version_of(group.write(3)) == 3
    assert (group.counted("prepares"), group.counted("own_votes_for_offers")) == (0, 0)


@on_every_path
def test_with_one_peer_down_the_proposer_votes_in_its_place_without_a_time_out(path):
    group = Group(path)
    group.cut_power()
    group.crash(THIRD)
    began = group.now
    assert group.version_of(group.write(2)) == 2
    assert group.now - began < group.settings.accept_timeout_s
    assert (group.counted("prepares"), group.counted("own_votes_for_offers")) == (0, len(group.timelines))


def test_an_offer_yields_to_the_chosen_value_of_an_earlier_boot():
    for path in PATHS:
        group = Group(path)
        group.write(2)
        group.cut_power()  # both peers have accepted, which a reader may have seen
        group.crash(THIRD)
        assert group.version_of(group.write(3)) == 3
        assert group.second_entry(FIRST) == b"2"


def test_an_offer_that_no_peer_has_accepted_is_outranked_also_after_a_restart():
    for path in PATHS:
        group = Group(path)
        group.write(2)
        group.cut_power()
        group.holds = lambda source, target, message: source == FIRST and isinstance(message, Accept | Accepts)
        group.write(3)
        group.run(0.5)
        group.cut_power()
        group.crash(THIRD)
        group.call(SECOND, Settle([ALICE], pack_i64([2]), 2_000))
        assert group.second_entry(SECOND) == b"2"


def test_an_offer_is_acknowledged_only_with_two_votes():
    for path in PATHS:
        group = Group(path)
        group.cut = {frozenset((FIRST, SECOND))}
        group.write(2)  # only the third replica ever has it
        group.cut = set()
        group.cut_power()
        group.cut_off(THIRD)
        assert group.version_of(group.write(3)) == 2
        assert group.counted("prepares") == 0
        group.members[FIRST].memory[:] = bytes(len(group.members[FIRST].memory))
        group.crash(SECOND)
        group.cut = set()
        group.cut_power()
        group.call(THIRD, Settle([ALICE], pack_i64([2]), 2_000))
        assert group.second_entry(THIRD) == b"3"


def test_a_promise_keeps_the_proposer_from_voting_for_its_offer():
    for path in PATHS:
        group = Group(path)
        group.cut_power()
        group.cut_off(THIRD)
        token = group.write(2)
        group.inject(THIRD, FIRST, Prepare(ALICE, 2, (1, group.replica(THIRD).core.boot_id)))
        assert group.version_of(token) == 2
        assert group.replica(FIRST).core.timelines.of(ALICE).ballot[0] > 1


def test_a_chosen_offer_is_loaded_with_the_ballot_that_chose_it():
    group = Group("single accept")
    group.cut_power()
    ballot = group.replica(FIRST).core.first_ballot
    group.holds = lambda source, target, message: target == FIRST
    token = group.write(2)
    group.run(0.02)
    assert group.replica(FIRST).core.timelines.of(ALICE).accepted == OFFERED
    group.release()
    assert group.version_of(token) == 2
    group.cut_power()
    timeline = group.replica(FIRST).core.timelines.of(ALICE)
    assert (timeline.chosen, timeline.ballot) == (2, ballot)


@on_every_path
def test_behind_a_closed_gate_a_prepare_comes_first(path):
    group = Group(path)
    group.cut_power()
    group.replica(FIRST).core.makes_offers = False
    assert group.version_of(group.write(2)) == 2
    assert group.counted("prepares") == len(group.timelines)


def test_a_reader_does_not_wait_for_an_offer_that_the_peers_ignore():
    group = Group("single accept")
    group.cut_power()
    group.holds = lambda source, target, message: isinstance(message, Accept) and not message.ballot[0]
    token = group.write(2)
    group.call(FIRST, Settle([ALICE], pack_i64([2]), 2_000))
    assert group.version_of(token) == 2


@pytest.mark.medium
def test_a_node_offers_once_it_has_caught_up(tmp_path):
    async def run():
        async with StorageCluster(tmp_path) as cluster:
            for number in range(3):
                await cluster.stop(number)
            node = await cluster.start(0)
            assert node._life_cycle.replica is not None
            core = node._life_cycle.replica.core
            while_alone = core.makes_offers
            await cluster.start(1)
            await wait_for(lambda: node.status()["catch_up"]["is_caught_up"])
            assert (while_alone, core.makes_offers) == (False, True)

    virtual_time.run(run())
