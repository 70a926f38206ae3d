"""Lists the timelines that damaged blocks have left with too few good copies, and accepts what is left of them.

*Pure* (a script, see `effects.py`). The replicas decide what that is (`replica/paxos/relearning.py`). They are taken
one after the other, so that where none has a good copy, the others copy what the first has kept.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ..errors import InvalidRequest
from ..messages import ABOVE_ALL, DAMAGED_BLOCKS, AskLosses, LossList
from ..node_names import in_tiers
from ..placement.topology import Topology
from ..scripting.effects import Call, Script, Sleep, reason_of
from .verify import bar_from_caches

CALL_S = 20.0
POLL_S = 0.2
PATIENCE_S = 120.0  # with a node that is at work
SILENCE_S = 15.0  # with one that doesn't respond: it may be reopening its database


@dataclass(slots=True)
class LossReport:
    """`lost`: by node, what it is left without. `accepted`: the timelines that were lost, and no longer are.

    `unknown`: why a node has not told. `stale_caches`: as in `VerifyReport`.
    """

    lost: dict[str, LossList] = field(default_factory=dict)
    accepted: list[bytes] = field(default_factory=list)
    unknown: dict[str, str] = field(default_factory=dict)
    stale_caches: dict[str, str] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        return not (self.lost or self.unknown or self.stale_caches)


def find_losses(topology: Topology, *, accepts: bool) -> Script[LossReport]:
    """Ask all storage nodes. Raises InvalidRequest during an upgrade, in which nothing is cut out."""
    if not DAMAGED_BLOCKS.is_open(topology.cluster_version):
        raise InvalidRequest("no replica has lost single timelines, since the upgrade of this cluster is not finished")
    report, nodes = LossReport(), in_tiers(topology.node_names(), "storage")
    for node in nodes if accepts else ():
        yield from _accept_all(topology, node, report)
    for node in nodes:
        left = yield from _ask(node, AskLosses(), report)
        if left is not None and (left.count or left.buckets):
            report.lost[node] = left
    still_lost = {key for left in report.lost.values() for key in left.timelines}
    report.accepted = sorted(set(report.accepted) - still_lost)
    return report


def _accept_all(topology: Topology, node: str, report: LossReport) -> Script[None]:
    """Accept the losses of a node, a list at a time, for as long as they get fewer."""
    before = yield from _ask(node, AskLosses(), report)
    while before is not None and (before.count or before.buckets) and not before.absent:
        # A replica may go back to an earlier version, which would then stand for other items.
        yield from bar_from_caches(topology, before.timelines, report.stale_caches, CALL_S)
        below = ABOVE_ALL if len(before.timelines) == before.count else before.timelines[-1] + b"\0"
        after = yield from _ask(node, AskLosses(below), report)
        if after is None or after == before:
            return
        report.accepted += before.timelines
        before = after


def _ask(node: str, message: AskLosses, report: LossReport) -> Script[LossList | None]:
    """Send a message, and return the node's list once it is at rest; else None, with the reason in the report."""
    began = heard_at = now = yield Sleep(0)
    while now < began + PATIENCE_S and now < heard_at + SILENCE_S:
        (answer,) = yield [Call(node, message, CALL_S)]
        if isinstance(answer, LossList) and not answer.is_busy:
            report.unknown.pop(node, None)
            return answer
        now = yield Sleep(POLL_S)
        report.unknown[node] = reason_of(answer)
        if isinstance(answer, LossList):
            message, heard_at, report.unknown[node] = AskLosses(), now, "it is still copying timelines"
    return None
