"""Lists of timelines while replicas crash, pause and lose messages: every acknowledged write is in them, by a seed."""

from __future__ import annotations

import random
from typing import Any

import pytest
from groups.replica_group import BUCKETS, ReplicaGroup, write_message
from support.client_settings import client_settings
from support.play_script import play_script
from support.topologies import small_topology
from timetier.cluster.access.catalog.timeline_listing import ListedTimeline, _judge, list_timelines
from timetier.cluster.errors import TimeTierError
from timetier.cluster.infra.scripting.effects import Call, CallFailed, Sleep
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.keys import bucket_prefix, timeline_key
from timetier.cluster.model.messages import IS_OPEN, IS_UNSURE, OK, OwnersList, Written, failure, pack_i64

OWNERS = [b"owner-%d" % number for number in range(12)]


class World:
    """A group of replicas, and writers that note what was acknowledged: a number of items for each timeline."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.group = ReplicaGroup(seed)
        self.group.loss = self.random.choice((0.0, 0.1))
        self.view = View(
            small_topology(buckets=BUCKETS), now=lambda: self.group.now, random=self.random, settings=client_settings()
        )
        self.sent: dict[bytes, int] = {}
        self.acked: dict[bytes, int] = {}
        self.waiting: dict[int, tuple[bytes, int]] = {}
        self.number = 0

    def disturb(self) -> None:
        """Write, and now and then crash, pause or wake a replica; at most one of three is away."""
        group, dice = self.group, self.random
        for _ in range(dice.randint(0, 3)):
            key = timeline_key(b"t", dice.choice(OWNERS), BUCKETS)
            self.number += 1
            items = self.sent[key] = self.sent.get(key, 0) + 1
            message = write_message(key, self.number.to_bytes(16, "big"), [(items, b"", b"x")])
            self.waiting[group.send(dice.randrange(3), message)] = key, items
        away = [n for n in range(3) if not group.votes(n)]
        roll = dice.random()
        if away and roll < 0.3:
            if away[0] in group.paused:
                group.resume(away[0])
            elif group.members[away[0]].replica is None:
                group.start(away[0])
        elif not away and roll < 0.1:
            dice.choice((group.crash, group.pause))(dice.randrange(3))
        group.run(dice.uniform(0.0, 0.01))
        for token in [token for token in self.waiting if token in group.answers]:
            key, _ = self.waiting.pop(token)
            answer = group.answers.pop(token)
            if isinstance(answer, Written) and answer.outcomes[0] == OK:
                self.acked[key] = self.acked.get(key, 0) + 1

    def carry_out(self, effect: list[Call] | Sleep) -> Any:
        """Return the outcome of an effect, with disturbances before each call."""
        if isinstance(effect, Sleep):
            self.group.run(effect.seconds)
            return self.group.now
        return [self._call(call) for call in effect]

    def _call(self, call: Call) -> Any:
        self.disturb()
        number = int(call.node[-1])
        if not self.group.votes(number):
            return CallFailed(call.node, "it is away", sent=False)
        try:
            token = self.group.send(number, call.message)
        except TimeTierError as error:
            return failure(error)
        for _ in range(200):
            if token in self.group.answers:
                return self.group.answers.pop(token)
            self.group.run(0.001)
        return CallFailed(call.node, "no answer", sent=True)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_every_acknowledged_write_is_in_the_next_list(seed: int) -> None:
    world = World(seed)
    seen: dict[bytes, int] = {}
    for _ in range(25):
        for _ in range(world.random.randint(0, 6)):
            world.disturb()
        before = dict(world.acked)
        found: list[ListedTimeline] = []
        cursor = bucket_prefix(0)
        while cursor:
            part, cursor = play_script(list_timelines(world.view, b"t", b"owner", cursor, 5), world.carry_out)
            found += part
        names = [one.timeline for one in found]
        assert names == sorted(set(names))
        assert before.keys() <= set(names)
        for one in found:
            if one.is_sure:
                assert before.get(one.timeline, 0) <= one.items <= world.sent[one.timeline]
                assert seen.get(one.timeline, 0) <= one.items, "it goes back behind what another list has shown"
                seen[one.timeline] = one.items
    assert sum(one.is_sure for one in found) > 0


def listing(version: int, flags: int = 0, items: int | None = None) -> OwnersList:
    """Return a replica's answer about one timeline; without `items` it has only listed versions."""
    columns = pack_i64([version]), bytes([flags]), pack_i64([0]), pack_i64([items or 0]), pack_i64([0])
    return OwnersList([b"a"], *columns, b"", [], only_versions=items is None)


@pytest.mark.parametrize("needs_items", [False, True])
def test_a_doubt_about_a_horizon_does_not_lower_a_listed_version(needs_items: bool) -> None:
    listed, floors = _judge([listing(1, IS_UNSURE, 0), listing(1, IS_OPEN)], {b"a"}, needs_items=needs_items)
    assert (listed, floors[b"a"].version, floors[b"a"].is_doubted) == ({}, 2, True)


def test_figures_come_only_from_a_replica_that_has_counted_and_is_not_behind() -> None:
    counted = listing(1, items=7)
    for flags in (0, IS_UNSURE):
        one = _judge([listing(1, flags), counted], {b"a"}, needs_items=True)[0][b"a"]
        assert (one.items, one.is_sure) == (7, not flags)
    for answers in ([listing(2), counted], [listing(1, IS_OPEN), counted], [listing(2), listing(2)]):
        listed, floors = _judge(answers, {b"a"}, needs_items=True)
        assert (listed, floors[b"a"].version) == ({}, 2)
