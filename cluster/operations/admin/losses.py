"""Lists the timelines that damaged blocks have left with too few good copies, and accepts what is left of them.

*Pure* (scripts, see `effects.py`). The replicas decide what is left (`replica/paxos/rebuilding.py`). They are taken one
after the other, so that the others copy what the first has made of it. Nothing is accepted unless all can be.

The replicas remember an accepted timeline until `mark_repaired`, so that whoever repairs its dependents may be killed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from ...base.node_names import group_of, in_tiers
from ...infra.scripting.effects import Call, Script, Sleep, reason_of
from ...model.keys import bucket_of, is_system
from ...model.messages import (
    ACCEPT_LOSS,
    COUNT_ITEMS,
    AskLosses,
    AskUnrepaired,
    ItemCounts,
    LossList,
    MarkRepaired,
    Message,
    Pong,
    Unrepaired,
)
from ...model.placement.topology import Topology

CALL_S = 20.0
POLL_S = 0.2
MAX_WAIT_S = 180.0  # with a node that is at work, and gets no further
SILENCE_S = 15.0  # with one that doesn't respond: it may be reopening its database
MARKED_AT_ONCE = 1_000

_FROM_SURVIVORS = "take a backup with `timetier backup --from-survivors`, and restore it into a new cluster"


@dataclass(slots=True)
class LossReport:
    """`lost`: by node, what it is left without. `unknown`: why a node has not told.

    `refusal`: why no loss can be accepted, and what to do instead; "" if nothing speaks against it.
    `items`: what accepting means, or has meant, for the lost timelines; None if they could not be counted.
    `unrepaired`: all accepted timelines that wait for `mark_repaired`, ascending. `accepted`: those of this run among
    them.
    """

    lost: dict[str, LossList] = field(default_factory=dict)
    unknown: dict[str, str] = field(default_factory=dict)
    refusal: str = ""
    items: ItemCounts | None = None
    unrepaired: list[bytes] = field(default_factory=list)
    accepted: list[bytes] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        """Whether all timelines are served. Some may be `unrepaired`."""
        return not (self.lost or self.unknown)


def find_losses(topology: Topology, *, accepts: bool) -> Script[LossReport]:
    """Ask all storage nodes."""
    report = LossReport()
    nodes = in_tiers(topology.node_names(), "storage")
    yield from _ask_all(nodes, AskLosses(action=COUNT_ITEMS), report)
    report.refusal = _beyond_help(report)
    report.items = _sum_of_items(report)
    report.unrepaired = yield from _unrepaired(nodes, report)
    if accepts and _may_accept(report):
        of_earlier_runs = set(report.unrepaired)
        yield from _accept_all(nodes, report)
        report.unrepaired = yield from _unrepaired(nodes, report)
        report.accepted = [key for key in report.unrepaired if key not in of_earlier_runs]
    return report


def mark_repaired(topology: Topology, timelines: Sequence[bytes]) -> Script[dict[str, str]]:
    """Tell all storage nodes that what depends on some accepted timelines is repaired. Return why a node has failed."""
    failed: dict[str, str] = {}
    for node in in_tiers(topology.node_names(), "storage"):
        for at in range(0, len(timelines), MARKED_AT_ONCE):
            answer = yield from _call(node, MarkRepaired(list(timelines[at : at + MARKED_AT_ONCE])), Pong)
            if not isinstance(answer, Pong):
                failed[node] = reason_of(answer)
                break
    return failed


def _beyond_help(report: LossReport) -> str:
    """Return why the losses can't be accepted, or "". A replica that waits for a peer can't tell yet."""
    for node, left in report.lost.items():
        if left.absent:
            continue
        if links := [key for key in left.beyond_help if is_system(key)]:
            what = f"the links to the cold blocks of bucket {bucket_of(links[0])}, and older ones can't be trusted"
        elif left.buckets or left.beyond_help:
            bucket = left.buckets[0] if left.buckets else bucket_of(left.beyond_help[0])
            what = f"meta rows in bucket {bucket}, without which versions and deletions are unknown"
        else:
            continue
        return f"{node} has lost {what}: {_FROM_SURVIVORS}"
    return ""


def _hears_all(report: LossReport) -> bool:
    """Return whether all replicas of the groups with losses have told. One that is away may be whole."""
    are_groups_complete = set(map(group_of, report.lost)).isdisjoint(map(group_of, report.unknown))
    return are_groups_complete and not any(left.absent for left in report.lost.values())


def _may_accept(report: LossReport) -> bool:
    return bool(report.lost) and _hears_all(report) and not report.refusal


def _sum_of_items(report: LossReport) -> ItemCounts | None:
    counted = [left.items for left in report.lost.values() if left.items is not None]
    if not _may_accept(report) or len(counted) < len(report.lost):
        return None
    total = ItemCounts()
    for counts in counted:
        total.add(counts)
    return total


def _accept_all(nodes: list[str], report: LossReport) -> Script[None]:
    """Have the nodes accept their losses, again and again for as long as these get fewer."""
    fewest = _count_lost(report)
    progress_at = now = yield Sleep(0)
    while report.lost and not report.refusal and now < progress_at + SILENCE_S:
        yield from _ask_all(list(report.lost), AskLosses(action=ACCEPT_LOSS), report)
        now = yield Sleep(POLL_S)
        yield from _ask_all(nodes, AskLosses(), report)
        report.refusal = _beyond_help(report)
        if _count_lost(report) < fewest:
            fewest = _count_lost(report)
            progress_at = now


def _count_lost(report: LossReport) -> int:
    return sum(left.count for left in report.lost.values())


def _ask_all(nodes: list[str], message: AskLosses, report: LossReport) -> Script[None]:
    """Put into the report what the nodes are left without after a message, one after the other."""
    for node in nodes:
        left = yield from _ask(node, message)
        report.lost.pop(node, None)
        report.unknown.pop(node, None)
        if isinstance(left, str):
            report.unknown[node] = left
        elif left.count or left.buckets:
            report.lost[node] = left


def _ask(node: str, message: AskLosses) -> Script[LossList | str]:
    """Send a message, and return the node's list once it is at rest; or else why there is none."""
    progress = -1
    progress_at = now = yield Sleep(0)
    while now < progress_at + MAX_WAIT_S:
        answer = yield from _call(node, message, LossList)
        if not isinstance(answer, LossList):
            return reason_of(answer)
        if not answer.is_busy:
            return answer
        message = AskLosses()
        now = yield Sleep(POLL_S)
        if answer.progress != progress:
            progress = answer.progress
            progress_at = now
    return "it is still copying timelines"


def _unrepaired(nodes: list[str], report: LossReport) -> Script[list[bytes]]:
    """Return the timelines that any node has on its list. One that fails becomes `unknown`."""
    found: set[bytes] = set()
    for node in nodes:
        cursor = b""
        while node not in report.unknown:
            answer = yield from _call(node, AskUnrepaired(cursor), Unrepaired)
            if not isinstance(answer, Unrepaired):
                report.unknown[node] = reason_of(answer)
                break
            found.update(answer.timelines)
            if not (cursor := answer.cursor):
                break
    return sorted(found)


def _call(node: str, message: Message, expected: type[Message]) -> Script[object]:
    """Return the response of a node, or its last failure if it has none of the expected kind for `SILENCE_S`."""
    began = yield Sleep(0)
    while True:
        (answer,) = yield [Call(node, message, CALL_S)]
        if isinstance(answer, expected) or (yield Sleep(POLL_S)) >= began + SILENCE_S:
            return answer
