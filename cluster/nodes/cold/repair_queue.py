"""The repair queue of a cold node: damage that was found here and is not repaired yet.

Reads and the scrubber add the damage that they find. The queue survives a restart and a kill (`repair_log.py`); the log
is written after the reads that find damage, not before their responses. One task takes repairs from the queue, earliest
due first, and does them (`repair.py`).

What can't be repaired stays, with its last reason, and is retried with a back-off that doubles up to a bound: a replica
may come back, and so may a disk. Reading the damaged bytes again brings the next attempt forward. A repair ends when
the bytes are correct, when the file is removed here, or when no other replica has it any more: then it was removed
there, and this copy is garbage that the sink will detect.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial

from ...base.status.cold import RepairStatus
from ...base.support.backoff import Backoff, doubled_s
from ...errors import TimeTierError, Unavailable
from .context import ColdContext
from .rate_limited_transport import RateLimitedTransport
from .repair import NOTHING, DiskWork, Gone, Repair, Repairer
from .repair_log import OpenRepair, RepairKey, RepairLog, added, done, failed

MAX_REPAIRS = 10_000
QUICK_ATTEMPTS = 5  # after this many a repair counts as failed
_BACK_OFF_S = 0.1  # doubles with each attempt
_LONGEST_BACK_OFF_S = 900.0
_WANTED_AGAIN_S = 5.0  # until the next attempt, when its bytes are read again
_REST_TIMES = 10  # but at least this many times the last attempt's duration: it may have copied much before it failed
_RETRY_LOG_S = 5.0
_REPAIR_WITHIN_S = 6 * 3_600.0  # it may copy a whole file, at a rate limit that it shares with rebuilds
_SHOWN = 10  # failing repairs that `status` lists

logger = logging.getLogger(__name__)


class RepairQueue:
    """Restores the damage in its queue, one repair after another.

    `on_end(place, repaired)`: called for each repair that is over. `under_way`: the file that is being repaired, or "".
    """

    def __init__(self, node: ColdContext) -> None:
        self._node = node
        self.repairer = Repairer(RateLimitedTransport(node.transport, node.copying, node.clock), peers=node.peers)
        self.on_end: Callable[[RepairKey, bool], None] = lambda place, repaired: None
        self._open: dict[RepairKey, OpenRepair] = {}  # in order of arrival
        self._lines: list[bytes] = []  # of the log, to be written
        self._log = RepairLog(node.files, node.store.folder)
        self._removed = ""  # the file under repair, once it was removed
        self.under_way = ""
        self._work = asyncio.Event()
        self._to_write = asyncio.Event()
        self._is_started = False
        self._must_rewrite = True  # nothing is appended to an end that a crash may have torn

    def __len__(self) -> int:
        return len(self._open)

    def __contains__(self, place: RepairKey) -> bool:
        return place in self._open

    async def start(self) -> None:
        """Start repairing, beginning with what the log has."""
        try:
            found = await self._node.upkeep.run(self._log.read)
        except (OSError, TimeTierError) as error:
            logger.error("%s: the repair queue can't be read: %s", self._node.name, error)
            found = []
        for one in found[:MAX_REPAIRS]:
            self._open.setdefault(one.repair.place, one)
        self._is_started = True
        repair = partial(self._repair_next, DiskWork(self._node.store, self._node.upkeep))
        self._node.tasks.repeat("repair", repair, wake=self._work, within_s=_REPAIR_WITHIN_S)
        backoff = Backoff(_RETRY_LOG_S, _RETRY_LOG_S)
        self._node.tasks.repeat("repair-log", self._write_log, after_s=math.inf, wake=self._to_write, backoff=backoff)

    async def stop(self) -> None:
        """Write what is not on disk yet, after the node's tasks have ended."""
        if self._is_started:
            try:
                await self._node.upkeep.run(lambda: self._log.rewrite(list(self._open.values())))
            except (OSError, TimeTierError) as error:
                logger.error("%s: the repair queue can't be written: %s", self._node.name, error)

    def add(self, repair: Repair) -> bool:
        """Queue a repair. Return False if the queue is full."""
        known = self._open.get(repair.place)
        if known is not None:
            pause_s = max(_WANTED_AGAIN_S, _REST_TIMES * known.took_s)
            known.due_s = min(known.due_s, self._node.clock() + pause_s)
            if (repair.sure, repair.length) > (known.repair.sure, known.repair.length):
                known.repair = repair  # it has more details of what the file must contain
            self._work.set()
            return True
        if len(self._open) >= MAX_REPAIRS:
            self._node.counters.add("repairs_dropped")  # the next read of these bytes finds them again
            return False
        self._open[repair.place] = one = OpenRepair(repair, self._node.wall_s(), due_s=self._node.clock())
        self._log_line(added(one))
        self._work.set()
        return True

    def forget(self, file: str) -> None:
        """Drop the repairs of a file that is being removed, so that it is not restored."""
        if self.under_way == file:
            self._removed = file
        for place in [place for place in self._open if place[0] == file]:
            self._node.counters.add("repairs_removed")
            self._end(place, repaired=False)

    def status(self) -> RepairStatus:
        """Return how many repairs are queued, how many have failed, and some of these with their last reason."""
        failing = [one for one in self._open.values() if one.attempts >= QUICK_ATTEMPTS]
        now = self._node.clock()
        return {
            "queued": len(self._open),
            "failing": len(failing),
            "oldest_s": round(max((self._node.wall_s() - one.since for one in self._open.values()), default=0.0), 1),
            "last_reasons": [
                {
                    "file": one.repair.file,
                    "offset": -1 if one.repair.whole else one.repair.offset,
                    "attempts": one.attempts,
                    "next_s": round(max(0.0, one.due_s - now), 1),
                    "reason": one.reason,
                }
                for one in failing[:_SHOWN]
            ],
        }

    def alarms(self) -> list[str]:
        """Return conditions that need an operator: repairs that keep failing."""
        failing = [one for one in self._open.values() if one.attempts >= QUICK_ATTEMPTS]
        if not failing:
            return []
        one = failing[0]
        where = one.repair.file if one.repair.whole else f"{one.repair.file} at {one.repair.offset}"
        return [f"{len(failing)} repairs fail; {where}: {one.reason}"]

    # ------------------------------------------------------------ repairing

    async def _repair_next(self, work: DiskWork) -> float:
        """Attempt the repair that is due. Return the pause until the next."""
        self._work.clear()
        one = min(self._open.values(), key=lambda one: one.due_s, default=None)
        if one is None:
            return math.inf
        if (wait_s := one.due_s - self._node.clock()) > 0:
            return wait_s
        await self._attempt(work, one)
        return 0.0

    async def _attempt(self, work: DiskWork, one: OpenRepair) -> None:
        repair, began_s = one.repair, self._node.clock()
        self.under_way, self._removed = repair.file, ""
        try:
            did = await self.repairer.restore(work, repair, lambda: self._removed != repair.file)
        except Gone as error:
            self._node.counters.add("repairs_gone")
            logger.info("%s: %s: repair dropped", self._node.name, error)
            self._end(repair.place, repaired=False)
        except TimeTierError as error:
            self._postpone(one, error.message)
        except Exception as error:  # whatever the error, the next repair must get its turn
            if not one.attempts:
                logger.exception("%s: repair of %s failed", self._node.name, repair.file)
            self._postpone(one, f"{type(error).__name__}: {error}")  # `alarms` reports it if it goes on
        else:
            self._node.counters.add(did)
            if did != NOTHING:
                logger.warning("%s: restored %s at %d", self._node.name, repair.file, repair.offset)
            self._end(repair.place, repaired=True)
        finally:
            self.under_way = ""
            one.took_s = self._node.clock() - began_s

    def _postpone(self, one: OpenRepair, reason: str) -> None:
        one.attempts += 1
        one.reason = reason
        one.due_s = self._node.clock() + doubled_s(_BACK_OFF_S, one.attempts, _LONGEST_BACK_OFF_S)
        if one.attempts == QUICK_ATTEMPTS:
            self._node.counters.add("repairs_failed")
            logger.error("%s: can't restore %s at %d: %s", self._node.name, one.repair.file, one.repair.offset, reason)
        if one.attempts >= QUICK_ATTEMPTS and one.repair.place in self._open:
            self._log_line(failed(one))

    def _end(self, place: RepairKey, *, repaired: bool) -> None:
        if self._open.pop(place, None) is not None:
            self._log_line(done(place))
            self.on_end(place, repaired)

    # ------------------------------------------------------------ the log

    def _log_line(self, line: bytes) -> None:
        self._lines.append(line)
        self._to_write.set()

    async def _write_log(self) -> float:
        self._to_write.clear()
        lines, self._lines = self._lines, []
        repairs = list(self._open.values())
        anew, self._must_rewrite = self._must_rewrite or self._log.is_long(), True
        try:
            await self._node.upkeep.run(lambda: self._log.rewrite(repairs) if anew else self._log.append(lines))
        except (OSError, TimeTierError) as error:
            self._node.counters.add("repair_log_errors")
            logger.error("%s: the repair queue can't be written: %s", self._node.name, error)
            raise Unavailable(f"the repair queue can't be written: {error}") from error
        self._must_rewrite = False
        return math.inf
