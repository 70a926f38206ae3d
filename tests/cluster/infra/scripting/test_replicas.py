"""Asking any replica, a majority, or the group that serves a timeline by now."""

from __future__ import annotations

from random import Random

import msgspec
import pytest
from support.client_settings import client_settings
from support.play_script import play_script
from support.topologies import small_topology
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.infra.scripting.bucket_ownership import MOVE_ATTEMPTS, by_group
from timetier.cluster.infra.scripting.effects import CallFailed, Sleep
from timetier.cluster.infra.scripting.replicas import (
    OF_CLIENTS,
    NotServed,
    Query,
    Timeouts,
    ask_any,
    ask_majority,
    settle,
)
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.keys import system_timeline
from timetier.cluster.model.messages import (
    OK,
    UNAVAILABLE,
    AskClock,
    AskTables,
    ClockReading,
    Failure,
    Settled,
    Tables,
    pack_i64,
)

NODES = A, B, C = [f"storage-0-{number}" for number in range(3)]
FINE = Tables([], -1, [], [1, 1, 1])
KNOWS_NEW_A = Tables([], -1, [], [2, 1, 1])
AWAY = CallFailed("", "away", sent=False)
QUERY = Query(AskTables(0), Tables, Timeouts())


def new_view(**changes):
    topology = msgspec.structs.replace(small_topology(), **changes)
    return View(topology, now=lambda: 0.0, random=Random(1), settings=client_settings())


def play(script, answers=None):
    """Return the result of a script, and its effects: the nodes that are called together, or a pause."""
    effects = []

    def carry_out(effect):
        effects.append(effect.seconds if isinstance(effect, Sleep) else [call.node for call in effect])
        return 0.0 if isinstance(effect, Sleep) else [answers[call.node] for call in effect]

    try:
        return play_script(script, carry_out), effects
    except (Unavailable, InvalidRequest) as error:
        return error, effects


def test_any_replica_is_asked_one_by_one_and_next_time_the_silent_one_last():
    view, answers = new_view(), {A: AWAY, B: Failure("Unavailable", "it is joining"), C: FINE}
    assert play(ask_any(view, NODES, QUERY), answers) == (FINE, [[A], [B], [C]])
    assert play(ask_any(view, NODES, QUERY), answers) == (FINE, [[B], [C]])


@pytest.mark.parametrize("ask", [ask_any, ask_majority])
def test_rounds_are_bounded_and_the_error_names_the_group_and_its_reasons(ask):
    query = Query(AskTables(0), Tables, Timeouts(attempts=3, pause_s=0.2))
    error, effects = play(ask(new_view(), NODES, query), dict.fromkeys(NODES, AWAY))
    assert [effect for effect in effects if isinstance(effect, float)] == [0.2, 0.4]
    assert "storage group 0 has no" in error.message and f"{A}, {B}, {C}: away" in error.message


def test_without_a_view_all_are_asked_at_once_and_each_failure_has_its_reason():
    answers = {A: AWAY, B: Failure("InvalidRequest", "unknown message"), C: FINE}
    assert play(QUERY.ask_all(NODES), answers) == (({C: FINE}, {A: "away", B: "unknown message"}), [NODES])
    assert play(QUERY.ask_all([])) == (({}, {}), [])
    assert play(QUERY.ask(C), answers) == (FINE, [[C]])
    error, _ = play(QUERY.ask(B), answers)
    assert type(error) is Unavailable and error.message == f"{B}: unknown message"
    picky = Query(AskTables(0), Tables, is_well_formed=lambda answer: False)
    assert play(picky.ask_all([C]), answers)[0] == ({}, {C: "unexpected response: Tables"})


def test_only_a_node_that_answers_pings_counts_as_slow_and_once_for_all():
    noted, slow = [], CallFailed("", "timed out", sent=True, alive=True)
    query = Query(AskTables(0), Tables, on_slow=lambda: noted.append(True))
    play(query.ask_all(NODES), {A: AWAY, B: FINE, C: FINE})
    assert not noted
    play(query.ask_all(NODES), {A: slow, B: slow, C: FINE})
    assert noted == [True]


