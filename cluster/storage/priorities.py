"""Which messages to a storage node are background work, and which ones a client waits for (see `throttle.py`)."""

from __future__ import annotations

from ..keys import MIN_TIMESTAMP, item_key
from ..messages import AskAccepted, AskMoving, AskRows, AskTables, Check, CopyEntries, Fetch, Message, PeerBatch

_NO_ITEM = item_key(MIN_TIMESTAMP)


def is_background(message: Message, *, is_sealed: bool) -> bool:
    """Return whether a question that is answered in one step has to wait for its turn.

    `is_sealed`: clients wait until a batch of buckets has been copied from this node.
    """
    if isinstance(message, AskMoving | AskRows | CopyEntries):
        return not is_sealed
    return isinstance(message, AskAccepted | AskTables)


def is_fetching(batch: PeerBatch) -> bool:
    """Return whether a peer does nothing but copy what it lacks."""
    return bool(batch.messages) and type(batch.messages[0]) is Fetch and type(batch.messages[-1]) is Fetch


def is_of_client(timelines: list[bytes]) -> bool:
    """Return whether a request is about an application's timelines: the sink and the mover must not yield to theirs."""
    return bool(timelines) and timelines[0][4:5] != b"\x00" and timelines[0][5:6] != b"_"


def is_read_of_client(message: Check) -> bool:
    """Return whether a client waits for a read. The sink reads no items of applications, only what was deleted."""
    return is_of_client(message.timelines) and message.bounds[:1] != [_NO_ITEM]
