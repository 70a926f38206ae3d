"""Messages about the time of a storage node (see `storage/group_clock.py`)."""

from __future__ import annotations

from .base import Message

CLOCK_TOLERANCE_US = 5_000_000  # clocks that differ by less count as equal


class AskClock(Message):
    """Request for a storage node's time. `confirm`: an operator says that the clocks are right after a jump.

    `data_time_us`: unless 0, the time that the cluster of restored data had reached. The node expects no later one, and
    has that on its disk before it responds.
    """

    confirm: bool = False
    data_time_us: int = 0


class ClockReading(Message):
    """Response to `AskClock`, in microseconds.

    `own_us`: the machine's clock. `now_us`: the time that writes get. `deletion_time_us`: the time by which items
    expire. `error_us`: how far the machine's clock is ahead of its group's. `jump_us`: the jump of the group's clocks
    that waits for a confirmation, 0 for none.
    """

    own_us: int
    now_us: int
    deletion_time_us: int
    error_us: int
    jump_us: int

    @property
    def expected_us(self) -> int:
        """The time that the node expects, provided that a majority of its group's clocks agree."""
        return self.deletion_time_us - min(0, self.jump_us)
