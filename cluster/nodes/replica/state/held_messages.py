"""Messages about later entries, which wait until this replica has caught up (*pure*)."""

from __future__ import annotations

from collections import OrderedDict

from ....model.messages import Accept, Prepare
from .replica_state import ReplicaState, value_bytes
from .timeline import Timeline


class HeldMessages:
    """Sets `Timeline.held`, and bounds the sum of their sizes."""

    def __init__(self, core: ReplicaState) -> None:
        self._core = core
        self._held: OrderedDict[bytes, tuple[Timeline, int]] = OrderedDict()  # those with `held`, and its bytes
        self._held_bytes = 0  # the sum

    def hold(self, timeline: Timeline, sender: int, message: Prepare | Accept) -> None:
        """Keep the last such message of a timeline. Beyond the bound the oldest go, since their senders repeat them."""
        self.drop(timeline)
        timeline.held = (sender, message)
        size = value_bytes(message.value) if isinstance(message, Accept) else 64
        self._held[timeline.key] = (timeline, size)
        self._held_bytes += size
        while self._held_bytes > self._core.settings.max_queued_bytes and len(self._held) > 1:
            oldest, _ = next(iter(self._held.values()))
            self.drop(oldest)

    def drop(self, timeline: Timeline) -> None:
        """Drop the message held for a timeline, if there is one."""
        if timeline.held is not None:
            timeline.held = None
            _, size = self._held.pop(timeline.key)
            self._held_bytes -= size
