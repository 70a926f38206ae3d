"""Votes of a strong read are of one horizon: a version that was past before items expired does not lack them."""

from __future__ import annotations

from timetier.cluster.infra.scripting.votes import PROVEN, SHORT, Votes
from timetier.cluster.model.messages import Versions, pack_i64
from timetier.cluster.nodes.cache.reader.requests import TimelineRead, take_versions

OLD, NEW = 10, 20


def tell(slot: TimelineRead, node: str, version: int, horizon: int) -> None:
    take_versions(node, Versions(pack_i64([version]), [], horizons=pack_i64([horizon])), [slot])


def test_a_vote_from_before_a_horizon_is_asked_for_again() -> None:
    slot = TimelineRead(b"", ["a", "b", "c"], None, [], Votes(3))
    tell(slot, "a", 22, OLD)
    slot.rounds += 1
    tell(slot, "b", 22, NEW)  # it has missed entry 23, which was chosen before the horizon
    assert slot.votes.verdict().state == SHORT
    slot.rounds += 1
    tell(slot, "a", 23, OLD)  # what it was asked after the horizon counts, though it has not heard of it
    verdict = slot.votes.verdict()
    assert (verdict.state, verdict.version) == (PROVEN, 23)
    assert slot.horizon == NEW


def test_votes_of_one_round_and_horizon_suffice() -> None:
    slot = TimelineRead(b"", ["a", "b", "c"], None, [], Votes(3))
    tell(slot, "a", 22, OLD)
    tell(slot, "b", 22, OLD)
    assert slot.votes.verdict().state == PROVEN


def test_a_vote_that_does_not_know_the_horizon_of_the_same_round_does_not_count() -> None:
    slot = TimelineRead(b"", ["a", "b", "c"], None, [], Votes(3))
    tell(slot, "a", 22, NEW)
    tell(slot, "b", 22, OLD)
    assert slot.votes.verdict().state == SHORT
