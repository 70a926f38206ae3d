"""Selection of the replicas that a strong read asks in its next round (*pure*).

`check_at`: the one replica that is asked for data; `ask_at`: those that only return their version. `votes.py` evaluates
the responses, `strong_reader.py` decides when to ask.
"""

from __future__ import annotations

from ....base.support.majority import is_majority, majority_of
from ....infra.scripting.health.suspicion import Suspicion
from ....infra.scripting.votes import PROVEN, SHORT, Verdict
from ....model.keys import PERMUTATIONS, bucket_of, priority_indices
from ....model.messages import boot_id_of, replica_of
from ....model.placement.routing import Routing
from .requests import TimelineRead


class RoundPlanner:
    """Plans rounds. `routing`: the current routing."""

    def __init__(self, routing: Routing, suspicion: Suspicion) -> None:
        self.routing = routing
        self._suspicion = suspicion

    def orders(self, timelines: list[bytes]) -> list[tuple[int, list[str]]]:
        """Return the `priority_index` of each timeline, and its replicas by priority, the suspected ones last.

        Timelines share these lists, which must not be changed.
        """
        routing, replicas = self.routing, self.routing.topology.storage_replicas
        places = list(zip(routing.storage_groups(timelines), priority_indices(timelines, replicas), strict=True))
        orders = {}
        for group, index in dict.fromkeys(places):
            names = routing.storage_nodes(group)
            orders[group, index] = (
                index,
                self._suspicion.last([names[replica] for replica in PERMUTATIONS[replicas][index]]),
            )
        return list(map(orders.__getitem__, places))

    def plan_first(self, slot: TimelineRead) -> None:
        """Ask the first replica for data, and the next ones for versions, up to a majority."""
        slot.check_at = slot.order[0]
        slot.ask_at = slot.order[1 : majority_of(len(slot.order))]

    def plan_next(self, slot: TimelineRead, verdict: Verdict) -> bool:
        """Choose the replicas to ask at once. Return False if no such request is left."""
        slot.known, slot.check_at, slot.ask_at = None, None, []
        reachable = self._reachable(slot)
        unasked = [node for node in reachable if node not in slot.votes.answers]
        if verdict.state == PROVEN:
            self._plan_data(slot, verdict, reachable)
        elif verdict.state == SHORT:
            unasked = unasked[: majority_of(len(slot.order)) - len(slot.votes.answers)]
            if unasked and slot.data is None:
                slot.check_at = unasked.pop(0)
            slot.ask_at = unasked
        elif slot.rounds == 1 and reachable:
            owner = self._owner(slot, verdict)
            if owner in reachable:
                slot.check_at = owner  # it may have learned that the entry was chosen; then it has the data too
            elif slot.data is None:
                slot.check_at = reachable[0]
            slot.ask_at = [node for node in unasked if node != slot.check_at]
        return slot.check_at is not None or bool(slot.ask_at)

    def plan_all(self, slot: TimelineRead, verdict: Verdict) -> None:
        """Ask all replicas again, including those that failed if there are too few others."""
        slot.known = None
        slot.tried.clear()
        reachable = self._reachable(slot)
        if not is_majority(len(reachable), len(slot.order)):
            slot.failed.clear()
            reachable = list(slot.order)
        slot.check_at = next((node for node in reachable if node in verdict.nodes), reachable[0])
        slot.ask_at = [node for node in reachable if node != slot.check_at]

    def settler(self, slot: TimelineRead, verdict: Verdict) -> str:
        """Return the replica to settle the open entry: alternately the owner of its ballot, and any replica."""
        reachable = self._reachable(slot) or slot.order
        owner = self._owner(slot, verdict)
        return owner if owner in reachable and slot.settles % 2 else reachable[slot.settles % len(reachable)]

    def _reachable(self, slot: TimelineRead) -> list[str]:
        """Return replicas to ask, by priority: not failed; not suspected either, unless too few are left."""
        able = [node for node in slot.order if node not in slot.failed]
        trusted = [node for node in able if node not in self._suspicion]
        return trusted if is_majority(len(trusted), len(slot.order)) else able

    def lacks_nodes(self, slots: list[TimelineRead]) -> bool:
        """Return whether too few replicas are trusted to form a majority for one of the slots."""
        groups = {frozenset(slot.order) for slot in slots}
        return any(sum(node not in self._suspicion for node in nodes) < majority_of(len(nodes)) for nodes in groups)

    @staticmethod
    def _plan_data(slot: TimelineRead, verdict: Verdict, reachable: list[str]) -> None:
        """Ask a replica that has applied the proven version, or can apply it by the proof; each of them once."""
        for node in reachable:
            if node in verdict.nodes and (node, verdict.version) not in slot.tried:
                slot.tried.add((node, verdict.version))
                slot.check_at = node
                if verdict.ballot is not None:
                    slot.known = (verdict.version, verdict.ballot)
                return

    def _owner(self, slot: TimelineRead, verdict: Verdict) -> str | None:
        """Return the node of the replica that created the ballot of an open entry."""
        if verdict.ballot is None or replica_of(boot_id_of(verdict.ballot)) < 0:
            return None
        group = self.routing.storage_group_of(bucket_of(slot.timeline))
        return self.routing.topology.storage_node(group, replica_of(boot_id_of(verdict.ballot)))
