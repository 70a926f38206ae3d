"""After a rejoin, compares each timeline with the replica that was not the donor.

A copy has what the donor had, but nothing proves that the donor was right. The replica votes meanwhile, and goes on
after a restart (`state/copy_record.py`). Where it finds a difference, one history stands against another, so it changes
nothing: it raises an alarm, and compares that timeline again until somebody has repaired it.
"""

from __future__ import annotations

import logging
from bisect import bisect_left

from ...base.status.storage import CopyCheckStatus
from ...base.support.formatting import count
from ...errors import Unavailable
from ...infra.scripting.digest_reports import DIFFERS, EQUAL, Comparison, reports_in
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query
from ...model.keys import bucket_of
from ...model.messages import NO_BOOT_ID, AskDigests, Digests
from ..replica.paxos.member import LEARNING, VOTING
from ..replica.replica import Replica
from ..replica.state.copy_record import CopyRecord
from .context import NodeContext
from .copying import GrowingTimeout, TimeLeft
from .life_cycle import LifeCycle
from .steps import Steps

logger = logging.getLogger(__name__)

TASK = "copy-check"
MOST_UNPROVEN = 100  # with so many timelines that are not found equal, it takes no further ones
AGAIN_S = 1.0
AGAIN_PAUSE = 10  # times what it took to compare those timelines again
WITHIN_S = 3_600.0  # a digest takes as long as reading its timeline, in a tenth of a busy node's time


class CopyCheck:
    """The comparison of one node. All methods are called on its event loop."""

    def __init__(self, node: NodeContext, life_cycle: LifeCycle, steps: Steps) -> None:
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._is_running = False
        self._timeout = GrowingTimeout()  # a digest takes as long as reading its timeline
        self._again_at = 0.0
        self._comparison = Comparison()
        self._time_left = TimeLeft()

    def resume(self) -> None:
        """Begin or continue, if the boot that has just begun has an unchecked copy, or is about to make one."""
        replica = self._life_cycle.replica
        is_copy = replica is not None and (replica.learning.copy is not None or replica.state == LEARNING)
        if is_copy and not self._is_running:
            self._is_running, self._time_left = True, TimeLeft()
            self._node.tasks.repeat(TASK, self._work, within_s=WITHIN_S)

    def status(self, replica: Replica) -> CopyCheckStatus | None:
        """Return the progress; None unless the replica votes with an unchecked copy."""
        record = replica.learning.copy
        if record is None or replica.state != VOTING:
            return None
        return {
            "donor": record.donor,
            "peer": self._third(record),
            "buckets_done": len(replica.owned) if record.bucket < 0 else bisect_left(replica.owned, record.bucket),
            "buckets": len(replica.owned),
            "differing": sum(record.unproven.values()),
            "remaining_s": self._time_left.seconds,
        }

    def alarm(self, status: CopyCheckStatus) -> str:
        """Return the text of the alarm for a status with differences."""
        donor, third = (self._node.peers()[peer] for peer in (status["donor"], status["peer"]))
        return (
            f"what it has copied from {donor} differs from {third} in {count(status['differing'], 'timeline')} so far. "
            "`timetier verify` names them; `timetier repair --trust NODE` takes the side of one replica"
        )

    def _third(self, record: CopyRecord) -> int:
        return next(peer for peer in self._node.peers() if peer != record.donor)

    async def _work(self) -> float | None:
        """Compare some timelines. Both nodes answer as background work; the pause leaves room for other such work."""
        node, replica = self._node, self._life_cycle.replica
        if replica is not None and replica.state == LEARNING:
            return AGAIN_S
        if replica is None or (record := replica.learning.copy) is None:
            self._is_running = False
            return None
        began = node.now()
        if replica.state != VOTING:
            return AGAIN_S
        if record.unproven and began >= self._again_at:
            await node.drive(TASK, self._compare_again(replica, record))
            self._again_at = node.now() + max(AGAIN_S, AGAIN_PAUSE * (node.now() - began))
        elif record.bucket >= 0 and len(record.unproven) < MOST_UNPROVEN:
            await node.drive(TASK, self._compare_page(replica, record))
            self._time_left.note(1.0 if record.bucket < 0 else record.bucket / replica.core.buckets, node.now())
        elif not record.is_done:
            return AGAIN_S
        self._timeout.reset()
        self._steps.of(replica)(lambda r: record.save(r.core.engine))
        if record.is_done:
            replica.learning.copy = None
            node.counters.add("copy_checks")
            logger.info("%s has found its copied data equal to %s", node.name, node.peers()[self._third(record)])
        return min(node.now() - began, AGAIN_S)

    def _compare_page(self, replica: Replica, record: CopyRecord) -> Script[None]:
        third = self._node.peers()[self._third(record)]
        page = yield from self._digests(replica, third, AskDigests(record.bucket, record.cursor))
        yield from self._compare(replica, record, page, self._node.name)
        record.bucket, record.cursor = page.next_bucket, page.next_cursor

    def _compare_again(self, replica: Replica, record: CopyRecord) -> Script[None]:
        """Compare at the present versions of each side in turn: under steady writes, one of them is always ahead."""
        nodes = self._node.name, self._node.peers()[self._third(record)]
        for first, second in (nodes, nodes[::-1]):
            record.unproven = {key: one for key, one in record.unproven.items() if bucket_of(key) in replica.owned_set}
            if keys := list(record.unproven):
                found = yield from self._digests(replica, first, self._comparison.request(keys, [-1] * len(keys)))
                yield from self._compare(replica, record, found, second)

    def _compare(self, replica: Replica, record: CopyRecord, found: Digests, other: str) -> Script[None]:
        """Ask the `other` node for digests at the same versions, and record the results."""
        ones = {key: one for key, one in reports_in(found).items() if bucket_of(key) in replica.owned_set}
        if not ones:
            return
        comparison = self._comparison
        request = comparison.request(list(ones), [report.version for report in ones.values()])
        others = reports_in((yield from self._digests(replica, other, request)))
        for key, first in ones.items():
            verdict = comparison.judge(key, {0: first, 1: others[key]}, asked=2)
            if verdict == EQUAL:
                record.unproven.pop(key, None)
            else:
                record.unproven[key] = verdict == DIFFERS or record.unproven.get(key, False)
        comparison.wiped = {key: wiped for key, wiped in comparison.wiped.items() if key in record.unproven}

    def _digests(self, replica: Replica, node: str, request: AskDigests) -> Script[Digests]:
        """Raises Unavailable, also for a replaced process of a peer: its folder may be an old one, or empty."""
        found = yield from Query(request, Digests, self._timeout.timeouts(), on_slow=self._timeout.double).ask(node)
        if found.boot_id < replica.core.boot_ids.get(found.boot_id[0], NO_BOOT_ID):
            raise Unavailable(f"{node}: an outdated process of this node responded")
        return found
