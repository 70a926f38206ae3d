"""Watches a storage node's clock: stores the expected time (`group_clock.py`), and words the alarms."""

from __future__ import annotations

from collections.abc import Iterator

from ...base.support import formatting
from ...errors import Unavailable
from ...infra.scripting.clocks import MAX_STEP_US
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, Timeouts
from ...model.messages import AskClock, ClockReading
from ...model.placement.topology import Topology
from ..replica.replica import Replica
from ..replica.state.engine import Engine
from ..replica.state.rows import CLOCK_KEY
from .context import NodeContext
from .group_clock import GroupClock
from .life_cycle import LifeCycle

ALARM_US = 30_000_000  # well above the delay of messages on an overloaded machine, which looks like a wrong clock
_SAVE_EVERY_US = 1_800_000_000
_ASK_TIMEOUT_S = 2.0
_POLL_S = 0.1

# The row is the expected time. It is one byte wider after a jump, and two if no peer can confirm that. Earlier releases
# read the same number from any width, so a jump is remembered during an upgrade too, when every node restarts and no
# gate is open yet.
_ROW_BYTES, _ROW_BYTES_AFTER_JUMP, _ROW_BYTES_UNTIL_OPERATOR = 8, 9, 10


class ClockMonitor:
    """Keeps a `GroupClock` over the restarts of a node, gives a new group its first time, and reports on the clock."""

    def __init__(self, clock: GroupClock, node: NodeContext, life_cycle: LifeCycle) -> None:
        self._clock = clock
        self._node = node
        self._life_cycle = life_cycle
        self._saved_us = 0
        self._saved_bytes = _ROW_BYTES
        self._is_jump_durable = False
        self.update(node.topology)

    def update(self, topology: Topology) -> None:
        """Take the current policies of the tables."""
        self._topology = topology
        self._clock.guards_jumps = topology.deletes_by_time

    def load(self, engine: Engine) -> None:
        """Read the expected time from an engine that was just opened."""
        row = engine.get(CLOCK_KEY) or b""
        self._saved_us = int.from_bytes(row, "little", signed=True)
        self._saved_bytes, self._is_jump_durable = len(row) or _ROW_BYTES, False
        if self._saved_us and not self._clock.expected_us():
            self._clock.needs_operator = len(row) == _ROW_BYTES_UNTIL_OPERATOR
            self._clock.resume(self._saved_us, is_sure=self._has_saved_jump)

    def save(self, engine: Engine) -> None:
        """Add the expected time to the engine's batch, if the stored one is outdated."""
        width, expected_us = self._row_bytes(), self._clock.expected_us()
        if abs(expected_us - self._saved_us) >= _SAVE_EVERY_US or width != self._saved_bytes:
            engine.put(CLOCK_KEY, expected_us.to_bytes(width, "little", signed=True))
            self._saved_us, self._saved_bytes, self._is_jump_durable = expected_us, width, False

    async def save_durably(self) -> None:
        """Put the expected time on the disk, if the stored one is outdated."""
        if self._row_bytes() != self._saved_bytes or abs(self._clock.expected_us() - self._saved_us) >= _SAVE_EVERY_US:
            await self._flush()

    def _row_bytes(self) -> int:
        if not self._clock.has_seen_jump():
            return _ROW_BYTES
        return _ROW_BYTES_UNTIL_OPERATOR if self._clock.needs_operator else _ROW_BYTES_AFTER_JUMP

    @property
    def _has_saved_jump(self) -> bool:
        return self._saved_bytes > _ROW_BYTES

    def start(self) -> None:
        """Begin the background task."""
        self._node.tasks.repeat("clock", self._keep_up)

    async def _keep_up(self) -> float:
        """Get the first time of a new group, and make a jump durable. Return the pause until the next check."""
        if self._node.group and self._clock.is_newborn():
            expected_us = await drive(_time_of_first_group(self._node), self._node.transport)
            if expected_us and not self._clock.expected_us():
                self._clock.resume(expected_us, is_sure=True)
        if (width := self._row_bytes()) > _ROW_BYTES and not (width == self._saved_bytes and self._is_jump_durable):
            await self._flush()
        return _POLL_S

    async def answer(self, message: AskClock) -> ClockReading:
        """Return the node's times, after the change that the message asks for. Raises Unavailable."""
        clock = self._clock
        if message.confirm:
            clock.confirm()
        if message.data_time_us:
            clock.go_back(message.data_time_us)
        if (message.confirm or message.data_time_us) and not await self._flush():
            raise Unavailable(f"{self._node.name} can't store its time: {self._life_cycle.failed}")
        return ClockReading(clock.own_us(), clock.now_us(), clock.passed_us(), clock.error_us(), clock.jump_us())

    async def _flush(self) -> bool:
        """Save, and wait for the disk: on an idle node nothing else would. Return whether that has succeeded."""
        engine = self._life_cycle.engine
        if engine is None or self._life_cycle.replica is None:
            return False
        try:
            self.save(engine)
            saved = self._saved_us, self._saved_bytes
            engine.commit()
            await self._node.flusher.after(engine.sync)
        except Exception as error:
            if self._life_cycle.engine is engine:
                self._life_cycle.end_after_error(error)
            return False
        self._is_jump_durable = self._life_cycle.engine is engine and saved == (self._saved_us, self._saved_bytes)
        return True

    def alarms(self, replica: Replica) -> Iterator[str]:
        """Yield what is wrong with the clocks, and with horizons that wrong clocks have left."""
        error_us, jump_us = self._clock.error_us(), self._clock.jump_us()
        if abs(error_us) > ALARM_US:
            yield (
                f"its machine's clock is {formatting.duration(error_us / 1e6)} "
                f"{'ahead of' if error_us > 0 else 'behind'} the rest of its group: synchronize the clocks"
            )
        if jump_us and self._clock.guards_jumps:
            yield (
                f"the clock is {formatting.duration(jump_us / 1e6)} {'later' if jump_us > 0 else 'earlier'} than "
                "expected, so items expire by the earlier time: correct the clock, or if it is right, run "
                "`timetier clocks --confirm`"
            )
        now_us = self._clock.now_us() + ALARM_US
        for table, horizon in replica.core.summaries.highest().items():
            policy = self._topology.policy(name := table.decode())
            if policy is not None and horizon > now_us * policy.per_second // 1_000_000:
                yield (
                    f"the retention horizon of table {name} lies in the future, so new items are refused: "
                    f"run `timetier clocks --reset-horizon {name}`"
                )


def _time_of_first_group(node: NodeContext) -> Script[int]:
    """Return the time that the first storage group expects; 0 if none of its replicas can say yet."""
    query = Query(AskClock(), ClockReading, Timeouts(_ASK_TIMEOUT_S))
    answers, _ = yield from query.ask_all(node.routing.storage_nodes(0))
    # A replica that knows only two clocks, which differ, reports no jump.
    readings = [one for one in answers.values() if abs(one.error_us) <= MAX_STEP_US]
    return max(readings, key=lambda one: abs(one.jump_us)).expected_us if readings else 0
