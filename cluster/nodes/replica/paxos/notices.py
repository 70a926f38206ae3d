"""Notices to the peers that entries are chosen (*pure*).

Nothing is decided by a notice, and a lost one only leaves an entry open for longer. A notice goes with the next message
to its peer, and is dropped if an `Accept` of the following entry implies the same. One that finds no message is sent

* after `ReplicaSettings.patient_delay_s`, if nobody needs it. So a caller that reads between its writes causes no
  further messages, each of which wakes two nodes;
* after `chosen_delay_s` otherwise.

Strong reads need no notice of a small entry that a timeline's first replica has got chosen: they ask that replica for
data, and a revalidation accepts such an entry while it is open (`recent_entries.py`). Everybody else needs it: watches,
consumers, listings and jobs. So each batch says whether its sender is *patient*, and a replica that gets such work says
at once that it no longer is.
"""

from __future__ import annotations

import math

import msgspec

from ....model.keys import is_internal, is_system, priority, table_in
from ....model.messages import Ballot, Chosen, ChosenAll, PeerMessage
from ..state.core import Core
from ..state.timeline import Timeline

HURRY_S = 1.0  # longer than the pauses between the requests of a consumer or a job


class _Unsent(msgspec.Struct):
    """Notices that one peer has not been sent yet: the last entry of each timeline, and numbers of accept batches."""

    entries: dict[bytes, tuple[int, Ballot]] = {}
    accept_batches: list[int] = []


_NOTHING = _Unsent()


class ChosenNotices:
    """Pending notices about entries that this replica's proposals have got chosen.

    `due`: when `send` has something to do. `hurried_until`: see `hurry`.
    """

    def __init__(self, core: Core) -> None:
        self.core = core
        self.due = math.inf
        self.hurried_until = -math.inf
        self._unsent = {peer: _Unsent() for peer in core.peers}
        self._impatient = set(core.peers)

    def note_entry(self, timeline: Timeline, entry: int, ballot: Ballot, now: float) -> None:
        """Queue the notice that an entry was chosen."""
        if not self._unsent:
            return
        for unsent in self._unsent.values():
            unsent.entries[timeline.key] = (entry, ballot)
        settings = self.core.settings
        may_wait = not self._impatient and now >= self.hurried_until and self._is_readable_open(timeline, entry)
        self.due = min(self.due, now + (settings.patient_delay_s if may_wait else settings.chosen_delay_s))

    def _is_readable_open(self, timeline: Timeline, entry: int) -> bool:
        """Return whether an entry costs readers nothing while it is open at the peers, and concerns nobody else."""
        core, key = self.core, timeline.key
        if (timeline.digest, entry) not in core.versions.recent or is_system(key) or is_internal(table_in(key)):
            return False
        return priority(key, core.replicas)[0] == core.replica

    def note_accept_batch(self, number: int, now: float) -> None:
        """Queue the notice that all entries of an accept batch were chosen."""
        for unsent in self._unsent.values():
            unsent.accept_batches.append(number)
            self.due = min(self.due, now + self.core.settings.chosen_delay_s)

    def note_peer(self, peer: int, is_patient: bool, now: float) -> None:
        """Record what a peer's batch says. If the peer has just lost its patience, what has waited is due."""
        if is_patient:
            self._impatient.discard(peer)
        elif peer not in self._impatient:
            self._impatient.add(peer)
            self._end_delay(now)

    def hurry(self, now: float) -> None:
        """Let no notice wait for patience, from now on for `HURRY_S`."""
        if now >= self.hurried_until:
            self._end_delay(now)
        self.hurried_until = now + HURRY_S

    def _end_delay(self, now: float) -> None:
        if self.due < math.inf:
            self.due = now

    def forget(self, timelines: list[Timeline]) -> None:
        """Drop the notices about the last entries of timelines, since another message informs the peers."""
        for unsent in self._unsent.values():
            if unsent.entries:
                for timeline in timelines:
                    unsent.entries.pop(timeline.key, None)

    def take(self, peer: int) -> list[PeerMessage]:
        """Remove and return the notices for a peer that is about to be sent a message."""
        unsent = self._unsent[peer]
        notices: list[PeerMessage] = []
        for key, (entry, ballot) in unsent.entries.items():
            notices.append(Chosen(key, entry, ballot))
        for number in unsent.accept_batches:
            notices.append(ChosenAll(number, self.core.boot_id))
        unsent.entries.clear()
        unsent.accept_batches.clear()
        if all(map(_NOTHING.__eq__, self._unsent.values())):
            self.due = math.inf
        return notices

    def send(self, now: float) -> None:
        """Send all pending notices when the delay is over."""
        if now >= self.due:
            for peer in self._unsent:
                for notice in self.take(peer):
                    self.core.outbox.send(peer, notice)
