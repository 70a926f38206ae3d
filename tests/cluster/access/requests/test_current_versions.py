"""The versions at which watches begin: only what a majority proves counts."""

from __future__ import annotations

from random import Random

from fakes.client_model import make_topology
from support.client_settings import client_settings
from support.play_script import play_script
from timetier.cluster.access.requests.current_versions import current_versions
from timetier.cluster.infra.scripting.effects import Call, CallFailed, Sleep
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import AskVersions, Message, Open, Versions, pack_i64

BALLOT = (0, (0, 1, 1))
NAMES = [timeline_key(b"moments", owner, 1024) for owner in (b"same", b"behind", b"open", b"accepted", b"moved")]
AWAY = CallFailed("storage-0-1", "away", sent=False)


def found(first: Versions, second: Versions | CallFailed, third: Versions | CallFailed = AWAY) -> dict[bytes, int]:
    view = View(make_topology(), now=lambda: 0.0, random=Random(1), settings=client_settings())
    rounds: list[list[Message | CallFailed]] = [[first, second], [third]]

    def carry_out(effect: list[Call] | Sleep) -> list[Message | CallFailed]:
        assert isinstance(effect, list)
        assert [call.message for call in effect] == [AskVersions(NAMES)] * len(rounds[0]), "two of three are a majority"
        return rounds.pop(0)

    return play_script(current_versions(view, NAMES, 1.0), carry_out).versions


def test_only_what_both_answers_prove_is_found() -> None:
    first = Versions(pack_i64([4, 7, 5, 2, -1]), [Open(2, BALLOT), Open(3, BALLOT)], [1, 1, 1])
    second = Versions(pack_i64([4, 6, 5, 2, 9]), [Open(1, BALLOT), Open(3, BALLOT)], [1, 1, 1])
    assert found(first, second) == {NAMES[0]: 4, NAMES[1]: 7, NAMES[3]: 3}


def test_a_failed_call_and_a_replica_that_was_replaced_prove_nothing() -> None:
    fine = Versions(pack_i64([1] * 5), [], [1, 1, 1])
    assert len(found(fine, fine)) == 5
    assert found(fine, AWAY) == {}
    assert len(found(fine, AWAY, fine)) == 5
    assert found(fine, Versions(pack_i64([1] * 5), [], [2, 1, 1])) == {}
