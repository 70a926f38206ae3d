"""G10: slow is not dead. While slow nodes are the only fault, no call fails and retries are bounded.

Nor does a call fail if the only faults are that movers of buckets die, or that a new group is slow to start. And if one
node is far slower than its peers, no call fails, and after a few seconds no call waits for it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence

from timetier.cluster.model.messages import Accept, Accepts, Message, PeerBatch, Write

from ..histories.history import Operation, Refused
from ..plan import BAD_NODE_FAULTS, LONG_KEEP_S, Plan

NONE_FAILS_IN_MOVES = "no call fails while buckets move"
GOES_ROUND = "calls go round a bad node"
LEFT_WITHIN_S = 5.0  # after a node has become bad; a disk that stalls has done so twice by then
LONGEST_CALL_S = 0.08  # from then on; each kind of bad node adds more than that
MOST_SENT = 6  # sends of one item to one node, with the pause doubled each time; for a request: to all nodes


class SlownessChecks:
    """Counts repeated messages. `report(guarantee, how)` is called with violations."""

    def __init__(self, plan: Plan, report: Callable[[str, str], None]) -> None:
        shape = plan.shape
        calm = not (shape.dropped or shape.doubled or shape.straggling) and shape.log_keep_s >= LONG_KEEP_S
        kinds = {fault.kind for fault in plan.faults}
        self.watches = calm and kinds == {"slow node"}
        self._has_slow_disks = calm and kinds - {"pause"} == {"throttled disk"}
        is_finished = any(fault.kind == "stand-in" and not fault.lasts_s for fault in plan.faults)
        are_moves = kinds == {"late start", "scale"} or (is_finished and kinds <= {"stand-in", "dying mover"})
        self.only_moves = calm and are_moves
        self._attempts = 3 if shape.has_keys else 1  # of each call, see `TwoGateways`
        self._bad_node = plan.faults[0] if calm and len(plan.faults) == 1 and kinds <= {*BAD_NODE_FAULTS} else None
        self._callers = shape.clients + shape.caches
        self._report = report
        self._sent: Counter[Hashable] = Counter()

    def sends(self, source: str, target: str, message: Message) -> None:
        """Count a message that a process sends."""
        if not self.watches:
            return
        for name in _names(message):
            place = "storage nodes" if isinstance(message, Write) else target
            self._sent[place, name] += 1
            most = MOST_SENT * (self._attempts if isinstance(message, Write) else 1)
            if self._sent[place, name] == most + 1:
                self._report("slow is not dead", f"{source} sends {name} to {place} more than {most} times")

    def ended(self, operations: Sequence[Operation], began_s: float) -> None:
        """Check the operations after all clients are done. `began_s`: when the times of the plan begin."""
        failed = [one for one in operations if one.is_unknown or isinstance(one.result, Refused)]
        failed = [one for one in failed if one.kind != "no change"]  # these are no calls
        if (self.watches or self._has_slow_disks or self.only_moves) and failed:
            guarantee = NONE_FAILS_IN_MOVES if self.only_moves else "slow is not dead"
            self._report(guarantee, f"{len(failed)} calls fail, the first: {failed[0]}")
        if self._bad_node is not None:
            left_at = began_s + self._bad_node.at_s + LEFT_WITHIN_S
            late = [one for one in operations if left_at < one.called_at < (one.returned_at or 0) - LONGEST_CALL_S]
            # A caller learns from its own calls, and those of a quiet one may have missed the first stalls.
            if late := failed or late[self._callers * (self._bad_node.kind == "stalling disk") :]:
                self._report(GOES_ROUND, f"{len(late)} calls fail or wait for {self._bad_node}, the first: {late[0]}")


def _names(message: Message) -> Iterable[Hashable]:
    """Return what a message contains that costs its receiver a disk write, by names that do not change in retries."""
    if isinstance(message, Write):
        return [("request", key, one.hex()) for key, one in zip(message.timelines, message.request_ids, strict=True)]
    if isinstance(message, PeerBatch):
        accept_batches = [("flight", one.boot_id, one.number) for one in message.messages if isinstance(one, Accepts)]
        singles = [("entry", one.timeline, one.entry, one.ballot) for one in message.messages if type(one) is Accept]
        return [*accept_batches, *singles]
    return []
