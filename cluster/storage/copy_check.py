"""After a rejoin by files, compares each timeline with the replica that was not the donor.

Checksums prove that the copy has what the donor had, but not that the donor was right. The replica votes meanwhile, and
goes on after a restart (`state/copy_record.py`). Where it finds a difference, one history stands against another, so it
changes nothing: it raises an alarm, and compares that timeline again until somebody has repaired it.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from typing import NamedTuple

from ..errors import Unavailable
from ..keys import bucket_of
from ..messages import AskDigests, Digests, pack_i64, unpack_i64
from ..replica.paxos.member import VOTING
from ..replica.queries.digests import DIGEST_BYTES
from ..replica.replica import Replica
from ..replica.state.copy_record import CopyRecord
from ..scripting.effects import Call, CallFailed, Script, reason_of
from ..status.storage import CopyCheckStatus
from ..support.formatting import count
from ..timelines.digest_parts import NO_WIPED, comparable, wiped_to_ask_with
from .context import NodeContext
from .life_cycle import LifeCycle
from .rejoin.script import CALL_S, TimeLeft
from .steps import Steps

logger = logging.getLogger(__name__)

TASK = "copy-check"
MOST_UNPROVEN = 100  # with so many timelines that are not found equal, it takes no further ones
AGAIN_S = 1.0
AGAIN_PAUSE = 10  # times what it took to compare those timelines again
WITHIN_S = 3_600.0  # a digest takes as long as reading its timeline, in a tenth of a busy node's time


class CopyCheck:
    """The comparison of one node. All methods are called on its event loop."""

    def __init__(self, node: NodeContext, life: LifeCycle, steps: Steps) -> None:
        self._node = node
        self._life = life
        self._steps = steps
        self._is_running = False
        self._patience_s = CALL_S
        self._again_at = 0.0
        self._wiped: dict[bytes, int] = {}  # of unproven timelines: see `AskDigests`
        self._time_left = TimeLeft()

    def resume(self) -> None:
        """Begin or continue, if the life that has just begun has an unchecked copy."""
        replica = self._life.replica
        if replica is not None and replica.learning.copy is not None and not self._is_running:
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
        node, replica = self._node, self._life.replica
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
        self._patience_s = CALL_S
        self._steps.of(replica)(lambda r: record.save(r.core.engine))
        if record.is_done:
            replica.learning.copy = None
            node.counters.add("copy_checks")
            logger.info("%s has found its copied data equal to %s", node.name, node.peers()[self._third(record)])
        return min(node.now() - began, AGAIN_S)

    def _compare_page(self, replica: Replica, record: CopyRecord) -> Script[None]:
        page = yield from self._ask(self._node.peers()[self._third(record)], AskDigests(record.bucket, record.cursor))
        yield from self._compare(replica, record, page, self._node.name)
        record.bucket, record.cursor = page.next_bucket, page.next_cursor

    def _compare_again(self, replica: Replica, record: CopyRecord) -> Script[None]:
        """Compare at the present versions of each side in turn: under steady writes, one of them is always ahead."""
        nodes = self._node.name, self._node.peers()[self._third(record)]
        for first, second in (nodes, nodes[::-1]):
            record.unproven = {key: one for key, one in record.unproven.items() if bucket_of(key) in replica.owned_set}
            if keys := list(record.unproven):
                found = yield from self._ask(first, self._query(keys, [-1] * len(keys)))
                yield from self._compare(replica, record, found, second)

    def _compare(self, replica: Replica, record: CopyRecord, found: Digests, other: str) -> Script[None]:
        """Ask the `other` node for digests at the same versions, and record the results."""
        ones = {key: one for key, one in _by_timeline(found).items() if bucket_of(key) in replica.owned_set}
        if not ones:
            return
        query = self._query(list(ones), [report.version for report in ones.values()])
        others = _by_timeline((yield from self._ask(other, query)))
        for key, first in ones.items():
            second, asked = others[key], self._wiped.get(key, NO_WIPED)
            if first.version < 0 or (first.version, first.system) != (second.version, second.system):
                record.unproven.setdefault(key, False)
            elif len(set(comparable([first.digest, second.digest]))) == 1:
                record.unproven.pop(key, None)
            elif (wiped := wiped_to_ask_with([first.wiped, second.wiped], asked)) > asked:
                self._wiped[key] = wiped
                record.unproven.setdefault(key, False)
            else:
                record.unproven[key] = True
        self._wiped = {key: wiped for key, wiped in self._wiped.items() if key in record.unproven}

    def _query(self, keys: list[bytes], versions: list[int]) -> AskDigests:
        wiped = pack_i64([self._wiped.get(key, NO_WIPED) for key in keys]) if self._wiped else b""
        return AskDigests(0, b"", keys, pack_i64(versions), wiped=wiped)

    def _ask(self, node: str, query: AskDigests) -> Script[Digests]:
        (answer,) = yield [Call(node, query, self._patience_s, CALL_S / 2, CALL_S / 2)]
        if isinstance(answer, Digests):
            return answer
        if isinstance(answer, CallFailed) and answer.alive:  # it still reads a large timeline
            self._patience_s *= 2
        raise Unavailable(f"{node}: {reason_of(answer)}")


class _Report(NamedTuple):
    """The columns of `Digests` for one timeline."""

    version: int
    system: int
    digest: bytes
    wiped: int


def _by_timeline(found: Digests) -> dict[bytes, _Report]:
    digests = [found.digests[at : at + DIGEST_BYTES] for at in range(0, len(found.digests), DIGEST_BYTES)]
    wiped = unpack_i64(found.wiped) or [NO_WIPED] * len(digests)
    reports = map(_Report, unpack_i64(found.versions), unpack_i64(found.systems), digests, wiped)
    return dict(zip(found.timelines, reports, strict=True))
