"""Checks against the true time, which no node knows: nothing is deleted early, and no write is dated back."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from timetier.cluster.model.keys import is_system, split_item_key, split_timeline
from timetier.cluster.model.messages import CLOCK_TOLERANCE_US, DELETE, PUT, WIPE, Message, PeerBatch, Write
from timetier.cluster.model.timelines.fences import is_expiry

from ..plan import BASE_US, TABLE
from ..trace import show_timeline

if TYPE_CHECKING:
    from ..world import World

GUARANTEE = "no single clock"
_SLACK_US = CLOCK_TOLERANCE_US + 2_000_000  # what replicas tolerate, and the delay of a reading

IN_FORMER_UNIT = b"in a former unit"  # the value of puts that no replica may take


class ClockChecks:
    """The checks of one run.

    `on_wipe(job, owner, since_s)` is called when a wipe by the sink or a drop is chosen, which was sent at `since_s`.
    """

    def __init__(self, world: World) -> None:
        self.on_wipe: Callable[[str, str, float], None] = lambda _job, _owner, _since_s: None
        self.on_fence: Callable[[str, str, float], None] = self.on_wipe  # for a version that changes no item
        self._world = world
        self._is_on = world.plan.shape.exact_clocks
        self._sent: dict[bytes, tuple[str, float]] = {}  # by request id: who has first sent it, and when
        self._written_s: dict[bytes, float] = {}  # by timeline: when the request of its last write was sent

    def sends(self, source: str, message: Message) -> None:
        """Record a message that a process sends, and check the time that a replica passes on."""
        if isinstance(message, PeerBatch) and self._is_on:
            early_us = message.expected_us - _true_us(self._world.loop.now)
            if early_us > _SLACK_US:
                self._world.report(GUARANTEE, f"{source} would delete by a time that is {early_us} us ahead")
        for request_id in message.request_ids if isinstance(message, Write) else ():
            self._sent.setdefault(request_id, (source, self._world.loop.now))

    def chosen(self, timeline: bytes, number: int) -> None:
        """Check an entry that was just chosen."""
        world = self._world
        if is_system(timeline):
            early_us = world.checks.expiry.horizon(timeline) + world.plan.shape.retention_us - _true_us(world.loop.now)
            self._check(early_us <= 1_000, timeline, f"lets items expire {early_us} us early")
            return
        _, table, owner = split_timeline(timeline)
        entry = world.checks.truth.of(timeline).entries[number]
        for kind, key in zip(entry.kinds, entry.keys or (), strict=False) if table == TABLE.encode() else ():
            if kind == PUT and self.is_out_of_bounds(timestamp := split_item_key(key)[0]):
                world.report("times are within bounds", f"{show_timeline(timeline)} has taken an item at {timestamp}")
        if IN_FORMER_UNIT in (entry.values or ()):
            world.report("times are in the table's unit", f"{show_timeline(timeline)} has an item in a former unit")
        senders = [(*self._sent[one], is_expiry(one)) for one in entry.request_ids if one in self._sent]
        for sender, sent_s, renews in senders if table == TABLE.encode() else ():
            if WIPE in entry.kinds and sender.startswith("drop"):
                self.on_wipe(sender, owner.decode(), sent_s)
            elif sender.startswith("drop") or renews:
                self.on_fence(sender, owner.decode(), sent_s)
            elif WIPE in entry.kinds and sender.startswith(("sink", "purge")):
                self.on_wipe(sender, owner.decode(), sent_s)
                world.counters["idle timelines"] += 1
                idle_us = int((world.loop.now - self._written_s.get(timeline, 0.0)) * 1e6)
                is_idle = idle_us >= world.plan.shape.idle_after_us - _SLACK_US
                self._check(is_idle, timeline, f"is deleted as idle {idle_us} us after a write")
            elif PUT in entry.kinds or DELETE in entry.kinds:
                self._written_s[timeline] = max(sent_s, self._written_s.get(timeline, 0.0))
                back_us = _true_us(sent_s) - entry.written
                self._check(back_us <= _SLACK_US, timeline, f"has entry {number} dated back by {back_us} us")

    def is_out_of_bounds(self, timestamp: int) -> bool:
        """Return whether the table must refuse an item. Plans have none near a bound."""
        return 0 < self._world.plan.shape.time_bound_us < abs(timestamp - _true_us(self._world.loop.now))

    def may_have_expired(self, timestamp: int) -> bool:
        """Return whether the table may refuse an item for its age. No wrong clock makes it older."""
        retention_us = self._world.plan.shape.retention_us
        is_old = timestamp + retention_us <= _true_us(self._world.loop.now) + _SLACK_US
        return retention_us > 0 and (is_old or not self._is_on)

    def _check(self, holds: bool, timeline: bytes, otherwise: str) -> None:
        if self._is_on and not holds:
            self._world.report(GUARANTEE, f"{show_timeline(timeline)} {otherwise}")


def _true_us(loop_s: float) -> int:
    return BASE_US + int(loop_s * 1e6)
