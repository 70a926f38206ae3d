"""Takes an erased owner out of the consumer groups and out of their workers' memory. *Pure* (scripts).

Workers read ahead, and hand out work without asking again. But they need a lease for it, and drop what they have read
when its claim changes. So each member gets a new claim, and the erasure waits until it has renewed its lease, or the
lease has run out. That costs a delivery nothing. `former_leases.py` has the members of groups that have ended.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.view import View
from ...model.timelines.erasures import ERASURE_IDS, ErasedOwner
from ..catalog.erasure_records import record_erasure
from ..requests.records import update
from .former_leases import read_leases, remove_leases
from .groups import Group, list_groups
from .positions import OtherGeneration

_LEASE = 0.51  # of `takeover_s`: half, and a margin for the rates of clocks
_POLL_S = 0.1
_ANY_BEAT = 1  # a worker that has joined a later generation has dropped what it had read


class Recall(NamedTuple):
    """The leases of a group from before the `claim`. `ends_s`: by worker, when it runs out, by `View.now`.

    `records`: the keys in `former_leases.py` that go when these leases have ended.
    """

    table: str
    group: str
    generation: str
    claim: int
    ends_s: dict[str, float]
    records: Sequence[bytes] = ()


def recall_work(
    view: View, owner: bytes, versions: Mapping[str, int], *, of_all_tables: bool = True
) -> Script[list[Recall]]:
    """Begin, once the owner's timelines were deleted, as these `versions` by table. Raises the store's errors.

    `of_all_tables`: whether restores are to keep the owner out of the other tables too.
    """
    listed, recalls = (yield from list_groups(view)), []
    has_id = ERASURE_IDS.is_open(view.routing.topology.cluster_version)
    for table, version in versions.items():
        names = [name for its_table, name in listed if its_table == table]
        yield from record_erasure(view, table, owner, ErasedOwner(version, names, None if of_all_tables else 0, has_id))
    for table, name in (yield from list_groups(view)):  # again: a new group may have read before the record was there
        if table in versions:
            group = Group(view, table, name)
            if membership := (yield from group.read()).membership:
                with suppress(OtherGeneration):  # then all entries go
                    yield from group.positions.forget(membership.generation, owner, versions[table])
            if recall := (yield from update(view, partial(_change_claims, view, group))):
                recalls.append(recall)
    # Last, so that a generation has either got new claims, or has left its record by now.
    for key, former in (yield from read_leases(view)).items():
        if former.table in versions:
            membership = (yield from Group(view, former.table, former.group).read()).membership
            if membership is None or membership.generation != former.generation:
                ends_s = {worker: view.now() + its_s * _LEASE for worker, its_s in former.takeover_s.items()}
                recalls.append(Recall(former.table, former.group, former.generation, _ANY_BEAT, ends_s, [key]))
    return recalls


def _change_claims(view: View, group: Group) -> Script[Recall | None]:
    state = yield from group.read()
    if (membership := state.membership) is None or not membership.workers:
        return None
    for member in membership.workers:
        member.claim = state.version + 1
    claim = yield from group.write(membership, state.version)
    ends_s = {member.worker: view.now() + member.takeover_s * _LEASE for member in membership.workers}
    yield from group.notify_workers()
    return Recall(group.table, group.name, membership.generation, claim, ends_s)


def await_recalls(view: View, recalls: Sequence[Recall]) -> Script[None]:
    """Wait until no worker hands out what it had read before. Raises the errors of reads."""
    for recall in recalls:
        group, waiting = Group(view, recall.table, recall.group), set(recall.ends_s)
        while True:
            membership = (yield from group.read()).membership
            beats = {member.worker: member.beat for member in membership.workers} if membership else {}
            if membership is not None and membership.generation == recall.generation:
                waiting &= beats.keys()  # the others have left, or their leases have run out
            waiting = {
                worker
                for worker in waiting
                if beats.get(worker, 0) < recall.claim and view.now() < recall.ends_s[worker]
            }
            if not waiting:
                break
            yield Sleep(_POLL_S)
        yield from remove_leases(view, recall.records)
