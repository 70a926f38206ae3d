"""What a replica is about to send (*pure*).

Each message carries the number of the engine batch that must be durable before it is sent (`after`; 0: send at once),
so an answer never overtakes the fsync that it depends on.
"""

from __future__ import annotations

from ....model.messages import Message, PeerMessage
from .replica_state import ReplicaState


class Outbox:
    """Messages for peers, and responses. `Replica.take` removes those that may leave."""

    def __init__(self, core: ReplicaState) -> None:
        self._core = core
        self.messages: list[tuple[int, int, PeerMessage]] = []  # (after, peer, message)
        self.replies: list[tuple[int, int, Message]] = []  # (after, reply_id, message)
        self._large: list[tuple[int, int]] = []  # (after, bytes) of the large messages among them
        self._large_bytes = 0  # the sum

    def send(self, peer: int, message: PeerMessage, after: int = 0) -> None:
        """Queue a message for a peer; it is sent once engine batch `after` is durable."""
        self.messages.append((after, peer, message))

    def broadcast(self, message: PeerMessage, after: int = 0) -> None:
        """Queue a message for all peers."""
        for peer in self._core.peers:
            self.messages.append((after, peer, message))

    def reply(self, reply_id: int, message: Message, after: int = 0) -> None:
        """Queue the response to a request."""
        self.replies.append((after, reply_id, message))

    def has_room(self, size: int, after: int = 0) -> bool:
        """Return whether the outbox has room for a large message, and if so count its size until it is sent.

        Without this limit, a replica that flushes slowly but is queried quickly would hold any number of answers. A
        caller that gets no answer asks again.
        """
        if self._large and self._large_bytes + size > self._core.settings.max_queued_bytes:
            self._core.counters.add("outbox_refusals")
            return False
        self._large.append((after, size))
        self._large_bytes += size
        return True

    def forget_sent(self) -> None:
        """Stop counting large messages that no longer wait for the disk."""
        if self._large:
            self._large = [(after, size) for after, size in self._large if after > self._core.durable]
            self._large_bytes = sum(size for _, size in self._large)