def test_a_rejection_is_not_repeated():
    error, effects = play(ask_any(new_view(), NODES, QUERY), {A: Failure("InvalidRequest", "malformed")})
    assert isinstance(error, InvalidRequest) and effects == [[A]]


@pytest.mark.parametrize("ask", [ask_any, ask_majority])
def test_a_client_does_not_ask_a_group_that_is_down_but_a_job_does(ask):
    view, answers = new_view(), dict.fromkeys(NODES, FINE)
    view.read_outages.down.add(0)
    error, effects = play(ask(view, NODES, Query(AskTables(0), Tables, OF_CLIENTS)), answers)
    assert (error.group, effects) == ("storage group 0", [])
    assert not isinstance(play(ask(view, NODES, QUERY), answers)[0], Unavailable)


@pytest.mark.parametrize("replicas", [1, 2, 3, 4, 5])
def test_the_least_majority_is_asked_at_once(replicas):
    nodes = [f"storage-0-{number}" for number in range(replicas)]
    fine = Tables([], -1, [], [1] * replicas)
    answers, effects = play(ask_majority(new_view(), nodes, QUERY), dict.fromkeys(nodes, fine))
    assert effects == [list(answers)] == [nodes[: {1: 1, 2: 2, 3: 2, 4: 3, 5: 3}[replicas]]]


def test_further_replicas_are_asked_unless_a_majority_is_enough():
    answers, effects = play(ask_majority(new_view(), NODES, QUERY, lambda _: False), dict.fromkeys(NODES, FINE))
    assert (list(answers), effects) == (NODES, [[A, B], [C]])


def test_an_answer_stops_counting_when_a_later_one_names_a_new_incarnation():
    answers, _ = play(ask_majority(new_view(), NODES, QUERY), {A: FINE, B: KNOWS_NEW_A, C: KNOWS_NEW_A})
    assert list(answers) == [B, C]
    error, _ = play(ask_majority(new_view(), NODES, QUERY), {A: FINE, B: AWAY, C: KNOWS_NEW_A})
    assert f"{A} was replaced" in error.message


def test_there_is_no_majority_of_answers_without_incarnations() -> None:
    """mypy fails if it has nothing to ignore here."""
    script = ask_majority(new_view(), NODES, Query(AskClock(), ClockReading))  # type: ignore[type-var]
    with pytest.raises(AttributeError, match="incarnations"):
        play(script, dict.fromkeys(NODES, ClockReading(1, 1, 1, 0, 0)))


def test_settling_returns_only_what_a_replica_has_found_out():
    answers = {A: Settled(bytes((OK,)), pack_i64([5])), B: Settled(bytes((OK, UNAVAILABLE)), pack_i64([5, 6]))}
    script = ask_any(new_view(), NODES, settle({b"known": 5, b"open": 7}, 1.0, Timeouts()))
    assert play(script, answers) == ({b"known": 5}, [[A], [B]])


@pytest.mark.parametrize("failure", [None, NotServed("it is sealed"), Unavailable("its nodes are gone")])
def test_timelines_are_followed_to_their_new_group(failure):
    view = new_view(storage_groups=2, buckets=128)
    view.on_stale = lambda: view.update(msgspec.structs.replace(view.routing.topology, storage_groups=1))
    timelines = list(map(system_timeline, range(view.routing.topology.buckets)))
    assert set(view.routing.storage_groups(timelines)) == {0, 1}

    def ask(group, part):
        yield Sleep(0.0)
        if group and failure:
            raise failure
        return {} if group else dict.fromkeys(part, group)

    assert play(by_group(view, timelines, ask))[0] == dict.fromkeys(timelines, 0)


@pytest.mark.parametrize(
    ("failure", "attempts"), [(NotServed("the reason"), MOVE_ATTEMPTS), (Unavailable("the reason"), 1)]
)
def test_only_a_move_is_waited_for_and_not_for_ever(failure, attempts):
    def ask(group, part):
        yield []
        raise failure

    error, effects = play(by_group(new_view(), [system_timeline(0)], ask))
    assert "the reason" in error.message and effects.count([]) == attempts
