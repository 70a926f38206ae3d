"""Finds the lost timelines that only an operator can put back into service. *Pure* (scripts, see `effects.py`).

Backups and purges need all timelines. They wait for one that a replica is copying from its peers, but to wait for one
that has too few good copies is of no use.
"""

from __future__ import annotations

from ...base.support.majority import is_majority
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import Query, Timeouts
from ...model.keys import main_table, owner_text, split_timeline
from ...model.messages import AskLosses, LossList
from ...model.placement.topology import Topology

CALL_S = 2.0
POLL_S = 1.0
# Longer than the pause between two passes of a replica: a timeline that waits for an entry to be settled is in the
# list of one pass, and copied by the next.
CONFIRMED_S = 12.0


def lasting_loss(topology: Topology) -> Script[str]:
    """Return what is lost and what to do, as text for users; "" if no group lacks a majority for that reason."""
    began = now = yield Sleep(0)
    known: dict[str, LossList] = {}
    while found := (yield from _stuck_replicas(topology, known)):
        if topology.storage_replicas == 1 or now >= began + CONFIRMED_S:
            return _describe(*next(iter(found.items())))
        now = yield Sleep(POLL_S)
    return ""


def _stuck_replicas(topology: Topology, known: dict[str, LossList]) -> Script[dict[str, LossList]]:
    """Return the lists of the replicas that have asked all peers in vain, where they leave no majority.

    `known` has the last answer of each: one that is missed does not mean that the loss is over.
    """
    replicas = topology.storage_replicas
    nodes = [topology.storage_node(group, at) for group in range(topology.storage_groups) for at in range(replicas)]
    answers, _ = yield from Query(AskLosses(), LossList, Timeouts(CALL_S)).ask_all(nodes)
    known |= answers
    for first in range(0, len(nodes), replicas):
        of_group = nodes[first : first + replicas]
        stuck = {node: known[node] for node in of_group if node in known and _is_stuck(known[node])}
        if not is_majority(replicas - len(stuck), replicas):
            return stuck
    return {}


def _is_stuck(left: LossList) -> bool:
    return bool(left.count or left.buckets) and not (left.is_busy or left.absent)


def _describe(node: str, left: LossList) -> str:
    if left.timelines:
        bucket, table, owner = split_timeline(left.timelines[0])
        what = f"the links to the cold files of bucket {bucket}"
        if table:
            what = f"the timeline of owner {owner_text(owner)} in table {owner_text(main_table(table))}"
    else:
        what = f"unknown timelines of bucket {left.buckets[0]}"
    if left.count + len(left.buckets) > 1:
        what += ", and more,"
    return (
        f"{node} has lost {what} in a damaged block, and there are too few good copies. Save what is left with "
        "`timetier backup --from-survivors`, then see `timetier repair --accept-loss --dry-run`"
    )
