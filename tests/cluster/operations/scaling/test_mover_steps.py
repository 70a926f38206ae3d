"""The steps of a move, as scripts whose calls the test answers."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random

import msgspec
import pytest
from support.client_settings import client_settings
from support.topologies import small_topology
from timetier.cluster.infra.scripting.effects import CallFailed, Sleep
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.messages import ApplyRebalancing, Arrived, AskArrived, Pong, ReadItems, Write, unpack_i64
from timetier.cluster.model.placement.rebalancing import LEAST_BATCHES, Rebalancing, moving_buckets
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.operations.scaling.mover import Mover
from timetier.cluster.operations.scaling.placement_log import turned_back, write_rebalancing

BUCKETS = 128  # the minimum for two groups


def make_view(now: Callable[[], float] = lambda: 0.0) -> View:
    return View(
        small_topology(buckets=BUCKETS, storage_groups=2, cache_nodes=1),
        now=now,
        random=Random(1),
        settings=client_settings(),
    )


def announce(mover: Mover, rebalancing: Rebalancing) -> list[str]:
    """Have a state told to nodes that all confirm it. Return them in the order of the calls."""
    told: list[str] = []
    script = mover.announce(rebalancing)
    with suppress(StopIteration):
        step = next(script)
        while True:
            told += [] if isinstance(step, Sleep) else [" ".join(call.node[-3:] for call in step)]
            step = script.send(0.0 if isinstance(step, Sleep) else [Pong() for _ in step])
    return told


def test_new_owners_hear_of_a_seal_when_the_old_ones_have_applied_it() -> None:
    mover, groups = Mover(make_view()), ["0-0 0-1 0-2", "1-0 1-1 1-2"]
    assert announce(mover, Rebalancing(7, 1, 2, batch=8, sealed=True)) == groups
    assert announce(mover, Rebalancing(8, 1, 2, moved=8)) == [" ".join(groups)]
    assert announce(mover, Rebalancing(9, 1, 2, moved=8, batch=8, sealed=True, back=True)) == groups[::-1]


def test_a_silent_node_is_not_waited_for_unless_it_is_needed() -> None:
    script = Mover(make_view()).announce(Rebalancing(7, 1, 2, batch=8, sealed=True))
    first = next(script)
    assert isinstance(first, list)
    assert all(call.quiet_s + call.silence_s < 0.2 for call in first)
    script.send([Pong(), *(CallFailed(call.node, "silent", sent=True) for call in first[1:])])
    second = script.send(0.0)
    assert isinstance(second, list)
    assert [call.node for call in second if call.silence_s > 0.2] == [call.node for call in first[1:]]


def test_nodes_that_copy_for_long_are_seldom_asked() -> None:
    now_s, rounds = 0.0, 0
    script = Mover(make_view(lambda: now_s)).advance(Rebalancing(7, 1, 2, batch=8))
    step = next(script)
    while now_s < 10:
        if isinstance(step, Sleep):
            now_s += step.seconds
            step = script.send(now_s)
        else:
            rounds += 1
            step = script.send([Arrived(7, -1, False, 0) for _ in step])
    assert rounds < 100


@pytest.mark.parametrize("deaf", ["storage-0-0", "storage-1-2"])
def test_a_seal_reaches_a_replica_that_has_missed_it_when_the_copy_needs_that_one(deaf: str) -> None:
    """The majority that has applied it includes a replica that has lost its data, or has stopped since."""
    now_s, is_told = 0.0, False
    view, seal = make_view(lambda: now_s), Rebalancing(7, 1, 2, batch=8, sealed=True)
    view.suspicion.blame(deaf, CallFailed(deaf, "silent", sent=True))
    script = Mover(view).advance(seal)
    step = next(script)
    while isinstance(step, Sleep) or not isinstance(step[0].message, Write):  # that of the next state
        assert now_s < 5, "the batch stays sealed"
        if isinstance(step, Sleep):
            now_s += step.seconds
            step = script.send(now_s)
            continue
        is_told |= now_s > 2 and (deaf, ApplyRebalancing(seal)) in [(call.node, call.message) for call in step]
        step = script.send([Arrived(7, -1, is_told, 0) if call.message == AskArrived() else Pong() for call in step])
    assert is_told


def test_a_batch_is_not_sealed_while_much_is_missing() -> None:
    script = Mover(make_view()).advance(Rebalancing(7, 1, 2, batch=8))
    for _ in range(2):
        calls = next(script)
        assert isinstance(calls, list)
        assert calls[0].message == AskArrived()
        script.send([Arrived(7, 5_000, False, 0) for _ in calls])


def test_no_bucket_is_sealed_for_its_way_back_before_a_majority_has_copied_it() -> None:
    script = Mover(make_view()).advance(Rebalancing(7, 1, 2, moved=8, batch=8, back=True, turns=((1, 0), (6, 8))))
    step, late = next(script), ("storage-1-1", "storage-1-2")
    for _ in range(50):
        assert isinstance(step, Sleep) or step[0].message == AskArrived()
        step = script.send(0.0 if isinstance(step, Sleep) else [Arrived(7, 0, False, one.node in late) for one in step])
    calls = script.send(0.0) if isinstance(step, Sleep) else step
    assert isinstance(calls, list) and {one.node for one in calls} == set(late)


def test_a_move_ends_only_when_no_replica_lacks_anything() -> None:
    view = make_view()
    moving = len(moving_buckets(view.routing.static_map, 1, 2))
    script = Mover(view).advance(Rebalancing(7, 1, 2, moved=moving))
    calls = next(script)
    assert isinstance(calls, list)
    assert len(calls) == 6
    pause = script.send([Arrived(7, -1, False, missing=call.node == "storage-1-2") for call in calls])
    assert isinstance(pause, Sleep)
    calls = script.send(0.0)
    assert isinstance(calls, list)
    assert [(call.node, call.message) for call in calls] == [("storage-1-2", AskArrived())]


def test_of_two_states_after_the_same_one_only_the_first_is_written() -> None:
    script = write_rebalancing(make_view(), Rebalancing(7, 1, 2), 12)
    calls = next(script)
    assert isinstance(calls, list)
    (call,) = calls
    assert isinstance(call.message, Write)
    assert unpack_i64(call.message.if_version) == [12]


def test_a_batch_is_sealed_however_much_is_written_meanwhile() -> None:
    now_s = 0.0
    script = Mover(make_view(lambda: now_s)).advance(Rebalancing(7, 1, 2, batch=8))
    step = next(script)
    while isinstance(step, Sleep) or isinstance(step[0].message, AskArrived):
        now_s += 0.1
        assert now_s < 30, "it waits for ever"
        step = script.send(0.0 if isinstance(step, Sleep) else [Arrived(7, 5_000, False, 0) for _ in step])
    assert now_s > 2, "first it waits until little is missing"


def test_batches_grow_while_seals_are_short_but_stay_a_small_part_of_the_move() -> None:
    view = View(
        small_topology(buckets=4_096, storage_groups=2, cache_nodes=1),
        now=lambda: 1.0,
        random=Random(1),
        settings=client_settings(),
    )
    mover = Mover(view)
    for version in range(1, 20, 2):
        announce(mover, Rebalancing(version, 1, 2, batch=8, sealed=True))
        announce(mover, Rebalancing(version + 1, 1, 2, batch=8))
    assert mover._buckets == 2_048 // LEAST_BATCHES


@pytest.mark.parametrize("told_by", ["node", "router"])
def test_a_mover_that_waits_for_the_last_replica_notices_a_roll_back(told_by: str) -> None:
    view = make_view()
    last = Rebalancing(7, 1, 2, moved=len(moving_buckets(view.routing.static_map, 1, 2)))
    script = Mover(view).advance(last)
    step = next(script)
    if told_by == "router":
        view.routing = Routing(msgspec.structs.replace(view.routing.topology, rebalancing=turned_back(last)))
    for _ in range(10):
        if isinstance(step, Sleep):
            step = script.send(0.0)
        elif isinstance(step[0].message, AskArrived):
            step = script.send([Arrived(8 if told_by == "node" else 7, -1, True, 5) for _ in step])
    assert isinstance(step, list)
    assert isinstance(step[0].message, ReadItems), "it reads the log, and does not end the change"
