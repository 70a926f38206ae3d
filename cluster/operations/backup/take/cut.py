"""Takes a *cut*: the state of the whole cluster at one instant. *Pure* (scripts, see `effects.py`).

Each replica freezes its rows and begins no flush. When all have answered, they are told to go on, and each says whether
it has held until then. Let T be an instant between these two rounds. No vote leaves a replica before it is durable, so
all that such a replica has voted for by T is in its frozen rows.

- A write that was acknowledged or read before T has the votes of a majority. So any majority of those that have held
  has it, and the highest ballot picks it, as in a `Prepare` (`cut_dump.py`).
- Every write in frozen rows began before T.

So a backup that has a write also has all that was acknowledged or read before that one began. No clock matters.

A bucket is taken from the group that serves it at T. While it is handed over, that is its old group, provided that a
majority of the new one does not serve it yet. Later moves don't matter.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ....base.support.backoff import doubled_s
from ....base.support.majority import is_majority, majority_of
from ....errors import Unavailable
from ....infra.scripting.effects import CallFailed, Script, Sleep, reason_of
from ....infra.scripting.replicas import Timeouts, call_each
from ....infra.scripting.view import View
from ....model.incarnations import current
from ....model.messages import (
    BeginCut,
    CutHeld,
    EndCut,
    Failure,
    Message,
    Ping,
    Pong,
    PrepareCut,
    RenewCut,
    ResumeFlushes,
)
from ....model.placement.bucket_set import BucketSet, Mask
from ....model.placement.routing import Routing
from ..salvage.survivors import with_survivors_hint

MAX_WAIT_S = 60.0  # outlasts the restart of a node
_PAUSE_S, _LONGEST_PAUSE_S = 0.1, 2.0
_CALL_S, _LONGEST_CALL_S = 0.5, 5.0
_LEAST_HOLD_S = 0.1
_ROUND_TRIPS_OF_A_HOLD = 8  # it needs one; the rest is for a busy machine


class GroupCut(NamedTuple):
    """The replicas of a group that have a cut, of which any `majority` will do, and the buckets to take from them."""

    name: str
    nodes: Sequence[str]
    majority: int
    buckets: Mask


Cut = Mapping[int, GroupCut]
"""By storage group."""


def take_cut(view: View, wanted: Mask) -> Script[Cut]:
    """Return a cut of some buckets. The caller renews and ends it. Raises Unavailable."""
    ends_s, attempt = view.now() + MAX_WAIT_S, 0
    while wanted.any():
        try:
            return (yield from _attempt(view, wanted, attempt))
        except Unavailable:
            if view.now() >= ends_s:
                raise
        view.on_stale()
        yield Sleep(doubled_s(_PAUSE_S, attempt, _LONGEST_PAUSE_S) * (0.5 + view.random.random()))
        attempt += 1
    return {}


def renew_cut(cut: Cut) -> Script[dict[int, str]]:
    """Renew the lease. Return the groups in which no majority has the cut any more, each with the reason."""
    answers = yield from _ask_holders(cut, RenewCut, _LONGEST_CALL_S)
    lost = {}
    for group, one in cut.items():
        without = [f"{node}: {reason_of(answers[node])}" for node in one.nodes if lacks_cut(answers[node])]
        if len(one.nodes) - len(without) < one.majority:
            lost[group] = "; ".join(without)
    return lost


def end_cut(cut: Cut) -> Script[None]:
    """Have the replicas let go of a cut. One that misses this does so when the lease runs out."""
    yield from _ask_holders(cut, EndCut, _CALL_S)


def lacks_cut(answer: object) -> bool:
    """Return whether a response says that a replica will never have the cut again."""
    return isinstance(answer, Failure) and "lacks_cut" in answer.fields


def _ask_holders(cut: Cut, kind: type[RenewCut | EndCut], timeout_s: float) -> Script[dict[str, Message | CallFailed]]:
    name = next((one.name for one in cut.values()), "")
    return call_each((node for one in cut.values() for node in one.nodes), kind(name), Timeouts(timeout_s))


def _attempt(view: View, wanted: Mask, attempt: int) -> Script[Cut]:
    """Raises Unavailable."""
    routing, name = view.routing, view.random.randbytes(8).hex()
    nodes = [node for group in range(routing.topology.storage_groups) for node in routing.storage_nodes(group)]
    timeouts = Timeouts(doubled_s(_CALL_S, attempt, _LONGEST_CALL_S))
    answers = yield from call_each(nodes, PrepareCut(), timeouts)  # writers must not wait for a replica that is silent
    ready = [node for node in nodes if isinstance(answers[node], Pong)]
    _require_majorities(routing, wanted, ready, answers)
    asked_s = view.now()
    yield from call_each(ready, Ping(), timeouts)
    hold_s = doubled_s(_LEAST_HOLD_S, attempt, _LONGEST_CALL_S) + _ROUND_TRIPS_OF_A_HOLD * (view.now() - asked_s)
    begun = yield from call_each(ready, BeginCut(name, round(1_000 * hold_s)), Timeouts(hold_s / 2))
    resumed = yield from call_each(ready, ResumeFlushes(name), timeouts)
    answers |= {node: resumed[node] if isinstance(begun[node], Pong) else begun[node] for node in ready}
    held = current({node: answer for node, answer in answers.items() if isinstance(answer, CutHeld)})
    try:
        _require_majorities(routing, wanted, list(held), answers)
        cut = _cut_of(routing, name, wanted, held)
    except Unavailable:
        yield from call_each(ready, EndCut(name), Timeouts(_CALL_S))
        raise
    unused = {*ready} - {node for one in cut.values() for node in one.nodes}
    yield from call_each(sorted(unused), EndCut(name), Timeouts(_CALL_S))
    return cut


def _require_majorities(routing: Routing, wanted: Mask, nodes: Sequence[str], answers: Mapping[str, object]) -> None:
    """Raise Unavailable unless a majority of each group with wanted buckets is among some nodes."""
    topology = routing.topology
    for group in np.unique(routing.storage_owners(0, topology.buckets)[wanted]).tolist():
        absent = [node for node in routing.storage_nodes(group) if node not in nodes]
        if is_majority(topology.storage_replicas - len(absent), topology.storage_replicas):
            continue
        why = "it was replaced" if isinstance(answers[absent[0]], CutHeld) else reason_of(answers[absent[0]])
        text = f"no majority of storage group {group} takes part in the backup ({absent[0]}: {why})"
        raise with_survivors_hint(Unavailable(text), topology)


def _cut_of(routing: Routing, name: str, wanted: Mask, held: Mapping[str, CutHeld]) -> Cut:
    """Return from which replicas each bucket is taken. Raises Unavailable if they are amid a step of a move."""
    topology = routing.topology
    count, majority = topology.buckets, majority_of(topology.storage_replicas)
    alike = [_alike(routing.storage_nodes(group), held, majority) for group in range(topology.storage_groups)]
    served, sealed = np.zeros((2, len(alike), count), np.bool_)
    for group, nodes in enumerate(alike):
        if nodes:
            sealed[group] = BucketSet.of((bucket for node in nodes for bucket in held[node].sealed), count).mask
            served[group] = np.unpackbits(np.frombuffer(held[nodes[0]].buckets, np.uint8), count=count)
    served &= ~sealed
    # Without a majority of each group, the new one may serve a sealed bucket already.
    has_all = all(alike) and all(one.groups <= len(alike) for one in held.values() if one.sealed)
    taken = (served | (sealed & ~served.any(axis=0) & has_all)) & wanted
    if len(unclear := np.flatnonzero(wanted & (taken.sum(axis=0) != 1))):
        raise Unavailable(f"bucket {unclear[0]} can't be read: it is moving to another storage group")
    return {
        group: GroupCut(name, nodes, majority, taken[group]) for group, nodes in enumerate(alike) if taken[group].any()
    }


def _alike(replicas: Sequence[str], held: Mapping[str, CutHeld], majority: int) -> list[str]:
    """Return those of some replicas that have the same buckets, in the same tenure, if they are a majority."""
    since = max((held[node].since for node in replicas if node in held), default=0)
    nodes = [node for node in replicas if node in held and held[node].placed >= since]
    for node in nodes:
        if len(same := [other for other in nodes if held[other].buckets == held[node].buckets]) >= majority:
            return same
    return []
