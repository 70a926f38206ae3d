"""The cold groups that return no blocks to a reader (*pure*).

Reads that wait for a dead cold group would take all of a node's jobs, and all the memory of a gateway. So after a few
seconds of silence they are refused at once, while one probe goes on asking. Only the client knows how long its caller
wants to wait. So a refusal says how long the silence has lasted, and the client asks again or gives up.

A single file that can't be read is no outage of its group: until a second one has failed, only that file is refused.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ...errors import Unavailable
from ...messages import LinkRef

REFUSED_AFTER_S = 4.0  # longer than a stop that no call may notice
FORGOTTEN_AFTER_S = 60.0  # without any read of the group


class ColdGroupSilent(Unavailable):
    """A read needs a block of the `cold_group`, which has returned none for `silent_s`."""

    cold_group: int = -1
    silent_s: float = 0.0


@dataclass(slots=True)
class Silence:
    """It has lasted `since` then. `ref`, `owner`: of the last read that has failed or was refused, at `asked_at`.

    `file`: the only one that has failed, "" if several have. `why`: the last reason.
    """

    since: float
    file: str
    ref: LinkRef
    owner: bytes
    asked_at: float
    why: str
    is_probed: bool = False


class SilentGroups:
    """`silences`: by cold group. `clock`: monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.silences: dict[int, Silence] = {}
        self._clock = clock

    def failed(self, group: int, ref: LinkRef, owner: bytes, since: float, why: str) -> None:
        """Record that no node of a group has answered a read `since` then."""
        silence = self.silences.setdefault(group, Silence(since, ref.file, ref, owner, since, why))
        silence.ref, silence.owner, silence.asked_at, silence.why = ref, owner, self._clock(), why
        if silence.file != ref.file:
            silence.file = ""

    def answered(self, group: int) -> None:
        """Record that a node of a group has returned a block, or has said why it has none."""
        self.silences.pop(group, None)

    def refusal(self, group: int, ref: LinkRef, owner: bytes) -> ColdGroupSilent | None:
        """Return the error of a read that is not to be sent."""
        silence, now = self.silences.get(group), self._clock()
        if silence is None or now < silence.since + REFUSED_AFTER_S or silence.file not in ("", ref.file):
            return None
        silence.ref, silence.owner, silence.asked_at = ref, owner, now
        return ColdGroupSilent(silence.why, cold_group=group, silent_s=now - silence.since)
