"""A storage node's care for its clock: it stores the expected time (`group_clock.py`), and words the alarms."""

from __future__ import annotations

from collections.abc import Iterator

from ..messages import AskClock, ClockReading
from ..placement.topology import Topology
from ..replica.replica import Replica
from ..replica.state.engine import Engine
from ..replica.state.rows import CLOCK_KEY
from ..support import formatting
from .group_clock import GroupClock

ALARM_US = 30_000_000  # well above the delay of messages on an overloaded machine, which looks like a wrong clock
_SAVE_EVERY_US = 1_800_000_000


class ClockMonitor:
    """Keeps a `GroupClock` over the restarts of a node, and reports on it."""

    def __init__(self, clock: GroupClock, topology: Topology) -> None:
        self._clock = clock
        self._saved_us = 0
        self.update(topology)

    def update(self, topology: Topology) -> None:
        """Take the current policies of the tables."""
        self._topology = topology
        policies = filter(None, (*topology.tables.values(), topology.default_table))
        self._clock.guards_jumps = any(policy.retention or policy.idle_after for policy in policies)

    def load(self, engine: Engine) -> None:
        """Read the expected time from an engine that was just opened."""
        self._saved_us = int.from_bytes(engine.get(CLOCK_KEY) or b"", "little", signed=True)
        if self._saved_us and not self._clock.expected_us():
            self._clock.resume(self._saved_us)

    def save(self, engine: Engine) -> None:
        """Add the expected time to the engine's batch, if the stored one is outdated."""
        self._clock.now_us()  # a replica without peers compares its clock only when it is read
        expected_us = self._clock.expected_us()
        if abs(expected_us - self._saved_us) >= _SAVE_EVERY_US:
            engine.put(CLOCK_KEY, expected_us.to_bytes(8, "little", signed=True))
            self._saved_us = expected_us

    def answer(self, message: AskClock) -> ClockReading:
        """Return the node's times, after a confirmation if the message has one."""
        clock = self._clock
        if message.confirm:
            clock.confirm()
        return ClockReading(clock.own_us(), clock.now_us(), clock.deletion_time_us(), clock.error_us(), clock.jump_us())

    def alarms(self, replica: Replica) -> Iterator[str]:
        """Yield what is wrong with the clocks, and with horizons that wrong clocks have left."""
        error_us, jump_us = self._clock.error_us(), self._clock.jump_us()
        if abs(error_us) > ALARM_US:
            yield (
                f"its machine's clock is {formatting.duration(error_us / 1e6)} "
                f"{'ahead of' if error_us > 0 else 'behind'} the rest of its group: synchronize the clocks"
            )
        if jump_us:
            yield (
                f"the clock is {formatting.duration(jump_us / 1e6)} {'later' if jump_us > 0 else 'earlier'} than "
                "expected, so items expire by the earlier time: correct the clock, or if it is right, run "
                "`timetier clocks --confirm`"
            )
        now_us = self._clock.now_us() + ALARM_US
        for table, horizon in replica.core.summaries.latest_horizons().items():
            policy = self._topology.policy(name := table.decode())
            if policy is not None and horizon > now_us * policy.per_second // 1_000_000:
                yield (
                    f"the retention horizon of table {name} lies in the future, and hides new items: "
                    f"run `timetier clocks --reset-horizon {name}`"
                )
