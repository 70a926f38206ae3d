"""Notifications to the peers about what was chosen here (*pure*).

They are sent with the next message to each peer, at the latest after `Settings.chosen_delay_s`, and are dropped if an
`Accept` of the following entry implies the same.
"""

from __future__ import annotations

import math

import msgspec

from ..messages import Ballot, Chosen, ChosenAll, PeerMessage
from .core import Core


class _Untold(msgspec.Struct):
    """Notifications that one peer has not been sent yet: the last entry of each timeline, and numbers of flights."""

    entries: dict[bytes, tuple[int, Ballot]] = {}
    flights: list[int] = []


_NOTHING = _Untold()


class Telling:
    """Pending notifications about what proposals of this replica have chosen."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self._untold = {peer: _Untold() for peer in core.peers}
        self.due = math.inf  # when `send` has something to do

    def note_entry(self, timeline: bytes, entry: int, ballot: Ballot, now: float) -> None:
        """Queue the notification that an entry was chosen."""
        for untold in self._untold.values():
            untold.entries[timeline] = (entry, ballot)
        self._plan(now)

    def note_flight(self, number: int, now: float) -> None:
        """Queue the notification that all entries of a flight were chosen."""
        for untold in self._untold.values():
            untold.flights.append(number)
        self._plan(now)

    def forget(self, timeline: bytes) -> None:
        """Drop the notification about a timeline's last entry, since another message informs the peers."""
        for untold in self._untold.values():
            untold.entries.pop(timeline, None)

    def forget_all(self, timelines: list[bytes]) -> None:
        """Do the same as `forget` for many timelines."""
        for untold in self._untold.values():
            if untold.entries:
                for timeline in timelines:
                    untold.entries.pop(timeline, None)

    def take(self, peer: int) -> list[PeerMessage]:
        """Remove and return the notifications for a peer that is about to be sent a message."""
        untold = self._untold[peer]
        if not (untold.entries or untold.flights):
            return []
        told: list[PeerMessage] = [Chosen(key, entry, ballot) for key, (entry, ballot) in untold.entries.items()]
        for number in untold.flights:
            told.append(ChosenAll(number, self.core.life))
        untold.entries.clear()
        untold.flights.clear()
        if all(map(_NOTHING.__eq__, self._untold.values())):
            self.due = math.inf
        return told

    def send(self, now: float) -> None:
        """Send all pending notifications when the delay is over."""
        if now >= self.due:
            self.due = math.inf
            for peer in self._untold:
                self.core.messages += [(0, peer, message) for message in self.take(peer)]

    def _plan(self, now: float) -> None:
        if self.due == math.inf:
            self.due = now + self.core.settings.chosen_delay_s
