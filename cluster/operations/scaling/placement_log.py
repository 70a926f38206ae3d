"""The log that decides where buckets are while the number of groups changes. *Pure* (scripts, see `effects.py`).

It is one item of an internal timeline, so Paxos decides each state, and each is written on condition that the one
before is still the last. The timeline lies in a bucket that belongs to group 0 for every number of groups, so it never
moves itself.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from itertools import count
from operator import attrgetter

import msgspec

from ...access.requests.read_requests import ReadQueries
from ...access.requests.reads_and_writes import WriteRequest, read_items, write
from ...access.requests.records import update
from ...base.node_names import in_tiers
from ...errors import InvalidRequest, OutcomeUnknown, ProtocolError, Unavailable, VersionConflict
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import Query, Timeouts
from ...infra.scripting.view import View
from ...model.keys import bucket_of, item_key
from ...model.messages import PUT, AskBootIds, BootIds
from ...model.placement.rebalancing import Rebalancing, checked_rate, moving_buckets
from ...model.placement.routing import Routing
from ...model.placement.static_map.map import StaticMap
from ...model.timelines.internal import Internal

TIMEOUT_S = 30.0
SEAL_POLL_S = 0.02
SEAL_WAIT_S = 30.0
MAX_TURNS = 100
_KEY = item_key(0, b"placement")

_decoder = msgspec.json.Decoder(Rebalancing)


@lru_cache(maxsize=4)
def log_timeline(static_map: StaticMap) -> bytes:
    """Return the key of the timeline with the log, in a bucket that is in group 0 for every number of groups."""
    owners = static_map.owners(static_map.max_groups)
    names = (Internal.PLACEMENT.timeline(static_map.buckets, b"%d" % number) for number in count())
    return next(name for name in names if owners[bucket_of(name)] == 0)


def read_rebalancing(view: View) -> Script[tuple[Rebalancing | None, int]]:
    """Return the last state, None if the number of groups has never changed, and the version of its timeline.

    Raises Unavailable, ProtocolError.
    """
    results = yield from read_items(view, ReadQueries([log_timeline(view.routing.static_map)], [_KEY]), TIMEOUT_S)
    if results.errors:
        raise Unavailable(f"the placement log can't be read: {results.errors[0].message}")
    item, version = results.items[0], results.versions[0]
    if item is None:
        return None, version
    try:
        return _decoder.decode(item.value), version
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"malformed state in the placement log: {error}") from None


def write_rebalancing(view: View, rebalancing: Rebalancing, version: int) -> Script[int]:
    """Write the next state on condition that the timeline still has `version`.

    Return the timeline's version with it, 0 if another state was written first. Raises Unavailable.
    """
    timeline = log_timeline(view.routing.static_map)
    request = WriteRequest(timeline, bytes((PUT,)), [_KEY], [msgspec.json.encode(rebalancing)], if_version=version)
    (outcome,) = yield from write(view, [request], TIMEOUT_S)
    if isinstance(outcome, int):
        return outcome
    if isinstance(outcome, VersionConflict):
        return 0
    if isinstance(outcome, OutcomeUnknown):
        last, present = yield from read_rebalancing(view)
        return present if last == rebalancing else 0
    raise Unavailable(f"the placement log can't be written: {outcome.message}")


def change(view: View, to: Callable[[Rebalancing | None], Rebalancing]) -> Script[Rebalancing]:
    """Write the state that `to` derives from the last one, as soon as no batch is sealed. Return it.

    Raises Unavailable, and what `to` raises.
    """
    waited_s = 0.0
    while waited_s < SEAL_WAIT_S:
        last, version = yield from read_rebalancing(view)
        if last is None or not last.sealed:
            wanted = to(last)
            if wanted == last or (yield from write_rebalancing(view, wanted, version)):
                return wanted
        yield Sleep(SEAL_POLL_S)
        waited_s += SEAL_POLL_S
    raise Unavailable("buckets are being handed over, and whoever does so has stopped: start it again to finish that")


def catch_up_with_nodes(view: View) -> Script[None]:
    """Write the latest state that anybody has applied, if the log has lost it. Raises Unavailable, ProtocolError."""
    topology = view.routing.topology
    nodes = in_tiers(topology.node_names(), "storage")
    answers, reasons = yield from Query(AskBootIds(), BootIds, Timeouts(TIMEOUT_S)).ask_all(nodes)
    if reasons:
        node, reason = next(iter(reasons.items()))
        raise Unavailable(f"{node} has not told where the buckets are: {reason}")
    states = [topology.rebalancing, *(answer.rebalancing for answer in answers.values())]
    # A state that only lists new groups is the Router's own, and never in the log.
    logged = [state for state in states if state is not None and (state.done or state.is_under_way)]

    def attempt(latest: Rebalancing) -> Script[None]:
        last, version = yield from read_rebalancing(view)
        is_lost = last is None or last.version < latest.version
        if is_lost and not (yield from write_rebalancing(view, latest, version)):
            raise VersionConflict("the placement log has changed")

    if logged:
        yield from update(view, partial(attempt, max(logged, key=attrgetter("version"))))


# ---------------------------------------------------------------- changes


def to_groups(routing: Routing, wanted: int, mb_per_s: float = 0.0) -> Callable[[Rebalancing | None], Rebalancing]:
    """Return the change that begins to move buckets to `wanted` groups, or continues or reverses such a move.

    `routing`: of the Router's topology, which may be behind the log. `mb_per_s`: see `Rebalancing`. Raises
    InvalidRequest.
    """
    static_map, topology = routing.static_map, routing.topology
    static_map.owners(wanted)  # raises InvalidRequest for an impossible number
    checked_rate(mb_per_s)

    def to(last: Rebalancing | None) -> Rebalancing:
        if last is not None and not last.done:
            if wanted not in (last.low, last.high):
                raise InvalidRequest(
                    f"the cluster is changing between {last.low} and {last.high} storage groups: wait until that is "
                    "done, or turn it back"
                )
            following = turn(last, back=wanted == last.low)
            if not mb_per_s or following.mb_per_s == mb_per_s:
                return following
            return msgspec.structs.replace(following, version=last.version + 1, mb_per_s=mb_per_s)
        # Only the log knows where the buckets are. A change that began with any other number would give them to groups
        # that don't have them.
        known = topology.rebalancing
        first = topology.storage_groups if known is None else known.low
        present = first if last is None else last.goal
        if wanted == present:
            if last is None:
                raise InvalidRequest(f"the cluster already has {present} storage groups")
            return last
        has_just_ended = last is not None and (known is None or known.version < last.version)
        if has_just_ended or wanted > topology.storage_groups:  # nodes that it needs may be about to stop
            raise InvalidRequest(f"the cluster has just changed to {present} storage groups: repeat the command")
        low, high = sorted((present, wanted))
        back = wanted < present
        moved = len(moving_buckets(static_map, low, high)) if back else 0
        version = 1 if last is None else last.version + 1
        return Rebalancing(version, low, high, moved, back=back, turns=((version, moved),), mb_per_s=mb_per_s)

    return to


def turn(last: Rebalancing, *, back: bool) -> Rebalancing:
    """Return the state in which buckets move in this direction, and are not paused."""
    if last.back == back:
        return msgspec.structs.replace(last, version=last.version + 1, paused=False) if last.paused else last
    if len(last.turns) >= MAX_TURNS:
        raise InvalidRequest(f"the change has been turned {MAX_TURNS} times: let it end, then begin another one")
    version = last.version + 1
    turns = (*last.turns, (version, last.moved))
    return Rebalancing(version, last.low, last.high, last.moved, back=back, turns=turns, mb_per_s=last.mb_per_s)


def paused(last: Rebalancing | None) -> Rebalancing:
    """Return the state in which no further batch begins. Raises InvalidRequest if nothing moves."""
    if last is None or last.done:
        raise InvalidRequest("the number of storage groups is not changing")
    if last.paused:
        return last
    return msgspec.structs.replace(last, version=last.version + 1, batch=0, paused=True)


def resumed(last: Rebalancing | None) -> Rebalancing:
    """Return the state in which a paused change goes on. Raises InvalidRequest if nothing moves."""
    if last is None or last.done:
        raise InvalidRequest("the number of storage groups is not changing")
    return turn(last, back=last.back)


def with_rate(last: Rebalancing | None, mb_per_s: float) -> Rebalancing:
    """Return the state with another limit of copying. Raises InvalidRequest if nothing moves."""
    if last is None or last.done:
        raise InvalidRequest("the number of storage groups is not changing")
    if last.mb_per_s == checked_rate(mb_per_s):
        return last
    return msgspec.structs.replace(last, version=last.version + 1, mb_per_s=mb_per_s)


def turned_back(last: Rebalancing | None) -> Rebalancing:
    """Return the state in which buckets move back to where they came from. Raises InvalidRequest if nothing moves."""
    if last is None or last.done:
        raise InvalidRequest("the number of storage groups is not changing")
    return turn(last, back=not last.back)
